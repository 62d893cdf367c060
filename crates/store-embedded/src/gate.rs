//! The peer port of a server whose store is kept elsewhere, in a database for instance: the same words as at the
//! listener of an embedded one, over any store.

use std::{collections::BTreeMap, fmt, future::pending, io, sync::Arc};

use tenure_store::{Store, Unavailable};
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    accept::accept,
    datagram::AppInlet,
    feed,
    handshake::{self, Channel, Host},
    notifier, rpc,
    status::{EngineStatus, MemberStatus},
    transport::{Listener, Stream},
    wire::{Ask, Request, Response},
};

const NO_PLACE: &str = "the servers of this cluster keep their store elsewhere; start this one with the same --store as \
                        they have, and without --join";
const NO_MEMBERS: &str = "the servers of this cluster keep their store elsewhere; there are no members to change";

/// What a server answers from. A [`Remote`](crate::Remote) is its client.
pub struct Gate {
    /// The store.
    pub store: Arc<dyn Store>,
    /// The cluster's id, which is never zero. When it changes, all connections end, and clients of the former cluster
    /// are refused. So it has to change here before the store answers for another cluster.
    pub cluster: watch::Receiver<u128>,
    /// All servers there are, this one too: their names by their addresses. Asked for each status.
    pub servers: Box<dyn Fn() -> BTreeMap<String, String> + Send + Sync>,
    /// Where the application's frames go.
    pub app: AppInlet,
    /// Called whenever another server has said that there is more to read ([`Notifier`](crate::Notifier)). It has to
    /// return at once.
    pub more: Box<dyn Fn() + Send + Sync>,
}

/// A gate that takes connections. Dropping it ends them all; [`OpenGate::close`] waits for that.
#[derive(Debug)]
#[must_use = "dropping it closes the gate"]
pub struct OpenGate {
    stopping: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl OpenGate {
    /// Ends all connections, and frees the address.
    pub async fn close(self) {
        let OpenGate { stopping, task } = self;
        drop(stopping);
        if let Err(e) = task.await {
            tracing::warn!("the peer port was not closed in order: {e}");
        }
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("cluster", &*self.cluster.borrow()).finish_non_exhaustive()
    }
}

impl Gate {
    /// Takes connections; must be called within a tokio runtime.
    pub fn open(self, listener: Box<dyn Listener>) -> OpenGate {
        let (gate, stopping) = (Arc::new(self), watch::Sender::new(false));
        let receive = move |stream| Arc::clone(&gate).receive(stream);
        let task = tokio::spawn(accept(listener, stopping.subscribe(), receive));
        OpenGate { stopping, task }
    }

    async fn receive(self: Arc<Self>, mut stream: Box<dyn Stream>) -> io::Result<()> {
        let cluster = *self.cluster.borrow();
        let welcomed = handshake::welcome(&mut stream, cluster, Host::Gate);
        let channel = tokio::time::timeout(handshake::PATIENCE, welcomed).await??;
        tokio::select! {
            // An answer that is there may be the other cluster's.
            biased;
            () = self.is_another_than(cluster) => Err(io::Error::other("the cluster has begun anew")),
            ended = self.serve(channel, stream) => ended,
        }
    }

    /// Ends when the cluster is another one.
    async fn is_another_than(&self, cluster: u128) {
        let mut now = self.cluster.clone();
        if now.wait_for(|now| *now != cluster).await.is_err() {
            // Nobody is there who could change it.
            pending().await
        }
    }

    async fn serve(self: &Arc<Self>, channel: Channel, stream: Box<dyn Stream>) -> io::Result<()> {
        match channel {
            Channel::Store => {
                rpc::serve(stream, |Ask { request, .. }| {
                    let gate = Arc::clone(self);
                    async move { gate.answer(request).await }
                })
                .await
            }
            Channel::Watch => feed::serve(&*self.store, stream).await,
            Channel::App => self.app.clone().take(stream).await,
            Channel::More => notifier::hear(stream, &self.more).await,
            // They were refused.
            Channel::Raft { .. } | Channel::Snapshot { .. } => Ok(()),
        }
    }

    async fn answer(&self, request: Request) -> Response {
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
            Request::Join { .. } => Response::Refused(NO_PLACE.to_owned()),
            Request::Move { .. } | Request::Remove { .. } | Request::ReadIndex => {
                Response::Refused(NO_MEMBERS.to_owned())
            }
        }
    }

    /// Nobody leads or votes here, and every server is as good as any other.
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
