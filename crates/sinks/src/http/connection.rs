//! An HTTP connection that stops sending as soon as the node's session is no longer valid.
//!
//! The kernel normally keeps sending buffered data after a socket is closed, and while a process is frozen. To prevent
//! that, this connection is reset when it is dropped, and times out when its data stays unacknowledged. It also accepts
//! no more bytes once the session has expired.
//!
//! The connection has no background task. It is driven only by the task that sends a request.

use std::{
    future::pending,
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Either, select},
};
use http_body_util::BodyExt as _;
use hyper::{
    Request,
    body::Body,
    client::conn::http1::{self, SendRequest},
    http::response::Parts,
};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tenure_core::{
    flow::{Reason, reason::Code},
    grant::Validity,
    moment::Moment,
};
use tenure_net::{
    http::{Destination, HttpClient},
    tls::Files,
};
use tenure_pipeline::world::World;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// Maximum time that the receiver may take to accept more data, or to respond once it has been sent the entire body.
pub(super) const RECEIVER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Connection<B> {
    sender: SendRequest<B>,
    /// The future that drives the connection. It owns the socket.
    driver: BoxFuture<'static, std::convert::Infallible>,
}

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

    /// Returns since when the request has been waiting for the peer, either to read or to respond.
    pub(super) fn waiting_since(&self) -> Option<Moment> {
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
        to: &Destination,
        files: Files,
        world: Arc<dyn World>,
        until: Validity,
        progress: Option<Arc<SendProgress>>,
    ) -> Result<Self, Reason> {
        let failed =
            |error: &dyn std::fmt::Display| Reason::new(Code::SinkUnreachable, format!("{}: {error}", to.address));
        let stream = client.dial(to).await?;
        sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).map_err(|error| failed(&error))?;
        #[cfg(target_os = "linux")]
        {
            // The kernel applies this timeout to a receiver that has only paused, too. A streamed request cannot be
            // resumed, so it tolerates longer pauses.
            let timeout = match progress {
                Some(_) => RECEIVER_TIMEOUT,
                None => until.get().since(world.now()).clamp(Duration::from_secs(2), Duration::from_secs(30)),
            };
            sockopt::set_tcp_user_timeout(&stream, timeout.as_millis() as u32).map_err(|error| failed(&error))?;
        }
        let stream = WhileValid { stream, world, until, progress };
        let handshake = match to.is_encrypted {
            true => Self::over(client.trust.encrypt(files, &to.address, stream, || ()).await?).await,
            false => Self::over(stream).await,
        };
        handshake.map_err(|error| failed(&error))
    }

    async fn over(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> hyper::Result<Self> {
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Connection { sender, driver: Box::pin(driver.then(|_| pending())) })
    }

    /// Returns the connection, or `None` if the peer has closed it in the meantime.
    pub(super) fn if_open(mut self) -> Option<Self> {
        (&mut self.driver).now_or_never();
        self.sender.is_ready().then_some(self)
    }

    pub(super) async fn send(&mut self, request: Request<B>) -> hyper::Result<Parts> {
        let exchange = async {
            let (head, mut body) = self.sender.send_request(request).await?.into_parts();
            // A streaming receiver sends 200 before it has read the request, so the batch counts as accepted only at
            // the end of the response body.
            while head.status.is_success() && body.frame().await.transpose()?.is_some() {}
            Ok(head)
        };
        let Either::Left((head, _)) = select(pin!(exchange), &mut self.driver).await;
        head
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
