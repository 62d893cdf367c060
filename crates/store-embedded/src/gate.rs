//! The peer port of a server whose store is external, for example in a database. It serves the same protocol as an
//! embedded server, on top of any store.

use std::{collections::BTreeMap, fmt, future::pending, io, net::SocketAddr, sync::Arc};

use tenure_store::{Store, Unavailable};
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    accept::accept,
    datagram::AppInlet,
    feed,
    handshake::{self, Channel, Host},
    notifier, rpc,
    status::{EngineStatus, MemberStatus},
    transport::{Listener, Stream, Transport},
    wire::{Request, RequestEnvelope, Response},
};

const JOIN_UNSUPPORTED: &str =
    "this cluster uses an external store; start this server with the same --store as the others, and without --join";
const MEMBERSHIP_UNSUPPORTED: &str = "this cluster uses an external store, so it has no Raft members to change";

/// Serves the peer protocol on top of any store. [`Remote`](crate::Remote) is the client.
pub struct Gate {
    /// The store to serve.
    pub store: Arc<dyn Store>,
    /// The cluster ID, which is never zero. When it changes, all connections are closed and clients of the old cluster
    /// are rejected. It must therefore be updated before the store starts serving another cluster's data.
    pub cluster: watch::Receiver<u128>,
    /// Returns the names of all servers, including this one, keyed by address. Called for each status request.
    pub servers: Box<dyn Fn() -> BTreeMap<String, String> + Send + Sync>,
    /// The transport of the listener, which may [refuse](Transport::refusal) callers.
    pub transport: Arc<dyn Transport>,
    /// Destination for incoming application frames.
    pub app: AppInlet,
    /// Called when another server reports new data in the store (see [`Notifier`](crate::Notifier)). It must not block.
    pub on_new_data: Box<dyn Fn() + Send + Sync>,
}

/// A running peer-port server (see [`Gate`]). Dropping it closes all connections in the background. Use
/// [`OpenGate::close`] to wait until they are closed.
#[derive(Debug)]
#[must_use = "dropping it closes the gate"]
pub struct OpenGate {
    stopping: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl OpenGate {
    /// Closes all connections and releases the listening address.
    pub async fn close(self) {
        let OpenGate { stopping, task } = self;
        drop(stopping);
        if let Err(e) = task.await {
            tracing::warn!("the peer port did not close cleanly: {e}");
        }
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("cluster", &*self.cluster.borrow()).finish_non_exhaustive()
    }
}

impl Gate {
    /// Starts accepting connections. Must be called from within a Tokio runtime.
    pub fn open(self, listener: Box<dyn Listener>) -> OpenGate {
        let (gate, stopping) = (Arc::new(self), watch::Sender::new(false));
        let receive = move |stream, from| Arc::clone(&gate).receive(stream, from);
        let task = tokio::spawn(accept(listener, stopping.subscribe(), receive));
        OpenGate { stopping, task }
    }

    async fn receive(self: Arc<Self>, mut stream: Box<dyn Stream>, from: SocketAddr) -> io::Result<()> {
        let cluster = *self.cluster.borrow();
        let welcomed = handshake::welcome(&mut stream, from, &*self.transport, cluster, Host::Gate);
        let channel = tokio::time::timeout(handshake::HANDSHAKE_TIMEOUT, welcomed).await??;
        tokio::select! {
            // Check for a change of cluster ID before serving the connection. After a change, a pending response may
            // contain the new cluster's data, which must not reach a client of the old cluster.
            biased;
            () = self.cluster_changed(cluster) => Err(io::Error::other("the cluster was replaced by a new one")),
            ended = self.serve(channel, stream) => ended,
        }
    }

    /// Completes when the cluster ID differs from `cluster`.
    async fn cluster_changed(&self, cluster: u128) {
        let mut now = self.cluster.clone();
        if now.wait_for(|now| *now != cluster).await.is_err() {
            // The sender has been dropped, so the ID can never change.
            pending().await
        }
    }

    async fn serve(self: &Arc<Self>, channel: Channel, stream: Box<dyn Stream>) -> io::Result<()> {
        match channel {
            Channel::Store => {
                rpc::serve(stream, |RequestEnvelope { request, .. }| {
                    let gate = Arc::clone(self);
                    async move { gate.handle(request).await }
                })
                .await
            }
            Channel::Watch => feed::serve(&*self.store, stream).await,
            Channel::App => self.app.clone().receive_from(stream).await,
            Channel::NewData => notifier::receive(stream, &self.on_new_data).await,
            // Unreachable in practice, because the handshake rejects Raft and snapshot channels.
            Channel::Raft { .. } | Channel::Snapshot { .. } => Ok(()),
        }
    }

    async fn handle(&self, request: Request) -> Response {
        let unavailable = |Unavailable { why }| Response::Unavailable(why);
        let store = &self.store;
        match request {
            Request::Read(prefixes) => {
                let read = store.read(prefixes).await;
                read.map_or_else(unavailable, |snapshot| Response::Snapshot {
                    at: snapshot.at,
                    entries: snapshot.entries,
                })
            }
            Request::Commit(txn) => Response::Committed(store.commit(txn).await),
            Request::Grant(ttl) => store.grant(ttl).await.map_or_else(unavailable, Response::Granted),
            Request::KeepAlive(lease) => store.keep_alive(lease).await.map_or_else(unavailable, Response::Renewed),
            Request::Revoke(lease) => Response::Committed(store.revoke(lease).await),
            Request::Status => Response::Status(Box::new(self.status())),
            Request::Join { .. } => Response::Refused(JOIN_UNSUPPORTED.to_owned()),
            Request::Move { .. } | Request::Remove { .. } | Request::ReadIndex => {
                Response::Refused(MEMBERSHIP_UNSUPPORTED.to_owned())
            }
        }
    }

    /// Builds the cluster status. It has no leader and treats all servers alike, because an external store has no
    /// elections.
    fn status(&self) -> EngineStatus {
        let member = |(addr, name)| MemberStatus { id: 0, name, addr, voter: true, reachable: None };
        EngineStatus {
            cluster: *self.cluster.borrow(),
            id: 0,
            leader: None,
            term: 0,
            members: (self.servers)().into_iter().map(member).collect(),
            committed: None,
            applied: None,
            has_quorum: true,
        }
    }
}
