//! Reads the body of an HTTP response unchanged, for the `bytes` codec.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use hyper::{
    HeaderMap, Response,
    header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue},
};
use tenure_document::flow::{Document, Reason, reason::Code};
use tokio::time::{Sleep, sleep};

use crate::{
    http::{HttpBody, shown},
    upstreams::ConnectionAttempt,
};

/// Chunks that are smaller than this are joined if they have already arrived, so that each does not cost a write.
const MIN_CHUNK_BYTES: usize = 64 * 1024;
/// Maximum time without data in a body of known length, unless the flow sets `supervision.reconnect`. A body of unknown
/// length may be an endless stream, which can be idle for any time.
pub const STALLED_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A successful response whose body is being read. Dropping it closes the connection.
pub struct Download {
    /// The headers that describe the body: `Content-Type`, and `Content-Encoding` if the response has one.
    pub headers: HeaderMap,
    /// The length of the body in bytes, if the response declares it.
    pub length: Option<u64>,
    /// The URL as shown in messages, without credentials or query.
    pub place: String,
    body: HttpBody,
    call: ConnectionAttempt,
    /// How the body ended. Data that arrived before the end is returned first.
    end: Option<Result<(), Reason>>,
    idle_timeout: Option<Duration>,
    idle_timer: Option<Pin<Box<Sleep>>>,
}

fn idle_timeout(flow: &Document, has_end: bool) -> Option<Duration> {
    match flow.supervision.reconnect {
        Some(_) => flow.reconnects_after(),
        None => has_end.then_some(STALLED_BODY_TIMEOUT),
    }
}

impl Download {
    /// Starts to read the body of a successful response.
    pub fn new(flow: &Document, response: Response<HttpBody>, call: ConnectionAttempt) -> Download {
        let (head, body) = response.into_parts();
        let content_type = head.headers.get(CONTENT_TYPE).cloned();
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, content_type.unwrap_or(HeaderValue::from_static("application/octet-stream")));
        for coding in head.headers.get_all(CONTENT_ENCODING) {
            headers.append(CONTENT_ENCODING, coding.clone());
        }
        let length = body.length();
        let idle_timeout = idle_timeout(flow, length.is_some());
        let place = shown(flow.source.url().unwrap_or_default());
        Download { headers, length, place, body, call, end: None, idle_timeout, idle_timer: None }
    }

    /// Treats a long pause as a failure even if the body's length is unknown.
    pub fn expect_end(&mut self, flow: &Document) {
        self.idle_timeout = idle_timeout(flow, true);
    }

    /// Returns the next chunk, or `None` at the end of the body.
    ///
    /// A body that has neither a length nor chunks ends when the upstream closes the connection in an orderly way. A
    /// reset, or a TLS connection that ends without its closing message, is an error.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Reason>> {
        if let Some(chunk) = self.available(cx) {
            self.call.received_data();
            self.idle_timer = None;
            return Poll::Ready(Ok(Some(chunk)));
        }
        if let Some(end) = self.end.clone() {
            return Poll::Ready(end.map(|()| None));
        }
        let Some(timeout) = self.idle_timeout else { return Poll::Pending };
        ready!(self.idle_timer.get_or_insert_with(|| Box::pin(sleep(timeout))).as_mut().poll(cx));
        let detail = format!(
            "{} sent no data for {} s; raise `supervision.reconnect` if such pauses are normal",
            self.place,
            timeout.as_secs()
        );
        Poll::Ready(Err(Reason::new(Code::Quiet, detail)))
    }

    /// Returns the data that can be read without waiting. A large chunk is passed on without being copied.
    fn available(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        let mut joined = BytesMut::new();
        while self.end.is_none() && joined.len() < MIN_CHUNK_BYTES {
            match self.body.poll_next(cx) {
                Poll::Ready(Ok(Some(chunk))) if joined.is_empty() && chunk.len() >= MIN_CHUNK_BYTES => {
                    return Some(chunk);
                }
                Poll::Ready(Ok(Some(chunk))) => joined.extend_from_slice(&chunk),
                Poll::Ready(Ok(None)) => self.end = Some(Ok(())),
                Poll::Ready(Err(why)) => {
                    self.call.was_closed();
                    self.end = Some(Err(Reason::new(Code::SourceClosed, format!("{}: {why}", self.place))));
                }
                Poll::Pending => break,
            }
        }
        (!joined.is_empty()).then(|| joined.freeze())
    }
}
