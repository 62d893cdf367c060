//! Rejects the connections of nodes that the cluster [refuses](tenure_control::admission).
//!
//! The handshake is the last point at which a node can be stopped before it opens a session. Ending its session
//! afterwards would be too late, because `/readyz?once=true` keeps succeeding once it has succeeded.

use std::{
    fmt, io,
    net::SocketAddr,
    sync::{Arc, OnceLock, Weak},
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_control::admission::{Refusal, RefusedNode, RejectedConnections, refusal};
use tenure_document::release::Release;
use tenure_node::runtime::{backend::ServerBackend, clock};
use tenure_store_embedded::{LinkPurpose, Listener, Stream, Transport};
use tracing::warn;

/// A transport that adds the check of releases to another transport.
pub(crate) struct AdmittingTransport {
    inner: Arc<dyn Transport>,
    /// The server whose view of the cluster decides. Every caller is accepted until the server has started.
    server: OnceLock<Weak<ServerBackend>>,
    rejected: Mutex<RejectedConnections>,
}

impl AdmittingTransport {
    pub(crate) fn over(inner: Arc<dyn Transport>) -> Arc<AdmittingTransport> {
        Arc::new(AdmittingTransport { inner, server: OnceLock::new(), rejected: Mutex::default() })
    }

    /// Starts to check callers against the records that `server` knows.
    pub(crate) fn follow(&self, server: &Arc<ServerBackend>) {
        self.server.get_or_init(|| Arc::downgrade(server));
    }

    /// Returns the nodes that were recently rejected.
    pub(crate) fn refused_nodes(&self) -> Vec<RefusedNode> {
        self.rejected.lock().recent(clock::now())
    }
}

impl Transport for AdmittingTransport {
    fn connect<'a>(&'a self, addr: &'a str, purpose: LinkPurpose) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        self.inner.connect(addr, purpose)
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        self.inner.resolve(name)
    }

    fn listen<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.inner.listen(addr)
    }

    fn refusal(&self, from: SocketAddr, release: Option<&str>, purpose: LinkPurpose) -> Option<String> {
        let (server, now) = (self.server.get()?.upgrade()?, clock::now());
        // Without a valid session, this server's records may be out of date, and it may need the caller to update them
        // or to elect a leader.
        let is_raft = matches!(purpose, LinkPurpose::Consensus | LinkPurpose::Snapshot);
        if is_raft && server.node.valid_session(now).is_none() {
            return None;
        }
        let address = from.ip().to_canonical().to_string();
        let (release, why) = match release.map(Release::of) {
            Some(release) => {
                let refusal = refusal(server.read_model.snapshot().records(), release)?;
                (release, format!("the node at {address} (release {release}) {refusal}"))
            }
            None => (Release::default(), format!("the node at {address} states no release, so it {}", Refusal::TooOld)),
        };
        if self.rejected.lock().note(now, RefusedNode { address, release }) {
            warn!("{why}");
        }
        Some(why)
    }
}

impl fmt::Debug for AdmittingTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdmittingTransport").field("inner", &self.inner).finish_non_exhaustive()
    }
}
