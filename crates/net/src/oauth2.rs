//! The OAuth 2.0 client, which gets access tokens and caches them.

mod assertion;
mod cache;
mod request;
mod rotation;

use std::sync::Arc;

use hyper::StatusCode;
use tenure_document::flow::Reason;
use tokio::time::Instant;

use self::cache::TokenCache;
pub use self::{
    cache::IssuedToken,
    request::{ClientCredentials, TokenRequest, issued_token},
    rotation::{ROTATION_TIMEOUT, RefreshToken, RefreshTokenStore, RotationOutcome, TokenRotation},
};
use crate::http::HttpClient;

/// An OAuth 2.0 client. Its clones share their tokens.
#[derive(Clone)]
pub struct TokenClient {
    http: HttpClient,
    cache: Arc<TokenCache>,
}

impl TokenClient {
    /// Creates a client with an empty cache.
    pub fn new(http: HttpClient) -> TokenClient {
        TokenClient { http, cache: Arc::default() }
    }

    /// Returns the token that all equal requests share. `rejected` is a token to which a server has responded with 401.
    /// That token is returned again if it cannot be replaced yet.
    ///
    /// # Errors
    /// After a failed request, the same error is returned until a backoff has passed.
    pub async fn token(&self, request: &TokenRequest, rejected: Option<&str>) -> Result<Arc<str>, Reason> {
        self.cache.get(request.key, rejected, request.send(&self.http)).await
    }

    /// Calls `send` with a token, for a server that may accept each token only once. If a reused token gets status 401,
    /// calls `send` again with a new token. The caller is responsible for the backoff after an error.
    pub async fn authorised<F: Future<Output = Result<StatusCode, Reason>>>(
        &self,
        request: &TokenRequest,
        send: impl Fn(Arc<str>) -> F,
    ) -> Result<StatusCode, Reason> {
        if let Some(token) = self.cache.current(request.key).await {
            match send(token).await? {
                StatusCode::UNAUTHORIZED => self.cache.stop_reusing(request.key).await,
                status => return Ok(status),
            }
        }
        let sent_at = Instant::now();
        let token = request.send(&self.http).await.map_err(|error| error.reason)?;
        let status = send(Arc::clone(&token.value)).await?;
        // The token is shared only now, so that two requests never compete for its first use.
        if status != StatusCode::UNAUTHORIZED {
            self.cache.keep(request.key, sent_at, token).await;
        }
        Ok(status)
    }
}
