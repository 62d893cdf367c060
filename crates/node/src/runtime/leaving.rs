//! Graceful shutdown of a node, which hands over its roles and flows before it exits.

use std::{future::Future, sync::Arc, time::Duration};

use tenure_core::{cluster_state::ClusterState, id::NodeName, mirror::Absorb, record::Node};
use tenure_pipeline::world::World;
use tenure_store::Store;

use super::{coordinator::CoordinatorHandle, critical_task::Process, node::NodeHandle};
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
}

impl Leaving {
    /// Hands over this node's work in three steps: the store's leadership, coordinator leadership, and the flows.
    /// Awaiting `transfer` performs the first step. Returns once the node's session has ended.
    pub async fn hand_over(self, transfer: impl Future<Output = ()>) {
        let successors = self.successors().await;
        if successors.server {
            transfer.await;
            if let Some(coordinator) = &self.coordinator {
                coordinator.resign().await;
            }
        }
        self.node.leave(!successors.holder);
        let mut status = self.node.status();
        // Keep checking for successors during the handover, because other nodes may also leave and the store may become
        // unavailable. In either case the flows may have nowhere to go. If so, release them instead of handing them
        // over.
        while self.world().timeout(SUCCESSOR_POLL_INTERVAL, status.wait_for(|status| status.left)).await.is_none() {
            if !self.successors().await.holder {
                self.node.leave(true);
            }
        }
    }

    /// Reads from the store which nodes could take over. If the store does not respond, assumes that there are none.
    async fn successors(&self) -> Successors {
        let request = self.store.read(vec![keys::NODES.into(), keys::CORDONS.into()]);
        let timeout = self.store.scale_timeout(SUCCESSOR_READ_TIMEOUT);
        let Some(Ok(snapshot)) = self.world().timeout(timeout, request).await else { return Successors::default() };
        let mut cluster_state = ClusterState::default();
        snapshot.entries.iter().filter_map(decode_watch::fact).for_each(|fact| cluster_state.absorb(fact));
        let is_available = |node: &Node| !node.leaving && !node.suspected;
        let takes_flows = |node: &Node| node.runs_flows && node.is_fit();
        let others =
            || cluster_state.nodes.iter().filter(|(name, node)| **name != self.me && is_available(&node.value));
        Successors {
            server: others().any(|(_, node)| node.value.peer.is_some()),
            holder: others().any(|(name, node)| takes_flows(&node.value) && cluster_state.cordon(name).is_none()),
        }
    }

    fn world(&self) -> &dyn World {
        &*self.world
    }
}

/// The kinds of nodes that are available to take over from a leaving node.
#[derive(Clone, Copy, Default)]
struct Successors {
    /// Whether there is another server, which could become the coordinator.
    server: bool,
    /// Whether there is another node that accepts flows.
    holder: bool,
}
