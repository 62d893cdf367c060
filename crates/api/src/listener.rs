//! Accepts API connections, and limits their number and idle time. The limits keep clients from using up the process's
//! file descriptors or holding one forever.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{extract::connect_info::Connected, serve};
use tenure_identity::{AcceptedConnection, Identity, Stream, TlsGate, transport, transport::starts_with_tls};
use tenure_system::descriptors;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    time::{Instant, Sleep, sleep_until},
};

use crate::connections::{Connections, Slot};

/// Minimum time that a connection may be idle before it is closed. It is longer than the time for which clients keep
/// idle connections in their pools.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time for the headers of a connection's first request to arrive. `MAX_HEAD_BYTES` limits their size.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HEAD_BYTES: usize = 128 * 1024;

/// Accepts API connections, with or without TLS.
pub struct ApiListener {
    gate: TlsGate,
    connections: Connections,
    idle_timeout: Duration,
}

/// Information about a client's connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionInfo {
    from: SocketAddr,
    /// Whether the connection uses TLS.
    pub protected: bool,
}

impl Connected<serve::IncomingStream<'_, ApiListener>> for ConnectionInfo {
    fn connect_info(stream: serve::IncomingStream<'_, ApiListener>) -> ConnectionInfo {
        *stream.remote_addr()
    }
}

impl ApiListener {
    /// Creates a listener on `port`. If `identity` is given, clients may use TLS.
    ///
    /// `longest` is the maximum time that a handler may take to respond. The idle timeout allows for this time, because
    /// a connection carries no traffic while its handler runs.
    pub fn on(port: TcpListener, longest: Duration, identity: Option<Arc<Identity>>) -> io::Result<ApiListener> {
        ApiListener::start(port, longest, identity, true)
    }

    /// Like [`ApiListener::on`], for a server that supports only HTTP/1. The TLS handshake does not offer HTTP/2.
    pub fn http1_on(port: TcpListener, longest: Duration, identity: Option<Arc<Identity>>) -> io::Result<ApiListener> {
        ApiListener::start(port, longest, identity, false)
    }

    fn start(
        port: TcpListener,
        longest: Duration,
        identity: Option<Arc<Identity>>,
        offers_http2: bool,
    ) -> io::Result<ApiListener> {
        let gate = TlsGate::start(port, move |stream| handshake(stream, identity.clone(), offers_http2))?;
        let connections = Connections::up_to(descriptors::connections_per_port());
        Ok(ApiListener { gate, connections, idle_timeout: IDLE_TIMEOUT.max(longest * 2) })
    }
}

async fn handshake(
    stream: TcpStream,
    identity: Option<Arc<Identity>>,
    offers_http2: bool,
) -> io::Result<(Box<dyn Stream>, bool)> {
    match identity {
        Some(identity) if starts_with_tls(&stream).await? => {
            let mut server = Arc::clone(&identity.now().tls.api);
            if !offers_http2 {
                Arc::make_mut(&mut server).alpn_protocols.retain(|protocol| protocol != b"h2");
            }
            Ok((Box::new(transport::accept(server, stream).await?), true))
        }
        Some(_) | None => {
            // Disable Nagle's algorithm, so that small responses and events are sent without delay.
            stream.set_nodelay(true)?;
            Ok((Box::new(stream), false))
        }
    }
}

impl serve::Listener for ApiListener {
    type Io = HttpConnection<Box<dyn Stream>>;
    type Addr = ConnectionInfo;

    async fn accept(&mut self) -> (HttpConnection<Box<dyn Stream>>, ConnectionInfo) {
        while let Some(AcceptedConnection { stream, from, protected, is_short_of_files }) = self.gate.next().await {
            if let Some(slot) = self.connections.admit(is_short_of_files) {
                return (HttpConnection::new(stream, slot, self.idle_timeout), ConnectionInfo { from, protected });
            }
        }
        // The loop ends only when the runtime is shutting down. This method cannot return an error, so wait forever.
        std::future::pending().await
    }

    fn local_addr(&self) -> io::Result<ConnectionInfo> {
        Ok(ConnectionInfo { from: self.gate.addr(), protected: false })
    }
}

/// A connection that closes when it is idle for too long, or when it is evicted to make room for another.
pub struct HttpConnection<S> {
    stream: S,
    slot: Arc<Slot>,
    idle_timeout: Duration,
    opened: Instant,
    /// How many bytes of the first request's headers have been received, and whether the last of them was a line break.
    head: (usize, bool),
    timer: Pin<Box<Sleep>>,
}

impl<S> HttpConnection<S> {
    fn new(stream: S, slot: Arc<Slot>, idle_timeout: Duration) -> HttpConnection<S> {
        let opened = Instant::now();
        let timer = Box::pin(sleep_until(opened + idle_timeout.min(HEAD_TIMEOUT)));
        HttpConnection { stream, slot, idle_timeout, opened, head: (0, false), timer }
    }

    /// Scans for the empty line that ends the request headers. The HTTP/2 preface also contains one.
    fn read_head(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (length, ends_line) = &mut self.head;
        for byte in bytes.iter().filter(|byte| **byte != b'\r') {
            if std::mem::replace(ends_line, *byte == b'\n') && *byte == b'\n' {
                self.slot.set_has_request();
                return Ok(());
            }
        }
        *length += bytes.len();
        if *length > MAX_HEAD_BYTES { Err(io::Error::other("the request headers are too long")) } else { Ok(()) }
    }

    /// Called when the stream is not ready. Returns an error once the connection has timed out or been evicted, and
    /// `Pending` until then.
    fn poll_idle<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        while !self.slot.is_evicted(cx) {
            ready!(self.timer.as_mut().poll(cx));
            let end = if self.slot.has_request() { self.slot.last_active() + self.idle_timeout } else { self.opened };
            if Instant::now() >= end {
                break;
            }
            self.timer.as_mut().reset(end);
        }
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn wrote(&mut self, written: Poll<io::Result<usize>>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if written.is_pending() {
            return self.poll_idle(cx);
        }
        self.slot.touch();
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HttpConnection<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        if Pin::new(&mut self.stream).poll_read(cx, into)?.is_pending() {
            return self.poll_idle(cx);
        }
        self.slot.touch();
        Poll::Ready(if self.slot.has_request() { Ok(()) } else { self.read_head(&into.filled()[before..]) })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HttpConnection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.wrote(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.wrote(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::timeout,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_times_out_and_an_active_connection_stays_open() {
        let idle_timeout = Duration::from_secs(1);
        let (near, mut far) = duplex(64);
        let mut connection = HttpConnection::new(near, Connections::up_to(1).admit(false).unwrap(), idle_timeout);
        connection.read_head(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        let began = Instant::now();
        while began.elapsed() < idle_timeout * 3 / 2 {
            // Both reads and writes reset the idle timer.
            far.write_all(b"?").await.unwrap();
            assert_eq!(connection.read_u8().await.unwrap(), b'?');
            assert!(
                timeout(idle_timeout / 4, connection.read_u8()).await.is_err(),
                "the connection closed after {:?}",
                began.elapsed()
            );
            connection.write_all(b"!").await.unwrap();
            far.read_u8().await.unwrap();
            assert!(
                timeout(idle_timeout / 4, connection.read_u8()).await.is_err(),
                "the connection closed after {:?}",
                began.elapsed()
            );
        }
        let ended = timeout(idle_timeout * 20, connection.read_u8()).await.expect("the connection closes");
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn request_headers_that_arrive_too_slowly_time_out_after_ten_seconds() {
        let (near, mut far) = duplex(64);
        let (mut connection, began) =
            (HttpConnection::new(near, Connections::up_to(1).admit(false).unwrap(), IDLE_TIMEOUT), Instant::now());
        tokio::spawn(async move {
            while far.write_all(b"x").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        });
        let ended =
            timeout(IDLE_TIMEOUT, connection.read_to_end(&mut Vec::new())).await.expect("the connection closes");
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), 10);
    }
}
