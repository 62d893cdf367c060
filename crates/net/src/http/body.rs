//! The body of a response, which holds its connection until it has been read.

use std::{
    future::poll_fn,
    net::IpAddr,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, timeout_at};

use super::idle::PooledConnection;

/// The connection closed before the body of a response was complete.
#[derive(Debug, thiserror::Error)]
#[error("the response was cut off: {0}")]
pub struct BodyCutOff(hyper::Error);

/// A streaming response body. Dropping it before its end closes the connection.
pub struct HttpBody {
    body: Incoming,
    /// The IP address of the server that sent the response, or `None` if a proxy resolved the server's name.
    pub server: Option<IpAddr>,
    /// `None` once the body has ended.
    connection: Option<Box<PooledConnection>>,
}

impl HttpBody {
    pub(super) fn new(body: Incoming, pooled: Box<PooledConnection>) -> HttpBody {
        let mut body = HttpBody { body, server: pooled.connection.server, connection: Some(pooled) };
        if body.body.is_end_stream() {
            body.end();
        }
        body
    }

    /// Returns the number of bytes that are still to be read, if the response declares its length.
    pub fn length(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    /// Returns the next chunk of the body, or `None` at its end.
    ///
    /// # Errors
    /// Fails if the connection closed before the body was complete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BodyCutOff> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, BodyCutOff>> {
        let frame = ready!(Pin::new(self).poll_frame(cx)).transpose().map_err(BodyCutOff)?;
        // A trailers frame carries no body data, so it becomes an empty chunk.
        Poll::Ready(Ok(frame.map(|frame| frame.into_data().unwrap_or_default())))
    }

    /// Reads the start of the body, until at least `max_bytes` have arrived, the body ends or `read_timeout` expires.
    pub async fn read_prefix(&mut self, max_bytes: usize, read_timeout: Duration) -> Vec<u8> {
        let (mut received, until) = (Vec::new(), Instant::now() + read_timeout);
        while received.len() < max_bytes
            && let Ok(Ok(Some(more))) = timeout_at(until, self.next()).await
        {
            received.extend(more);
        }
        received
    }

    fn end(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.release();
        }
    }
}

impl Body for HttpBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let Some(pooled) = &mut this.connection else { return Poll::Ready(None) };
        let frame = ready!(pooled.connection.poll_frame(&mut this.body, cx));
        // A reader that knows the length does not ask for more after the last chunk.
        if frame.as_ref().is_none_or(|frame| frame.is_ok() && this.body.is_end_stream()) {
            this.end();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.connection.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
