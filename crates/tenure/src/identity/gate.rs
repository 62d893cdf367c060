//! A port whose callers first say who they are, each beside the others.

use std::{collections::VecDeque, io, net::SocketAddr, sync::Arc, time::Duration};

use tenure_connect::descriptors;
use tenure_store_embedded::Stream;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc},
    task::{AbortHandle, JoinHandle},
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{debug, warn};

/// A caller shows who it is within this, and so many do at a time: one that is silent must not shut out all.
const HANDSHAKE: Duration = Duration::from_secs(5);
const HANDSHAKES: usize = 256;
/// When all places are taken, the oldest caller loses its place once it has had this long.
const HANDSHAKE_WHEN_FULL: Duration = Duration::from_millis(250);
/// How long the system has to recover when it gives no connection.
const PAUSE: Duration = Duration::from_millis(100);

/// Who has come in, and from where.
pub struct Caller {
    /// The connection.
    pub stream: Box<dyn Stream>,
    /// Its other end.
    pub from: SocketAddr,
    /// Whether it is protected by TLS.
    pub protected: bool,
    /// It has taken one of the last files that this process may open.
    pub is_short_of_files: bool,
}

/// Gives out callers that have been met.
pub struct TlsGate {
    at: SocketAddr,
    callers: mpsc::Receiver<Caller>,
    task: JoinHandle<()>,
}

impl TlsGate {
    /// Meets each caller on that port. An error of `meet` is a refusal.
    pub fn keep<M, F>(port: TcpListener, meet: M) -> io::Result<TlsGate>
    where
        M: Fn(TcpStream) -> F + Send + 'static,
        F: Future<Output = io::Result<(Box<dyn Stream>, bool)>> + Send + 'static,
    {
        let (met, callers) = mpsc::channel(1);
        Ok(TlsGate { at: port.local_addr()?, callers, task: tokio::spawn(take(port, meet, met)) })
    }

    /// Where it is.
    pub fn addr(&self) -> SocketAddr {
        self.at
    }

    /// The next caller; none if the port is closed.
    pub async fn next(&mut self) -> Option<Caller> {
        self.callers.recv().await
    }
}

impl Drop for TlsGate {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn take<M, F>(port: TcpListener, meet: M, met: mpsc::Sender<Caller>)
where
    M: Fn(TcpStream) -> F,
    F: Future<Output = io::Result<(Box<dyn Stream>, bool)>> + Send + 'static,
{
    let places = Arc::new(Semaphore::new(HANDSHAKES.min(descriptors::connections_per_port() / 2)));
    let mut meetings: VecDeque<(Instant, AbortHandle)> = VecDeque::new();
    loop {
        meetings.retain(|(_, meeting)| !meeting.is_finished());
        let oldest = meetings.front().map_or_else(Instant::now, |(since, _)| *since);
        let Ok(Ok(place)) = timeout_at(oldest + HANDSHAKE_WHEN_FULL, Arc::clone(&places).acquire_owned()).await else {
            meetings.pop_front().into_iter().for_each(|(_, meeting)| meeting.abort());
            // The place is free once that task has been dropped.
            drop(timeout(PAUSE, places.acquire()).await);
            continue;
        };
        let (stream, from) = match port.accept().await {
            Ok(caller) => caller,
            Err(error) => {
                warn!(%error, "no connection can be taken now");
                sleep(PAUSE).await;
                continue;
            }
        };
        let is_short_of_files = !descriptors::may_keep(&stream);
        let (meeting, met) = (meet(stream), met.clone());
        let task = tokio::spawn(async move {
            let _place = place;
            match timeout(HANDSHAKE, meeting).await {
                // Nobody is there any more only if the port is closed.
                Ok(Ok((stream, protected))) => {
                    drop(met.send(Caller { stream, from, protected, is_short_of_files }).await)
                }
                Ok(Err(error)) => debug!(%from, "a caller is refused: {error}"),
                Err(_) => debug!(%from, "a caller did not say who it is"),
            }
        });
        meetings.push_back((Instant::now(), task.abort_handle()));
    }
}
