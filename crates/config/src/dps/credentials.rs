//! The `[dps.incoming]` and `[dps.outgoing]` sections: the credentials for requests from and to control planes.

use axum::http::{HeaderName, HeaderValue, Uri};
use serde::Deserialize;
use tenure_control::control_plane::registry::check_id;
use tenure_document::flow::spec::Secret;
use tenure_system::{
    error::{InvalidSetting, StartError},
    secret,
};

use super::DpsConfig;

/// Minimum length of the value of `dps.incoming.header`, so that it cannot be guessed.
const MIN_HEADER_LENGTH: usize = 16;

/// The credentials that control planes must present. If both kinds are set, either one is sufficient.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
pub struct IncomingCredentials {
    /// A header with a fixed value.
    pub header: Option<FixedHeader>,
    /// A bearer token from an OAuth 2.0 authorisation server.
    pub oauth2: Option<TrustedIssuer>,
}

/// The credentials that the cluster presents to `dps.control-plane`. If both kinds are set, both are sent.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
pub struct OutgoingCredentials {
    /// A header with a fixed value.
    pub header: Option<FixedHeader>,
    /// The client that requests bearer tokens.
    pub oauth2: Option<OAuth2Client>,
}

/// An HTTP header whose value is a secret.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
pub struct FixedHeader {
    /// The name of the header.
    pub name: String,
    /// The complete value of the header, including any scheme such as `Bearer`.
    pub value: Secret,
}

/// The authorisation server whose tokens are accepted.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct TrustedIssuer {
    /// The URL of the JSON Web Key Set that verifies the tokens.
    pub jwks_url: String,
    /// The required `iss` claim.
    pub issuer: String,
    /// The required `aud` claim. The default is `dps.id`.
    pub audience: Option<String>,
    /// The accepted values of the `sub` claim. By default, every subject is accepted.
    pub subjects: Option<Vec<String>>,
}

/// A client for the OAuth 2.0 client credentials grant.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct OAuth2Client {
    /// The URL of the token endpoint.
    pub token_url: String,
    /// The client's ID.
    pub client_id: String,
    /// The client's secret.
    pub client_secret: Secret,
    /// The `scope` parameter of token requests.
    pub scope: Option<String>,
}

impl FixedHeader {
    /// Reads the header's secret value.
    ///
    /// # Errors
    /// Fails if the secret is missing, or cannot be sent in a header.
    pub fn resolve(&self) -> Result<(HeaderName, HeaderValue), InvalidSetting> {
        let value = HeaderValue::from_bytes(resolve(&self.value)?.as_bytes());
        let name = self.parsed_name().map_err(InvalidSetting)?;
        Ok((name, value.map_err(|_| InvalidSetting("the value contains a control character".to_owned()))?))
    }

    pub(super) fn parsed_name(&self) -> Result<HeaderName, String> {
        self.name.parse().map_err(|_| format!("{:?} is not a valid header name", self.name))
    }
}

impl IncomingCredentials {
    /// Reads the value that the fixed header must have, if one is configured.
    ///
    /// # Errors
    /// Fails if the secret is missing or too short.
    pub fn header_value(&self) -> Result<Option<(HeaderName, HeaderValue)>, InvalidSetting> {
        match self.header.as_ref().map(FixedHeader::resolve).transpose()? {
            Some((_, value)) if value.len() < MIN_HEADER_LENGTH => Err(InvalidSetting(format!(
                "the value must have at least {MIN_HEADER_LENGTH} characters; generate one with `openssl rand -hex 16`"
            ))),
            header => Ok(header),
        }
    }
}

impl DpsConfig {
    pub(super) fn check_credentials(&self, problems: &mut Vec<String>) {
        let mut check = |setting: &str, outcome: Result<(), String>| {
            problems.extend(outcome.err().map(|why| format!("dps.{setting}: {why}")));
        };
        check("id", check_id(&self.id).map_err(|error| error.to_string()));
        if let Some(IncomingCredentials { header, oauth2 }) = &self.incoming {
            check("incoming", require(header.is_some() || oauth2.is_some(), "set `header`, `oauth2` or both"));
            header.iter().for_each(|header| check("incoming.header", header.parsed_name().map(drop)));
            if let Some(oauth2) = oauth2 {
                check("incoming.oauth2.jwks-url", check_url(&oauth2.jwks_url));
                let has_subjects = oauth2.subjects.as_ref().is_none_or(|subjects| !subjects.is_empty());
                let fix = "an empty list would reject every token; list the IDs of the control planes, or remove it";
                check("incoming.oauth2.subjects", require(has_subjects, fix));
            }
        }
        if let Some(OutgoingCredentials { header, oauth2 }) = &self.outgoing {
            check("outgoing", require(header.is_some() || oauth2.is_some(), "set `header`, `oauth2` or both"));
            let fix = "set dps.control-plane, because these credentials are never sent to an address from a message";
            check("outgoing", require(self.control_plane.is_some(), fix));
            oauth2.iter().for_each(|oauth2| check("outgoing.oauth2.token-url", check_url(&oauth2.token_url)));
            if let Some(header) = header {
                check("outgoing.header", header.parsed_name().map(drop));
                let is_free = oauth2.is_none() || !header.name.eq_ignore_ascii_case("authorization");
                check(
                    "outgoing.header",
                    require(is_free, "`oauth2` sets the Authorization header; remove one of them"),
                );
            }
        }
        self.register.iter().for_each(|register| register.check(self, &mut check));
    }

    /// Reads every secret in the credentials once, so that a missing secret stops the node from starting. The secrets
    /// are read again for each use, so a file can be replaced without a restart.
    ///
    /// # Errors
    /// Returns a message that names the setting.
    pub fn check_secrets(&self) -> Result<(), StartError> {
        let (outgoing, register) = (self.outgoing.as_ref(), self.register.as_ref());
        let header = |header: Option<&FixedHeader>| header?.resolve().err();
        let secret = |secret: Option<&Secret>| resolve(secret?).err();
        let problems = [
            ("incoming.header", self.incoming.as_ref().and_then(|it| it.header_value().err())),
            ("outgoing.header", header(outgoing.and_then(|it| it.header.as_ref()))),
            ("outgoing.oauth2.client-secret", secret(outgoing.and_then(|it| Some(&it.oauth2.as_ref()?.client_secret)))),
            ("register.header", header(register.and_then(|it| it.header.as_ref()))),
            ("register.oauth2.client-secret", secret(register.and_then(|it| Some(&it.oauth2.as_ref()?.client_secret)))),
        ];
        let first = problems.into_iter().find_map(|(setting, why)| Some(format!("dps.{setting}: {}", why?)));
        first.map(StartError).map_or(Ok(()), Err)
    }
}

fn resolve(secret: &Secret) -> Result<String, InvalidSetting> {
    secret::resolve(secret).map_err(|reason| InvalidSetting(reason.detail))
}

pub(super) fn require(holds: bool, fix: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(fix.to_owned()) }
}

pub(super) fn check_url(url: &str) -> Result<(), String> {
    let uri: Uri = url.parse().unwrap_or_default();
    let has_host = uri.authority().is_some_and(|it| !it.host().is_empty() && !it.as_str().contains('@'));
    let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
    require(has_host && is_http, "must be a URL that starts with https:// or http://, without a user")
}

#[cfg(test)]
mod tests {
    use crate::RawConfig;

    fn problems(text: &str) -> String {
        let config = RawConfig::from_text("t", &format!("[dps]\n{text}")).and_then(RawConfig::check);
        config.map_or_else(
            |problems| problems.join("\n"),
            |it| it.dps.check_secrets().err().map(|it| it.0).unwrap_or_default(),
        )
    }

    #[test]
    fn a_secret_url_path_is_optional_if_incoming_requests_are_authenticated() {
        let header = "incoming.header = { name = 'X-Key', value.value = '0123456789abcdef' }";
        assert_eq!(problems(&format!("listen = '0.0.0.0:7074'\n{header}")), "");
        assert!(problems("listen = '0.0.0.0:7074'\nincoming = {}").contains("set `header`, `oauth2` or both"));
    }

    #[test]
    fn unsafe_or_incomplete_credentials_are_rejected_at_startup() {
        let client = "outgoing.oauth2 = { token-url = 'https://t', client-id = 'a', client-secret.value = 'b' }";
        let header = "outgoing.header = { name = 'Authorization', value.value = 'c' }";
        let register = "register = { url = 'http://c', endpoint = 'http://t'";
        for (text, expected) in [
            ("incoming.oauth2 = { issuer = 'i' }".to_owned(), "jwks-url"),
            ("incoming.oauth2 = { issuer = 'i', jwks-url = '' }".to_owned(), "must be a URL"),
            ("incoming.oauth2 = { issuer = 'i', jwks-url = 'https://k', subjects = [] }".to_owned(), "empty list"),
            ("incoming.header = { name = 'X-Key', value.value = 'short' }".to_owned(), "at least 16"),
            ("incoming.header = { name = 'X Key', value.value = 'x' }".to_owned(), "not a valid header name"),
            ("incoming.header = { name = 'X-Key', value.env = 'TENURE_TEST_UNSET' }".to_owned(), "TENURE_TEST_UNSET"),
            (client.to_owned(), "set dps.control-plane"),
            (format!("control-plane = 'https://c'\n{client}\n{header}"), "remove one of them"),
            (format!("{register} }}"), "set dps.listen"),
            (format!("listen = '127.0.0.1:1'\n{register} }}"), "no profile"),
            (format!("{register}, api = 'legacy', labels = ['a'] }}"), "requires api = \"dps\""),
            (format!("{register}, source-types = ['a'] }}"), "requires api = \"legacy\""),
            (format!("{register}, every = '1ms' }}"), "at least 100ms"),
        ] {
            assert!(problems(&text).contains(expected), "{text}: {}", problems(&text));
        }
    }
}
