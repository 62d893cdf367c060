//! Reports the requests, response headers and control messages of a source, so that `tenure try` can show them.
//!
//! A running flow has no listener. It pays for one task-local lookup per request or control message, and nothing per
//! record.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{HeaderMap, Request, Response, header::PROXY_AUTHORIZATION};
use tenure_document::flow::spec::HIDDEN;

/// One part of the conversation with an upstream. **The text may contain secrets.**
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transmission<'a> {
    /// The request line and headers of an HTTP request or WebSocket handshake, one per line.
    Request(&'a str),
    /// The status line and headers of the response, one per line.
    Response(&'a str),
    /// A `hello` step, a keepalive or an automatic reply.
    Sent(&'a str),
    /// A WebSocket ping frame that was sent as a keepalive.
    Ping,
    /// A message that arrived during the `hello` steps, or that an automatic reply consumed.
    Received(&'a [u8]),
    /// An access token, a signature or a saved value that is about to be sent. The listener must mask it from now on.
    Credential {
        /// The name of the placeholder.
        name: &'a str,
        /// The text to mask.
        value: &'a str,
    },
}

/// A request extension with the body to show. Requests without it, such as logins, are reported without their body.
#[derive(Clone)]
pub struct ShownBody(pub Bytes);

/// A callback for each [`Transmission`]. Must not block.
pub type TranscriptListener = Arc<dyn Fn(Transmission<'_>) + Send + Sync>;

tokio::task_local! {
    static LISTENER: TranscriptListener;
}

/// Runs `work`, and reports to `listener` the conversations of all sources that `work` opens or polls.
pub async fn listen<T>(listener: TranscriptListener, work: impl Future<Output = T>) -> T {
    LISTENER.scope(listener, work).await
}

/// Runs `work` without reporting its conversations, which contain credentials that the listener cannot mask yet.
pub async fn unreported<T>(work: impl Future<Output = T>) -> T {
    listen(Arc::new(|_| ()), work).await
}

/// Calls `report` with the current task's listener, if there is one.
fn with_listener(report: impl FnOnce(&TranscriptListener)) {
    let _no_listener = LISTENER.try_with(report);
}

/// Adds a transmission to the current task's transcript, if the task has one.
pub fn report(transmission: Transmission<'_>) {
    with_listener(|listener| listener(transmission));
}

pub(crate) fn report_request<B>(request: &Request<B>) {
    with_listener(|listener| {
        let line = format!("{} {} {:?}", request.method(), request.uri(), request.version());
        listener(Transmission::Request(&head(line, request.headers())));
        if let Some(ShownBody(body)) = request.extensions().get() {
            listener(Transmission::Sent(&String::from_utf8_lossy(body)));
        }
    });
}

pub(crate) fn report_response<B>(response: &Response<B>) {
    with_listener(|listener| {
        let line = format!("{:?} {}", response.version(), response.status());
        listener(Transmission::Response(&head(line, response.headers())));
    });
}

fn head(first_line: String, headers: &HeaderMap) -> String {
    let headers = headers.iter().map(|(name, value)| {
        let shown = if name == PROXY_AUTHORIZATION { HIDDEN.as_bytes() } else { value.as_bytes() };
        format!("\n{name}: {}", String::from_utf8_lossy(shown))
    });
    std::iter::once(first_line).chain(headers).collect()
}
