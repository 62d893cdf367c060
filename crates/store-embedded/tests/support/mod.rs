//! Test clusters: real servers in this process, connected by real sockets that can be partitioned.
#![allow(dead_code, reason = "each test binary uses its own part of this")]

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use tenure_store::{Committed, Entry, Revision, Store, Txn};
use tenure_store_embedded::{
    Embedded, EngineConfig, EngineStatus, Fatal, FatalHook, LinkPurpose, Listener, Stream, TcpTransport, Transport,
};
use tenure_testbed::port::free_port;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) mod gated;

/// Maximum time that a test waits for an expected event.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Polls `reached` until it returns `Some`. Panics after the timeout.
#[track_caller]
pub(crate) fn wait_for<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut reached: impl FnMut() -> F,
) -> impl Future<Output = T> {
    let what = what.to_owned();
    async move {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(found) = reached().await {
                return found;
            }
            assert!(Instant::now() < until, "timed out after {WAIT_TIMEOUT:?} waiting for: {what}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// A test network that can partition addresses and drop responses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Network(Arc<Mutex<Faults>>);

#[derive(Debug, Default)]
struct Faults {
    /// Addresses that can neither send nor receive.
    isolated: HashSet<String>,
    /// Whether to deliver the next commit, but drop its response and break its connection.
    lose_response: bool,
}

impl Network {
    fn faults<T>(&self, with: impl FnOnce(&mut Faults) -> T) -> T {
        with(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the transport for a process at the given address.
    pub(crate) fn at(&self, local_addr: &str) -> Arc<dyn Transport> {
        Arc::new(Wire { network: self.clone(), local_addr: local_addr.to_owned() })
    }

    /// Partitions an address: sent bytes are dropped, nothing arrives, and new connections hang.
    pub(crate) fn isolate(&self, addr: &str) {
        self.faults(|faults| faults.isolated.insert(addr.to_owned()));
    }

    /// Ends all partitions. Connections that were cut stay broken.
    pub(crate) fn heal(&self) {
        self.faults(|faults| faults.isolated.clear());
    }

    /// Drops the response to the next commit.
    pub(crate) fn lose_next_response(&self) {
        self.faults(|faults| faults.lose_response = true);
    }

    fn is_cut(&self, one: &str, other: &str) -> bool {
        self.faults(|faults| faults.isolated.contains(one) || faults.isolated.contains(other))
    }
}

#[derive(Debug)]
struct Wire {
    network: Network,
    local_addr: String,
}

impl Transport for Wire {
    fn connect<'a>(&'a self, addr: &'a str, purpose: LinkPurpose) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            while self.network.is_cut(&self.local_addr, addr) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let inner = TcpTransport.connect(addr, purpose).await?;
            let ends = (self.local_addr.clone(), addr.to_owned());
            let network = self.network.clone();
            Ok(Box::new(Cuttable { inner, network, ends, purpose, severed: false, doomed: None }) as Box<dyn Stream>)
        })
    }

    fn listen<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        TcpTransport.listen(addr)
    }
}

/// The client end of a connection that a test can cut. Cutting this end blocks traffic in both directions.
struct Cuttable {
    inner: Box<dyn Stream>,
    network: Network,
    ends: (String, String),
    purpose: LinkPurpose,
    severed: bool,
    /// If set, all responses on this connection are dropped, and the connection breaks at this time.
    doomed: Option<tokio::time::Instant>,
}

/// How long a connection stays open after it starts to drop responses. The delay gives the commit request time to
/// execute. Breaking the connection at the first response would be too early, because that response may belong to
/// another request.
const BREAK_DELAY: Duration = Duration::from_secs(1);

impl Cuttable {
    fn is_severed(&mut self) -> bool {
        self.severed |= self.network.is_cut(&self.ends.0, &self.ends.1);
        self.severed
    }

    /// Whether a frame is a commit request. A frame starts with its length, the request number, the `relayed` flag and
    /// the request kind. Kind 1 is a commit.
    fn carries_a_commit(&self, bytes: &[u8]) -> bool {
        let after_number = bytes.iter().skip(4).skip_while(|byte| **byte >= 0x80).skip(1).collect::<Vec<_>>();
        self.purpose == LinkPurpose::Store && after_number.get(1) == Some(&&1)
    }
}

impl AsyncRead for Cuttable {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_read(cx, buf);
        if self.is_severed() {
            // Drop any data that arrived. The read stays pending, with its waker registered on the socket, until the
            // caller times out and closes the connection.
            buf.clear();
            if polled.is_ready() {
                let waker = cx.waker().clone();
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    waker.wake();
                });
            }
            return Poll::Pending;
        }
        if let Some(until) = self.doomed {
            buf.clear();
            if tokio::time::Instant::now() >= until {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            let waker = cx.waker().clone();
            tokio::spawn(async move {
                tokio::time::sleep_until(until).await;
                waker.wake();
            });
            return Poll::Pending;
        }
        polled
    }
}

impl AsyncWrite for Cuttable {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_severed() {
            return Poll::Ready(Ok(bytes.len()));
        }
        if self.carries_a_commit(bytes) && self.network.faults(|faults| std::mem::take(&mut faults.lose_response)) {
            self.doomed = Some(tokio::time::Instant::now() + BREAK_DELAY);
        }
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Returns an address with a free port that is not currently handed out to any other test.
pub(crate) fn free_addr() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Records fatal errors instead of aborting the process.
#[derive(Clone, Debug, Default)]
pub(crate) struct FatalRecorder(Arc<Mutex<Vec<Fatal>>>, Arc<AtomicBool>);

impl FatalRecorder {
    pub(crate) fn hook(&self) -> FatalHook {
        let noted = self.clone();
        FatalHook::new(move |fatal| {
            noted.1.store(true, Ordering::SeqCst);
            noted.0.lock().unwrap_or_else(PoisonError::into_inner).push(fatal);
        })
    }

    pub(crate) fn happened(&self) -> bool {
        self.1.load(Ordering::SeqCst)
    }

    pub(crate) fn first(&self) -> Option<Fatal> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).first().cloned()
    }
}

/// Returns the configuration for a server on `network`, with its data directory under `root`.
pub(crate) fn config(root: &Path, name: &str, network: &Network) -> EngineConfig {
    let addr = free_addr();
    EngineConfig { transport: network.at(&addr), ..EngineConfig::new(root.join(name), name, addr) }
}

/// A test cluster of servers in this process.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) network: Network,
    pub(crate) servers: Vec<Embedded>,
    pub(crate) configs: Vec<EngineConfig>,
}

impl Cluster {
    pub(crate) fn empty() -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        Cluster { dir, network: Network::default(), servers: Vec::new(), configs: Vec::new() }
    }

    /// Bootstraps a cluster, and then joins the remaining servers one at a time.
    pub(crate) async fn of(count: usize) -> Cluster {
        Cluster::with(count, |config| config).await
    }

    /// Starts a cluster of `count` servers, passing each server's configuration through `adjust`.
    pub(crate) async fn with(count: usize, adjust: impl Fn(EngineConfig) -> EngineConfig) -> Cluster {
        let mut cluster = Cluster::empty();
        for _ in 0..count {
            let config = adjust(cluster.next());
            cluster.add(config).await;
        }
        let voters = if count.is_multiple_of(2) { count - 1 } else { count };
        cluster.wait_for_voters(voters).await;
        // The new voters are listed before their promotion is committed. Until then, a quorum needs the first server.
        let is_settled = |server: &Embedded| {
            let status = server.status();
            server.vote_pending().is_none() || status.voters().all(|voter| voter.id != status.id)
        };
        wait_for("committed promotions", || async { cluster.servers.iter().all(is_settled).then_some(()) }).await;
        cluster
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    /// Adds one server to the cluster.
    pub(crate) async fn grow(&mut self) {
        self.grow_with(|config| config).await;
    }

    /// Adds one server to the cluster, passing its configuration through `adjust`.
    pub(crate) async fn grow_with(&mut self, adjust: impl Fn(EngineConfig) -> EngineConfig) {
        let config = adjust(self.next());
        self.add(config).await;
    }

    fn next(&self) -> EngineConfig {
        let name = format!("server-{}", self.configs.len() + 1);
        let mut config = config(self.dir.path(), &name, &self.network);
        config.join = self.servers.iter().map(|server| server.addr().to_owned()).collect();
        config
    }

    async fn add(&mut self, config: EngineConfig) {
        self.configs.push(config.clone());
        self.servers.push(Embedded::start(config).await.expect("the server starts"));
    }

    pub(crate) async fn wait_for_voters(&self, count: usize) {
        wait_for(&format!("{count} voters"), || async {
            let there = self.servers.iter().all(|server| server.status().voters().count() == count);
            (there && self.servers.iter().all(|server| server.status().leader.is_some())).then_some(())
        })
        .await;
    }

    /// Waits for a leader, and returns its index in `servers`.
    pub(crate) async fn leader(&self) -> usize {
        wait_for("a leader", || async { self.leader_now() }).await
    }

    pub(crate) fn leader_now(&self) -> Option<usize> {
        self.servers.iter().position(|server| {
            let status: EngineStatus = server.status();
            status.leader == Some(status.id) && status.has_quorum
        })
    }

    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (leader + 1) % self.servers.len()
    }

    pub(crate) fn store(&self, at: usize) -> Arc<dyn Store> {
        self.servers[at].store()
    }

    pub(crate) async fn shutdown(self) {
        for server in self.servers {
            server.shutdown().await;
        }
    }
}

pub(crate) fn done(committed: Committed) -> Revision {
    match committed {
        Committed::Done(at) => at,
        other => panic!("should be done, but is {other}"),
    }
}

/// Writes a value. The outcome of a commit is unknown if the leader changes meanwhile, so such a commit is repeated.
pub(crate) async fn put(store: &Arc<dyn Store>, key: &str, value: &str) -> Revision {
    wait_for(&format!("a known outcome of writing {key}"), || async {
        match store.commit(Txn::new().put(key, value.as_bytes())).await {
            Committed::Unknown(_) => None,
            known => Some(done(known)),
        }
    })
    .await
}

pub(crate) async fn get(store: &Arc<dyn Store>, key: &str) -> Option<Entry> {
    let snapshot = store.read(vec![key.into()]).await.expect("a read");
    snapshot.entries.into_iter().find(|entry| &*entry.key == key)
}
