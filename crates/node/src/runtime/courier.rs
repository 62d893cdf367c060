//! The task that passes leftovers to the holders of their flows. A leftover is a backlog on a node that does not run its
//! flow, for example after a move or a restart. [`LeftoverRouting`] chooses the receivers.

mod delivery;
mod records;
mod shutdown;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::future::select;
use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_control::{
    cluster_state::ClusterState,
    leftovers::{LeftoverRouting, discarding_stop},
    mirror::Mirror,
    store_entry::Node,
};
use tenure_document::{
    id::{FlowId, NodeName},
    moment::Moment,
    token::Holder,
};
use tenure_pipeline::backlog::Backlogs;
use tenure_store::Store;
use tokio::sync::{Semaphore, watch};

use self::records::LeftoverRecords;
use super::node::NodeHandle;
use crate::parcels::{ParcelOutcome, ParcelTransport};

/// How often a node without leftovers checks for ones that came from its spool or from another node.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a node with leftovers checks whether they have a receiver.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CONCURRENT_PARCELS: usize = 32;

/// The node records. The last known ones remain while the store is unavailable.
pub type KnownNodes = watch::Receiver<Mirror<ClusterState>>;

pub(crate) struct CourierParts {
    pub(crate) me: NodeName,
    pub(crate) world: Arc<dyn World>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) node: NodeHandle,
    pub(crate) backlogs: Backlogs,
    pub(crate) members: KnownNodes,
}

pub(crate) struct Courier {
    parts: CourierParts,
    records: Mutex<LeftoverRecords>,
    state: Mutex<CourierState>,
    permits: Semaphore,
}

#[derive(Default)]
struct CourierState {
    stage: CourierStage,
    /// The flows that have a delivery task.
    active: BTreeSet<FlowId>,
    /// The processes that have failed a probe, with the time of the next probe and the error.
    unavailable: BTreeMap<Holder, (Moment, String)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum CourierStage {
    #[default]
    Running,
    /// See [`LeftoverRouting::is_exiting`].
    Exiting,
    /// No further parcels are sent.
    Stopped,
}

impl Courier {
    pub(crate) fn new(parts: CourierParts) -> Arc<Courier> {
        let permits = Semaphore::new(MAX_CONCURRENT_PARCELS);
        Arc::new(Courier { parts, records: Mutex::default(), state: Mutex::default(), permits })
    }

    pub(crate) fn members(&self) -> KnownNodes {
        self.parts.members.clone()
    }

    /// Runs until the process exits.
    pub(crate) async fn run(self: Arc<Self>, transport: Arc<dyn ParcelTransport>) {
        let CourierParts { world, node, backlogs, .. } = &self.parts;
        loop {
            let leftovers = BTreeSet::from_iter(backlogs.leftovers());
            self.records.lock().restart(&leftovers);
            if leftovers.is_empty() {
                world.timeout(IDLE_POLL_INTERVAL, node.backlog_released()).await;
            } else {
                select(pin!(self.watch_records(&leftovers)), pin!(self.dispatch(&leftovers, &transport))).await;
            }
        }
    }

    /// Starts a task for each leftover that can be delivered or discarded. Returns once other flows must be watched.
    async fn dispatch(self: &Arc<Self>, watched: &BTreeSet<FlowId>, transport: &Arc<dyn ParcelTransport>) {
        loop {
            self.parts.world.sleep(POLL_INTERVAL).await;
            let leftovers = self.parts.backlogs.leftovers();
            for flow in leftovers.iter().filter(|flow| self.is_unwanted(flow) || !self.receivers(flow).is_empty()) {
                if self.state.lock().active.insert(flow.clone()) {
                    self.parts.world.spawn(Box::pin(Arc::clone(self).deliver(flow.clone(), Arc::clone(transport))));
                }
            }
            let has_new_flow = leftovers.iter().any(|flow| !watched.contains(flow));
            if leftovers.is_empty() || has_new_flow && self.records.lock().is_listed {
                return;
            }
        }
    }

    fn is_unwanted(&self, flow: &FlowId) -> bool {
        discarding_stop(self.records.lock().mirror.latest(), flow).is_some()
    }

    fn receivers(&self, flow: &FlowId) -> Vec<(NodeName, Arc<Node>)> {
        let is_exiting = match self.state.lock().stage {
            CourierStage::Running => false,
            CourierStage::Exiting => true,
            CourierStage::Stopped => return Vec::new(),
        };
        let CourierParts { me, backlogs, members, .. } = &self.parts;
        let (unconfirmed, records, members) =
            (backlogs.unconfirmed_receiver(flow), self.records.lock(), members.borrow());
        LeftoverRouting { me, records: records.mirror.latest(), members: members.latest(), is_exiting }
            .receivers(flow, unconfirmed)
    }
}
