//! Requests and caches the OAuth 2.0 access tokens for notifications (RFC 6749, section 4.4).

use std::time::Duration;

use axum::http::{
    Request, StatusCode,
    header::{ACCEPT, CONTENT_TYPE},
};
use parking_lot::{Mutex, MutexGuard};
use tenure_core::{control_plane::caches::AccessTokenCache, moment::Moment};
use url::form_urlencoded;

use crate::client::BoundedClient;

/// The assumed lifetime of a token whose issuer states none.
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(60);

/// The parameters of a token request.
#[derive(PartialEq, Eq)]
pub(crate) struct TokenRequest {
    pub(crate) url: String,
    pub(crate) client_id: String,
    pub(crate) client_secret: String,
    pub(crate) scope: Option<String>,
}

/// The access tokens of one client.
pub(crate) struct AccessTokens {
    pub(crate) request: TokenRequest,
    client: BoundedClient,
    cache: Mutex<AccessTokenCache>,
}

impl AccessTokens {
    pub(crate) fn new(request: TokenRequest, client: BoundedClient) -> AccessTokens {
        AccessTokens { request, client, cache: Mutex::default() }
    }

    /// Calls `send` with an access token. If a cached token gets status 401, calls `send` again with a new token.
    pub(crate) async fn authorised<F: Future<Output = Result<StatusCode, String>>>(
        &self,
        now: Moment,
        send: impl Fn(String) -> F,
    ) -> Result<StatusCode, String> {
        let cached = self.cache().current(now).map(str::to_owned);
        if let Some(token) = cached {
            match send(token).await? {
                StatusCode::UNAUTHORIZED => self.cache().reject(now),
                status => return Ok(status),
            }
        }
        let (token, lifetime) = self.fetch().await.map_err(|why| format!("cannot get an access token: {why}"))?;
        let status = send(token.clone()).await?;
        if status != StatusCode::UNAUTHORIZED {
            self.cache().keep(token, now, lifetime);
        }
        Ok(status)
    }

    async fn fetch(&self) -> Result<(String, Duration), String> {
        let TokenRequest { url, client_id, client_secret, scope } = &self.request;
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("grant_type", "client_credentials")
            .append_pair("client_id", client_id)
            .append_pair("client_secret", client_secret)
            .extend_pairs(scope.iter().map(|scope| ("scope", scope)))
            .finish();
        let request = Request::post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let request =
            request.header(ACCEPT, "application/json").body(form.into()).map_err(|error| error.to_string())?;
        let response = self.client.document(request).await?;
        let is_valid = |token: &&str| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        let token =
            response["access_token"].as_str().filter(is_valid).ok_or("the response has no valid access_token")?;
        // Some servers send the number as a string.
        let seconds = response["expires_in"].as_u64().or_else(|| response["expires_in"].as_str()?.parse().ok());
        Ok((token.to_owned(), seconds.map_or(DEFAULT_TOKEN_TTL, Duration::from_secs)))
    }

    fn cache(&self) -> MutexGuard<'_, AccessTokenCache> {
        self.cache.lock()
    }
}
