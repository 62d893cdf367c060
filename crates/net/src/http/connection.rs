//! One HTTP/1.1 connection.
//!
//! A connection has no background task, and is driven only by the task that uses it. That saves a switch between tasks
//! for each chunk, and means that the socket is closed by the time that the connection has been dropped.

use std::{
    future::poll_fn,
    net::IpAddr,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use hyper::{
    Request, Response,
    body::{Body, Frame, Incoming},
    client::conn::{
        TrySendError,
        http1::{Builder, SendRequest},
    },
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::coop,
};

use super::request_body::BoxError;

/// Maximum size of a connection's read buffer, which also limits the response headers. It is small because a node has
/// many feeds.
const MAX_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum size of the buffers for a body that is copied in bulk. Larger reads need fewer system calls.
const MAX_BULK_BUFFER_BYTES: usize = 256 * 1024;

/// A connection for requests with bodies of type `B`. Dropping it closes the socket.
pub struct Connection<B> {
    sender: SendRequest<B>,
    driver: Driver,
    /// The IP address of the server, or `None` if a proxy resolved the server's name.
    pub(super) server: Option<IpAddr>,
}

/// The future that owns the socket, until the connection has ended. The mutex is never locked, and only keeps the
/// connection `Sync`.
struct Driver(Mutex<Option<BoxFuture<'static, hyper::Result<()>>>>);

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> Connection<B> {
    pub(super) async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        server: Option<IpAddr>,
        is_bulk: bool,
    ) -> hyper::Result<Self> {
        let max_buffer = if is_bulk { MAX_BULK_BUFFER_BYTES } else { MAX_BUFFER_BYTES };
        let (sender, driver) = Builder::new().max_buf_size(max_buffer).handshake(TokioIo::new(stream)).await?;
        Ok(Connection { sender, driver: Driver(Mutex::new(Some(Box::pin(driver)))), server })
    }

    /// Returns whether the previous exchange is complete, and the server has neither closed the connection nor sent
    /// anything since.
    pub fn is_reusable(&mut self) -> bool {
        self.driver.poll(&mut Context::from_waker(Waker::noop()));
        self.sender.is_ready()
    }

    /// Sends a request that has a path and a `Host` header, and waits for the response headers.
    ///
    /// # Errors
    /// The error contains the request if none of it was sent.
    pub async fn send(&mut self, request: Request<B>) -> Result<Response<Incoming>, Box<TrySendError<Request<B>>>> {
        let mut response = pin!(self.sender.try_send_request(request));
        poll_fn(|cx| self.driver.poll_for(cx, |cx| response.as_mut().poll(cx))).await.map_err(Box::new)
    }

    /// Reads from the body of this connection's current response. This also sends what remains of the request.
    pub fn poll_frame(
        &mut self,
        body: &mut Incoming,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.driver.poll_for(cx, |cx| Pin::new(&mut *body).poll_frame(cx))
    }
}

impl Driver {
    /// The driver's own result is dropped, because a failure also reaches the response or its body.
    fn poll(&mut self, cx: &mut Context<'_>) {
        self.0.get_mut().take_if(|driver| driver.poll_unpin(cx).is_ready());
    }

    /// Drives the connection until `output`, which only the driver can complete, is ready.
    ///
    /// The driver and `output` wake each other through a channel. Both run in this task, which would thus be scheduled
    /// again for each response and each chunk. The task's waker is therefore passed only when the driver has to wait.
    fn poll_for<T>(&mut self, cx: &mut Context<'_>, mut output: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        let unwoken = &mut Context::from_waker(Waker::noop());
        self.poll(unwoken);
        if let Poll::Ready(output) = output(unwoken) {
            return Poll::Ready(output);
        }
        self.poll(cx);
        // A task that has used up its budget gets `Pending` even from a channel that is ready.
        if coop::has_budget_remaining() { output(unwoken) } else { output(cx) }
    }
}
