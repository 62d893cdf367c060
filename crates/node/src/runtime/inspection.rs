//! Runs the checks of [`tenure_control::fitness`], and publishes their results in the node's record.

mod checks;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tenure_connector::world::World;
use tenure_control::{
    cluster_state::{ClusterState, Stored},
    fitness::{CheckKind, CheckResult, Checked, FailingFlows, Inspector, Needs, SelfCheck, Subject, representatives},
    mirror::{Absorb as _, Mirror},
    session::Standing,
    store_entry::{Desired, Flow, InboxOrder, Node},
};
use tenure_document::{
    flow::Document,
    id::{FlowId, NodeName, SessionId},
    moment::Moment,
};
use tenure_pipeline::connectors::Connectors;
use tenure_store::Store;
use tokio::sync::watch;
use tracing::{debug, error, info, warn};

use self::checks::RunningChecks;
use super::{
    calls,
    critical_task::{self, Process},
    node::NodeHandle,
    watcher::Watcher,
};
use crate::{
    backend::BackendError,
    records::{decode, decode_watch, keys, sessions},
};

/// The pause between two rounds of checks.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between rounds while no check is in progress. An idle round only looks for flows that have started to
/// fail.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying the first read from the store at startup.
const START_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum age of a cached flow document. An older one is read from the store again, in case the flow was changed or
/// removed.
const DOCUMENT_MAX_AGE: Duration = Duration::from_secs(5);
/// Number of other nodes whose flows a new node checks at startup.
const SAMPLED_NODES: usize = 3;

/// The dependencies of a node's self-checks.
pub struct FitnessChecks {
    /// The node's name.
    pub me: NodeName,
    /// The node record with which this node opens its sessions.
    pub record: Node,
    /// Spawns the checks on the threads that run flows, because the checks use the same connectors as flows.
    pub world: Arc<dyn Process>,
    /// The coordination store.
    pub store: Arc<dyn Store>,
    /// The node's connectors.
    pub connectors: Connectors,
    /// Handle to the local node.
    pub node: NodeHandle,
    /// A function that adds process health information, such as certificate expiry, to the self-check results.
    pub complete: Box<dyn Fn(SelfCheck) -> SelfCheck + Send + Sync>,
    /// The latest results, or `None` until the startup checks have finished.
    pub results: watch::Sender<Option<SelfCheck>>,
}

struct Rounds {
    parts: FitnessChecks,
    inspector: Inspector,
    checks: RunningChecks,
    failing: FailingFlows,
    faulty_nodes: BTreeSet<(SessionId, Needs)>,
    /// The documents of the flows being checked, with the time at which each was read. The document is `None` if the
    /// flow should not run.
    documents: BTreeMap<FlowId, (Moment, Option<Document>)>,
}

impl FitnessChecks {
    /// Starts the checks, which run until the process exits.
    pub fn start(self) {
        let (world, nodes) = (Arc::clone(&self.world), watch::Sender::<Mirror<ClusterState>>::default());
        let (store, prefixes) = (Arc::clone(&self.store), vec![keys::NODES.into()]);
        let mut watcher = Watcher::new("the nodes' self-checks", world.clone(), store, prefixes, self.node.committed());
        let known = nodes.subscribe();
        critical_task::spawn(&world, "the watch on the nodes' self-checks", async move {
            loop {
                let events = watcher.next().await.into_iter().filter_map(decode_watch::watch_event);
                nodes.send_modify(|mirror| events.for_each(|event| mirror.apply(event)));
            }
        });
        let rounds = Rounds {
            inspector: Inspector::new(self.me.clone()),
            checks: RunningChecks::new(world.clone(), self.connectors.clone()),
            failing: FailingFlows::default(),
            faulty_nodes: BTreeSet::new(),
            parts: self,
            documents: BTreeMap::new(),
        };
        critical_task::spawn(&world, "the node's self-check task", rounds.run(known));
    }
}

impl Rounds {
    async fn run(mut self, nodes: watch::Receiver<Mirror<ClusterState>>) {
        let world: Arc<dyn World> = self.parts.world.clone();
        let first = loop {
            match self.sample_the_cluster().await {
                Ok(cluster) => break cluster,
                Err(refusal) => debug!(error = %refusal, "cannot read the flows for the startup checks; retrying"),
            }
            world.sleep(START_RETRY_INTERVAL).await;
        };
        self.round(|| first.clone()).await;
        loop {
            let is_idle = self.inspector.begin_round(nodes.borrow().latest()).is_empty();
            world.sleep(if is_idle { IDLE_INTERVAL } else { ROUND_INTERVAL }).await;
            if nodes.borrow().at().is_none() {
                continue;
            }
            let is_witness =
                |(name, node): (&NodeName, &Stored<Arc<Node>>)| *name != self.parts.me && node.value.can_witness();
            let has_witnesses = nodes.borrow().latest().nodes.iter().any(is_witness);
            self.examine_own_flows(has_witnesses).await;
            self.round(|| nodes.borrow().latest().clone()).await;
            let cluster = nodes.borrow().latest().clone();
            self.note_faulty_nodes(&cluster);
            self.publish(&cluster).await;
        }
    }

    /// Picks a sample of other nodes' flows for this node's startup self-checks. Returns a partial cluster state that
    /// contains only the node entries.
    async fn sample_the_cluster(&mut self) -> Result<ClusterState, BackendError> {
        let FitnessChecks { record, world, store, .. } = &self.parts;
        let mut cluster = ClusterState::default();
        if !record.runs_flows {
            return Ok(cluster);
        }
        let nodes = calls::read_all(&**world, &**store, vec![keys::NODES.into()]).await?;
        nodes.entries.iter().filter_map(decode_watch::fact).for_each(|fact| cluster.absorb(fact));
        let orders = self.sample(&cluster, None).await?;
        if !orders.is_empty() {
            self.parts.node.track_record.lock().joins_working_cluster(self.parts.world.now());
        }
        for kind in CheckKind::ALL {
            self.examine(kind, representatives(kind, orders.iter().map(|order| &*order.flow.document)), true);
        }
        Ok(cluster)
    }

    /// Returns a sample of flows for this node's self-checks. The flows come from a few other nodes, preferably
    /// long-running ones, and from the node `also`. Only flows that could be assigned to this node are included.
    async fn sample(
        &self,
        cluster: &ClusterState,
        also: Option<&NodeName>,
    ) -> Result<Vec<Arc<InboxOrder>>, BackendError> {
        let FitnessChecks { me, record, world, store, .. } = &self.parts;
        let mut peers: Vec<_> =
            cluster.nodes.iter().filter(|(name, node)| *name != me && node.value.can_witness()).collect();
        peers.sort_by_key(|(_, node)| (!node.value.is_fit(), node.value.labels != record.labels, node.session()));
        let sampled = peers.iter().take(SAMPLED_NODES).map(|(name, _)| keys::inbox(name));
        let inboxes: Vec<_> = sampled.chain(also.map(keys::inbox)).collect();
        if inboxes.is_empty() {
            return Ok(Vec::new());
        }
        let entries = calls::read_all(&**world, &**store, inboxes).await?.entries;
        let orders = entries.iter().filter_map(|entry| decode::<InboxOrder>(&entry.value).ok());
        let could_get = |flow: &Flow| {
            flow.desired == Desired::Run
                && record.has_labels(&flow.document.placement.require)
                && record.is_built_for(&flow.document)
        };
        Ok(orders.filter(|order| could_get(&order.flow)).map(Arc::new).collect())
    }

    /// Picks another flow to test with if a failed self-check used a flow that has since been stopped or changed. The
    /// node's problem may still exist, so the check must continue. The new flow must have the same requirements as the
    /// old one. If there is no such flow, the check is dropped.
    async fn replace_obsolete(&mut self, results: &mut Vec<Checked>, cluster: &ClusterState) {
        let mut failures = self.inspector.report().failures;
        let is_obsolete = |needs| results.iter().any(|it| it.needs == needs && it.result == CheckResult::Obsolete);
        failures.retain(|it| (it.is_own_fault || it.is_from_start) && is_obsolete(it.needs));
        if failures.is_empty() {
            return;
        }
        let sample = self.sample(cluster, None).await;
        let documents = sample.iter().flatten().map(|order| &*order.flow.document);
        let documents = documents.filter(|document| failures.iter().all(|it| it.flow != document.id));
        let others = CheckKind::ALL.map(|kind| representatives(kind, documents.clone())).concat();
        for failure in &failures {
            let other = others.iter().find(|(needs, _)| *needs == failure.needs);
            if let Some((needs, document)) = other {
                self.inspector.substitute(*needs, document.id.clone());
            }
            if other.is_some() || sample.is_err() {
                results.retain(|it| it.needs != failure.needs);
            }
        }
    }

    /// Starts the checks that the state of this node's own flows calls for.
    async fn examine_own_flows(&mut self, has_witnesses: bool) {
        let (mut symptoms, now) = (self.parts.node.symptoms(has_witnesses).await, self.parts.world.now());
        // A node is not expected to have the secrets of a flow that its build cannot run.
        symptoms.failing.retain(|order| self.parts.record.is_built_for(&order.flow.document));
        let failing = self.failing.representatives(&symptoms.failing);
        self.examine(CheckKind::Resources, failing, false);
        for document in self.inspector.examine_upstreams(now, symptoms.feeds) {
            self.documents.insert(document.id.clone(), (now, Some(document)));
        }
    }

    fn examine(&mut self, kind: CheckKind, flows: Vec<(Needs, &Document)>, is_from_start: bool) {
        let now = self.parts.world.now();
        for (needs, document) in flows {
            if self.inspector.examine(now, (kind, needs), document, is_from_start) {
                self.documents.insert(document.id.clone(), (now, Some(document.clone())));
            }
        }
    }

    async fn round(&mut self, cluster: impl Fn() -> ClusterState) {
        let subjects = self.inspector.begin_round(&cluster());
        self.read_documents(&subjects).await;
        let with_document = |subject: Subject| {
            let (_, document) = self.documents.get(&subject.flow)?;
            Some((subject, document.as_ref()))
        };
        let mut results = self.checks.run(subjects.into_iter().filter_map(with_document).collect()).await;
        self.replace_obsolete(&mut results, &cluster()).await;
        let is_cut_off = self.parts.node.status().borrow().standing != Standing::Live;
        self.inspector.end_round(self.parts.world.now(), is_cut_off, &cluster(), results);
        if self.inspector.needs_count(self.parts.world.now()) {
            self.count_flows(&cluster()).await;
        }

        let unreadable_order = self.parts.node.unreadable_order(&self.parts.me);
        let report = (self.parts.complete)(SelfCheck { unreadable_order, ..self.inspector.report() });
        let (fault, minor_fault) = (report.own_fault().cloned(), report.minor_fault().cloned());
        let before = self.parts.results.send_replace(Some(report));
        if let (None, Some(failure)) = (before.as_ref().and_then(SelfCheck::minor_fault), minor_fault) {
            warn!(
                flow = %failure.flow, reason = %failure.reason,
                "this node cannot run a few flows that other nodes can run; leaving those flows to other nodes"
            );
        }
        match (before.as_ref().and_then(SelfCheck::own_fault), fault) {
            (None, Some(failure)) => error!(
                flow = %failure.flow, reason = %failure.reason,
                "this node cannot run a flow that other nodes can run; marking the node as not ready, and \
                 releasing every flow that it cannot run"
            ),
            (Some(_), None) => {
                self.parts.node.track_record.lock().recovered(self.parts.world.now());
                info!("this node passes its self-checks again and is accepting flows");
            }
            _ => (),
        }
    }

    /// Counts the flows, so that the inspector knows which share of them its failures affect. If the store cannot be
    /// read, the next round tries again.
    async fn count_flows(&mut self, cluster: &ClusterState) {
        let Ok(orders) = self.sample(cluster, Some(&self.parts.me)).await else { return };
        self.inspector.count_flows(self.parts.world.now(), orders.iter().map(|order| &*order.flow.document));
    }

    /// Passes the nodes that cannot read an upstream to this node's state machine, if they have changed.
    fn note_faulty_nodes(&mut self, cluster: &ClusterState) {
        let mut faulty = BTreeSet::new();
        for node in cluster.nodes.values() {
            let upstreams = node.value.self_check.iter().flat_map(SelfCheck::unreadable_upstreams);
            faulty.extend(upstreams.map(|upstream| (node.session(), upstream)));
        }
        if faulty != self.faulty_nodes {
            self.faulty_nodes.clone_from(&faulty);
            self.parts.node.set_faulty_nodes(faulty);
        }
    }

    /// Reloads outdated flow documents. While the store is unavailable, the cached ones stay in use.
    async fn read_documents(&mut self, subjects: &[Subject]) {
        let (world, store) = (&*self.parts.world, &*self.parts.store);
        self.documents.retain(|flow, _| subjects.iter().any(|subject| subject.flow == *flow));
        let is_current =
            |flow| self.documents.get(flow).is_some_and(|(at, _)| world.now().since(*at) < DOCUMENT_MAX_AGE);
        let stale: Vec<&FlowId> =
            subjects.iter().map(|subject| &subject.flow).filter(|flow| !is_current(*flow)).collect();
        if stale.is_empty() {
            return;
        }
        let Ok(read) = calls::read_all(world, store, stale.iter().map(|flow| keys::flow(flow)).collect()).await else {
            return;
        };
        for flow in stale {
            let record = calls::record::<Flow>(&read, keys::flow(flow)).ok().flatten().map(|it| it.value);
            let document = record.filter(|record| record.desired == Desired::Run).map(|record| record.document);
            self.documents.insert(flow.clone(), (world.now(), document.map(|document| document.into_inner())));
        }
    }

    /// Writes the self-check results to the node's store entry if they have changed. A failed write is retried after
    /// the next round of checks.
    async fn publish(&self, cluster: &ClusterState) {
        let FitnessChecks { me, record, world, store, results, node, .. } = &self.parts;
        let self_check = results.borrow().clone().map(|checks| node.track_record.lock().added_to(checks, world.now()));
        let own = cluster.nodes.get(me).filter(|node| node.value.holder == record.holder);
        if let Some(own) = own.filter(|own| own.value.self_check != self_check) {
            drop(calls::commit(&**world, &**store, sessions::put_self_check(me, own, self_check)).await);
        }
    }
}
