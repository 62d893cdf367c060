//! Graceful shutdown of a node, which hands over its roles and flows before it exits.

use std::{future::Future, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, FusedFuture as _, FutureExt as _, select};
use tenure_connector::world::World;
use tenure_control::{cluster_state::ClusterState, mirror::Absorb, store_entry::Node};
use tenure_document::id::NodeName;
use tenure_flow_rules::shutdown::ShutdownDeadline;
use tenure_store::Store;

use super::{coordinator::CoordinatorHandle, courier::KnownNodes, critical_task::Process, node::NodeHandle};
use crate::records::{decode_watch, keys};

/// How often a leaving node checks whether any other node can still take its flows.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for reading the possible successors from the store.
const SUCCESSOR_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// A process that is shutting down gracefully.
pub struct Leaving {
    /// The node's name.
    pub me: NodeName,
    /// Provides the clock.
    pub world: Arc<dyn Process>,
    /// The coordination store.
    pub store: Arc<dyn Store>,
    /// Handle to the local node.
    pub node: NodeHandle,
    /// Handle to the coordinator task, if the node is a server.
    pub coordinator: Option<CoordinatorHandle>,
    /// The nodes that were last known to be in the cluster.
    pub members: KnownNodes,
}

impl Leaving {
    /// Hands over this node's work in three steps: the store's leadership, coordinator leadership, and the flows.
    /// Awaiting `transfer` performs the first step. Returns once the node's session has ended, which waits for
    /// `requests`.
    pub async fn hand_over(
        self,
        deadline: ShutdownDeadline,
        transfer: impl Future<Output = ()>,
        requests: impl Future<Output = ()>,
    ) {
        let mut requests = pin!(requests.fuse());
        let (mut transfer, mut status) = (Some(transfer), self.node.status());
        // Keep checking for successors during the handover, because other nodes may also leave and the store may become
        // unavailable. If the flows have nowhere to go, release them instead of handing them over.
        loop {
            let successors = self.successors().await;
            if let Some(transfer) = transfer.take_if(|_| successors.server) {
                transfer.await;
                if let Some(coordinator) = &self.coordinator {
                    coordinator.resign().await;
                }
            }
            let is_serving = !requests.is_terminated() && requests.as_mut().now_or_never().is_none();
            self.node.leave(!successors.holder, is_serving, deadline);
            let left = pin!(status.wait_for(|status| status.left));
            let first = self.world().timeout(SUCCESSOR_POLL_INTERVAL, select(left, requests.as_mut())).await;
            if matches!(first, Some(Either::Left(_))) {
                return;
            }
        }
    }

    /// Finds out which nodes could take over. If the store does not respond, only streams are worth waiting for it,
    /// and only if another node was available before.
    async fn successors(&self) -> Successors {
        if let Some(successors) = self.read_successors().await {
            return successors;
        }
        let had_holder = Successors::of(&self.me, self.members.borrow().latest()).holder;
        Successors { server: false, holder: had_holder && self.node.reads_streams().await }
    }

    /// Returns `None` if the read fails.
    async fn read_successors(&self) -> Option<Successors> {
        let request = self.store.read(vec![keys::NODES.into(), keys::CORDONS.into()]);
        let timeout = self.store.scale_timeout(SUCCESSOR_READ_TIMEOUT);
        let snapshot = self.world().timeout(timeout, request).await?.ok()?;
        let mut cluster_state = ClusterState::default();
        snapshot.entries.iter().filter_map(decode_watch::fact).for_each(|fact| cluster_state.absorb(fact));
        Some(Successors::of(&self.me, &cluster_state))
    }

    fn world(&self) -> &dyn World {
        &*self.world
    }
}

/// The kinds of nodes that are available to take over from a leaving node.
#[derive(Clone, Copy)]
struct Successors {
    /// Whether there is another server, which could become the coordinator.
    server: bool,
    /// Whether there is another node that accepts flows.
    holder: bool,
}

impl Successors {
    fn of(me: &NodeName, cluster_state: &ClusterState) -> Successors {
        let is_available = |node: &Node| !node.leaving && !node.suspected;
        let takes_flows = |node: &Node| node.runs_flows && node.is_fit();
        let others = || cluster_state.nodes.iter().filter(|(name, node)| *name != me && is_available(&node.value));
        Successors {
            server: others().any(|(_, node)| node.value.peer.is_some()),
            holder: others().any(|(name, node)| takes_flows(&node.value) && cluster_state.cordon(name).is_none()),
        }
    }
}
