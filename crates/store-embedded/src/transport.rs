//! The network transport. It is a trait so that simulators and tests can partition, delay and heal the network.

use std::{fmt::Debug, io, net::SocketAddr};

use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
};

/// A connection: an ordered byte stream that is reliable until it breaks.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The purpose of a connection. Simulators and tests use it to treat connections differently; [`TcpTransport`] ignores
/// it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LinkPurpose {
    /// Raft votes, heartbeats and log entries.
    Consensus,
    /// A snapshot transfer between servers.
    Snapshot,
    /// Store requests, from clients or other servers.
    Store,
    /// A connection that carries one store watch.
    Watch,
    /// Application datagrams.
    App,
    /// Notifications between servers that an external store has new data.
    NewData,
}

/// Opens outgoing connections and listens for incoming ones.
pub trait Transport: Debug + Send + Sync + 'static {
    /// Opens a connection to `addr` (`host:port`). The caller applies the timeout.
    fn connect<'a>(&'a self, addr: &'a str, purpose: LinkPurpose) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// Resolves a name to its addresses. The default implementation returns the name unchanged.
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(std::future::ready(Ok(vec![name.to_owned()])))
    }

    /// Listens on `addr`. Port 0 picks a free port.
    fn listen<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Returns why an incoming connection must be rejected, given the release in the caller's handshake.
    /// The default implementation accepts every caller.
    fn refusal(&self, _from: SocketAddr, _release: Option<&str>, _purpose: LinkPurpose) -> Option<String> {
        None
    }
}

/// Accepts incoming connections.
pub trait Listener: Send + 'static {
    /// Returns the local address of the listener.
    fn addr(&self) -> io::Result<SocketAddr>;

    /// Accepts the next connection, and returns it with the peer's address.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>>;
}

/// Plain TCP with `TCP_NODELAY` set.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpTransport;

impl Transport for TcpTransport {
    fn connect<'a>(&'a self, addr: &'a str, _purpose: LinkPurpose) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = TcpStream::connect(addr).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(async move { Ok(tokio::net::lookup_host(name).await?.map(|addr| addr.to_string()).collect()) })
    }

    fn listen<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { Ok(Box::new(TcpListener::bind(addr).await?) as Box<dyn Listener>) })
    }
}

impl Listener for TcpListener {
    fn addr(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async move {
            let (stream, from) = TcpListener::accept(self).await?;
            stream.set_nodelay(true)?;
            Ok((Box::new(stream) as Box<dyn Stream>, from))
        })
    }
}
