//! Gets access tokens with a refresh token that the endpoint may replace in each response (RFC 6749, section 6).

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use ring::digest::{SHA256, digest};
use serde_json::Value;
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    percent,
};

use super::{
    cache::{IssuedToken, TokenError},
    request::{Grant, TokenRequest, issued_token},
};
use crate::http::HttpClient;

/// Timeout for the endpoint's response. It is long, because a response that comes later loses the new token.
pub const ROTATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a flow waits for a rotation, which continues without it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Keeps the refresh tokens of flows durably.
pub trait RefreshTokenStore: Send + Sync {
    /// Notes that this node is about to use a flow's refresh token. `origin` identifies the first token,
    /// which is in the flow's document.
    ///
    /// # Errors
    /// Fails unless this node is the flow's holder, and the note is stored.
    fn begin(&self, flow: &FlowId, origin: &str) -> BoxFuture<'static, Result<TokenRotation, Reason>>;
}

/// The exclusive right to use a refresh token once.
pub struct TokenRotation {
    /// The latest token. `None` if that is still the first one.
    pub token: Option<String>,
    /// Whether an earlier request with this token had an unknown outcome.
    pub was_interrupted: bool,
    /// Stores the outcome. The future retries until that has succeeded.
    pub finish: Box<dyn FnOnce(RotationOutcome) -> BoxFuture<'static, ()> + Send>,
}

/// What a request has done to a refresh token.
pub enum RotationOutcome {
    /// The endpoint has accepted the token, and may have issued another one.
    Accepted(Option<String>),
    /// The endpoint has responded with an error.
    Refused,
    /// No response has arrived, so the endpoint may have replaced the token.
    Unknown,
}

/// The refresh token of one parameter of a flow.
#[derive(Clone)]
pub struct RefreshToken {
    /// The flow.
    pub flow: FlowId,
    /// The name of the parameter.
    pub param: String,
    /// The token in the flow's document.
    pub first: String,
    /// Where the later tokens are.
    pub store: Arc<dyn RefreshTokenStore>,
}

impl RefreshToken {
    /// Returns an access token, once the next refresh token is stored.
    pub(super) async fn rotate(&self, request: &TokenRequest, client: &HttpClient) -> Result<IssuedToken, TokenError> {
        // A flow that is stopped or moved meanwhile must not cancel the rotation.
        let (token, own_request, client) = (self.clone(), request.clone(), client.clone());
        let rotation = tokio::spawn(async move { token.exchange(&own_request, &client).await });
        let late = "the new refresh token is not saved yet, because the cluster's store is unavailable; retrying";
        let outcome = tokio::time::timeout(WAIT_TIMEOUT, rotation).await.ok().and_then(Result::ok);
        outcome.unwrap_or_else(|| Err(request.failed(Code::SourceFailed, late)))
    }

    async fn exchange(&self, request: &TokenRequest, client: &HttpClient) -> Result<IssuedToken, TokenError> {
        let origin = String::from_iter(
            digest(&SHA256, self.first.as_bytes()).as_ref()[..12].iter().map(|byte| format!("{byte:02x}")),
        );
        let begun = self.store.begin(&self.flow, &origin).await;
        let TokenRotation { token, was_interrupted, finish } =
            begun.map_err(|why| request.failed(why.code, &why.detail))?;
        let token = token.as_ref().unwrap_or(&self.first);
        let (head, mut body) = match request.respond(client, Grant::Refresh(token), ROTATION_TIMEOUT).await {
            Ok(response) => response,
            Err(error) => {
                finish(RotationOutcome::Unknown).await;
                return Err(error);
            }
        };
        // The token is hidden before the text is shortened, which could leave only a part of it.
        for key in ["error", "error_description"] {
            if let Some(Value::String(text)) = body.get_mut(key) {
                *text = text.replace(token.as_str(), "***").replace(&percent::component(token), "***");
            }
        }
        let Some(mut error) = request.rejection(&head, &body) else {
            let next = body["refresh_token"].as_str().filter(|next| !next.is_empty());
            finish(RotationOutcome::Accepted(next.map(str::to_owned))).await;
            return issued_token(&body).map_err(|why| request.failed(Code::SourceFailed, why));
        };
        // A gateway may report an error although the endpoint has replaced the token.
        finish(if head.status.is_server_error() { RotationOutcome::Unknown } else { RotationOutcome::Refused }).await;
        if body["error"] == "invalid_grant" {
            let cause = match was_interrupted {
                true => "was probably lost, because a refresh was interrupted before its response was saved",
                false => "has expired, was revoked, or was used by another client",
            };
            let param = &self.param;
            error.reason.detail += &format!(
                "; the refresh token {cause}; authorise the client again, and put the new token into \
                 params.{param}.oauth2.refresh_token"
            );
        }
        Err(error)
    }
}
