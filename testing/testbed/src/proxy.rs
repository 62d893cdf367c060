//! A TCP proxy that injects faults. It uses threads, because Tokio's timers would add up to a millisecond to a delay.

use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::{
        Arc, Mutex, Weak,
        mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    },
    thread,
    time::{Duration, Instant},
};

use crate::acceptor::Acceptor;

/// Maximum number of bytes in one read.
const MAX_CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of reads in flight. It is far more than a connection sends in one round trip.
const MAX_CHUNKS_IN_FLIGHT: usize = 8192;

/// A proxy in front of a loopback port. It stops accepting connections when it is dropped.
#[derive(Debug)]
pub struct FaultProxy {
    /// The address that clients connect to.
    pub address: SocketAddr,
    server_port: u16,
    route: Arc<Mutex<RouteState>>,
    acceptor: Acceptor,
}

#[derive(Debug, Default)]
struct RouteState {
    round_trip: Duration,
    is_cut: bool,
    clients: Vec<Weak<TcpStream>>,
}

/// The direction in which bytes travel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Towards {
    /// A request.
    Server,
    /// A response.
    Client,
}

/// The direction and the bytes of one read.
pub type ProxyChunk = (Towards, Vec<u8>);

/// One connection through the proxy. Only the bytes that the script sends are passed on.
pub struct ProxyLink {
    /// The index of this connection, starting at 0.
    pub number: usize,
    /// The client's socket. The proxy reads from it, so a script must not.
    pub client: Arc<TcpStream>,
    server: Arc<TcpStream>,
    /// Each chunk with the time when it is due. An empty chunk marks the end of its direction.
    chunks: Receiver<(Instant, ProxyChunk)>,
}

impl FaultProxy {
    /// Starts a proxy that forwards everything.
    pub fn start(server_port: u16) -> FaultProxy {
        FaultProxy::scripted(server_port, ProxyLink::forward)
    }

    /// Starts a proxy that runs `script` for each connection, and closes both sides when the script returns.
    pub fn scripted(server_port: u16, script: impl Fn(&ProxyLink) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let route = Arc::<Mutex<RouteState>>::default();
        let shared = Arc::clone(&route);
        let acceptor = Acceptor::start("127.0.0.1:0", move |client, number| {
            let _closed = ProxyLink::open(Arc::new(client), number, server_port, &shared).and_then(|it| script(&it));
        });
        FaultProxy { address: acceptor.address, server_port, route, acceptor }
    }

    /// Changes a URL of the server so that it points to the proxy.
    pub fn url(&self, direct: &str) -> String {
        let (before, after) = direct.split_once(&format!(":{}", self.server_port)).expect("a URL of the server");
        format!("{before}:{}{after}", self.address.port())
    }

    /// Returns the number of connections accepted so far.
    pub fn connections(&self) -> usize {
        self.acceptor.connections()
    }

    /// Sets the time that the proxy adds to a round trip, also for open connections. It does not limit throughput.
    pub fn set_round_trip(&self, round_trip: Duration) {
        self.route.lock().expect("no thread has panicked").round_trip = round_trip;
    }

    /// Closes all connections, and every new one until [`FaultProxy::restore`] is called.
    pub fn cut(&self) {
        let mut route = self.route.lock().expect("no thread has panicked");
        route.is_cut = true;
        route.clients.drain(..).filter_map(|it| it.upgrade()).for_each(|it| drop(it.shutdown(Shutdown::Both)));
    }

    /// Allows connections again.
    pub fn restore(&self) {
        self.route.lock().expect("no thread has panicked").is_cut = false;
    }
}

impl ProxyLink {
    fn open(client: Arc<TcpStream>, number: usize, port: u16, route: &Arc<Mutex<RouteState>>) -> io::Result<Self> {
        match &mut *route.lock().expect("no thread has panicked") {
            RouteState { is_cut: true, .. } => return Err(io::ErrorKind::ConnectionRefused.into()),
            RouteState { clients, .. } => clients.push(Arc::downgrade(&client)),
        }
        let server = Arc::new(TcpStream::connect(("127.0.0.1", port))?);
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let (sender, chunks) = mpsc::sync_channel(MAX_CHUNKS_IN_FLIGHT);
        for (from, towards) in [(&client, Towards::Server), (&server, Towards::Client)] {
            let (from, route, sender) = (Arc::clone(from), Arc::clone(route), sender.clone());
            thread::spawn(move || read(&from, towards, &route, &sender));
        }
        Ok(ProxyLink { number, client, server, chunks })
    }

    /// Waits for bytes from either side. Fails when either side has closed the connection.
    pub fn receive(&self) -> io::Result<ProxyChunk> {
        self.receive_timeout(Duration::MAX)?.ok_or_else(|| io::ErrorKind::TimedOut.into())
    }

    /// Like [`ProxyLink::receive`], but returns `None` if both sides are silent for `timeout`.
    pub fn receive_timeout(&self, timeout: Duration) -> io::Result<Option<ProxyChunk>> {
        match self.chunks.recv_timeout(timeout) {
            Ok((due, chunk)) if !chunk.1.is_empty() => {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                Ok(Some(chunk))
            }
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Ok(_) | Err(RecvTimeoutError::Disconnected) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Sends bytes to one side.
    pub fn send(&self, towards: Towards, bytes: &[u8]) -> io::Result<()> {
        let mut to: &TcpStream = if towards == Towards::Server { &self.server } else { &self.client };
        to.write_all(bytes)
    }

    /// Forwards everything until either side closes the connection.
    pub fn forward(&self) -> io::Result<()> {
        loop {
            let (towards, bytes) = self.receive()?;
            self.send(towards, &bytes)?;
        }
    }

    /// Like [`ProxyLink::forward`], but passes each complete frame of a protocol to `edit` first, which may change the
    /// frame, empty it, or fail. `length` returns the length of the first frame in its argument, once it is known.
    pub fn forward_frames(
        &self,
        length: fn(&[u8]) -> Option<usize>,
        mut edit: impl FnMut(Towards, &mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut requests, mut responses) = (Vec::<u8>::new(), Vec::<u8>::new());
        loop {
            let (towards, bytes) = self.receive()?;
            let input = if towards == Towards::Server { &mut requests } else { &mut responses };
            input.extend_from_slice(&bytes);
            while let Some(end) = length(input.as_slice()).filter(|end| *end <= input.len()) {
                let mut frame: Vec<u8> = input.drain(..end).collect();
                edit(towards, &mut frame)?;
                self.send(towards, &frame)?;
            }
        }
    }

    /// Disconnects the client, and keeps the server's connection open until the server closes it.
    pub fn disconnect_client(&self) -> io::Result<()> {
        self.client.shutdown(Shutdown::Both).map(|()| self.chunks.iter().for_each(drop))
    }
}

impl Drop for ProxyLink {
    fn drop(&mut self) {
        // This also ends the reading threads.
        let _already_closed = self.client.shutdown(Shutdown::Both).and(self.server.shutdown(Shutdown::Both));
    }
}

/// Reads one side on its own thread, so that the delays of successive chunks overlap.
fn read(mut from: &TcpStream, towards: Towards, route: &Mutex<RouteState>, to: &SyncSender<(Instant, ProxyChunk)>) {
    let mut buffer = vec![0; MAX_CHUNK_BYTES];
    loop {
        let length = from.read(&mut buffer).unwrap_or(0);
        let due = Instant::now() + route.lock().expect("no thread has panicked").round_trip / 2;
        if to.send((due, (towards, buffer[..length].to_vec()))).is_err() || length == 0 {
            return;
        }
    }
}
