//! An HTTP connection that stops sending as soon as the node's session is no longer valid.
//!
//! The kernel normally keeps sending buffered data after a socket is closed, and while a process is frozen. To prevent
//! that, this connection is reset when it is dropped, and times out when its data stays unacknowledged. It also accepts
//! no more bytes once the session has expired.
//!
//! The connection therefore belongs to one flow, and never enters a pool.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use hyper::{Request, body::Body, http::response::Parts};
use rustix::net::sockopt;
use tenure_connector::world::World;
use tenure_document::{flow::Reason, moment::Moment};
use tenure_flow_rules::grant::Validity;
use tenure_net::http::{self, Destination, HttpClient, Route};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// Maximum time that the receiver may take to accept more data, or to respond once it has been sent the entire body.
pub(super) const RECEIVER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Connection<B>(http::Connection<B>);

/// How far a streamed request has got on its way into the socket.
#[derive(Default)]
pub(super) struct SendProgress {
    has_body_ended: AtomicBool,
    is_sent: AtomicBool,
    /// Whether the socket refused the latest write.
    is_blocked: AtomicBool,
    /// The time of the latest successful write.
    last_write: AtomicU64,
}

impl SendProgress {
    /// Notes that the request body is returning its last data.
    pub(super) fn end_body(&self) {
        self.has_body_ended.store(true, Ordering::Relaxed);
    }

    /// Whether the entire request has been written to the socket.
    pub(super) fn is_sent(&self) -> bool {
        self.is_sent.load(Ordering::Relaxed)
    }

    /// Completes when the receiver has kept the request waiting for too long, and returns what the receiver failed to do.
    pub(super) async fn stalled(&self, world: &dyn World) -> &'static str {
        loop {
            let waited = self.waiting_since().map_or(Duration::ZERO, |since| world.now().since(since));
            if waited >= RECEIVER_TIMEOUT {
                return if self.is_sent() { "was sent the entire body, but did not respond" } else { "read no data" };
            }
            world.sleep(RECEIVER_TIMEOUT - waited).await;
        }
    }

    /// Returns since when the request has been waiting for the peer, either to read or to respond.
    fn waiting_since(&self) -> Option<Moment> {
        let is_waiting = self.is_sent() || self.is_blocked.load(Ordering::Relaxed);
        Some(Moment(self.last_write.load(Ordering::Relaxed))).filter(|last| is_waiting && last.0 > 0)
    }
}

impl<B> Connection<B>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    /// Connects to `to`. `progress` is for a connection that carries one streamed request.
    pub(super) async fn open(
        client: &HttpClient,
        route: &Route,
        to: &Destination,
        world: Arc<dyn World>,
        until: Validity,
        progress: Option<Arc<SendProgress>>,
    ) -> Result<Self, Reason> {
        let guard = move |stream: TcpStream| {
            sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
            #[cfg(target_os = "linux")]
            {
                // The kernel applies this timeout to a receiver that has only paused, too. A streamed request cannot be
                // resumed, so it tolerates longer pauses.
                let timeout = match progress {
                    Some(_) => RECEIVER_TIMEOUT,
                    None => until.get().since(world.now()).clamp(Duration::from_secs(2), Duration::from_secs(30)),
                };
                sockopt::set_tcp_user_timeout(&stream, timeout.as_millis() as u32)?;
            }
            Ok(WhileValid { stream, world, until, progress })
        };
        client.connect(route, to, guard).await.map(Connection)
    }

    /// Returns the connection, or `None` if the peer has closed it in the meantime.
    pub(super) fn if_open(mut self) -> Option<Self> {
        self.0.is_reusable().then_some(self)
    }

    pub(super) async fn send(&mut self, request: Request<B>) -> hyper::Result<Parts> {
        let (head, mut body) = self.0.send(request).await.map_err(|error| error.into_error())?.into_parts();
        // A streaming receiver sends 200 before it has read the request, so the batch counts as accepted only at the
        // end of the response body.
        while head.status.is_success() && poll_fn(|cx| self.0.poll_frame(&mut body, cx)).await.transpose()?.is_some() {}
        Ok(head)
    }

    /// Sends a request, and returns the response with about the first `limit` bytes of its body.
    #[cfg(feature = "s3")]
    pub(super) async fn exchange(
        &mut self,
        request: Request<B>,
        limit: usize,
    ) -> hyper::Result<hyper::Response<Vec<u8>>> {
        let (head, mut body) = self.0.send(request).await.map_err(|error| error.into_error())?.into_parts();
        let mut read = Vec::new();
        while read.len() < limit
            && let Some(frame) = poll_fn(|cx| self.0.poll_frame(&mut body, cx)).await
        {
            read.extend(frame?.into_data().unwrap_or_default());
        }
        Ok(hyper::Response::from_parts(head, read))
    }
}

struct WhileValid {
    stream: TcpStream,
    world: Arc<dyn World>,
    until: Validity,
    progress: Option<Arc<SendProgress>>,
}

impl AsyncWrite for WhileValid {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let now = self.world.now();
        if now >= self.until.get() {
            return Poll::Ready(Err(io::Error::other("the node could not renew its session in time")));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        let Some(progress) = &self.progress else { return written };
        progress.is_blocked.store(!matches!(written, Poll::Ready(Ok(_))), Ordering::Relaxed);
        match &written {
            Poll::Ready(Ok(_)) => progress.last_write.store(now.0, Ordering::Relaxed),
            // A peer that refuses a long request responds and closes the connection without reading the rest. Leave it
            // to the next read to report either that response, which explains more, or the end of the connection.
            Poll::Ready(Err(error))
                if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) =>
            {
                return Poll::Pending;
            }
            Poll::Ready(Err(_)) | Poll::Pending => (),
        }
        written
    }

    /// With vectored writes, the HTTP library passes the body on without copying it into a buffer of its own.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The layers above flush the socket only after they have written out their own buffers.
        if let Some(progress) = &self.progress {
            progress.is_sent.fetch_or(progress.has_body_ended.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl AsyncRead for WhileValid {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}
