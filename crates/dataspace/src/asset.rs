//! Reads the address of an asset that a built-in profile provides. Unlike the other participant's address, it comes from
//! the provider's own control plane, and so may name the provider's secrets.

use std::collections::BTreeMap;

use tenure_config::DpsConfig;
use tenure_control::transfer::gateway::Forwarded;
use tenure_document::flow::spec::{ClientAuth, HttpSource, LoginParam, OAuth2Login, Param, Secret, Text};
use url::Url;

use crate::{
    builder::{Environment, SecretKind},
    data_address::{DataAddress, NON_CHUNKED, REQUEST_PROPERTIES, auth_header, without_namespace},
    message::Message,
    s3_address::{S3_PROPERTIES, S3Address, below},
};

/// The type of address whose errors and headers are passed on to the consumer.
const TRANSPARENT_TYPE: &str = "ProxyHttpData";
const PROXY_OPTIONS: [&str; 4] = ["proxyPath", "proxyQueryParams", "proxyMethod", "proxyBody"];
const SECRET_PROPERTIES: [&str; 7] = [
    "secretName",
    "oauth2:tokenUrl",
    "oauth2:clientId",
    "oauth2:clientSecretKey",
    PRIVATE_KEY,
    "oauth2:kid",
    "oauth2:scope",
];
/// The properties that need no action. The content type is always the source's, and a client assertion always has the same
/// short lifetime.
const WITHOUT_EFFECT: [&str; 8] =
    ["type", "@type", "name", "description", "keyName", "contentType", "oauth2:validity", NON_CHUNKED];
const HEADERS: &str = "header:NAME";
const NON_FINITE: &str = "isNonFinite";
const PRIVATE_KEY: &str = "oauth2:privateKeyName";
/// The name of the flow's parameter that holds the OAuth 2.0 token.
const TOKEN_PARAM: &str = "access_token";

/// An asset's address, with the secrets that it names.
#[derive(Debug)]
pub(crate) struct Asset {
    pub(crate) address: DataAddress,
    pub(crate) forwarded: Forwarded,
    pub(crate) is_transparent: bool,
    /// The name of the asset's object in a destination that names none.
    pub(crate) name: Option<String>,
    /// Whether a push stays started after it has sent the asset.
    pub(crate) is_non_finite: bool,
    /// The name of a header, and the name of the secret that is its value.
    secret_header: Option<(String, SecretName)>,
    login: Option<Login>,
}

#[derive(Debug)]
struct Login {
    url: String,
    client_id: String,
    client_secret: SecretName,
    client_auth: ClientAuth,
    key_id: Option<String>,
    scope: Option<String>,
}

/// The relative path of a file in `dps.secrets.dir`.
#[derive(Debug)]
struct SecretName {
    name: String,
    kind: SecretKind,
    /// The property that has the name, for use in errors.
    field: String,
}

impl Asset {
    /// Reads the properties of an address. `kind` is its type, unless that is one of the properties.
    ///
    /// An unknown property in EDC's namespace is an error, because ignoring it could send a different request than the
    /// asset's owner intended. Properties in other namespaces are meant for other programs.
    pub(crate) fn read(properties: &Message, kind: Option<&str>) -> Result<Asset, String> {
        let mut properties = without_namespace(properties);
        if S3Address::is_one(kind, &properties) {
            return Asset::in_s3(&properties);
        }
        check_supported(
            &properties,
            &[&REQUEST_PROPERTIES[..], &PROXY_OPTIONS, &SECRET_PROPERTIES, &[HEADERS]].concat(),
        )?;
        let [path, query, method, body] = PROXY_OPTIONS.map(|name| properties.flag(name));
        let forwarded = Forwarded { path: path?, query: query?, method: method?, body: body? };
        let kinds = [kind, properties.given("type")?, properties.given("@type")?];
        let is_transparent = kinds.into_iter().flatten().any(|kind| kind.ends_with(TRANSPARENT_TYPE));
        let (secret_header, login) = (secret_header(&properties)?, login(&properties)?);
        if secret_header.is_some() {
            properties.members.remove("authKey");
        }
        // As in EDC, the consumer's path takes the place of the asset's.
        if forwarded.path {
            properties.members.remove("path");
        }
        let name = properties.given("name").ok().flatten().map(str::to_owned);
        Ok(Asset {
            address: DataAddress::of_http_data(&properties)?,
            is_non_finite: properties.flag(NON_FINITE)?,
            forwarded,
            is_transparent,
            name,
            secret_header,
            login,
        })
    }

    /// Reads an `AmazonS3` address. Older assets have the object's name in `keyName`.
    fn in_s3(properties: &Message) -> Result<Asset, String> {
        check_supported(properties, &S3_PROPERTIES)?;
        let S3Address { folder, field, object } = S3Address::read(properties, &["objectName", "keyName"])?;
        let name = object.name.clone().ok_or_else(|| format!("{}objectName is missing", properties.place))?;
        if object.keys.is_none() && properties.given("keyName")?.is_some_and(|key| key != name) {
            return Err(format!(
                "{}keyName names a secret in a vault, which this data plane does not read; set accessKeyId and \
                 secretAccessKey, or remove keyName to use the node's AWS credentials",
                properties.place
            ));
        }
        let address = DataAddress::of_s3(below(&folder, &name), field, object);
        let forwarded = Forwarded::default();
        Ok(Asset {
            address,
            forwarded,
            is_transparent: false,
            name: Some(name),
            is_non_finite: properties.flag(NON_FINITE)?,
            secret_header: None,
            login: None,
        })
    }

    /// Returns each URL that the data plane connects to for this asset, after the name of its field.
    pub(crate) fn urls(&self) -> impl Iterator<Item = (&str, &str)> {
        let login = self.login.iter().map(|login| ("oauth2:tokenUrl", login.url.as_str()));
        std::iter::once((self.address.field.as_str(), self.address.url.as_str())).chain(login)
    }

    /// True if reading the asset takes a secret from `dps.secrets.dir`, or the node's AWS credentials.
    pub(crate) fn uses_node_credentials(&self) -> bool {
        self.secret_header.is_some()
            || self.login.is_some()
            || self.address.s3.as_ref().is_some_and(|it| it.keys.is_none())
    }

    /// Returns the source that reads the asset, and the parameters of its flow. The flow refers to the files of the
    /// secrets, so that they can be rotated. This checks that the files exist.
    pub(crate) async fn source(
        self,
        config: &DpsConfig,
        environment: &impl Environment,
    ) -> Result<(HttpSource, BTreeMap<String, Param>), String> {
        let (mut source, mut params) = (self.address.connectors(config)?.source, BTreeMap::new());
        if let Some((header, secret)) = self.secret_header {
            source.headers.insert(header, Text::Secret(secret.file(environment).await?));
        }
        if let Some(Login { url, client_id, client_secret, client_auth, key_id, scope }) = self.login {
            let login = OAuth2Login {
                url,
                client_id: Text::Literal { text: client_id },
                client_secret: client_secret.file(environment).await?,
                scope,
                refresh_token: None,
                audience: None,
                client_auth,
                key_id,
                tls_ca: config.tls_ca.clone(),
            };
            params.insert(TOKEN_PARAM.to_owned(), Param::Login(LoginParam::Oauth2(Box::new(login))));
            source.headers.insert("authorization".to_owned(), Text::Plain(format!("Bearer {{{TOKEN_PARAM}}}")));
        }
        Ok((source, params))
    }
}

impl SecretName {
    fn read(properties: &Message, property: &str) -> Result<Option<SecretName>, String> {
        let Some(name) = properties.given(property)? else { return Ok(None) };
        let field = format!("{}{property}", properties.place);
        if name.split('/').any(|part| part.is_empty() || part.starts_with('.')) {
            return Err(format!("{field} must name a file in dps.secrets.dir, and no part of it may start with a dot"));
        }
        let kind = if property == PRIVATE_KEY { SecretKind::PrivateKey } else { SecretKind::Text };
        Ok(Some(SecretName { name: name.to_owned(), kind, field }))
    }

    async fn file(self, environment: &impl Environment) -> Result<Secret, String> {
        environment.secret(&self.name, self.kind).await.map_err(|why| format!("{}: {why}", self.field))
    }
}

/// Reads `secretName`. As in EDC, `authCode` takes precedence.
fn secret_header(properties: &Message) -> Result<Option<(String, SecretName)>, String> {
    if properties.given("authCode")?.is_some() {
        return Ok(None);
    }
    let Some(secret) = SecretName::read(properties, "secretName")? else { return Ok(None) };
    let no_header = || format!("{} requires authKey, the name of the header for the secret", secret.field);
    Ok(Some((auth_header(properties.place, properties.given("authKey")?.ok_or_else(no_header)?)?, secret)))
}

fn login(properties: &Message) -> Result<Option<Login>, String> {
    let text = |name| Ok::<_, String>(properties.given(name)?.map(|text| text.trim().to_owned()));
    // As in EDC, a private key takes precedence.
    let (client_secret, client_auth, key_id) = match SecretName::read(properties, PRIVATE_KEY)? {
        Some(key) => (Some(key), ClientAuth::PrivateKeyJwt, text("oauth2:kid")?),
        None => (SecretName::read(properties, "oauth2:clientSecretKey")?, ClientAuth::Body, None),
    };
    match (text("oauth2:tokenUrl")?, text("oauth2:clientId")?, client_secret, text("oauth2:scope")?) {
        (Some(url), Some(client_id), Some(client_secret), scope) => {
            // The validation of the flow would quote the URL, whose query may contain a key.
            let invalid = || format!("{}oauth2:tokenUrl is not a valid URL", properties.place);
            let url = Url::parse(&url).ok().filter(|url| url.port() != Some(0)).ok_or_else(invalid)?;
            Ok(Some(Login { url: url.into(), client_id, client_secret, client_auth, key_id, scope }))
        }
        (None, None, None, None) => Ok(None),
        _ => Err(format!(
            "{}oauth2:tokenUrl, oauth2:clientId and either oauth2:clientSecretKey or {PRIVATE_KEY} must be set \
             together",
            properties.place
        )),
    }
}

fn check_supported(properties: &Message, known: &[&str]) -> Result<(), String> {
    let place = properties.place;
    let is_supported = |name: &str| {
        let is_header_or_foreign = name.contains([':', '/']) && !name.starts_with("oauth2:");
        known.contains(&name) || WITHOUT_EFFECT.contains(&name) || name == NON_FINITE || is_header_or_foreign
    };
    let others: Vec<_> = properties.members.keys().filter(|name| !is_supported(name)).collect();
    if others.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{} has unsupported properties: {others:?}; the supported properties are {}",
        place.trim_end_matches(['.', ':', ' ']),
        known.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(mut properties: Value) -> Result<Asset, String> {
        properties["baseUrl"] = "https://h/api".into();
        Asset::read(&Message::parse(properties.to_string().as_bytes())?, None)
    }

    #[test]
    fn proxy_options_are_read_in_any_spelling_and_foreign_properties_are_ignored() {
        let properties = json!({ "edc:proxyPath": "TRUE", "proxyBody": true, "proxyMethod": "false", "path": "a",
                                 "type": "ProxyHttpData", "https://example.com/ns/proxyQueryParams": "true" });
        let asset = read(properties).unwrap();
        assert_eq!(asset.forwarded, Forwarded { path: true, query: false, method: false, body: true });
        assert_eq!((asset.is_transparent, asset.address.url.as_str()), (true, "https://h/api"));
    }

    #[test]
    fn an_unsupported_or_incomplete_asset_is_rejected_with_a_specific_error() {
        for (properties, words) in [
            (json!({ "isNonFinite": "often" }), "must be true or false"),
            (json!({ "proxypath": "true" }), "[\"proxypath\"]"),
            (json!({ "proxyPath": "yes" }), "must be true or false"),
            (json!({ "oauth2:privateKeyName": "k" }), "must be set together"),
            (json!({ "oauth2:privateKeyName": "../k" }), "must name a file"),
            (json!({ "oauth2:tokenUrl": "https://t", "oauth2:clientId": "c" }), "must be set together"),
            (json!({ "secretName": "s" }), "requires authKey"),
            (json!({ "authKey": "X-Key", "secretName": "../s" }), "must name a file"),
            (json!({ "authKey": "X-Key", "secretName": "/etc/s" }), "must name a file"),
            (json!({ "oauth2:clientSecretKey": "a/../../s" }), "must name a file"),
        ] {
            let why = read(properties).unwrap_err();
            assert!(why.contains(words), "{why}");
        }
    }

    #[test]
    fn an_error_does_not_quote_a_value_that_may_be_a_credential() {
        for properties in [
            json!({ "authKey": "Bearer hidden", "authCode": "Authorization" }),
            json!({ "authKey": "Bearer hidden", "secretName": "s" }),
            json!({ "oauth2:tokenUrl": "https://t:0/?k=hidden", "oauth2:clientId": "c", "oauth2:clientSecretKey": "s" }),
        ] {
            let why = read(properties).unwrap_err();
            assert!(why.contains("not a valid") && !why.contains("hidden"), "{why}");
        }
    }
}
