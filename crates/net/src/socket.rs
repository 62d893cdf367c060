//! A feed's socket, which either the runtime watches, or a [`Poller`] together with thousands of others.
//!
//! The runtime wakes a thread for each small message, which costs more than handling the message. A poller wakes nobody.
//! Its owner asks for all sockets that have data, and tells each of them.

use std::{
    io::{self, ErrorKind, IoSlice, Read as _, Write as _},
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use mio::{Events, Interest, Registry, Token};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// The number of sockets that one system call can report.
const MAX_EVENTS: usize = 1024;

/// Watches many sockets without waking a thread.
pub struct Poller {
    poll: Mutex<(mio::Poll, Events)>,
    registry: Arc<Registry>,
}

/// What a poller has found out about a socket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SocketState {
    /// A read would find nothing.
    Empty,
    /// Data may have arrived.
    Data,
    /// The connection has ended, possibly after data. The poller does not report it again.
    Closed,
}

/// The TCP connection of a feed.
pub struct FeedSocket(Watcher);

enum Watcher {
    Runtime(TcpStream),
    Poller(mio::net::TcpStream, Arc<Registry>, SocketState),
    /// The socket returns to the runtime when it would block, so no data waits for the runtime to notice it.
    None(mio::net::TcpStream),
    /// The kernel has refused to change the watcher, which has closed the socket.
    Failed(io::Error),
}

impl Poller {
    /// Creates a poller without sockets.
    ///
    /// # Errors
    /// Fails if the process has no descriptor to spare.
    pub fn new() -> io::Result<Poller> {
        let poll = mio::Poll::new()?;
        let registry = Arc::new(poll.registry().try_clone()?);
        Ok(Poller { poll: Mutex::new((poll, Events::with_capacity(MAX_EVENTS))), registry })
    }

    /// Passes the index of each socket that has changed since the last call to `changed`. Does not wait.
    pub fn check(&self, mut changed: impl FnMut(usize, SocketState)) {
        let (poll, events) = &mut *self.poll.lock();
        // The only possible error is an interruption, after which the next call gets the events.
        while poll.poll(events, Some(Duration::ZERO)).is_ok() {
            for event in events.iter() {
                let is_closed = event.is_read_closed() || event.is_error();
                changed(event.token().0, if is_closed { SocketState::Closed } else { SocketState::Data });
            }
            if events.iter().count() < MAX_EVENTS {
                break;
            }
        }
    }
}

impl From<TcpStream> for FeedSocket {
    fn from(stream: TcpStream) -> FeedSocket {
        FeedSocket(Watcher::Runtime(stream))
    }
}

impl FeedSocket {
    fn change(&mut self, next: impl FnOnce(Watcher) -> io::Result<Watcher>) {
        let current = mem::replace(&mut self.0, Watcher::Failed(ErrorKind::NotConnected.into()));
        self.0 = next(current).unwrap_or_else(Watcher::Failed);
    }

    /// Lets `poller` watch the socket under this index. If the kernel refuses that, the runtime goes on watching it.
    pub fn watch_with(&mut self, poller: &Poller, index: usize) {
        self.change(|current| {
            let mut stream = match current {
                Watcher::Runtime(stream) => mio::net::TcpStream::from_std(stream.into_std()?),
                Watcher::None(stream) => stream,
                Watcher::Poller(..) | Watcher::Failed(_) => return Ok(current),
            };
            Ok(match poller.registry.register(&mut stream, Token(index), Interest::READABLE | Interest::WRITABLE) {
                Ok(()) => Watcher::Poller(stream, Arc::clone(&poller.registry), SocketState::Empty),
                Err(_) => Watcher::None(stream),
            })
        });
    }

    /// Stops watching the socket, so that reads ask the kernel until it has no data. The reading task's runtime then
    /// watches it.
    pub fn unwatch(&mut self) {
        self.change(|current| match current {
            Watcher::Poller(mut stream, registry, _) => {
                registry.deregister(&mut stream).map(|()| Watcher::None(stream))
            }
            Watcher::Runtime(stream) => stream.into_std().map(mio::net::TcpStream::from_std).map(Watcher::None),
            Watcher::None(_) | Watcher::Failed(_) => Ok(current),
        });
    }

    /// Passes on what the socket's poller has reported.
    #[inline]
    pub fn note(&mut self, reported: SocketState) {
        if let Watcher::Poller(_, _, readiness) = &mut self.0 {
            *readiness = reported.max(*readiness);
        }
    }

    /// True if data has arrived that the socket's poller has not reported yet.
    pub fn has_unreported_data(&self) -> bool {
        matches!(&self.0, Watcher::Poller(stream, ..) if stream.peek(&mut [0]).is_ok())
    }

    /// Calls `watched` if the runtime watches the socket, and `direct` otherwise.
    #[inline]
    fn poll_io<A, T>(
        &mut self,
        mut argument: A,
        direct: impl FnOnce(&mut mio::net::TcpStream, &mut A) -> io::Result<T>,
        watched: impl FnOnce(Pin<&mut TcpStream>, A) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Watcher::Poller(stream, ..) | Watcher::None(stream) = &mut self.0 {
            match direct(stream, &mut argument) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => (),
                result => return Poll::Ready(result),
            }
            self.change(|current| match current {
                Watcher::None(stream) => TcpStream::from_std(stream.into()).map(Watcher::Runtime),
                other => Ok(other),
            });
        }
        match &mut self.0 {
            Watcher::Runtime(stream) => watched(Pin::new(stream), argument),
            Watcher::Failed(error) => Poll::Ready(Err(io::Error::new(error.kind(), error.to_string()))),
            Watcher::Poller(..) | Watcher::None(_) => Poll::Pending,
        }
    }
}

impl AsyncRead for FeedSocket {
    #[inline]
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Watcher::Poller(_, _, SocketState::Empty) = self.0 {
            return Poll::Pending;
        }
        let direct = |stream: &mut mio::net::TcpStream, buffer: &mut &mut ReadBuf<'_>| {
            stream.read(buffer.initialize_unfilled()).map(|bytes| buffer.advance(bytes))
        };
        let polled = self.poll_io(&mut *buffer, direct, |stream, buffer| stream.poll_read(cx, buffer));
        // A read that does not fill the buffer has emptied the socket, which saves a second one.
        if let Watcher::Poller(_, _, readiness) = &mut self.0
            && (polled.is_pending() || *readiness == SocketState::Data && buffer.remaining() > 0)
        {
            *readiness = SocketState::Empty;
        }
        polled
    }
}

impl AsyncWrite for FeedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_io((), |stream, ()| stream.write(bytes), |stream, ()| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_io((), |stream, ()| stream.write_vectored(parts), |stream, ()| stream.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io((), |stream, ()| stream.shutdown(std::net::Shutdown::Write), |stream, ()| stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    async fn watched(poller: &Poller) -> (FeedSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut socket = FeedSocket::from(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        socket.watch_with(poller, 7);
        poller.check(|index, _| assert_eq!(index, 7));
        (socket, listener.accept().await.unwrap().0)
    }

    fn read_now(socket: &mut FeedSocket) -> Option<Vec<u8>> {
        let mut buffer = [0; 16];
        socket.read(&mut buffer).now_or_never().map(|read| buffer[..read.unwrap()].to_vec())
    }

    #[tokio::test]
    async fn the_end_of_a_connection_is_read_even_if_it_is_reported_together_with_data() {
        let poller = Poller::new().unwrap();
        let (mut socket, mut upstream) = watched(&poller).await;
        upstream.write_all(b"last").await.unwrap();
        drop(upstream);
        assert_eq!(read_now(&mut socket), None);
        let mut reported = SocketState::Empty;
        while reported != SocketState::Closed {
            poller.check(|_, readiness| reported = readiness);
        }
        socket.note(reported);
        assert_eq!([read_now(&mut socket), read_now(&mut socket)], [Some(b"last".to_vec()), Some(Vec::new())]);
    }

    #[tokio::test]
    async fn a_socket_that_leaves_its_poller_delivers_waiting_data_at_once_and_later_data_through_the_runtime() {
        let poller = Poller::new().unwrap();
        let (mut socket, mut upstream) = watched(&poller).await;
        upstream.write_all(b"early").await.unwrap();
        while !socket.has_unreported_data() {
            tokio::task::yield_now().await;
        }
        socket.unwatch();
        assert_eq!([read_now(&mut socket), read_now(&mut socket)], [Some(b"early".to_vec()), None]);
        upstream.write_all(b"!").await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), b'!');
    }
}
