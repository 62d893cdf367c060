//! Requests an access token from an OAuth 2.0 endpoint (RFC 6749).

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use hyper::{
    Request,
    header::{ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_TYPE, LOCATION, RETRY_AFTER},
    http::response::Parts,
};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{ClientAuth, OAuth2Login},
    },
    percent,
};

use super::{
    assertion::{self, ASSERTION_TYPE},
    cache::{IssuedToken, TokenError, TokenKey},
    rotation::RefreshToken,
};
use crate::{
    error_response::HttpErrorResponse,
    http::{HttpClient, RequestBody, Route, shown},
    tls::Files,
};

/// Maximum size of the body of a token endpoint's response.
const MAX_TOKEN_RESPONSE_BYTES: usize = 64 * 1024;
/// Maximum size of an access token.
const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// Maximum number of bytes quoted from each of `error` and `error_description`.
const MAX_QUOTED_BYTES: usize = 300;
/// Maximum length of an `error` that is quoted without detailed errors.
const MAX_ERROR_CODE_BYTES: usize = 32;
/// The lifetime of a token that comes without `expires_in`. It is short because a token that is sent in a `hello` is
/// never rejected with a 401.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(300);
/// Upper limit for `expires_in`.
const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The identity of a client at a token endpoint, and what it asks for.
#[derive(Clone)]
pub struct ClientCredentials {
    /// The URL of the token endpoint.
    pub url: String,
    /// The client's ID.
    pub client_id: String,
    /// The client's secret, or its private key in PEM.
    pub client_secret: String,
    /// The requested scopes, separated by spaces.
    pub scope: Option<String>,
    /// The API that the token is for.
    pub audience: Option<String>,
    /// How the client authenticates.
    pub client_auth: ClientAuth,
    /// The ID of the private key.
    pub key_id: Option<String>,
}

impl ClientCredentials {
    /// Returns the credentials of a client that sends its ID and its secret in the request's body.
    pub fn in_body(url: String, client_id: String, client_secret: String, scope: Option<String>) -> ClientCredentials {
        ClientCredentials {
            url,
            client_id,
            client_secret,
            scope,
            audience: None,
            client_auth: ClientAuth::Body,
            key_id: None,
        }
    }

    /// Returns the credentials of a flow's login, given the values of its ID and its secret.
    pub fn of_login(login: &OAuth2Login, client_id: String, client_secret: String) -> ClientCredentials {
        let OAuth2Login {
            url,
            scope,
            audience,
            client_auth,
            key_id,
            client_id: _,
            client_secret: _,
            refresh_token: _,
            tls_ca: _,
        } = login.clone();
        ClientCredentials { url, client_id, client_secret, scope, audience, client_auth, key_id }
    }
}

/// A request for an access token. Of an error response, its errors quote only the status and a well-formed error code.
#[derive(Clone)]
pub struct TokenRequest {
    credentials: ClientCredentials,
    route: Route,
    timeout: Duration,
    has_detailed_errors: bool,
    refresh_token: Option<RefreshToken>,
    /// Identifies the token in the cache.
    pub(super) key: TokenKey,
}

/// What a client presents for an access token, besides its own credentials.
#[derive(Clone, Copy)]
pub(super) enum Grant<'g> {
    ClientCredentials,
    Refresh(&'g str),
}

impl TokenRequest {
    /// Creates a request. `timeout` limits the entire exchange with the endpoint.
    pub fn new(credentials: ClientCredentials, route: Route, timeout: Duration) -> TokenRequest {
        let ClientCredentials { url, client_id, client_secret, scope, audience, client_auth, key_id } = &credentials;
        let Route { reach, files: Files { ca, certificate, key }, proxy, is_bulk: _ } = &route;
        let proxy = proxy
            .as_ref()
            .map(|proxy| (proxy.url.protocol as u8, proxy.is_for_external_only, &proxy.url.address, &proxy.url.login));
        // The route is part of the key, so that a caller gets neither the tokens nor the errors of an endpoint that it
        // reaches differently, or may not reach at all.
        let client = json!([client_id, client_secret, client_auth, key_id]);
        let identity = json!([url, client, scope, audience, format!("{reach:?}"), ca, certificate, key, proxy]);
        let key = key_of(identity.to_string().as_bytes());
        TokenRequest { credentials, route, timeout, has_detailed_errors: false, refresh_token: None, key }
    }

    /// Makes errors quote the endpoint's description, and suggest changes to a flow's login. **Such an error may contain
    /// the client secret**, so the caller must redact it.
    #[must_use]
    pub fn with_detailed_errors(self) -> TokenRequest {
        // Errors are cached, and must not reach a caller that does not redact them.
        TokenRequest { has_detailed_errors: true, key: key_of(&self.key), ..self }
    }

    /// Makes the request use a refresh token. Its access token is not shared with other flows.
    #[must_use]
    pub fn with_refresh_token(self, token: RefreshToken) -> TokenRequest {
        let key = key_of(json!([self.key, token.flow, token.param, token.first]).to_string().as_bytes());
        TokenRequest { refresh_token: Some(token), key, ..self }
    }

    pub(super) async fn send(&self, client: &HttpClient) -> Result<IssuedToken, TokenError> {
        if let Some(token) = &self.refresh_token {
            return Box::pin(token.rotate(self, client)).await;
        }
        let (head, body) = self.respond(client, Grant::ClientCredentials, self.timeout).await?;
        self.rejection(&head, &body)
            .map_or_else(|| issued_token(&body).map_err(|why| self.failed(Code::SourceFailed, why)), Err)
    }

    /// Returns the endpoint's response, whatever its status.
    pub(super) async fn respond(
        &self,
        client: &HttpClient,
        grant: Grant<'_>,
        timeout: Duration,
    ) -> Result<(Parts, Value), TokenError> {
        let late = |_| Err(self.failed(Code::SourceUnreachable, &format!("no complete response within {timeout:?}")));
        let exchange = Box::pin(self.exchange(client, grant));
        let (head, body) = tokio::time::timeout(timeout, exchange).await.unwrap_or_else(late)?;
        Ok((head, serde_json::from_slice(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&body)).unwrap_or(Value::Null)))
    }

    async fn exchange(&self, client: &HttpClient, grant: Grant<'_>) -> Result<(Parts, Vec<u8>), TokenError> {
        let request = self.http_request(grant).map_err(|why| self.failed(Code::SourceFailed, &why))?;
        let response = client.pool(self.route.clone()).send(request, None).await.map_err(|reason| {
            // `source_closed` would mean that the feed itself has ended.
            let code = if reason.code == Code::SourceClosed { Code::SourceFailed } else { reason.code };
            self.failed(code, &reason.detail)
        })?;
        let (head, mut body) = response.into_parts();
        let mut received = Vec::new();
        while let Some(more) = body.next().await.map_err(|why| self.failed(Code::SourceFailed, &why.to_string()))? {
            received.extend(more);
            if received.len() > MAX_TOKEN_RESPONSE_BYTES {
                if !head.status.is_success() {
                    break;
                }
                let why = format!("the response is larger than {} KiB", MAX_TOKEN_RESPONSE_BYTES / 1024);
                return Err(self.failed(Code::SourceFailed, &why));
            }
        }
        Ok((head, received))
    }

    fn http_request(&self, grant: Grant<'_>) -> Result<Request<RequestBody>, String> {
        let ClientCredentials { url, client_id, client_secret, scope, audience, client_auth, key_id } =
            &self.credentials;
        // The next request is usually minutes away, so the connection is not worth keeping.
        let mut request = Request::post(url.trim())
            .header(CONNECTION, "close")
            .header(ACCEPT, "application/json")
            .header(ACCEPT_ENCODING, "identity")
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let signed;
        let mut form = match grant {
            Grant::ClientCredentials => vec![("grant_type", "client_credentials")],
            Grant::Refresh(token) => vec![("grant_type", "refresh_token"), ("refresh_token", token)],
        };
        match client_auth {
            ClientAuth::Basic => request = request.header(AUTHORIZATION, format!("Basic {}", self.basic_credentials())),
            ClientAuth::Body => form.extend([("client_id", &**client_id), ("client_secret", &**client_secret)]),
            ClientAuth::PrivateKeyJwt => {
                signed = assertion::sign(url.trim(), client_id, client_secret, key_id.clone())?;
                form.push(("client_id", client_id));
                form.extend([("client_assertion_type", ASSERTION_TYPE), ("client_assertion", &signed)]);
            }
        }
        form.extend(scope.as_deref().map(|scope| ("scope", scope)));
        form.extend(audience.as_deref().map(|audience| ("audience", audience)));
        let pairs = form.into_iter().filter(|(_, value)| !value.is_empty());
        let pairs: Vec<String> = pairs.map(|(name, value)| format!("{name}={}", percent::component(value))).collect();
        request.body(Bytes::from(pairs.join("&")).into()).map_err(|error| format!("invalid URL: {error}"))
    }

    /// Encodes the ID and the secret for basic authorization. RFC 6749, section 2.3.1, requires both to be
    /// percent-encoded first.
    fn basic_credentials(&self) -> String {
        let [id, secret] =
            [&self.credentials.client_id, &self.credentials.client_secret].map(|text| percent::component(text));
        BASE64_STANDARD.encode(format!("{id}:{secret}"))
    }

    /// Describes a response if it is an error (RFC 6749, section 5.2). Nothing else in the body is quoted, because it
    /// might be a token.
    pub(super) fn rejection(&self, head: &Parts, body: &Value) -> Option<TokenError> {
        // Some endpoints report errors with the status 200.
        if head.status.is_success() && !(body["error"].is_string() && body["access_token"].is_null()) {
            return None;
        }
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let response = HttpErrorResponse {
            status: head.status.as_u16(),
            phrase: head.status.canonical_reason().unwrap_or_default(),
            retry_after: header(RETRY_AFTER),
            location: header(LOCATION),
        };
        let outcome = match self.has_detailed_errors {
            true => self.details(&response, body),
            false => match body["error"].as_str().filter(|code| self.is_error_code(code)) {
                Some(code) => format!("{} ({code})", head.status),
                None => head.status.to_string(),
            },
        };
        let error = self.failed(Code::SourceFailed, &format!("the endpoint responded with {outcome}"));
        Some(TokenError { retry_after: response.wait().unwrap_or_default(), ..error })
    }

    /// Whether `text` looks like an error code of RFC 6749, rather than like text that may repeat the request.
    fn is_error_code(&self, text: &str) -> bool {
        text.len() <= MAX_ERROR_CODE_BYTES
            && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            && !text.contains(&self.credentials.client_secret)
    }

    fn details(&self, response: &HttpErrorResponse<'_>, body: &Value) -> String {
        let mut why = response.describe(Vec::new());
        for text in ["error", "error_description"].into_iter().filter_map(|key| body[key].as_str()) {
            // Redaction would not recognise a secret that was both percent-encoded and Base64-encoded.
            let text = text.replace(&self.basic_credentials(), "***");
            why.extend([": ", &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)]]);
        }
        if body["error"] == "invalid_client" || response.status == 401 {
            why += match self.credentials.client_auth {
                ClientAuth::Basic => "; check client_id and client_secret, or try `client_auth: body`",
                ClientAuth::Body => "",
                ClientAuth::PrivateKeyJwt => "; check the client's ID, its key, the key's ID and this node's clock",
            };
        }
        why
    }

    pub(super) fn failed(&self, code: Code, why: &str) -> TokenError {
        let detail = format!("cannot get an OAuth2 token from {}: {why}", shown(&self.credentials.url));
        TokenError { reason: Reason::new(code, detail), retry_after: Duration::ZERO }
    }
}

fn key_of(identity: &[u8]) -> TokenKey {
    let mut key = TokenKey::default();
    key.copy_from_slice(digest(&SHA256, identity).as_ref());
    key
}

/// Reads a successful response (RFC 6749, section 5.1).
///
/// # Errors
/// Fails if the response has no access token that can be sent in a header.
pub fn issued_token(body: &Value) -> Result<IssuedToken, &'static str> {
    let token = body["access_token"].as_str().filter(|token| !token.is_empty());
    let token = token.ok_or("the response is not a JSON object with an `access_token`; check the URL")?;
    // The token is inserted into headers and messages, where a line break would start another header or command.
    if token.len() > MAX_TOKEN_BYTES || !token.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
        return Err("the access token is longer than 16 KiB, or is not printable ASCII");
    }
    let expires_in = &body["expires_in"];
    let seconds = expires_in.as_f64().or_else(|| expires_in.as_str()?.trim().parse().ok());
    let lifetime = seconds.and_then(|it| Duration::try_from_secs_f64(it.min(MAX_TOKEN_LIFETIME.as_secs_f64())).ok());
    Ok(IssuedToken { value: token.into(), lifetime: lifetime.unwrap_or(DEFAULT_TOKEN_LIFETIME) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expires_in_may_be_a_number_a_string_or_missing() {
        for (expires_in, seconds) in [
            (json!(3600), 3600),
            (json!(59.5), 59),
            (json!("3599"), 3599),
            (json!(0), 0),
            (json!(1e300), 86_400),
            (json!(-1), 300),
            (json!("soon"), 300),
            (Value::Null, 300),
        ] {
            let token = issued_token(&json!({ "access_token": "t", "expires_in": expires_in })).unwrap();
            assert_eq!(token.lifetime.as_secs(), seconds, "{expires_in}");
        }
    }

    #[test]
    fn an_empty_malformed_or_oversized_access_token_is_rejected() {
        for token in [json!(""), json!(7), json!("a\r\nQUIT"), json!("t".repeat(MAX_TOKEN_BYTES + 1))] {
            assert!(issued_token(&json!({ "access_token": token })).is_err(), "{token}");
        }
    }
}
