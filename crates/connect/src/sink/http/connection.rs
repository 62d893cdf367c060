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
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Either, select},
};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request,
    client::conn::http1::{self, SendRequest},
    http::response::Parts,
};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tenure_core::{
    flow::{Reason, reason::Code},
    grant::Validity,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use crate::{
    http::{Destination, HttpClient},
    source::tls::Files,
    world::World,
};

pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The future that drives the connection. It owns the socket.
    driver: BoxFuture<'static, std::convert::Infallible>,
}

impl Connection {
    pub(super) async fn open(
        client: &HttpClient,
        to: &Destination,
        files: Files,
        world: Arc<dyn World>,
        until: Validity,
    ) -> Result<Connection, Reason> {
        let failed =
            |error: &dyn std::fmt::Display| Reason::new(Code::SinkUnreachable, format!("{}: {error}", to.address));
        let stream = client.dial(to).await?;
        sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).map_err(|error| failed(&error))?;
        #[cfg(target_os = "linux")]
        {
            let timeout = until.get().since(world.now()).clamp(Duration::from_secs(2), Duration::from_secs(30));
            sockopt::set_tcp_user_timeout(&stream, timeout.as_millis() as u32).map_err(|error| failed(&error))?;
        }
        let stream = WhileValid { stream, world, until };
        let handshake = match to.is_encrypted {
            true => Connection::over(client.trust.encrypt(files, &to.address, stream, || ()).await?).await,
            false => Connection::over(stream).await,
        };
        handshake.map_err(|error| failed(&error))
    }

    async fn over(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> hyper::Result<Connection> {
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Connection { sender, driver: Box::pin(driver.then(|_| pending())) })
    }

    /// Returns the connection, or `None` if the peer has closed it in the meantime.
    pub(super) fn if_open(mut self) -> Option<Connection> {
        (&mut self.driver).now_or_never();
        self.sender.is_ready().then_some(self)
    }

    pub(super) async fn send(&mut self, request: Request<Bytes>) -> hyper::Result<Parts> {
        let exchange = async {
            let (head, mut body) = self.sender.send_request(request.map(Full::new)).await?.into_parts();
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
}

impl AsyncWrite for WhileValid {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.world.now() >= self.until.get() {
            return Poll::Ready(Err(io::Error::other("the node could not renew its session in time")));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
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
