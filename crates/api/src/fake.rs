//! A fake backend that writes directly into its read model, for testing the API in isolation.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::registry::Registry;
use tenure_control::{
    cluster_state::{CoordinatorRecord, Fact, Stored},
    mirror::WatchEvent,
    store_entry::{Assignment, Cordon, Desired, Flow, Node, Phase, Purpose, StopRecord, Why},
};
use tenure_document::{
    flow::Spec,
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::{Holder, Token},
};
use tenure_node::{
    backend::{
        ApplyEffect, ApplyOutcome, Backend, BackendError, Caller, ClusterStatus, FlowChange, IfMatch, NotReady,
        PlanPreview, Raft,
    },
    read_model::ReadModel,
};

use crate::ApiSettings;

/// Switches that control the fake backend.
pub(crate) struct Behaviour {
    pub(crate) voters: Vec<String>,
    /// Whether all writes fail as unavailable.
    pub(crate) down: bool,
    /// Whether a request to stop a flow is confirmed immediately.
    pub(crate) stops: bool,
    /// Whether flows are recorded as stopped by force, which means that the sink has not confirmed the stop.
    pub(crate) by_force: bool,
}

pub(crate) struct FakeBackend {
    me: NodeName,
    read_model: ReadModel,
    behaviour: Mutex<Behaviour>,
    registry: Registry,
}

/// Returns API settings with a short stop timeout.
pub(crate) fn settings() -> ApiSettings {
    ApiSettings {
        stop_timeout: Duration::from_millis(50),
        loopback_only: true,
        insecure: false,
        identity: None,
        store_view: None,
        directors: Default::default(),
        inlets: Default::default(),
        outlets: Default::default(),
        tails: Default::default(),
        parcels: Default::default(),
        archives: Default::default(),
        trials: Default::default(),
        health: Default::default(),
        metric_labels: tenure_node::metric_labels::MetricLabels::new(&["customer".to_owned()], None).unwrap(),
    }
}

impl FakeBackend {
    pub(crate) fn new() -> FakeBackend {
        let read_model = ReadModel::default();
        read_model.watched(Moment(0), vec![WatchEvent::Begin, WatchEvent::Ready(Revision(0))]);
        let behaviour = Behaviour { voters: vec!["n1".into()], down: false, stops: true, by_force: false };
        let (me, behaviour) = (NodeName::new("n1").unwrap(), Mutex::new(behaviour));
        FakeBackend { me, read_model, behaviour, registry: Registry::default() }
    }

    pub(crate) fn behaviour(&self) -> MutexGuard<'_, Behaviour> {
        self.behaviour.lock()
    }

    pub(crate) fn flows(&self) -> usize {
        self.read_model.snapshot().records().flows.len()
    }

    /// Writes one store entry at the next revision.
    pub(crate) fn write(&self, fact: impl FnOnce(Revision) -> Fact) -> Revision {
        let at = Revision(self.read_model.snapshot().revision().0 + 1);
        self.read_model.watched(Moment(0), vec![WatchEvent::Changed(fact(at)), WatchEvent::At(at)]);
        at
    }

    /// Adds a store entry without advancing the revision, as if the entry had always existed.
    fn add(&self, fact: Fact) {
        self.read_model.watched(Moment(0), vec![WatchEvent::Changed(fact)]);
    }

    /// Adds a node whose session ID is 7.
    pub(crate) fn add_node(&self, name: &str) {
        let node = Node {
            holder: Holder(1),
            boot: "b".into(),
            data_dir_id: "h".into(),
            api: format!("{name}.example:7070"),
            peer: Some(format!("{name}.example:7071")),
            runs_flows: true,
            labels: BTreeMap::new(),
            capacity: None,
            leaving: false,
            suspected: false,
            self_check: None,
            features: Default::default(),
            version: "0".into(),
            lease: 1,
        };
        self.add(Fact::Node(NodeName::new(name).unwrap(), Some(Stored::fresh(Arc::new(node), Revision(7)))));
    }

    /// Assigns a flow to `node`, with session ID 7.
    pub(crate) fn assign(&self, flow: &str, node: &str, phase: Phase) {
        let node = NodeName::new(node).unwrap();
        let first = Assignment::first(node, SessionId(7), 1, Purpose::Run, Revision(1), Why::New);
        let assignment = Stored::fresh(Arc::new(Assignment { phase, ..first }), Revision(1));
        self.add(Fact::Assignment(FlowId::new(flow).unwrap(), Some(assignment)));
    }

    /// Makes `node` the coordinator, with session ID 7. `None` leaves the cluster without a coordinator.
    pub(crate) fn elect(&self, node: Option<&str>) {
        let record = |name| CoordinatorRecord { node: NodeName::new(name).unwrap(), session: SessionId(7) };
        self.write(|at| Fact::Leadership(node.map(|name| Stored::fresh(record(name), at))));
    }

    fn record(&self, id: &FlowId) -> Option<Stored<Arc<Flow>>> {
        self.read_model.snapshot().records().flows.get(id).cloned()
    }

    fn apply_one(&self, spec: &Spec, only_if: &IfMatch) -> Result<(ApplyEffect, Revision), BackendError> {
        if self.behaviour().down {
            return Err(BackendError::Unavailable("no quorum".into()));
        }
        let known = self.record(&spec.id);
        let at = known.as_ref().map_or(Revision(0), |known| known.modified);
        if !only_if.allows(at) {
            return Err(BackendError::Stale { now: at });
        }
        let document = spec.document().clone();
        let (effect, flow) = match known {
            Some(known) if known.value.document == document => return Ok((ApplyEffect::Unchanged, at)),
            Some(known) => (ApplyEffect::Updated, Flow { document: document.into(), ..known.value.as_ref().clone() }),
            None => (ApplyEffect::Created, Flow::new(document)),
        };
        let now = self.write(|at| Fact::Flow(spec.id.clone(), Some(Stored::fresh(Arc::new(flow), at))));
        Ok((effect, now))
    }

    fn change_one(&self, id: &FlowId, change: &FlowChange) -> Result<Revision, BackendError> {
        let (down, stops, forced) = {
            let behaviour = self.behaviour();
            (behaviour.down, behaviour.stops, behaviour.by_force)
        };
        if down {
            return Err(BackendError::Unavailable("no quorum".into()));
        }
        let Some(known) = self.record(id) else {
            return Err(BackendError::NotFound { kind: "flow", name: id.to_string() });
        };
        let mut flow = known.value.as_ref().clone();
        match change {
            FlowChange::Suspend { .. } => flow.desired = Desired::Suspended,
            FlowChange::Resume => flow.desired = Desired::Run,
            FlowChange::Terminate { .. } | FlowChange::Forget { .. } => flow.desired = Desired::Terminated,
            FlowChange::Restart { .. }
            | FlowChange::Seek { .. }
            | FlowChange::Replay { .. }
            | FlowChange::Backfill(_) => flow.restarts += 1,
            FlowChange::Acknowledge { .. } => (),
            FlowChange::Move { to } => flow.requested_node = Some(to.clone()),
        }
        flow.forget = matches!(change, FlowChange::Forget { .. });
        let (forget, outcome) = (flow.forget, flow.desired.outcome().filter(|_| stops));
        let now = self.write(|at| Fact::Flow(id.clone(), Some(Stored::fresh(Arc::new(flow), at))));
        if let Some(outcome) = outcome {
            let stop_record = StopRecord { outcome, generation: now, token: Token::first(1, 1), forced };
            self.add(Fact::StopRecord(id.clone(), Some(Stored::fresh(stop_record, now))));
            if forget {
                self.add(Fact::Flow(id.clone(), None));
            }
        }
        Ok(now)
    }
}

impl Backend for FakeBackend {
    fn me(&self) -> &NodeName {
        &self.me
    }

    fn now(&self) -> Moment {
        Moment(1000)
    }

    fn read_model(&self) -> &ReadModel {
        &self.read_model
    }

    fn apply(&self, specs: Vec<Spec>, only_if: IfMatch) -> BoxFuture<'_, Vec<ApplyOutcome>> {
        let one = |spec: &Spec| ApplyOutcome::of(spec, self.apply_one(spec, &only_if));
        let outcomes = specs.iter().map(one).collect();
        Box::pin(async move { outcomes })
    }

    fn change(
        &self,
        flow: FlowId,
        change: FlowChange,
        _: IfMatch,
        _: Caller,
    ) -> BoxFuture<'_, Result<Revision, BackendError>> {
        Box::pin(async move { self.change_one(&flow, &change) })
    }

    fn cordon(&self, node: NodeName, cordon: Option<Cordon>) -> BoxFuture<'_, Result<Revision, BackendError>> {
        Box::pin(async move {
            if !self.read_model.snapshot().records().nodes.contains_key(&node) {
                return Err(BackendError::NotFound { kind: "node", name: node.to_string() });
            }
            Ok(self.write(|at| Fact::Cordon(node, cordon.map(|cordon| Stored::fresh(cordon, at)))))
        })
    }

    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(async move {
            let behaviour = self.behaviour();
            let raft = Raft { leader: Some("n1".into()), term: 3, voters: behaviour.voters.clone(), ..Raft::default() };
            ClusterStatus {
                engine: "embedded",
                id: "c".into(),
                lineage: 1,
                raft: Some(raft),
                database: None,
                revision: self.read_model.snapshot().revision(),
                quorum: !behaviour.down,
            }
        })
    }

    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let mut behaviour = self.behaviour();
            let Some(at) = behaviour.voters.iter().position(|voter| voter == name.as_str()) else {
                return Err(BackendError::NotFound { kind: "member", name: name.to_string() });
            };
            behaviour.voters.remove(at);
            Ok(())
        })
    }

    fn plan(&self) -> BoxFuture<'_, Result<PlanPreview, BackendError>> {
        let revision = self.read_model.snapshot().revision();
        Box::pin(async move { Ok(PlanPreview { revision, ..PlanPreview::default() }) })
    }

    fn ready(&self) -> Result<(), NotReady> {
        if self.behaviour().down { Err(NotReady("no session".into())) } else { Ok(()) }
    }

    fn registry(&self) -> &Registry {
        &self.registry
    }
}
