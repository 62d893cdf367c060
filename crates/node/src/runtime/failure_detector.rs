//! Processes what a server receives from other nodes: status reports and closed connections.
//! [`tenure_control::failure_detector`] uses these to decide which nodes are suspected.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tenure_control::{
    catalog::CatalogStatus,
    failure_detector::{Dialed, Effect, FailureDetector, FailureReport, Incarnation, RETRY_INTERVAL},
    store_entry::Node,
};
use tenure_document::{id::NodeName, token::Holder};
use tenure_store::{Committed, Store};
use tokio::sync::mpsc;
use tracing::{debug, info};

use super::critical_task::Process;
use crate::{read_model::ReadModel, records::sessions, status::NodeReport};

/// How often an idle server checks whether its own node is marked as suspected.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An event received from another node. Where a variant has a `line` field, that field is the unique ID of a
/// connection.
#[derive(Debug)]
pub enum PeerEvent {
    /// A status report about the node's flows.
    Report {
        /// The ID of the connection that delivered the report.
        line: u64,
        /// The contents of the report.
        report: NodeReport,
    },
    /// Another server reports that a node's process is gone.
    FailureReported(FailureReport),
    /// The coordinator reports a catalog's status.
    Catalog(Box<CatalogStatus>),
    /// The peer, or its kernel, closed a connection. All earlier messages on that connection have already been
    /// delivered.
    Closed {
        /// The ID of the closed connection.
        line: u64,
    },
}

/// The operations that a server's failure detector performs on other nodes.
pub trait Neighbours: Send + Sync {
    /// Probes a node by opening a connection and closing it again.
    fn dial(&self, node: &Node) -> BoxFuture<'static, Dialed>;
    /// Sends a failure report to every other server, without waiting for a response.
    fn broadcast(&self, failure: &FailureReport);
    /// Triggers an immediate election if the given node was the store's leader.
    fn replace_leader(&self, node: &Node) -> BoxFuture<'static, ()>;
}

/// The connection probes that are in progress.
type Dials = FuturesUnordered<BoxFuture<'static, (Incarnation, Dialed)>>;

/// The server task that receives status reports from other nodes and runs the failure detector.
#[derive(Clone)]
pub struct StatusListener {
    /// This server's name.
    pub me: NodeName,
    /// The ID of this process, as stored in its node record.
    pub holder: Holder,
    /// Provides the clock and spawns tasks.
    pub world: Arc<dyn Process>,
    /// The store in which suspicions are recorded.
    pub store: Arc<dyn Store>,
    /// This server's view of the cluster, which receives the status reports.
    pub read_model: ReadModel,
    /// Connections to the other nodes.
    pub neighbours: Arc<dyn Neighbours>,
}

impl StatusListener {
    /// Handles incoming events until the process exits.
    pub async fn listen(self, mut received: mpsc::Receiver<PeerEvent>) {
        let mut detector = FailureDetector::new(self.me.clone(), self.holder);
        let mut dials = Dials::new();
        loop {
            let again = self.world.sleep(if detector.is_busy() { RETRY_INTERVAL } else { IDLE_CHECK_INTERVAL });
            // Poll in a fixed order so that simulation runs are deterministic.
            let effect = tokio::select! {
                biased;
                received = received.recv() => match received {
                    Some(received) => self.handle_event(&mut detector, received),
                    // The store has shut down, and the process is about to exit.
                    None => std::future::pending().await,
                },
                Some((incarnation, how)) = dials.next() => detector.dialed(self.world.now(), incarnation, how),
                () = again => None,
            };
            let due = detector.due(self.world.now(), self.read_model.snapshot().records());
            for effect in effect.into_iter().chain(due) {
                self.perform(effect, &mut dials);
            }
        }
    }

    fn handle_event(&self, detector: &mut FailureDetector, received: PeerEvent) -> Option<Effect> {
        match received {
            PeerEvent::Report { line, report } => {
                let incarnation = Incarnation { node: report.node.clone(), session: report.session };
                let effect = detector.on_message(line, incarnation, self.read_model.snapshot().records());
                self.read_model.reported(self.world.now(), report);
                return effect;
            }
            PeerEvent::FailureReported(failure) => detector.on_report(self.world.now(), failure),
            PeerEvent::Catalog(status) => self.read_model.catalog_reported(self.world.now(), *status),
            PeerEvent::Closed { line } => detector.closed(line),
        }
        None
    }

    fn perform(&self, effect: Effect, dials: &mut Dials) {
        match effect {
            Effect::Dial(incarnation) => {
                if let Some(node) = self.node(&incarnation) {
                    let dial = self.neighbours.dial(&node);
                    dials.push(Box::pin(async move { (incarnation, dial.await) }));
                }
            }
            Effect::Broadcast(failure) => {
                debug!(node = %failure.gone.node, "a node closed its connection and its host refuses new connections, so its process appears \
                    to be dead; notifying the other servers");
                self.neighbours.broadcast(&failure);
            }
            Effect::Suspect(incarnation, after) => {
                if let Some(node) = self.node(&incarnation) {
                    self.world.spawn(self.neighbours.replace_leader(&node));
                }
                self.write(incarnation, true, after);
            }
            Effect::ClearSuspicion(incarnation) => self.write(incarnation, false, Duration::ZERO),
        }
    }

    /// Returns the node's record, if the node still has the session that `incarnation` identifies.
    fn node(&self, incarnation: &Incarnation) -> Option<Arc<Node>> {
        self.read_model
            .snapshot()
            .records()
            .incarnation(&incarnation.node, incarnation.session)
            .map(|node| Arc::clone(&node.value))
    }

    /// Sets or clears a node's `suspected` flag after a delay, unless another server has done so by then.
    fn write(&self, incarnation: Incarnation, suspected: bool, after: Duration) {
        let decided = sessions::suspect(&incarnation, suspected, self.read_model.snapshot().records());
        let Some(txn) = decided else { return };
        let this = self.clone();
        self.world.spawn(Box::pin(async move {
            this.world.sleep(after).await;
            // Build a new transaction only to check that the change is still needed. Commit the original transaction
            // instead of the new one. If the suspicion was cleared during the delay, only the original's precondition
            // will fail.
            if sessions::suspect(&incarnation, suspected, this.read_model.snapshot().records()).is_none() {
                return;
            }
            match this.store.commit(txn).await {
                Committed::Done(_) if suspected => {
                    info!(node = %incarnation.node, "all servers report that the node's process is gone; marked it as suspected")
                }
                Committed::Done(_) => info!(node = %incarnation.node, "node is responding again; suspicion cleared"),
                other => debug!(node = %incarnation.node, %other, "cannot update the node's suspected flag in the store"),
            }
        }));
    }
}
