//! What a server hears of other nodes: their reports, and the ends of their connections, of which
//! [`tenure_core::failure_detector`] makes suspicions.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tenure_core::{
    catalog::CatalogStatus,
    failure_detector::{AGAIN, Dialed, Effect, FailureDetector, FailureReport, Incarnation},
    id::NodeName,
    record::Node,
    token::Holder,
};
use tenure_store::{Committed, Store};
use tokio::sync::mpsc;
use tracing::{debug, info};

use super::critical_task::Process;
use crate::{read_model::ReadModel, records::sessions, status::NodeReport};

/// How often a server at rest looks whether it is suspected itself.
const AT_REST: Duration = Duration::from_secs(5);

/// What comes from another node. `line` names a connection, and never two of them.
#[derive(Debug)]
pub enum Heard {
    /// How its flows are doing.
    Report {
        /// See above.
        line: u64,
        /// What it says.
        report: NodeReport,
    },
    /// Another server finds that a node is gone.
    Found(FailureReport),
    /// The coordinator says how a catalog is doing.
    Catalog(Box<CatalogStatus>),
    /// A connection was closed by the other side, or by its kernel. Everything else that came over it was heard before.
    Closed {
        /// See above.
        line: u64,
    },
}

/// How a server reaches the other nodes.
pub trait Neighbours: Send + Sync {
    /// Opens a connection to a node, and closes it.
    fn dial(&self, node: &Node) -> BoxFuture<'static, Dialed>;
    /// Tells every other server, one-way.
    fn tell(&self, failure: &FailureReport);
    /// If that node led the store, another one is to do so now.
    fn succeed(&self, node: &Node) -> BoxFuture<'static, ()>;
}

/// The nodes that are being dialed.
type Dials = FuturesUnordered<BoxFuture<'static, (Incarnation, Dialed)>>;

/// A server, as far as it listens to others.
#[derive(Clone)]
pub struct StatusListener {
    /// Its name.
    pub me: NodeName,
    /// Who writes in its node's name.
    pub holder: Holder,
    /// Its clock, and where its tasks live.
    pub world: Arc<dyn Process>,
    /// Where suspicions are written down.
    pub store: Arc<dyn Store>,
    /// What it knows of the cluster, which takes the report.
    pub read_model: ReadModel,
    /// The other nodes.
    pub neighbours: Arc<dyn Neighbours>,
}

impl StatusListener {
    /// Takes in what comes, for as long as the process lives.
    pub async fn listen(self, mut heard: mpsc::Receiver<Heard>) {
        let mut detector = FailureDetector::new(self.me.clone(), self.holder);
        let mut dials = Dials::new();
        loop {
            let again = self.world.sleep(if detector.is_busy() { AGAIN } else { AT_REST });
            // In this order, so that a simulated server does the same in every run.
            let effect = tokio::select! {
                biased;
                heard = heard.recv() => match heard {
                    Some(heard) => self.hear(&mut detector, heard),
                    // The store has stopped, and so will this process.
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

    fn hear(&self, detector: &mut FailureDetector, heard: Heard) -> Option<Effect> {
        match heard {
            Heard::Report { line, report } => {
                let incarnation = Incarnation { node: report.node.clone(), session: report.session };
                let effect = detector.heard(line, incarnation, self.read_model.snapshot().records());
                self.read_model.reported(self.world.now(), report);
                return effect;
            }
            Heard::Found(failure) => detector.told(self.world.now(), failure),
            Heard::Catalog(status) => self.read_model.catalog_reported(self.world.now(), *status),
            Heard::Closed { line } => detector.closed(line),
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
            Effect::Tell(failure) => {
                debug!(node = %failure.gone.node, "its connection was closed, and its host refuses another one");
                self.neighbours.tell(&failure);
            }
            Effect::Suspect(incarnation, after) => {
                if let Some(node) = self.node(&incarnation) {
                    self.world.spawn(self.neighbours.succeed(&node));
                }
                self.write(incarnation, true, after);
            }
            Effect::TakeBack(incarnation) => self.write(incarnation, false, Duration::ZERO),
        }
    }

    /// The record of that very life, while it is there.
    fn node(&self, incarnation: &Incarnation) -> Option<Arc<Node>> {
        self.read_model
            .snapshot()
            .records()
            .incarnation(&incarnation.node, incarnation.session)
            .map(|node| Arc::clone(&node.value))
    }

    /// Writes down whether a life is suspected, unless somebody has done so by then.
    fn write(&self, incarnation: Incarnation, suspected: bool, after: Duration) {
        let decided = sessions::suspect(&incarnation, suspected, self.read_model.snapshot().records());
        let Some(txn) = decided else { return };
        let this = self.clone();
        self.world.spawn(Box::pin(async move {
            this.world.sleep(after).await;
            // What was decided then, not anew: it may have been taken back since.
            if sessions::suspect(&incarnation, suspected, this.read_model.snapshot().records()).is_none() {
                return;
            }
            match this.store.commit(txn).await {
                Committed::Done(_) if suspected => {
                    info!(node = %incarnation.node, "all servers find that its process is gone")
                }
                Committed::Done(_) => info!(node = %incarnation.node, "it speaks, and is no longer suspected"),
                other => debug!(node = %incarnation.node, %other, "a suspicion is not written down"),
            }
        }));
    }
}
