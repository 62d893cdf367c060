//! A listener that performs the handshakes of incoming connections concurrently, before handing the connections on.

use std::{collections::VecDeque, io, net::SocketAddr, sync::Arc, time::Duration};

use tenure_store_embedded::Stream;
use tenure_system::descriptors;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc},
    task::{AbortHandle, JoinHandle},
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{debug, warn};

/// Maximum time for a handshake. Up to `MAX_HANDSHAKES` run concurrently, so that a silent client cannot block the
/// others.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HANDSHAKES: usize = 256;
/// When all handshake slots are in use, the oldest handshake is aborted once it has run for this long.
const OVERLOAD_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(250);
/// The delay before retrying after `accept` fails, which gives the system time to recover.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// An incoming connection that has completed its handshake.
pub struct AcceptedConnection {
    /// The connection.
    pub stream: Box<dyn Stream>,
    /// The client's address.
    pub from: SocketAddr,
    /// Whether the connection uses TLS.
    pub protected: bool,
    /// Whether the connection uses one of the last file descriptors available to this process.
    pub is_short_of_files: bool,
}

/// A listener that yields connections once their handshake has completed.
pub struct TlsGate {
    at: SocketAddr,
    connections: mpsc::Receiver<AcceptedConnection>,
    task: JoinHandle<()>,
}

impl TlsGate {
    /// Starts accepting connections on `port`, and runs `handshake` on each. A connection whose handshake fails is
    /// closed.
    pub fn start<M, F>(port: TcpListener, handshake: M) -> io::Result<TlsGate>
    where
        M: Fn(TcpStream) -> F + Send + 'static,
        F: Future<Output = io::Result<(Box<dyn Stream>, bool)>> + Send + 'static,
    {
        let (sender, connections) = mpsc::channel(1);
        Ok(TlsGate { at: port.local_addr()?, connections, task: tokio::spawn(accept_loop(port, handshake, sender)) })
    }

    /// Returns the local address of the listener.
    pub fn addr(&self) -> SocketAddr {
        self.at
    }

    /// Returns the next connection, or `None` if the listener is closed.
    pub async fn next(&mut self) -> Option<AcceptedConnection> {
        self.connections.recv().await
    }
}

impl Drop for TlsGate {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept_loop<M, F>(port: TcpListener, handshake: M, sender: mpsc::Sender<AcceptedConnection>)
where
    M: Fn(TcpStream) -> F,
    F: Future<Output = io::Result<(Box<dyn Stream>, bool)>> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(MAX_HANDSHAKES.min(descriptors::connections_per_port() / 2)));
    let mut handshakes: VecDeque<(Instant, AbortHandle)> = VecDeque::new();
    loop {
        handshakes.retain(|(_, attempt)| !attempt.is_finished());
        let oldest = handshakes.front().map_or_else(Instant::now, |(since, _)| *since);
        let Ok(Ok(slot)) = timeout_at(oldest + OVERLOAD_HANDSHAKE_TIMEOUT, Arc::clone(&slots).acquire_owned()).await
        else {
            handshakes.pop_front().into_iter().for_each(|(_, attempt)| attempt.abort());
            // Wait until the aborted handshake frees its slot. The slot is not freed until the handshake's task has
            // been dropped.
            drop(timeout(ACCEPT_BACKOFF, slots.acquire()).await);
            continue;
        };
        let (stream, from) = match port.accept().await {
            Ok(caller) => caller,
            Err(error) => {
                warn!(%error, "cannot accept a connection; retrying");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let is_short_of_files = !descriptors::may_keep(&stream);
        let (attempt, sender) = (handshake(stream), sender.clone());
        let task = tokio::spawn(async move {
            let _slot = slot;
            match timeout(HANDSHAKE_TIMEOUT, attempt).await {
                // Passing the connection to the listener fails only if the listener is closed, so the error can be
                // ignored.
                Ok(Ok((stream, protected))) => {
                    drop(sender.send(AcceptedConnection { stream, from, protected, is_short_of_files }).await)
                }
                Ok(Err(error)) => debug!(%from, "rejected a connection: {error}"),
                Err(_) => debug!(%from, "closed a connection because its handshake timed out"),
            }
        });
        handshakes.push_back((Instant::now(), task.abort_handle()));
    }
}
