//! The body of a request, which is either in memory or streamed.

use std::{
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, combinators::UnsyncBoxBody};
use hyper::body::{Body, Frame, SizeHint};

/// The error of a streamed body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request. The default is empty.
pub struct RequestBody(Content);

enum Content {
    Complete(Bytes),
    Streamed {
        body: UnsyncBoxBody<Bytes, BoxError>,
        /// Dropped together with the body, as soon as the connection has taken the last chunk.
        unsent: Arc<UploadProgress>,
    },
}

/// Shows whether the connection is taking the chunks of a streamed body.
#[derive(Default)]
pub(super) struct UploadProgress {
    chunks: AtomicU64,
    is_waiting_for_body: AtomicBool,
}

impl UploadProgress {
    /// Returns the number of chunks that the connection has taken, or `None` while it waits for the next one.
    pub(super) fn taken(&self) -> Option<u64> {
        (!self.is_waiting_for_body.load(Relaxed)).then(|| self.chunks.load(Relaxed))
    }
}

impl RequestBody {
    /// Creates a body that is read while it is sent. Such a request is never repeated once it has been started.
    pub fn streamed(body: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> RequestBody {
        if body.is_end_stream() {
            return RequestBody::default();
        }
        RequestBody(Content::Streamed { body: body.map_err(Into::into).boxed_unsync(), unsent: Arc::default() })
    }

    /// Returns the entire body, unless it is streamed.
    pub(super) fn bytes(&self) -> Option<&Bytes> {
        match &self.0 {
            Content::Complete(bytes) => Some(bytes),
            Content::Streamed { .. } => None,
        }
    }

    /// Returns a reference that is alive for as long as a streamed body is being sent.
    pub(super) fn unsent(&self) -> Weak<UploadProgress> {
        match &self.0 {
            Content::Complete(_) => Weak::new(),
            Content::Streamed { unsent, .. } => Arc::downgrade(unsent),
        }
    }
}

impl Default for RequestBody {
    fn default() -> RequestBody {
        Bytes::new().into()
    }
}

impl From<Bytes> for RequestBody {
    fn from(bytes: Bytes) -> RequestBody {
        RequestBody(Content::Complete(bytes))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut self.get_mut().0 {
            Content::Complete(bytes) if bytes.is_empty() => Poll::Ready(None),
            Content::Complete(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Content::Streamed { body, unsent } => {
                let polled = Pin::new(body).poll_frame(cx);
                unsent.is_waiting_for_body.store(polled.is_pending(), Relaxed);
                unsent.chunks.fetch_add(u64::from(polled.is_ready()), Relaxed);
                polled
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Content::Complete(bytes) => bytes.is_empty(),
            Content::Streamed { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Content::Complete(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Content::Streamed { body, .. } => body.size_hint(),
        }
    }
}
