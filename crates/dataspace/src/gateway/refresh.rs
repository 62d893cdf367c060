//! Renews the access tokens of the standard HTTP profile (RFC 6749, section 6).
//!
//! A refresh token is of no use alone. The request must also be signed with a key in the consumer's DID document, so the
//! refresh token is not rotated, and a consumer can repeat a request whose response was lost.

use axum::{
    Json,
    body::{Body, Bytes, to_bytes},
    http::{Method, Request, StatusCode, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tenure_api::ingest::flow_token;
use tenure_control::transfer::gateway::Participants;
use tenure_document::id::FlowId;
use tracing::info;
use url::form_urlencoded;

use super::PullGateway;
use crate::{
    did,
    jwt::{KeySet, RequiredClaims, TokenError},
    tokens::{self, TokenSigner},
};

/// The path of the endpoint. Tractus-X appends `/token` to a URL that does not end with it.
pub(crate) const REFRESH_PATH: &str = "/data/_oauth2/token";
const MAX_FORM_BYTES: usize = 16 * 1024;

/// An error response of OAuth 2.0: its status, its code and a description.
struct Refusal(StatusCode, &'static str, String);

/// The claims with which a consumer authenticates, besides its issuer and audience.
#[derive(Deserialize)]
struct ClientClaims {
    sub: String,
    /// An earlier access token of the transfer, which may have expired.
    token: Option<String>,
}

impl PullGateway {
    pub(super) async fn refresh(&self, request: Request<Body>) -> Response {
        let (status, body) = match self.renew(request).await {
            Ok(tokens) => (StatusCode::OK, tokens),
            Err(Refusal(status, code, why)) => (status, json!({ "error": code, "error_description": why })),
        };
        (status, [(header::CACHE_CONTROL, "no-store"), (header::ALLOW, "POST")], Json(body)).into_response()
    }

    async fn renew(&self, request: Request<Body>) -> Result<Value, Refusal> {
        let (head, body) = request.into_parts();
        let token = refresh_token(&head, body).await?;
        let invalid = |why: &str| Refusal(StatusCode::BAD_REQUEST, "invalid_grant", why.to_owned());
        let unknown = || invalid("the refresh token is not valid");
        let id = tokens::claimed_flow(&token).ok_or_else(unknown)?;
        let transfer = self.find(&id).await.map_err(|problem| match problem.status {
            401 => unknown(),
            500.. => unavailable(problem.detail.clone()),
            _ => invalid(&problem.detail),
        })?;
        let signer = &transfer.signer;
        let participants = transfer.options.renewal.as_ref().filter(|_| signer.is_refresh_token(&token));
        let participants = participants.ok_or_else(unknown)?;

        let unauthenticated = |why: String| Refusal(StatusCode::UNAUTHORIZED, "invalid_client", why);
        let proof = flow_token(&head.headers)
            .map_err(|_| unauthenticated("send a JSON Web Token that is signed with a key of your DID".to_owned()))?;
        let keys = self.consumer_keys(&id, &participants.consumer).await?;
        authenticate(proof, &keys, participants, signer).map_err(unauthenticated)?;

        let ttl = self.config.tokens.ttl();
        // Tractus-X reads `expires` instead of `expires_in`.
        Ok(json!({
            "access_token": signer.access_token(ttl), "token_type": "bearer", "refresh_token": token,
            "expires_in": ttl.as_secs(), "expires": ttl.as_secs(),
        }))
    }

    /// Fetches the consumer's keys. They are not cached, so that a withdrawn key stops working at once.
    async fn consumer_keys(&self, flow: &FlowId, consumer: &str) -> Result<KeySet, Refusal> {
        let fetch = async {
            let url = did::document_url(consumer, self.config.tokens.did_over_http).ok_or("the DID is not valid")?;
            let request = Request::get(url).body(Bytes::new()).map_err(|error| error.to_string())?;
            self.documents.document(request).await
        };
        let document = fetch.await.map_err(|why: String| {
            info!(%flow, consumer, why, "cannot read the consumer's DID document; its token is not renewed");
            unavailable(format!("cannot read the DID document of {consumer}"))
        })?;
        did::keys(consumer, &document).map_err(|why| {
            let why = format!("the DID document of {consumer} is not usable: {why}");
            Refusal(StatusCode::UNAUTHORIZED, "invalid_client", why)
        })
    }
}

fn unavailable(why: String) -> Refusal {
    Refusal(StatusCode::SERVICE_UNAVAILABLE, "temporarily_unavailable", why)
}

/// Reads the form. The specification's example and Tractus-X send it as the query.
async fn refresh_token(head: &Parts, body: Body) -> Result<String, Refusal> {
    let invalid = |status, why: &str| Refusal(status, "invalid_request", why.to_owned());
    if head.method != Method::POST {
        return Err(invalid(StatusCode::METHOD_NOT_ALLOWED, "use POST for this request"));
    }
    let body = to_bytes(body, MAX_FORM_BYTES).await;
    let body = body.map_err(|_| invalid(StatusCode::BAD_REQUEST, "the body is incomplete, or larger than 16 KiB"))?;
    let field = |name: &str| {
        let query = head.uri.query().unwrap_or_default().as_bytes();
        let mut fields = form_urlencoded::parse(&body).chain(form_urlencoded::parse(query));
        let value = fields.find(|(key, _)| key == name).map(|(_, value)| value.into_owned());
        value.ok_or_else(|| invalid(StatusCode::BAD_REQUEST, &format!("{name} is missing")))
    };
    if field("grant_type")? != "refresh_token" {
        let why = "grant_type must be refresh_token".to_owned();
        return Err(Refusal(StatusCode::BAD_REQUEST, "unsupported_grant_type", why));
    }
    field("refresh_token")
}

/// Checks that the transfer's consumer has signed `proof` for this provider and this transfer.
fn authenticate(proof: &str, keys: &KeySet, participants: &Participants, signer: &TokenSigner) -> Result<(), String> {
    let Participants { provider, consumer } = participants;
    let required = RequiredClaims { issuer: Some(consumer), audience: provider };
    let claims: ClientClaims = keys.claims(proof, required, &["sub", "iss", "aud"]).map_err(|error| match error {
        TokenError::NoKey => format!("no key in the DID document of {consumer} has signed the token"),
        TokenError::Invalid(why) => why,
    })?;
    if claims.sub != *consumer {
        return Err(format!("the token's `sub` claim must be {consumer:?}"));
    }
    let is_for_transfer = claims.token.is_some_and(|token| signer.has_expired(&token).is_some());
    is_for_transfer.then_some(()).ok_or_else(|| "the `token` claim must be an access token of this transfer".to_owned())
}
