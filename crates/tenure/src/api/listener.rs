//! Accepts API connections, and limits their number and idle time. Connections must neither use up the process's file
//! descriptors nor hold any of them forever.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{extract::connect_info::Connected, serve};
use tenure_connect::descriptors;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    time::{Instant, Sleep, sleep_until},
};

use super::connections::{Connections, Slot};
use crate::identity::{
    Caller, Identity, Stream, TlsGate,
    transport::{self, speaks_tls},
};

/// Minimum time without traffic before a connection is closed. Clients drop their idle pooled connections sooner.
const IDLE: Duration = Duration::from_secs(300);
/// Maximum time for the headers of a connection's first request to arrive. `MAX_HEAD_BYTES` limits their size.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HEAD_BYTES: usize = 128 * 1024;

/// Accepts API connections, with or without TLS.
pub(super) struct Listener {
    gate: TlsGate,
    connections: Connections,
    patience: Duration,
}

/// Information about a client's connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Way {
    from: SocketAddr,
    /// Whether the connection uses TLS.
    pub(super) protected: bool,
}

impl Connected<serve::IncomingStream<'_, Listener>> for Way {
    fn connect_info(stream: serve::IncomingStream<'_, Listener>) -> Way {
        *stream.remote_addr()
    }
}

impl Listener {
    /// Creates a listener on `port`. `longest` is the longest time that a handler may take to respond, during which the
    /// connection is idle. With an identity, clients may use TLS.
    pub(super) fn on(port: TcpListener, longest: Duration, identity: Option<Arc<Identity>>) -> io::Result<Listener> {
        let gate = TlsGate::keep(port, move |stream| meet(stream, identity.clone()))?;
        let connections = Connections::up_to(descriptors::connections_per_port());
        Ok(Listener { gate, connections, patience: IDLE.max(longest * 2) })
    }
}

async fn meet(stream: TcpStream, identity: Option<Arc<Identity>>) -> io::Result<(Box<dyn Stream>, bool)> {
    match identity {
        Some(identity) if speaks_tls(&stream).await? => {
            let server = Arc::clone(&identity.now().ends.api);
            Ok((Box::new(transport::accept(server, stream).await?), true))
        }
        Some(_) | None => {
            // Disable Nagle's algorithm, so that small responses and events are sent without delay.
            stream.set_nodelay(true)?;
            Ok((Box::new(stream), false))
        }
    }
}

impl serve::Listener for Listener {
    type Io = Call<Box<dyn Stream>>;
    type Addr = Way;

    async fn accept(&mut self) -> (Call<Box<dyn Stream>>, Way) {
        while let Some(Caller { stream, from, protected, is_short_of_files }) = self.gate.next().await {
            if let Some(slot) = self.connections.admit(is_short_of_files) {
                return (Call::new(stream, slot, self.patience), Way { from, protected });
            }
        }
        // The gate closes only when the runtime is shutting down.
        std::future::pending().await
    }

    fn local_addr(&self) -> io::Result<Way> {
        Ok(Way { from: self.gate.addr(), protected: false })
    }
}

/// A connection that closes when it is idle for too long, or when it is evicted to make room for another.
pub(super) struct Call<S> {
    stream: S,
    slot: Arc<Slot>,
    patience: Duration,
    opened: Instant,
    /// The number of bytes received of the first request's headers, and whether the last byte was a line break.
    head: (usize, bool),
    look: Pin<Box<Sleep>>,
}

impl<S> Call<S> {
    fn new(stream: S, slot: Arc<Slot>, patience: Duration) -> Call<S> {
        let opened = Instant::now();
        let look = Box::pin(sleep_until(opened + patience.min(HEAD_TIMEOUT)));
        Call { stream, slot, patience, opened, head: (0, false), look }
    }

    /// Scans for the empty line that ends the request headers. The HTTP/2 preface also contains one.
    fn read_head(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (length, ends_line) = &mut self.head;
        for byte in bytes.iter().filter(|byte| **byte != b'\r') {
            if std::mem::replace(ends_line, *byte == b'\n') && *byte == b'\n' {
                self.slot.set_asked();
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
            ready!(self.look.as_mut().poll(cx));
            let end = if self.slot.has_asked() { self.slot.moved() + self.patience } else { self.opened };
            if Instant::now() >= end {
                break;
            }
            self.look.as_mut().reset(end);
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

impl<S: AsyncRead + Unpin> AsyncRead for Call<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        if Pin::new(&mut self.stream).poll_read(cx, into)?.is_pending() {
            return self.poll_idle(cx);
        }
        self.slot.touch();
        Poll::Ready(if self.slot.has_asked() { Ok(()) } else { self.read_head(&into.filled()[before..]) })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Call<S> {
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

    #[tokio::test]
    async fn a_connection_that_says_nothing_ends_and_one_that_does_stays() {
        let patience = Duration::from_secs(1);
        let (near, mut far) = duplex(64);
        let mut call = Call::new(near, Connections::up_to(1).admit(false).unwrap(), patience);
        call.read_head(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        let began = Instant::now();
        while began.elapsed() < patience * 3 / 2 {
            // Both reads and writes reset the idle timer.
            far.write_all(b"?").await.unwrap();
            assert_eq!(call.read_u8().await.unwrap(), b'?');
            assert!(
                timeout(patience / 4, call.read_u8()).await.is_err(),
                "the connection closed after {:?}",
                began.elapsed()
            );
            call.write_all(b"!").await.unwrap();
            far.read_u8().await.unwrap();
            assert!(
                timeout(patience / 4, call.read_u8()).await.is_err(),
                "the connection closed after {:?}",
                began.elapsed()
            );
        }
        let ended = timeout(patience * 20, call.read_u8()).await.expect("the connection closes");
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_trickles_in_ends_after_ten_seconds() {
        let (near, mut far) = duplex(64);
        let (mut call, began) = (Call::new(near, Connections::up_to(1).admit(false).unwrap(), IDLE), Instant::now());
        tokio::spawn(async move {
            while far.write_all(b"x").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        });
        let ended = timeout(IDLE, call.read_to_end(&mut Vec::new())).await.expect("the connection closes");
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), 10);
    }
}
