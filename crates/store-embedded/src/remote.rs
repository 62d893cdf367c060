//! The store client for a process that holds no copy of the store. It sends requests to any one server, and switches to
//! another if that server fails.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tenure_store::{Change, Committed, Key, LeaseId, Renewal, Revision, Snapshot, Store, Txn, Unavailable, Watch};
use tokio::{io::AsyncRead, sync::mpsc, time::Instant};

use crate::{
    feed::HEARTBEAT_INTERVAL,
    frame::{self, MAX_FRAME_BYTES},
    handshake::{Channel, Dialer, SharedClusterId},
    rpc::{RpcError, RpcPool},
    status::{EngineStatus, MemberStatus},
    timing::RaftTiming,
    transport::{Stream, TcpTransport, Transport},
    wire::{Request, RequestEnvelope, Response, WatchRequest, WatchResponse},
};

mod servers;
use servers::Servers;

/// Interval between refreshes of the server list.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before trying the servers again after every one of them has failed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// If a caller cancels a request after waiting this long, the server is assumed to hang and is tried last.
const HANG_THRESHOLD: Duration = Duration::from_millis(250);
/// How long this client keeps reporting that a server rejected it. This must be longer than it takes to try every
/// server, which is a few seconds if some servers do not respond.
const MAX_REJECTION_AGE: Duration = Duration::from_secs(15);
/// Number of batches that the client buffers per watch. Further batches queue at the server, up to its own limit.
const WATCH_QUEUE_CAPACITY: usize = 16;

/// A client of the cluster. Clones share their connections.
///
/// The client stays bound to the cluster of the first server that responds. If that cluster is bootstrapped again, for
/// example because its database was emptied, the servers reject this client. [`Remote::replaced_by`] reports this, and
/// the process must restart.
#[derive(Clone)]
pub struct Remote(Arc<Inner>);

struct Inner {
    dialer: Dialer,
    cluster: SharedClusterId,
    rpc_pool: RpcPool<RequestEnvelope, Response>,
    timing: RaftTiming,
    servers: Mutex<Servers>,
    last_error: Mutex<Option<String>>,
}

impl Remote {
    /// Creates a client that starts with these addresses and learns the others from the cluster. The list may be empty
    /// until [`Remote::set_seeds`] is called. Connections are opened on first use. Must be called from within a Tokio
    /// runtime.
    pub fn connect(addrs: Vec<String>) -> Remote {
        Remote::connect_by(Arc::new(TcpTransport), addrs, RaftTiming::default())
    }

    /// Creates a client that starts with these addresses and uses a custom transport and timing. See
    /// [`Remote::connect`].
    pub fn connect_by(transport: Arc<dyn Transport>, addrs: Vec<String>, timing: RaftTiming) -> Remote {
        let dialer = Dialer::new(transport, timing.connect);
        let cluster = SharedClusterId::default();
        let rpc_pool = RpcPool::new(dialer.clone(), cluster.clone(), Channel::Store, timing.rpc);
        let servers = Mutex::new(Servers::new(addrs));
        let inner = Arc::new(Inner { dialer, cluster, rpc_pool, timing, servers, last_error: Mutex::default() });
        tokio::spawn(refresh_servers(Arc::downgrade(&inner)));
        Remote(inner)
    }

    /// Replaces the seed addresses. Addresses learnt from the cluster are kept until a server reports a different list.
    pub fn set_seeds(&self, addrs: Vec<String>) {
        self.0.servers().set_seeds(addrs);
        self.0.prune_connections();
    }

    /// Returns the time since any server last responded. An idle client sends a request every two seconds, so only
    /// values above a few seconds indicate a problem.
    pub fn silent_for(&self) -> Duration {
        self.0.servers().silent_for()
    }

    /// Detects that this client's cluster has been replaced by a new one, and returns the address of a server of the
    /// new cluster. A cluster counts as replaced if none of its servers has responded for
    /// [`RaftTiming::voter_timeout`], and a server of a different cluster has responded recently.
    pub fn replaced_by(&self) -> Option<String> {
        let other = self.0.dialer.rejections().other_cluster.clone();
        self.0.if_current(other).filter(|_| self.silent_for() >= self.0.timing.voter_timeout)
    }

    /// Returns the reason why the last request failed, or `None` if it succeeded. If some servers rejected the
    /// connection and the others timed out, the rejection is reported.
    pub fn last_error(&self) -> Option<String> {
        self.0.last_error.lock().clone()
    }

    /// Returns the transport that this client uses to reach the servers.
    pub fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.0.dialer.transport)
    }

    /// Returns the most recently reported list of servers. It is empty until a server has responded.
    pub fn members(&self) -> Vec<MemberStatus> {
        self.0.servers().members().to_vec()
    }

    /// Fetches the current status of the cluster from one of its servers.
    ///
    /// # Errors
    /// Fails if no server responds.
    pub async fn status(&self) -> Result<EngineStatus, Unavailable> {
        match self.0.request(Request::Status).await {
            Response::Status(status) => {
                self.0.learn(&status);
                Ok(*status)
            }
            other => Err(Unavailable { why: other.unexpected() }),
        }
    }

    /// Removes a member from the cluster permanently. Call this only at an operator's request.
    ///
    /// # Errors
    /// Fails if the member was not removed, or if the outcome is unknown. The error text says which.
    pub async fn remove_member(&self, member: u64) -> Result<(), Unavailable> {
        match self.0.request(Request::Remove { member }).await {
            Response::Done => Ok(()),
            other => Err(Unavailable { why: other.unexpected() }),
        }
    }
}

/// Refreshes the server list periodically until the client is dropped.
async fn refresh_servers(inner: Weak<Inner>) {
    while let Some(inner) = inner.upgrade() {
        if let Response::Status(status) = inner.request(Request::Status).await {
            inner.learn(&status);
        }
        drop(inner);
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

impl Inner {
    fn servers(&self) -> MutexGuard<'_, Servers> {
        self.servers.lock()
    }

    fn order(&self) -> Vec<String> {
        self.servers().order().to_vec()
    }

    fn learn(&self, status: &EngineStatus) {
        self.servers().learn(&status.members);
        self.prune_connections();
    }

    /// Drops the connections to servers that are no longer in the list.
    fn prune_connections(&self) {
        let order = self.order();
        self.rpc_pool.retain(|addr| order.iter().any(|known| known == addr));
    }

    /// Moves a server to the back of the list, so that the next request goes to another server first.
    fn demote(&self, addr: &str) {
        self.servers().demote(addr);
    }

    /// Returns the text of a server's rejection of this client, unless the rejection is stale. It is stale if it is too
    /// old, or if a server of this cluster has responded since.
    fn if_current(&self, rejection: Option<(Instant, String)>) -> Option<String> {
        let max_age = self.servers().silent_for().min(MAX_REJECTION_AGE);
        rejection.filter(|(at, _)| at.elapsed() < max_age).map(|(_, text)| text)
    }

    /// Sends a request, and records the error if it fails.
    async fn request(&self, request: Request) -> Response {
        let started = Instant::now();
        let mut response = self.try_each_server(request).await;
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
        *self.last_error.lock() = error;
        response
    }

    /// Tries each server in turn. Moves on to the next server only if the request is idempotent or was definitely not
    /// executed.
    async fn try_each_server(&self, request: Request) -> Response {
        let until = Instant::now() + self.timing.retry_window;
        let timeout = match request.is_idempotent() {
            true => self.timing.rpc,
            false => self.timing.commit + self.timing.retry_window + self.timing.rpc,
        };
        let mut why = "no server address is known".to_owned();
        loop {
            for addr in self.order() {
                match self.attempt(&addr, request.clone(), timeout).await {
                    Ok(response) => return response,
                    Err(reason) if reason.starts_with(&addr) => why = reason,
                    Err(reason) => why = format!("{addr}: {reason}"),
                }
                if Instant::now() >= until {
                    return Response::Unavailable(why);
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
            if Instant::now() >= until {
                return Response::Unavailable(why);
            }
        }
    }

    /// Sends a request to one server. An error means that it is safe to try the next server.
    async fn attempt(&self, addr: &str, request: Request, timeout: Duration) -> Result<Response, String> {
        let repeatable = request.is_idempotent();
        let mut guard = HangGuard { inner: self, addr, since: Some(Instant::now()) };
        let result = self.rpc_pool.to(addr).call(RequestEnvelope { relayed: false, request }, timeout).await;
        guard.since = None;
        if result.is_ok() {
            self.servers().record_response();
        }
        let reason = match result {
            Ok(Response::Unavailable(why)) => why,
            Ok(Response::NotLeader { .. }) => "the server does not know of a leader".to_owned(),
            Ok(response) => return Ok(response),
            Err(RpcError::NotSent(why)) => why,
            Err(RpcError::Lost(why)) if repeatable => why,
            Err(RpcError::Lost(why)) => {
                self.demote(addr);
                return Ok(Response::Unknown(format!("{addr}: {why}")));
            }
        };
        self.demote(addr);
        Err(reason)
    }

    async fn watch(self: &Arc<Self>, request: &WatchRequest, addr: &str) -> Result<Box<dyn Stream>, String> {
        let (inner, request, to) = (Arc::clone(self), request.clone(), addr.to_owned());
        let opened: std::io::Result<_> = self
            .dialer
            .runtime
            .spawn(
                async move { tokio::time::timeout(inner.timing.retry_window, inner.open_watch(&request, &to)).await? },
            )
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
    async fn open_watch(
        &self,
        request: &WatchRequest,
        addr: &str,
    ) -> std::io::Result<(Box<dyn Stream>, WatchResponse)> {
        let mut stream = self.dialer.dial(addr, &self.cluster, Channel::Watch).await?;
        frame::send(&mut stream, request).await?;
        let response = frame::receive(&mut stream, MAX_FRAME_BYTES).await?;
        Ok((stream, response))
    }
}

/// Detects a server that hangs. If the caller cancels a request after a long wait, this guard moves the server to the
/// back of the list of servers to try.
struct HangGuard<'a> {
    inner: &'a Inner,
    addr: &'a str,
    since: Option<Instant>,
}

impl Drop for HangGuard<'_> {
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() > HANG_THRESHOLD) {
            self.inner.demote(self.addr);
        }
    }
}

/// A watch on a remote server. A background task reads a few batches ahead.
struct RemoteWatch(mpsc::Receiver<Vec<Change>>);

impl Watch for RemoteWatch {
    fn next(&mut self) -> BoxFuture<'_, Option<Vec<Change>>> {
        Box::pin(self.0.recv())
    }
}

/// Forwards a watch's batches until the connection closes, the heartbeats stop, or the receiver is dropped.
async fn read_watch(mut stream: impl AsyncRead + Unpin, batches: mpsc::Sender<Vec<Change>>) {
    loop {
        let message = tokio::select! {
            read = tokio::time::timeout(HEARTBEAT_INTERVAL * 4, frame::read(&mut stream, MAX_FRAME_BYTES)) => read,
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
            match self.0.request(Request::Read(prefixes)).await {
                Response::Snapshot { at, entries } => Ok(Snapshot { at, entries }),
                other => Err(Unavailable { why: other.unexpected() }),
            }
        })
    }

    fn commit(&self, txn: Txn) -> BoxFuture<'_, Committed> {
        Box::pin(async move {
            match txn.validation_error() {
                Some(complaint) => Committed::Unavailable(complaint),
                None => self.0.request(Request::Commit(txn)).await.committed(),
            }
        })
    }

    fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> BoxFuture<'_, Result<Box<dyn Watch>, Unavailable>> {
        Box::pin(async move {
            let request = WatchRequest { prefixes, from };
            let mut why = "no server address is known".to_owned();
            let order = self.0.servers().order_to_watch(&request);
            for addr in order {
                match self.0.watch(&request, &addr).await {
                    Ok(stream) => {
                        self.0.servers().note_watch(request.prefixes, addr.clone());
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
        Box::pin(async move { self.0.request(Request::Grant(ttl)).await.granted() })
    }

    fn keep_alive(&self, lease: LeaseId) -> BoxFuture<'_, Result<Renewal, Unavailable>> {
        Box::pin(async move { self.0.request(Request::KeepAlive(lease)).await.renewed() })
    }

    fn revoke(&self, lease: LeaseId) -> BoxFuture<'_, Committed> {
        Box::pin(async move { self.0.request(Request::Revoke(lease)).await.committed() })
    }
}

impl Remote {
    fn follow(&self, addr: String, stream: Box<dyn Stream>) -> Box<dyn Watch> {
        let (batches, watch) = mpsc::channel(WATCH_QUEUE_CAPACITY);
        let inner = Arc::downgrade(&self.0);
        self.0.dialer.runtime.spawn(async move {
            let reader = batches.clone();
            read_watch(stream, batches).await;
            // The caller did not drop the watch, so either the server is down or it closed the watch because this
            // client was too slow.
            if let Some(inner) = inner.upgrade().filter(|_| !reader.is_closed()) {
                inner.demote(&addr);
            }
        });
        Box::new(RemoteWatch(watch))
    }
}
