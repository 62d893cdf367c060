//! Sends short HTTP requests to control planes and their authorisation servers.

use std::time::Duration;

use axum::http::{Method, Request, StatusCode, header::CONTENT_TYPE, request::Builder};
use bytes::Bytes;
use serde_json::Value;
use tenure_config::DpsConfig;
use tenure_net::{http::HttpClient, reach::Reach};
use tokio::time::timeout;

/// Maximum size of a key set or a token response.
const MAX_DOCUMENT_BYTES: usize = 64 * 1024;
/// Timeout for a request to an authorisation server. It is short, because a control plane may be waiting.
const AUTHORISATION_TIMEOUT: Duration = Duration::from_secs(3);

/// An HTTP client with limits on the duration of a request and the size of its response.
#[derive(Clone)]
pub(crate) struct BoundedClient {
    client: HttpClient,
    tls_ca: Option<String>,
}

impl BoundedClient {
    /// Creates a client for URLs in the settings.
    pub(crate) fn for_settings(config: &DpsConfig) -> BoundedClient {
        BoundedClient { client: HttpClient::new(Reach::Anywhere), tls_ca: config.tls_ca.clone() }
    }

    /// Creates a client for URLs that came in a message. They must be public, or allowed by `dps.reach`.
    pub(crate) fn for_messages(config: &DpsConfig) -> BoundedClient {
        BoundedClient { client: HttpClient::new(Reach::public_and(&config.reach)), tls_ca: config.tls_ca.clone() }
    }

    /// Sends a request, and returns the status without reading the body of the response. The caller sets the timeout.
    pub(crate) async fn status(&self, request: Request<Bytes>) -> Result<StatusCode, String> {
        Ok(self.client.send(request, self.tls_ca.as_deref()).await?.status())
    }

    /// Sends a request, and returns the status and the body. The body is `None` if it is larger than `max_bytes`.
    pub(crate) async fn exchange(
        &self,
        request: Request<Bytes>,
        limit: Duration,
        max_bytes: usize,
    ) -> Result<(StatusCode, Option<Vec<u8>>), String> {
        let exchange = async {
            let (mut response, mut body) = (self.client.send(request, self.tls_ca.as_deref()).await?, Vec::new());
            while let Some(chunk) = response.body_mut().next().await? {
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
        let body = body.ok_or_else(|| format!("the response is larger than {} KiB", MAX_DOCUMENT_BYTES / 1024));
        let document = body.and_then(|body| {
            serde_json::from_slice::<Value>(&body).map_err(|error| format!("the response is not JSON: {error}"))
        });
        if status.is_success() {
            return document;
        }
        // Report only the error code of RFC 6749, because the rest of the response may repeat the client secret.
        let code = document.as_ref().ok().and_then(|it| it["error"].as_str()).filter(|code| is_error_code(code));
        Err(code.map_or_else(|| status.to_string(), |code| format!("{status} ({code})")))
    }
}

fn is_error_code(text: &str) -> bool {
    text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

/// Completes a request with an optional JSON body.
pub(crate) fn with_json(request: Builder, body: Option<&Value>) -> Result<Request<Bytes>, String> {
    let body = body.map(Value::to_string).unwrap_or_default();
    let has_content = request.method_ref() != Some(&Method::GET);
    let request = if has_content { request.header(CONTENT_TYPE, "application/json") } else { request };
    request.body(body.into()).map_err(|error| error.to_string())
}
