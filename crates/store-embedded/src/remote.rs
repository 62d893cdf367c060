//! The store from a process that keeps no part of it: through any server, and another one when
//! that fails.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_store::{Change, Committed, Key, LeaseId, Renewal, Revision, Snapshot, Store, Txn, Unavailable, Watch};
use tokio::{io::AsyncRead, sync::mpsc, time::Instant};

use crate::{
    feed::SIGN_OF_LIFE,
    frame::{self, FRAME_MAX},
    handshake::{Channel, Dialer, SharedClusterId},
    rpc::{NoAnswer, Rpcs},
    status::{EngineStatus, MemberStatus},
    timing::RaftTiming,
    transport::{Stream, TcpTransport, Transport},
    wire::{Ask, Request, Response, WatchAnswer, WatchAsk},
};

mod servers;
use servers::Servers;

/// How often the list of servers is brought up to date.
const REFRESH: Duration = Duration::from_secs(2);
/// A pause after every server has been tried in vain.
const AGAIN: Duration = Duration::from_millis(50);
/// A caller that gave up after so long has met a server that hangs.
const SUSPICIOUS: Duration = Duration::from_millis(250);
/// A rejection is reported for this long. Trying every server in turn takes a few seconds if some are silent.
const REJECTION_MAX_AGE: Duration = Duration::from_secs(15);
/// Batches of a watch that wait here; more wait at the server, within its bounds.
const WATCH_QUEUE: usize = 16;

/// A client of the cluster. Clones share their connections.
///
/// It keeps to the cluster of the first server that answers. If that cluster is founded anew, because its database
/// was emptied for instance, the servers reject this client. [`Remote::replaced_by`] reports that, and the process has
/// to start again.
#[derive(Clone)]
pub struct Remote(Arc<Inner>);

struct Inner {
    dialer: Dialer,
    cluster: SharedClusterId,
    lines: Rpcs<Ask, Response>,
    timing: RaftTiming,
    servers: Mutex<Servers>,
    last_error: Mutex<Option<String>>,
}

impl Remote {
    /// A client that starts from these addresses (there may be none until [`Remote::seek`]) and learns all others
    /// from the cluster. It connects when it is first asked something; must be called within a tokio runtime.
    pub fn connect(addrs: Vec<String>) -> Remote {
        Remote::connect_by(Arc::new(TcpTransport), addrs, RaftTiming::default())
    }

    /// The same over another transport, with other timings.
    pub fn connect_by(transport: Arc<dyn Transport>, addrs: Vec<String>, timing: RaftTiming) -> Remote {
        let dialer = Dialer::new(transport, timing.connect);
        let cluster = SharedClusterId::default();
        let lines = Rpcs::new(dialer.clone(), cluster.clone(), Channel::Store, timing.rpc);
        let servers = Mutex::new(Servers::new(addrs));
        let inner = Arc::new(Inner { dialer, cluster, lines, timing, servers, last_error: Mutex::default() });
        tokio::spawn(keep_up(Arc::downgrade(&inner)));
        Remote(inner)
    }

    /// Looks for servers at these addresses from now on, and no more at those it was given before. What it has
    /// learnt from the cluster stays until a server says otherwise.
    pub fn seek(&self, addrs: Vec<String>) {
        self.0.servers().seek(addrs);
        self.0.keep_lines();
    }

    /// How long no server has answered anything. At rest one is asked every two seconds, so only more than a few
    /// seconds mean something.
    pub fn silent_for(&self) -> Duration {
        self.0.servers().silent_for()
    }

    /// The address of a server of another cluster, if that cluster has replaced this client's: none of its own servers
    /// has responded for [`RaftTiming::relief`], and the other cluster has responded recently.
    pub fn replaced_by(&self) -> Option<String> {
        let other = self.0.dialer.rejections().other_cluster.clone();
        self.0.if_current(other).filter(|_| self.silent_for() >= self.0.timing.relief)
    }

    /// Why the last request failed, or `None` if it succeeded. If no server responded, a rejection is reported in
    /// preference to a timeout.
    pub fn last_error(&self) -> Option<String> {
        self.0.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// How it reaches them.
    pub fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.0.dialer.transport)
    }

    /// The servers of the cluster, as last heard; empty until one has answered.
    pub fn members(&self) -> Vec<MemberStatus> {
        self.0.servers().members().to_vec()
    }

    /// The cluster, as one of its servers sees it now.
    ///
    /// # Errors
    /// No server answered.
    pub async fn status(&self) -> Result<EngineStatus, Unavailable> {
        match self.0.ask(Request::Status).await {
            Response::Status(status) => {
                self.0.learn(&status);
                Ok(*status)
            }
            other => Err(Unavailable { why: other.unexpected() }),
        }
    }

    /// Puts a member out of the cluster for ever; only an operator may decide that.
    ///
    /// # Errors
    /// It was not done, or (the text says so) perhaps not.
    pub async fn remove_member(&self, member: u64) -> Result<(), Unavailable> {
        match self.0.ask(Request::Remove { member }).await {
            Response::Done => Ok(()),
            other => Err(Unavailable { why: other.unexpected() }),
        }
    }
}

/// Asks for the list of servers now and then, as long as there is a client.
async fn keep_up(inner: Weak<Inner>) {
    while let Some(inner) = inner.upgrade() {
        if let Response::Status(status) = inner.ask(Request::Status).await {
            inner.learn(&status);
        }
        drop(inner);
        tokio::time::sleep(REFRESH).await;
    }
}

impl Inner {
    fn servers(&self) -> MutexGuard<'_, Servers> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn order(&self) -> Vec<String> {
        self.servers().order().to_vec()
    }

    fn learn(&self, status: &EngineStatus) {
        self.servers().learn(&status.members);
        self.keep_lines();
    }

    /// Drops the connections to servers that it does not know any more.
    fn keep_lines(&self) {
        let order = self.order();
        self.lines.keep(|addr| order.iter().any(|known| known == addr));
    }

    /// The next question goes to another server first.
    fn demote(&self, addr: &str) {
        self.servers().demote(addr);
    }

    /// A rejection, if it is recent and no server of this cluster has responded since.
    fn if_current(&self, rejection: Option<(Instant, String)>) -> Option<String> {
        let max_age = self.servers().silent_for().min(REJECTION_MAX_AGE);
        rejection.filter(|(at, _)| at.elapsed() < max_age).map(|(_, text)| text)
    }

    /// Sends a request, and records why it failed.
    async fn ask(&self, request: Request) -> Response {
        let started = Instant::now();
        let mut response = self.ask_in_turn(request).await;
        let is_unanswered = started.elapsed() <= self.servers().silent_for();
        if let Response::Unavailable(why) = &mut response
            && is_unanswered
        {
            let rejection = self.dialer.rejections().any.clone();
            if let Some(rejection) = self.if_current(rejection) {
                *why = rejection;
            }
        }
        let error = match &response {
            Response::Unavailable(why) | Response::Refused(why) | Response::Unknown(why) => Some(why.clone()),
            _ => None,
        };
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
        response
    }

    /// Asks one server after the other, as long as nothing can have happened (or it does not
    /// matter how often it happens).
    async fn ask_in_turn(&self, request: Request) -> Response {
        let until = Instant::now() + self.timing.offer;
        let patience = match request.is_repeatable() {
            true => self.timing.rpc,
            false => self.timing.commit + self.timing.offer + self.timing.rpc,
        };
        let mut why = "no server is known".to_owned();
        loop {
            for addr in self.order() {
                match self.attempt(&addr, request.clone(), patience).await {
                    Ok(answer) => return answer,
                    Err(reason) if reason.starts_with(&addr) => why = reason,
                    Err(reason) => why = format!("{addr}: {reason}"),
                }
                if Instant::now() >= until {
                    return Response::Unavailable(why);
                }
            }
            tokio::time::sleep(AGAIN).await;
            if Instant::now() >= until {
                return Response::Unavailable(why);
            }
        }
    }

    /// An error means that the next server may be asked.
    async fn attempt(&self, addr: &str, request: Request, patience: Duration) -> Result<Response, String> {
        let repeatable = request.is_repeatable();
        let mut patient = Patient { inner: self, addr, since: Some(Instant::now()) };
        let answered = self.lines.to(addr).call(Ask { relayed: false, request }, patience).await;
        patient.since = None;
        if answered.is_ok() {
            self.servers().hear();
        }
        let reason = match answered {
            Ok(Response::Unavailable(why)) => why,
            Ok(Response::NotLeader { .. }) => "it does not know who leads".to_owned(),
            Ok(answer) => return Ok(answer),
            Err(NoAnswer::NotSent(why)) => why,
            Err(NoAnswer::Lost(why)) if repeatable => why,
            Err(NoAnswer::Lost(why)) => {
                self.demote(addr);
                return Ok(Response::Unknown(format!("{addr}: {why}")));
            }
        };
        self.demote(addr);
        Err(reason)
    }

    async fn watch(self: &Arc<Self>, ask: &WatchAsk, addr: &str) -> Result<Box<dyn Stream>, String> {
        let (inner, ask, to) = (Arc::clone(self), ask.clone(), addr.to_owned());
        let opened: std::io::Result<_> = self
            .dialer
            .runtime
            .spawn(async move { tokio::time::timeout(inner.timing.offer, inner.open_watch(&ask, &to)).await? })
            .await
            .unwrap_or_else(|e| Err(std::io::Error::other(e)));
        match opened {
            Ok((stream, Ok(()))) => Ok(stream),
            Ok((_, Err(why))) => Err(format!("{addr}: {why}")),
            Err(e) => Err(format!("{addr}: {e}")),
        }
    }
}

impl Inner {
    async fn open_watch(&self, ask: &WatchAsk, addr: &str) -> std::io::Result<(Box<dyn Stream>, WatchAnswer)> {
        let mut stream = self.dialer.dial(addr, &self.cluster, Channel::Watch).await?;
        frame::send(&mut stream, ask).await?;
        let answer = frame::receive(&mut stream, FRAME_MAX).await?;
        Ok((stream, answer))
    }
}

/// Notices a caller that gives up on a server that hangs.
struct Patient<'a> {
    inner: &'a Inner,
    addr: &'a str,
    since: Option<Instant>,
}

impl Drop for Patient<'_> {
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() > SUSPICIOUS) {
            self.inner.demote(self.addr);
        }
    }
}

/// A watch at some server. Its task reads ahead a little.
struct RemoteWatch(mpsc::Receiver<Vec<Change>>);

impl Watch for RemoteWatch {
    fn next(&mut self) -> BoxFuture<'_, Option<Vec<Change>>> {
        Box::pin(self.0.recv())
    }
}

/// Reads a watch until it ends, is silent, or nobody reads it.
async fn read_watch(mut stream: impl AsyncRead + Unpin, batches: mpsc::Sender<Vec<Change>>) {
    loop {
        let message = tokio::select! {
            read = tokio::time::timeout(SIGN_OF_LIFE * 4, frame::read(&mut stream, FRAME_MAX)) => read,
            () = batches.closed() => return,
        };
        let Ok(Ok(Some(message))) = message else { return };
        if message.is_empty() {
            continue;
        }
        let Ok(changes) = frame::decode(&message) else { return };
        if batches.send(changes).await.is_err() {
            return;
        }
    }
}

impl Store for Remote {
    fn read(&self, prefixes: Vec<Key>) -> BoxFuture<'_, Result<Snapshot, Unavailable>> {
        Box::pin(async move {
            match self.0.ask(Request::Read(prefixes)).await {
                Response::Snapshot { at, entries } => Ok(Snapshot { at, entries }),
                other => Err(Unavailable { why: other.unexpected() }),
            }
        })
    }

    fn commit(&self, txn: Txn) -> BoxFuture<'_, Committed> {
        Box::pin(async move {
            match txn.complaint() {
                Some(complaint) => Committed::Unavailable(complaint),
                None => self.0.ask(Request::Commit(txn)).await.committed(),
            }
        })
    }

    fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> BoxFuture<'_, Result<Box<dyn Watch>, Unavailable>> {
        Box::pin(async move {
            let ask = WatchAsk { prefixes, from };
            let mut why = "no server is known".to_owned();
            let order = self.0.servers().order_to_watch(&ask);
            for addr in order {
                match self.0.watch(&ask, &addr).await {
                    Ok(stream) => {
                        self.0.servers().note_watch(ask.prefixes, addr.clone());
                        return Ok(self.follow(addr, stream));
                    }
                    Err(reason) => why = reason,
                }
                self.0.demote(&addr);
            }
            Err(Unavailable { why })
        })
    }

    fn grant(&self, ttl: Duration) -> BoxFuture<'_, Result<LeaseId, Unavailable>> {
        Box::pin(async move { self.0.ask(Request::Grant(ttl)).await.granted() })
    }

    fn keep_alive(&self, lease: LeaseId) -> BoxFuture<'_, Result<Renewal, Unavailable>> {
        Box::pin(async move { self.0.ask(Request::KeepAlive(lease)).await.renewed() })
    }

    fn revoke(&self, lease: LeaseId) -> BoxFuture<'_, Committed> {
        Box::pin(async move { self.0.ask(Request::Revoke(lease)).await.committed() })
    }
}

impl Remote {
    fn follow(&self, addr: String, stream: Box<dyn Stream>) -> Box<dyn Watch> {
        let (batches, watch) = mpsc::channel(WATCH_QUEUE);
        let inner = Arc::downgrade(&self.0);
        self.0.dialer.runtime.spawn(async move {
            let reader = batches.clone();
            read_watch(stream, batches).await;
            // The watch ended by itself: its server is gone, or this reader was too slow for it.
            if let Some(inner) = inner.upgrade().filter(|_| !reader.is_closed()) {
                inner.demote(&addr);
            }
        });
        Box::new(RemoteWatch(watch))
    }
}
