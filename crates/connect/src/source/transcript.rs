//! Reports the requests, response headers and control messages of a source, so that `tenure try` can show them.
//!
//! A running flow has no listener. It pays for one task-local lookup per request or control message, and nothing per
//! record.

use std::sync::Arc;

use hyper::{HeaderMap, Request, Response};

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
}

/// A callback for each [`Transmission`]. Must not block.
pub type TranscriptListener = Arc<dyn Fn(Transmission<'_>) + Send + Sync>;

tokio::task_local! {
    static LISTENER: TranscriptListener;
}

/// Runs `work`, and reports to `listener` the conversations of all sources that `work` opens or polls.
pub async fn listen<T>(listener: TranscriptListener, work: impl Future<Output = T>) -> T {
    LISTENER.scope(listener, work).await
}

/// Calls `report` with the current task's listener, if there is one.
fn with_listener(report: impl FnOnce(&TranscriptListener)) {
    let _no_listener = LISTENER.try_with(report);
}

pub(super) fn report(transmission: Transmission<'_>) {
    with_listener(|listener| listener(transmission));
}

pub(crate) fn report_request<B>(request: &Request<B>) {
    with_listener(|listener| {
        let line = format!("{} {} {:?}", request.method(), request.uri(), request.version());
        listener(Transmission::Request(&head(line, request.headers())));
    });
}

pub(crate) fn report_response<B>(response: &Response<B>) {
    with_listener(|listener| {
        let line = format!("{:?} {}", response.version(), response.status());
        listener(Transmission::Response(&head(line, response.headers())));
    });
}

fn head(first_line: String, headers: &HeaderMap) -> String {
    let headers =
        headers.iter().map(|(name, value)| format!("\n{name}: {}", String::from_utf8_lossy(value.as_bytes())));
    std::iter::once(first_line).chain(headers).collect()
}
