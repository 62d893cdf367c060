//! Asks the provider of a pull transfer for a new access token (RFC 6749, section 6).

use std::{sync::Arc, time::Duration};

use axum::http::{
    Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tenure_config::{DpsConfig, TokenSettings};
use tenure_control::transfer::{
    gateway::Participants,
    renewal::{RefreshRequest, RenewalError, RenewedToken, TokenSecrets},
};
use tenure_document::{flow::spec::Secret, percent};
use tenure_net::oauth2::issued_token;
use tenure_system::secret;

use crate::{client::BoundedClient, own_key::OwnKey, tokens};

/// Timeout for a request. The provider may first have to fetch this participant's DID document.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// How long the signature of a request is valid.
const PROOF_TTL: Duration = Duration::from_secs(300);
/// The errors of RFC 6749 that are quoted, each with a hint. Any other text in a response might repeat a token.
const KNOWN_ERRORS: [(&str, &str); 6] = [
    ("invalid_client", "; check that dps.tokens.key and key-id match your DID document"),
    ("invalid_grant", "; the provider may have stopped the transfer, or revoked its refresh token"),
    ("invalid_request", ""),
    ("temporarily_unavailable", ""),
    ("unauthorized_client", ""),
    ("unsupported_grant_type", ""),
];

/// Returns a function that sends one request for a new token. The endpoint must be public, or allowed by `dps.reach`.
pub fn sender(
    config: &DpsConfig,
) -> impl Fn(RefreshRequest) -> BoxFuture<'static, Result<RenewedToken, RenewalError>> + Send + Sync + use<> {
    let renewer = Arc::new(Renewer { client: BoundedClient::for_messages(config), settings: config.tokens.clone() });
    move |request| {
        let renewer = Arc::clone(&renewer);
        Box::pin(async move { renewer.renew(request).await.map_err(RenewalError) })
    }
}

struct Renewer {
    client: BoundedClient,
    settings: TokenSettings,
}

impl Renewer {
    async fn renew(&self, request: RefreshRequest) -> Result<RenewedToken, String> {
        let RefreshRequest { participants, secrets, is_form_in_query, .. } = request;
        let key = OwnKey::load(&self.settings).await?;
        let key = key.ok_or("the coordinator has no dps.tokens.key; set it on every server")?;
        let value = |place| secret::resolve(place).map_err(|reason| reason.detail);
        let authorization = value(&secrets.authorization)?;
        let (scheme, access_token) = authorization.split_at(authorization.find(' ').map_or(0, |space| space + 1));
        let proof = key.sign(&participants.consumer, &claims(&participants, access_token)?)?;
        let request =
            http_request(value(&secrets.endpoint)?, &value(&secrets.refresh_token)?, &proof, is_form_in_query);
        let (status, body) = self.client.exchange(request?, RESPONSE_TIMEOUT, MAX_RESPONSE_BYTES).await?;
        renewed(status, &body.unwrap_or_default(), scheme, secrets)
    }
}

fn claims(Participants { provider, consumer }: &Participants, access_token: &str) -> Result<Value, String> {
    let now = tokens::unix_time();
    Ok(json!({
        "iss": consumer, "sub": consumer, "aud": provider, "token": access_token, "jti": tokens::random()?,
        "iat": now.as_secs(), "exp": (now + PROOF_TTL).as_secs(),
    }))
}

fn http_request(url: String, token: &str, proof: &str, is_form_in_query: bool) -> Result<Request<Bytes>, String> {
    let form = format!("grant_type=refresh_token&refresh_token={}", percent::component(token));
    let (url, body) = match is_form_in_query {
        true => (format!("{url}{}{form}", if url.contains('?') { '&' } else { '?' }), String::new()),
        false => (url, form),
    };
    Request::post(url)
        .header(ACCEPT, "application/json")
        .header(AUTHORIZATION, format!("Bearer {proof}"))
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(body.into())
        .map_err(|error| format!("the refresh endpoint is not valid: {error}"))
}

/// Reads the response. The new access token is sent with the same `scheme` as the old one.
fn renewed(status: StatusCode, body: &[u8], scheme: &str, old: TokenSecrets) -> Result<RenewedToken, String> {
    let mut body = Value::Object(serde_json::from_slice(body).unwrap_or_default());
    if !status.is_success() {
        let known = KNOWN_ERRORS.iter().find(|(code, _)| body["error"] == *code);
        let details = known.map(|(code, hint)| format!(" ({code}){hint}")).unwrap_or_default();
        return Err(format!("the refresh endpoint responded with {status}{details}"));
    }
    if body["expires_in"].is_null() {
        // This is the name that Tractus-X uses.
        body["expires_in"] = body["expires"].take();
    }
    let token = issued_token(&body)?;
    let rotated = body["refresh_token"].as_str().filter(|token| !token.is_empty());
    let secrets = TokenSecrets {
        authorization: Secret::Value(format!("{scheme}{}", token.value)),
        refresh_token: rotated.map_or(old.refresh_token, |token| Secret::Value(token.to_owned())),
        endpoint: old.endpoint,
    };
    Ok(RenewedToken { secrets, lifetime: token.lifetime })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secrets(authorization: &str, refresh_token: &str) -> TokenSecrets {
        let [authorization, refresh_token, endpoint] =
            [authorization, refresh_token, "https://h"].map(|text| Secret::Value(text.to_owned()));
        TokenSecrets { authorization, refresh_token, endpoint }
    }

    fn read(status: StatusCode, body: &Value) -> Result<RenewedToken, String> {
        renewed(status, body.to_string().as_bytes(), "Bearer ", secrets("Bearer old", "kept"))
    }

    #[test]
    fn the_form_is_sent_either_as_the_body_or_as_the_query() {
        let form = "grant_type=refresh_token&refresh_token=a%26b";
        for (is_form_in_query, url, body) in
            [(false, "https://h/?k".to_owned(), form), (true, format!("https://h/?k&{form}"), "")]
        {
            let request = http_request("https://h/?k".to_owned(), "a&b", "proof", is_form_in_query).unwrap();
            assert_eq!((request.uri().to_string(), &request.body()[..]), (url, body.as_bytes()));
        }
    }

    #[test]
    fn the_refresh_token_is_replaced_only_if_the_response_has_a_new_one() {
        for (body, refresh_token) in [
            (json!({ "access_token": "new", "expires_in": 60 }), "kept"),
            (json!({ "access_token": "new", "expires": 60, "refresh_token": "rotated" }), "rotated"),
        ] {
            let (secrets, lifetime) = (secrets("Bearer new", refresh_token), Duration::from_secs(60));
            assert_eq!(read(StatusCode::OK, &body), Ok(RenewedToken { secrets, lifetime }));
        }
    }

    #[test]
    fn an_error_quotes_only_a_standard_code_from_the_response() {
        let error = |body| read(StatusCode::BAD_REQUEST, &body).unwrap_err();
        let known = error(json!({ "error": "invalid_grant", "error_description": "MARKER" }));
        assert!(known.contains("400 Bad Request (invalid_grant)") && !known.contains("MARKER"), "{known}");
        assert!(!error(json!({ "error": "MARKER" })).contains("MARKER"));
        assert!(read(StatusCode::OK, &json!(["MARKER"])).unwrap_err().contains("access_token"));
    }
}
