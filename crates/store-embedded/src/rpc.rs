//! Multiplexed RPC: many numbered requests can be in flight on one connection.
//!
//! [`Rpc`] is the client. It connects on first use, and reconnects with backoff after a failure. A caller may cancel at
//! any time without affecting the connection. If a response is pending and nothing at all arrives for a while, the
//! connection is considered dead and dropped, because TCP alone would keep it open for minutes. [`serve`] is the
//! server. It sends heartbeats while it is handling a request.

use std::{
    collections::HashMap,
    future::Future,
    io, mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncWriteExt, ReadHalf, WriteHalf},
    sync::{Notify, Semaphore, mpsc, oneshot, watch},
    time::Instant,
};

use crate::{
    frame::{self, MAX_FRAME_BYTES},
    handshake::{Channel, Dialer, SharedClusterId},
    transport::Stream,
};

const QUEUE_CAPACITY: usize = 1024;
/// Maximum number of requests that the server handles concurrently on one connection.
const MAX_CONCURRENT_REQUESTS: usize = 1024;
/// Interval between the server's heartbeats while a response is pending.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
const INITIAL_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_millis(400);

/// The body of a response, which may be too large for a single message.
pub(crate) trait Body: Sized {
    /// Splits the body into messages. [`Body::is_piece`] returns true for every message except the last.
    fn split(self) -> Vec<Self> {
        vec![self]
    }
    /// Whether more messages of the same body follow this one.
    fn is_piece(&self) -> bool {
        false
    }
    /// Reassembles the messages produced by [`Body::split`].
    fn join(pieces: Vec<Self>, last: Self) -> Self {
        drop(pieces);
        last
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Numbered<T> {
    pub(crate) number: u64,
    pub(crate) body: T,
}

/// The reason why a request received no response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RpcError {
    /// The request was never sent, so it had no effect.
    NotSent(String),
    /// The request may have arrived, so its outcome is unknown.
    Lost(String),
}

/// An RPC client. Clones share the connection.
pub(crate) struct Rpc<Q, A>(Arc<Inner<Q, A>>);

impl<Q, A> Clone for Rpc<Q, A> {
    fn clone(&self) -> Self {
        Rpc(Arc::clone(&self.0))
    }
}

struct Inner<Q, A> {
    dialer: Dialer,
    addr: Box<dyn Fn() -> String + Send + Sync>,
    cluster: SharedClusterId,
    channel: Channel,
    /// The connection is considered dead if nothing arrives for this long while a response is pending.
    silence: Duration,
    link: Mutex<Link<Q, A>>,
}

enum Link<Q, A> {
    Down { until: Option<Instant>, retries: u32, why: String },
    Dialling(watch::Receiver<bool>),
    Up(mpsc::Sender<QueuedRequest<Q, A>>),
}

struct QueuedRequest<Q, A> {
    body: Q,
    reply: oneshot::Sender<A>,
}

struct PendingResponse<A> {
    reply: oneshot::Sender<A>,
    pieces: Vec<A>,
}

impl<Q, A> Rpc<Q, A>
where
    Q: Serialize + Send + 'static,
    A: DeserializeOwned + Body + Send + 'static,
{
    /// Creates a client. `addr` is called on every connect, so the address may change.
    pub(crate) fn new(
        dialer: Dialer,
        addr: impl Fn() -> String + Send + Sync + 'static,
        cluster: SharedClusterId,
        channel: Channel,
        silence: Duration,
    ) -> Rpc<Q, A> {
        let link = Link::Down { until: None, retries: 0, why: String::new() };
        let addr = Box::new(addr);
        Rpc(Arc::new(Inner { dialer, addr, cluster, channel, silence, link: Mutex::new(link) }))
    }

    /// Sends a request and waits at most `timeout` for the response.
    pub(crate) async fn call(&self, body: Q, timeout: Duration) -> Result<A, RpcError> {
        let until = Instant::now() + timeout;
        let Ok(link) = tokio::time::timeout_at(until, self.up()).await else {
            return Err(RpcError::NotSent(format!("timed out connecting to {}", (self.0.addr)())));
        };
        let requests = link.map_err(RpcError::NotSent)?;
        let (reply, response) = oneshot::channel();
        match tokio::time::timeout_at(until, requests.send(QueuedRequest { body, reply })).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => {
                return Err(RpcError::NotSent("the connection closed before the request was sent".to_owned()));
            }
            Err(_) => {
                return Err(RpcError::NotSent(
                    "timed out waiting to send the request because the connection is congested".to_owned(),
                ));
            }
        }
        match tokio::time::timeout_at(until, response).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) => Err(RpcError::Lost("the connection broke before the response arrived".to_owned())),
            Err(_) => Err(RpcError::Lost(format!("no response within {timeout:?}"))),
        }
    }

    /// Returns the connection, connecting if necessary. Cancelling this future does not cancel the connection attempt.
    async fn up(&self) -> Result<mpsc::Sender<QueuedRequest<Q, A>>, String> {
        loop {
            let mut dialling = match self.connection_or_attempt() {
                Ok(requests) => return Ok(requests),
                Err(Some(dialling)) => dialling,
                Err(None) => return Err(self.why()),
            };
            // An error means that the task that was connecting has been dropped, so try again.
            if dialling.wait_for(|over| *over).await.is_err() {
                continue;
            }
            match self.connection_or_attempt() {
                Ok(requests) => return Ok(requests),
                Err(_) => return Err(self.why()),
            }
        }
    }

    /// Returns the connection if it is open. Otherwise starts a connection attempt, unless one is already running, and
    /// returns `Err(Some(receiver))`. The receiver signals when the attempt has finished. Returns `Err(None)` during
    /// the backoff after a failed attempt.
    fn connection_or_attempt(&self) -> Result<mpsc::Sender<QueuedRequest<Q, A>>, Option<watch::Receiver<bool>>> {
        let mut link = self.0.link();
        let retries = match &*link {
            Link::Up(requests) if !requests.is_closed() => return Ok(requests.clone()),
            Link::Up(_) => 0,
            Link::Dialling(over) => return Err(Some(over.clone())),
            Link::Down { until: Some(until), .. } if Instant::now() < *until => return Err(None),
            Link::Down { retries, .. } => *retries,
        };
        let (done, over) = watch::channel(false);
        *link = Link::Dialling(over.clone());
        self.0.dialer.runtime.spawn(Arc::clone(&self.0).dial(retries, done));
        Err(Some(over))
    }

    fn why(&self) -> String {
        match &*self.0.link() {
            Link::Down { why, .. } => why.clone(),
            Link::Dialling(_) | Link::Up(_) => "the connection closed before the request was sent".to_owned(),
        }
    }
}

impl<Q, A> Inner<Q, A>
where
    Q: Serialize + Send + 'static,
    A: DeserializeOwned + Body + Send + 'static,
{
    fn link(&self) -> MutexGuard<'_, Link<Q, A>> {
        self.link.lock()
    }

    async fn dial(self: Arc<Self>, retries: u32, done: watch::Sender<bool>) {
        let addr = (self.addr)();
        let dialled = self.dialer.dial(&addr, &self.cluster, self.channel).await;
        *self.link() = match dialled {
            Ok(stream) => {
                let (send_requests, requests) = mpsc::channel(QUEUE_CAPACITY);
                tokio::spawn(run_connection(stream, requests, self.silence));
                Link::Up(send_requests)
            }
            Err(e) => Link::Down {
                until: Some(Instant::now() + tenure_backoff::delay(INITIAL_BACKOFF, MAX_BACKOFF, retries)),
                retries: retries.saturating_add(1),
                why: format!("{addr}: {e}"),
            },
        };
        done.send_replace(true);
    }
}

/// The state shared by the reading and writing halves of a client connection.
struct Table<A> {
    pending: Mutex<HashMap<u64, PendingResponse<A>>>,
    last_received: Mutex<Instant>,
    request_sent: Notify,
}

/// Drives a client connection until it breaks or all clients are dropped. Requests that are still pending then fail.
async fn run_connection<Q, A>(stream: Box<dyn Stream>, requests: mpsc::Receiver<QueuedRequest<Q, A>>, silence: Duration)
where
    Q: Serialize,
    A: DeserializeOwned + Body,
{
    let (from, to) = tokio::io::split(stream);
    let table =
        Table { pending: Mutex::default(), last_received: Mutex::new(Instant::now()), request_sent: Notify::new() };
    let ended = tokio::select! {
        ended = table.read_responses(from) => ended,
        ended = table.send_requests(to, requests) => ended,
        () = table.detect_silence(silence) => Err(io::ErrorKind::TimedOut.into()),
    };
    if let Err(e) = ended {
        tracing::debug!("RPC connection closed with an error: {e}");
    }
}

impl<A: DeserializeOwned + Body> Table<A> {
    fn pending(&self) -> MutexGuard<'_, HashMap<u64, PendingResponse<A>>> {
        self.pending.lock()
    }

    fn last_received(&self) -> MutexGuard<'_, Instant> {
        self.last_received.lock()
    }

    async fn read_responses(&self, mut from: ReadHalf<Box<dyn Stream>>) -> io::Result<()> {
        while let Some(message) = frame::read(&mut from, MAX_FRAME_BYTES).await? {
            *self.last_received() = Instant::now();
            if !message.is_empty() {
                self.take(frame::decode(&message)?);
            }
        }
        Ok(())
    }

    fn take(&self, Numbered { number, body }: Numbered<A>) {
        let mut pending = self.pending();
        if body.is_piece() {
            if let Some(waiting) = pending.get_mut(&number) {
                waiting.pieces.push(body);
            }
            return;
        }
        if let Some(PendingResponse { reply, pieces }) = pending.remove(&number) {
            // Ignore the error, because the caller may have timed out or cancelled.
            drop(reply.send(A::join(pieces, body)));
        }
    }

    async fn send_requests<Q: Serialize>(
        &self,
        mut to: WriteHalf<Box<dyn Stream>>,
        mut requests: mpsc::Receiver<QueuedRequest<Q, A>>,
    ) -> io::Result<()> {
        let mut number = 0;
        while let Some(QueuedRequest { body, reply }) = requests.recv().await {
            number += 1;
            let message = match frame::encode(&Numbered { number, body }) {
                Ok(message) => message,
                Err(e) => {
                    tracing::warn!("cannot encode a request to another server: {e}; dropping the request");
                    continue;
                }
            };
            self.expect(number, reply);
            to.write_all(&message).await?;
            to.flush().await?;
        }
        Ok(())
    }

    fn expect(&self, number: u64, reply: oneshot::Sender<A>) {
        let mut pending = self.pending();
        if pending.is_empty() {
            // The connection was idle, so start the timeout for detecting a dead connection now.
            *self.last_received() = Instant::now();
        }
        pending.insert(number, PendingResponse { reply, pieces: Vec::new() });
        self.request_sent.notify_one();
    }

    /// Completes when a response is pending and nothing has arrived for `silence`.
    async fn detect_silence(&self, silence: Duration) {
        loop {
            if self.pending().is_empty() {
                self.request_sent.notified().await;
                continue;
            }
            let until = *self.last_received() + silence;
            if Instant::now() >= until {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}

/// Counts the requests that the server is handling on one connection. Heartbeats are sent only while the count is above
/// zero.
#[derive(Default)]
struct InFlight {
    under_way: AtomicUsize,
    begun: Notify,
}

/// A guard that counts one request as in progress until it is dropped.
struct InFlightGuard(Arc<InFlight>);

impl InFlightGuard {
    fn start(work: &Arc<InFlight>) -> InFlightGuard {
        work.under_way.fetch_add(1, Ordering::Relaxed);
        work.begun.notify_one();
        InFlightGuard(Arc::clone(work))
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

impl InFlight {
    /// Completes when the next heartbeat is due.
    async fn heartbeat_due(&self) {
        while self.under_way.load(Ordering::Relaxed) == 0 {
            self.begun.notified().await;
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Serves the requests on one connection until it closes.
pub(crate) async fn serve<Q, A, F>(stream: Box<dyn Stream>, handler: impl Fn(Q) -> F) -> io::Result<()>
where
    Q: DeserializeOwned,
    A: Serialize + Body + Send + 'static,
    F: Future<Output = A> + Send + 'static,
{
    let (from, to) = tokio::io::split(stream);
    let (replies, outbox) = mpsc::channel(QUEUE_CAPACITY);
    let work = Arc::new(InFlight::default());
    tokio::select! {
        ended = read_requests(from, replies, Arc::clone(&work), handler) => ended,
        ended = send_responses(to, outbox, &work) => ended,
    }
}

async fn read_requests<Q, A, F>(
    mut from: ReadHalf<Box<dyn Stream>>,
    replies: mpsc::Sender<Numbered<A>>,
    work: Arc<InFlight>,
    handle: impl Fn(Q) -> F,
) -> io::Result<()>
where
    Q: DeserializeOwned,
    A: Serialize + Body + Send + 'static,
    F: Future<Output = A> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    while let Some(message) = frame::read(&mut from, MAX_FRAME_BYTES).await? {
        let Numbered { number, body } = frame::decode(&message)?;
        let slot = Arc::clone(&slots).acquire_owned().await.map_err(io::Error::other)?;
        let (replies, at_work) = (replies.clone(), InFlightGuard::start(&work));
        let handle = handle(body);
        tokio::spawn(async move {
            for body in handle.await.split() {
                if replies.send(Numbered { number, body }).await.is_err() {
                    break;
                }
            }
            drop((at_work, slot));
        });
    }
    Ok(())
}

async fn send_responses<A: Serialize>(
    mut to: WriteHalf<Box<dyn Stream>>,
    mut outbox: mpsc::Receiver<Numbered<A>>,
    work: &InFlight,
) -> io::Result<()> {
    loop {
        let message = tokio::select! {
            response = outbox.recv() => match response {
                Some(response) => frame::encode(&response)?,
                None => return Ok(()),
            },
            () = work.heartbeat_due() => frame::wrap(&[])?,
        };
        to.write_all(&message).await?;
        to.flush().await?;
    }
}

/// A pool of RPC clients, one per address, created on first use.
pub(crate) struct RpcPool<Q, A> {
    dialer: Dialer,
    cluster: SharedClusterId,
    channel: Channel,
    silence: Duration,
    by_addr: Mutex<HashMap<String, Rpc<Q, A>>>,
}

impl<Q, A> RpcPool<Q, A>
where
    Q: Serialize + Send + 'static,
    A: DeserializeOwned + Body + Send + 'static,
{
    pub(crate) fn new(dialer: Dialer, cluster: SharedClusterId, channel: Channel, silence: Duration) -> RpcPool<Q, A> {
        RpcPool { dialer, cluster, channel, silence, by_addr: Mutex::default() }
    }

    pub(crate) fn to(&self, addr: &str) -> Rpc<Q, A> {
        let mut clients = self.by_addr.lock();
        if let Some(client) = clients.get(addr) {
            return client.clone();
        }
        let fixed = addr.to_owned();
        let client =
            Rpc::new(self.dialer.clone(), move || fixed.clone(), self.cluster.clone(), self.channel, self.silence);
        clients.insert(addr.to_owned(), client.clone());
        client
    }

    /// Drops the clients for all addresses for which `wanted` returns `false`.
    pub(crate) fn retain(&self, wanted: impl Fn(&str) -> bool) {
        let mut clients = self.by_addr.lock();
        let all = mem::take(&mut *clients);
        *clients = all.into_iter().filter(|(addr, _)| wanted(addr)).collect();
    }
}
