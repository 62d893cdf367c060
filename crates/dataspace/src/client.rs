//! Sends short HTTP requests to control planes and their authorisation servers.

use std::time::Duration;

use axum::http::{Method, Request, Response, StatusCode, header::CONTENT_TYPE, request::Builder};
use bytes::Bytes;
use serde_json::Value;
use tenure_config::DpsConfig;
use tenure_document::flow::Reason;
use tenure_net::{
    http::{ConnectionPool, HttpBody, HttpClient, Repeatable, RequestBody, Route},
    oauth2::{ClientCredentials, TokenRequest},
    proxy::Proxy,
    reach::Reach,
};
use tokio::time::timeout;

/// Maximum size of a key set.
const MAX_DOCUMENT_BYTES: usize = 64 * 1024;
/// Timeout for a request to an authorisation server. It is short, because a control plane may be waiting.
const AUTHORISATION_TIMEOUT: Duration = Duration::from_secs(3);

/// An HTTP client with limits on the duration of a request and the size of its response.
#[derive(Clone)]
pub(crate) struct BoundedClient {
    pool: ConnectionPool,
}

impl BoundedClient {
    /// Creates a client for URLs in the settings.
    pub(crate) fn for_settings(config: &DpsConfig) -> BoundedClient {
        BoundedClient::new(Reach::anywhere(), config)
    }

    /// Creates a client for URLs that came in a message. They must be public, or allowed by `dps.reach`.
    pub(crate) fn for_messages(config: &DpsConfig) -> BoundedClient {
        BoundedClient::new(Reach::public_and(&config.reach), config)
    }

    fn new(reach: Reach, config: &DpsConfig) -> BoundedClient {
        BoundedClient {
            pool: HttpClient::default()
                .pool(Route { proxy: proxy(config), ..Route::direct(reach, config.tls_ca.clone()) }),
        }
    }

    /// Returns a request for an access token, to which this client's restrictions apply.
    pub(crate) fn token_request(&self, credentials: ClientCredentials) -> TokenRequest {
        TokenRequest::new(credentials, self.pool.route().clone(), AUTHORISATION_TIMEOUT)
    }

    /// Every caller retries after a failure, so a request may also be repeated if an idle connection was closed.
    async fn send(&self, mut request: Request<Bytes>) -> Result<Response<HttpBody>, Reason> {
        request.extensions_mut().insert(Repeatable);
        self.pool.send(request.map(RequestBody::from), None).await
    }

    /// Sends a request, and returns the status without reading the body of the response. The caller sets the timeout.
    pub(crate) async fn status(&self, request: Request<Bytes>) -> Result<StatusCode, Reason> {
        Ok(self.send(request).await?.status())
    }

    /// Sends a request, and returns the status and the body. The body is `None` if it is larger than `max_bytes`.
    pub(crate) async fn exchange(
        &self,
        request: Request<Bytes>,
        limit: Duration,
        max_bytes: usize,
    ) -> Result<(StatusCode, Option<Vec<u8>>), String> {
        let exchange = async {
            let (mut response, mut body) = (self.send(request).await.map_err(|reason| reason.detail)?, Vec::new());
            while let Some(chunk) = response.body_mut().next().await.map_err(|error| error.to_string())? {
                body.extend(chunk);
                if body.len() > max_bytes {
                    return Ok((response.status(), None));
                }
            }
            Ok::<_, String>((response.status(), Some(body)))
        };
        timeout(limit, exchange).await.map_err(|_| format!("no complete response within {limit:?}"))?
    }

    /// Sends a request to an authorisation server, and returns the JSON document in a successful response.
    pub(crate) async fn document(&self, request: Request<Bytes>) -> Result<Value, String> {
        let (status, body) = self.exchange(request, AUTHORISATION_TIMEOUT, MAX_DOCUMENT_BYTES).await?;
        if !status.is_success() {
            return Err(status.to_string());
        }
        let body = body.ok_or_else(|| format!("the response is larger than {} KiB", MAX_DOCUMENT_BYTES / 1024))?;
        serde_json::from_slice(&body).map_err(|error| format!("the response is not JSON: {error}"))
    }
}

/// Returns the proxy for the requests that a server itself sends.
pub(crate) fn proxy(config: &DpsConfig) -> Option<Proxy> {
    config.proxy.as_ref().map(|proxy| Proxy { url: proxy.url.clone(), is_for_external_only: true })
}

/// Completes a request with an optional JSON body.
pub(crate) fn with_json(request: Builder, body: Option<&Value>) -> Result<Request<Bytes>, String> {
    let body = body.map(Value::to_string).unwrap_or_default();
    let has_content = request.method_ref() != Some(&Method::GET);
    let request = if has_content { request.header(CONTENT_TYPE, "application/json") } else { request };
    request.body(body.into()).map_err(|error| error.to_string())
}
