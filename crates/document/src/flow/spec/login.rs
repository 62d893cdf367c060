//! Parameters whose value is a credential that the node obtains or computes when it connects.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Document, Param, ProblemList, RowField, Secret, Text, is_default, placeholders};

/// A credential that the node obtains or computes when it connects. Use it as `{name}` in the source, like any other
/// parameter. Its value is treated as a secret.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LoginParam {
    /// An OAuth 2.0 access token, obtained with the client's credentials or a refresh token.
    Oauth2(Box<OAuth2Login>),
    /// The HMAC-SHA256 signature of a message.
    Hmac(Box<HmacLogin>),
}

/// An OAuth 2.0 access token, obtained with the client credentials grant (RFC 6749, section 4.4) or a refresh token.
/// On each node, flows with the same client credentials share one token.
/// It is renewed shortly before it expires, or when the upstream responds with
/// 401. The source's `proxy` and `reach` settings also apply to the token request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OAuth2Login {
    /// The URL of the token endpoint. It cannot contain placeholders, and redirects are not followed.
    pub url: String,
    /// The client's ID, as a string or a secret.
    pub client_id: Text,
    /// The client's secret, for example `{ env: CLIENT_SECRET }`. With `client_auth: private_key_jwt`, this is the
    /// client's private key in PEM.
    pub client_secret: Secret,
    /// The first refresh token, for example `{ value: TOKEN }`. The flow seals each later one in the cluster's store, and
    /// uses that until this value changes. No other flow or program may use the same token. Default: the client
    /// credentials grant is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_token: Option<Secret>,
    /// The scopes to request, separated by spaces. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// The API that the token is for. Providers such as Auth0 require this field. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audience: Option<String>,
    /// How the client authenticates. Default: `basic`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_auth: ClientAuth,
    /// With `private_key_jwt`, the ID under which the provider knows the key. It is sent as `kid`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<String>,
    /// Path of a PEM file with additional certificate authorities to trust for the token endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
}

/// How an OAuth 2.0 client authenticates to the token endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientAuth {
    /// With basic authorization (`client_secret_basic`).
    #[default]
    Basic,
    /// With `client_id` and `client_secret` in the request body (`client_secret_post`).
    Body,
    /// With a client assertion that is signed with the key in `client_secret` (RFC 7523).
    PrivateKeyJwt,
}

/// The HMAC-SHA256 signature of a message. It is computed again for each connection or request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HmacLogin {
    /// The signing key, for example `{ env: API_SECRET }`.
    pub key: Secret,
    /// How `key` is encoded, if the upstream expects it to be decoded first: `base64` or `hex`. Default: the key's text
    /// is used as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_encoding: Option<BinaryEncoding>,
    /// The text to sign, such as `{now}GET/verify`. It may contain `{now}`, `{now_ms}`, `{position}`, saved values and
    /// parameters that are strings or secrets. Their values are inserted without escaping.
    pub message: String,
    /// How the signature is written: `base64` or `hex`.
    pub encoding: BinaryEncoding,
}

/// A way to write bytes as text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BinaryEncoding {
    /// Base64 with the standard alphabet (RFC 4648, section 4).
    Base64,
    /// Two hexadecimal digits for each byte. Signatures are written in lower case.
    Hex,
}

impl LoginParam {
    /// Returns how the setting at `path`, relative to a parameter, may be filled from a catalog's row. A row can never
    /// fill the token endpoint's URL, because the client's secret is sent there.
    pub fn row_field(path: &[&str]) -> Option<RowField> {
        match path {
            ["oauth2", "client_id" | "scope" | "audience" | "key_id"] | ["oauth2", "client_id", "text"] => {
                Some(RowField::TEXT)
            }
            ["oauth2", "client_id" | "client_secret" | "refresh_token", "value"] | ["hmac", "key", "value"] => {
                Some(RowField::Secret)
            }
            ["hmac", "message"] => Some(RowField::ThroughParam),
            _ => None,
        }
    }

    /// Calls `visit` for each secret, with the name of its field.
    pub(super) fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        match self {
            LoginParam::Oauth2(oauth2) => oauth2.visit_secrets(visit),
            LoginParam::Hmac(hmac) => visit("key", &mut hmac.key),
        }
    }

    /// Returns the path of the file that the login reads on the node, other than its secrets.
    pub(super) fn file(&self) -> Option<&str> {
        match self {
            LoginParam::Oauth2(oauth2) => oauth2.tls_ca.as_deref(),
            LoginParam::Hmac(_) => None,
        }
    }

    pub(super) fn check(&self, document: &Document, param: &str, problems: &mut ProblemList) {
        match self {
            LoginParam::Oauth2(oauth2) => oauth2.check(document, &format!("{param}.oauth2"), problems),
            LoginParam::Hmac(hmac) => hmac.check(document, &format!("{param}.hmac.message"), problems),
        }
    }
}

impl OAuth2Login {
    pub(super) fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.client_id.visit_secret("client_id", visit);
        visit("client_secret", &mut self.client_secret);
        self.refresh_token.iter_mut().for_each(|token| visit("refresh_token", token));
    }

    pub(super) fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        let settings = [
            ("url", Some(self.url.as_str())),
            ("client_id", if let Text::Plain(id) = &self.client_id { Some(id.as_str()) } else { None }),
            ("scope", self.scope.as_deref()),
            ("audience", self.audience.as_deref()),
            ("key_id", self.key_id.as_deref()),
        ];
        let has_placeholder = |text: &str| placeholders(text).next().is_some();
        for (key, _) in settings.into_iter().filter(|(_, text)| text.is_some_and(has_placeholder)) {
            problems.add(format!("{path}.{key}"), "cannot contain placeholders; write the value itself");
        }
        let server = self.url.split('/').nth(2).and_then(|rest| rest.split('?').next()).unwrap_or_default();
        if server.contains('@') {
            let message = "must not contain a user or a password; use client_id and client_secret";
            problems.add(format!("{path}.url"), message);
        } else if !has_placeholder(&self.url) {
            document.check_url(&format!("{path}.url"), "http", &self.url, problems);
        }
        if self.client_id.plain().is_some_and(str::is_empty) {
            problems.add(format!("{path}.client_id"), "is empty; write the ID that the provider issued");
        }
        if self.refresh_token.is_some() && document.continuity.is_some() {
            let message = "cannot be combined with `continuity`, because only the flow's holder may use the token";
            problems.add(format!("{path}.refresh_token"), message);
        }
        if self.key_id.is_some() && self.client_auth != ClientAuth::PrivateKeyJwt {
            problems.add(format!("{path}.key_id"), "requires `client_auth: private_key_jwt`");
        }
    }
}

impl HmacLogin {
    fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        document.check_template(path, &self.message, problems);
        let is_login = |name: &&str| matches!(document.params.get(*name), Some(Param::Login(_)));
        if let Some(name) = placeholders(&self.message).find(is_login) {
            let message = format!("{{{name}}} is an oauth2 or hmac parameter; only strings and secrets can be signed");
            problems.add(path, message);
        }
    }
}
