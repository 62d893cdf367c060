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
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncWriteExt, ReadHalf, WriteHalf},
    sync::{Notify, Semaphore, mpsc, oneshot, watch},
    time::Instant,
};

use crate::{
    frame::{self, FRAME_MAX},
    handshake::{Channel, Dialer, SharedClusterId},
    transport::Stream,
};

const QUEUE: usize = 1024;
/// Maximum number of requests that the server handles concurrently on one connection.
const AT_ONCE: usize = 1024;
/// Interval between the server's heartbeats while a response is pending.
pub(crate) const SIGN_OF_LIFE: Duration = Duration::from_millis(200);
const RETRY_FIRST: Duration = Duration::from_millis(25);
const RETRY_LONGEST: Duration = Duration::from_millis(400);

/// The body of a response, which may be too large for a single message.
pub(crate) trait Body: Sized {
    /// Splits the body into messages. [`Body::is_piece`] is true for all but the last.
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
pub(crate) enum NoAnswer {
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
    Down { until: Option<Instant>, pause: Duration, why: String },
    Dialling(watch::Receiver<bool>),
    Up(mpsc::Sender<Question<Q, A>>),
}

struct Question<Q, A> {
    body: Q,
    reply: oneshot::Sender<A>,
}

struct Due<A> {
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
        let link = Link::Down { until: None, pause: RETRY_FIRST, why: String::new() };
        let addr = Box::new(addr);
        Rpc(Arc::new(Inner { dialer, addr, cluster, channel, silence, link: Mutex::new(link) }))
    }

    /// Sends a request and waits at most `timeout` for the response.
    pub(crate) async fn call(&self, body: Q, deadline: Duration) -> Result<A, NoAnswer> {
        let until = Instant::now() + deadline;
        let Ok(link) = tokio::time::timeout_at(until, self.up()).await else {
            return Err(NoAnswer::NotSent(format!("timed out connecting to {}", (self.0.addr)())));
        };
        let questions = link.map_err(NoAnswer::NotSent)?;
        let (reply, answer) = oneshot::channel();
        match tokio::time::timeout_at(until, questions.send(Question { body, reply })).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => {
                return Err(NoAnswer::NotSent("the connection closed before the request was sent".to_owned()));
            }
            Err(_) => {
                return Err(NoAnswer::NotSent(
                    "timed out waiting to send the request because the connection is congested".to_owned(),
                ));
            }
        }
        match tokio::time::timeout_at(until, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(NoAnswer::Lost("the connection broke before the response arrived".to_owned())),
            Err(_) => Err(NoAnswer::Lost(format!("no response within {deadline:?}"))),
        }
    }

    /// Returns the connection, connecting if necessary. Cancelling this future does not cancel the connection attempt.
    async fn up(&self) -> Result<mpsc::Sender<Question<Q, A>>, String> {
        loop {
            let mut dialling = match self.look() {
                Ok(questions) => return Ok(questions),
                Err(Some(dialling)) => dialling,
                Err(None) => return Err(self.why()),
            };
            // The wait ends when the attempt finishes or when its task is dropped.
            if dialling.wait_for(|over| *over).await.is_err() {
                continue;
            }
            match self.look() {
                Ok(questions) => return Ok(questions),
                Err(_) => return Err(self.why()),
            }
        }
    }

    /// Returns the open connection. Otherwise returns the attempt in progress, starting one if needed, or `Err(None)`
    /// during the backoff after a failure.
    fn look(&self) -> Result<mpsc::Sender<Question<Q, A>>, Option<watch::Receiver<bool>>> {
        let mut link = self.0.link();
        let pause = match &*link {
            Link::Up(questions) if !questions.is_closed() => return Ok(questions.clone()),
            Link::Up(_) => RETRY_FIRST,
            Link::Dialling(over) => return Err(Some(over.clone())),
            Link::Down { until: Some(until), .. } if Instant::now() < *until => return Err(None),
            Link::Down { pause, .. } => *pause,
        };
        let (done, over) = watch::channel(false);
        *link = Link::Dialling(over.clone());
        self.0.dialer.runtime.spawn(Arc::clone(&self.0).dial(pause, done));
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
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn dial(self: Arc<Self>, pause: Duration, done: watch::Sender<bool>) {
        let addr = (self.addr)();
        let dialled = self.dialer.dial(&addr, &self.cluster, self.channel).await;
        *self.link() = match dialled {
            Ok(stream) => {
                let (ask, questions) = mpsc::channel(QUEUE);
                tokio::spawn(converse(stream, questions, self.silence));
                Link::Up(ask)
            }
            Err(e) => Link::Down {
                until: Some(Instant::now() + pause),
                pause: (pause * 2).min(RETRY_LONGEST),
                why: format!("{addr}: {e}"),
            },
        };
        done.send_replace(true);
    }
}

/// The state shared by the reading and writing halves of a client connection.
struct Table<A> {
    due: Mutex<HashMap<u64, Due<A>>>,
    heard: Mutex<Instant>,
    asked: Notify,
}

/// Drives a client connection until it breaks or all clients are dropped. Requests that are still pending then fail.
async fn converse<Q, A>(stream: Box<dyn Stream>, questions: mpsc::Receiver<Question<Q, A>>, silence: Duration)
where
    Q: Serialize,
    A: DeserializeOwned + Body,
{
    let (from, to) = tokio::io::split(stream);
    let table = Table { due: Mutex::default(), heard: Mutex::new(Instant::now()), asked: Notify::new() };
    let ended = tokio::select! {
        ended = table.hear(from) => ended,
        ended = table.ask(to, questions) => ended,
        () = table.doubt(silence) => Err(io::ErrorKind::TimedOut.into()),
    };
    if let Err(e) = ended {
        tracing::debug!("RPC connection closed with an error: {e}");
    }
}

impl<A: DeserializeOwned + Body> Table<A> {
    fn due(&self) -> MutexGuard<'_, HashMap<u64, Due<A>>> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn heard(&self) -> MutexGuard<'_, Instant> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn hear(&self, mut from: ReadHalf<Box<dyn Stream>>) -> io::Result<()> {
        while let Some(message) = frame::read(&mut from, FRAME_MAX).await? {
            *self.heard() = Instant::now();
            if !message.is_empty() {
                self.take(frame::decode(&message)?);
            }
        }
        Ok(())
    }

    fn take(&self, Numbered { number, body }: Numbered<A>) {
        let mut due = self.due();
        if body.is_piece() {
            if let Some(waiting) = due.get_mut(&number) {
                waiting.pieces.push(body);
            }
            return;
        }
        if let Some(Due { reply, pieces }) = due.remove(&number) {
            // Ignore the error, because the caller may have timed out or cancelled.
            drop(reply.send(A::join(pieces, body)));
        }
    }

    async fn ask<Q: Serialize>(
        &self,
        mut to: WriteHalf<Box<dyn Stream>>,
        mut questions: mpsc::Receiver<Question<Q, A>>,
    ) -> io::Result<()> {
        let mut number = 0;
        while let Some(Question { body, reply }) = questions.recv().await {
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
        let mut due = self.due();
        if due.is_empty() {
            // The connection was idle, so start measuring the silence from this request.
            *self.heard() = Instant::now();
        }
        due.insert(number, Due { reply, pieces: Vec::new() });
        self.asked.notify_one();
    }

    /// Completes when a response is pending and nothing has arrived for `silence`.
    async fn doubt(&self, silence: Duration) {
        loop {
            if self.due().is_empty() {
                self.asked.notified().await;
                continue;
            }
            let until = *self.heard() + silence;
            if Instant::now() >= until {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}

/// Counts the requests in progress on a server connection, so that heartbeats are sent only while there are some.
#[derive(Default)]
struct Work {
    under_way: AtomicUsize,
    begun: Notify,
}

/// A guard that counts one request as in progress until it is dropped.
struct AtWork(Arc<Work>);

impl AtWork {
    fn start(work: &Arc<Work>) -> AtWork {
        work.under_way.fetch_add(1, Ordering::Relaxed);
        work.begun.notify_one();
        AtWork(Arc::clone(work))
    }
}

impl Drop for AtWork {
    fn drop(&mut self) {
        self.0.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Work {
    /// Completes when the next heartbeat is due.
    async fn sign_of_life(&self) {
        while self.under_way.load(Ordering::Relaxed) == 0 {
            self.begun.notified().await;
        }
        tokio::time::sleep(SIGN_OF_LIFE).await;
    }
}

/// Serves the requests on one connection until it closes.
pub(crate) async fn serve<Q, A, F>(stream: Box<dyn Stream>, answer: impl Fn(Q) -> F) -> io::Result<()>
where
    Q: DeserializeOwned,
    A: Serialize + Body + Send + 'static,
    F: Future<Output = A> + Send + 'static,
{
    let (from, to) = tokio::io::split(stream);
    let (replies, outbox) = mpsc::channel(QUEUE);
    let work = Arc::new(Work::default());
    tokio::select! {
        ended = take_questions(from, replies, Arc::clone(&work), answer) => ended,
        ended = send_answers(to, outbox, &work) => ended,
    }
}

async fn take_questions<Q, A, F>(
    mut from: ReadHalf<Box<dyn Stream>>,
    replies: mpsc::Sender<Numbered<A>>,
    work: Arc<Work>,
    answer: impl Fn(Q) -> F,
) -> io::Result<()>
where
    Q: DeserializeOwned,
    A: Serialize + Body + Send + 'static,
    F: Future<Output = A> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(AT_ONCE));
    while let Some(message) = frame::read(&mut from, FRAME_MAX).await? {
        let Numbered { number, body } = frame::decode(&message)?;
        let slot = Arc::clone(&slots).acquire_owned().await.map_err(io::Error::other)?;
        let (replies, at_work) = (replies.clone(), AtWork::start(&work));
        let answer = answer(body);
        tokio::spawn(async move {
            for body in answer.await.split() {
                if replies.send(Numbered { number, body }).await.is_err() {
                    break;
                }
            }
            drop((at_work, slot));
        });
    }
    Ok(())
}

async fn send_answers<A: Serialize>(
    mut to: WriteHalf<Box<dyn Stream>>,
    mut outbox: mpsc::Receiver<Numbered<A>>,
    work: &Work,
) -> io::Result<()> {
    loop {
        let message = tokio::select! {
            answer = outbox.recv() => match answer {
                Some(answer) => frame::encode(&answer)?,
                None => return Ok(()),
            },
            () = work.sign_of_life() => frame::wrap(&[])?,
        };
        to.write_all(&message).await?;
        to.flush().await?;
    }
}

/// A pool of RPC clients, one per address, created on first use.
pub(crate) struct Rpcs<Q, A> {
    dialer: Dialer,
    cluster: SharedClusterId,
    channel: Channel,
    silence: Duration,
    by_addr: Mutex<HashMap<String, Rpc<Q, A>>>,
}

impl<Q, A> Rpcs<Q, A>
where
    Q: Serialize + Send + 'static,
    A: DeserializeOwned + Body + Send + 'static,
{
    pub(crate) fn new(dialer: Dialer, cluster: SharedClusterId, channel: Channel, silence: Duration) -> Rpcs<Q, A> {
        Rpcs { dialer, cluster, channel, silence, by_addr: Mutex::default() }
    }

    pub(crate) fn to(&self, addr: &str) -> Rpc<Q, A> {
        let mut lines = self.by_addr.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(line) = lines.get(addr) {
            return line.clone();
        }
        let fixed = addr.to_owned();
        let line =
            Rpc::new(self.dialer.clone(), move || fixed.clone(), self.cluster.clone(), self.channel, self.silence);
        lines.insert(addr.to_owned(), line.clone());
        line
    }

    /// Drops the clients for all addresses for which `wanted` returns `false`.
    pub(crate) fn keep(&self, wanted: impl Fn(&str) -> bool) {
        let mut lines = self.by_addr.lock().unwrap_or_else(PoisonError::into_inner);
        let all = mem::take(&mut *lines);
        *lines = all.into_iter().filter(|(addr, _)| wanted(addr)).collect();
    }
}
