//! A server for the API without a cluster behind it: the store's state, written to by the records' own
//! transactions, and a read model that follows it. Who stops a flow is not there; its verdict comes at once,
//! or never.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, ready};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::registry::Registry;
use tenure_api::ApiSettings;
use tenure_control::{
    cluster_state::{ClusterState, Stored},
    mirror::WatchEvent,
    placement::plan::can_have,
    store_entry::{Assignment, Cordon, Flow, Node, Purpose, StopRecord, Why},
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
    records::{core_revision, decode_watch, encode, keys, requests},
    runtime::preview,
    status::NodeReport,
};
use tenure_store::{
    Change as Changed, Committed, Txn,
    prefixes::Prefixes,
    state::{Command, Reply, StoreState},
};

/// The cluster's, which never changes here.
const LINEAGE: u64 = 1;

/// Behind the API. One lock: the API looks and lets go, and its calls come one after another.
pub(super) struct FakeBackend {
    me: NodeName,
    inner: Mutex<Inner>,
    read_model: ReadModel,
    registry: Registry,
}

struct Inner {
    state: StoreState,
    voters: Vec<String>,
    /// A stop is confirmed at once.
    stops: bool,
    /// How many reports came, in all runs.
    reports: u64,
}

/// Settings with next to no patience: what has not stopped at once does not stop at all here.
pub(super) fn settings() -> ApiSettings {
    ApiSettings {
        stop_timeout: Duration::from_micros(100),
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
        metric_labels: None,
        health: Default::default(),
    }
}

fn name(text: &str) -> NodeName {
    NodeName::new(text).expect("a node's name")
}

impl FakeBackend {
    /// Nothing is there before the first [`FakeBackend::reset`].
    pub(super) fn new() -> FakeBackend {
        let inner = Inner { state: StoreState::new(), voters: Vec::new(), stops: true, reports: 0 };
        let (read_model, registry) = (ReadModel::default(), Registry::default());
        FakeBackend { me: name("n1"), inner: Mutex::new(inner), read_model, registry }
    }

    /// Begins anew: two nodes, of which the second is small, and no flow.
    pub(super) fn reset(&self, stops: bool) {
        {
            let mut inner = self.inner();
            (inner.state, inner.stops) = (StoreState::new(), stops);
            inner.voters = vec!["n1".to_owned(), "gone".to_owned()];
        }
        self.read_model.watched(Moment(0), vec![WatchEvent::Begin, WatchEvent::Ready(Revision(0))]);
        for (node, capacity) in [("n1", None), ("n2", Some(3))] {
            let record = Node {
                holder: Holder(1),
                boot: "b".to_owned(),
                data_dir_id: "h".to_owned(),
                api: format!("{node}.example:7070"),
                peer: None,
                runs_flows: true,
                labels: [("zone".to_owned(), node.to_owned())].into(),
                capacity,
                leaving: false,
                suspected: false,
                self_check: None,
                features: Default::default(),
                version: "0".to_owned(),
                lease: 1,
            };
            self.write(Txn::new().put(keys::node(&name(node)), encode(&record)));
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// What the store holds, in one number.
    pub(super) fn digest(&self) -> u64 {
        self.inner().state.digest()
    }

    /// Gives a flow that is there to the first node.
    pub(super) fn give(&self, id: &FlowId) {
        let Some((generation, session)) = ({
            let snapshot = self.read_model.snapshot();
            let records = snapshot.records();
            records.flows.get(id).map(|flow| flow.modified).zip(records.session(&self.me))
        }) else {
            return;
        };
        let assignment = Assignment::first(self.me.clone(), session, 1, Purpose::Run, generation, Why::New);
        self.write(Txn::new().put(keys::assignment(id), encode(&assignment)));
    }

    /// Takes in a report, whatever it says of its place among the others.
    pub(super) fn hear(&self, report: NodeReport) {
        let number = {
            let mut inner = self.inner();
            inner.reports += 1;
            inner.reports
        };
        self.read_model.reported(Moment(900), NodeReport { session: SessionId(1), number, ..report });
    }

    /// Writes without a guard.
    fn write(&self, txn: Txn) {
        let done = self.commit(txn);
        assert!(done.is_ok(), "{done:?}");
    }

    fn commit(&self, txn: Txn) -> Result<Revision, BackendError> {
        let mut inner = self.inner();
        let before = inner.state.revision();
        let Reply::Committed(committed) = inner.state.apply(Command::Txn(txn)) else {
            return Err(BackendError::Unknown("no answer to a commit".to_owned()));
        };
        let changes = inner.state.changes_since(before, &Prefixes::all()).unwrap_or_default();
        let told = changes.into_iter().filter_map(|change| {
            let told = decode_watch::watch_event(change.clone());
            assert!(told.is_some() || matches!(change, Changed::At(_)), "unreadable: {change:?}");
            told
        });
        self.read_model
            .watched(Moment(0), told.chain([WatchEvent::At(core_revision(inner.state.revision()))]).collect());
        match committed {
            Committed::Done(at) => Ok(core_revision(at)),
            Committed::Refused(_) => Err(BackendError::Raced),
            Committed::Unavailable(why) => Err(BackendError::Unavailable(why.why)),
            Committed::Unknown(why) => Err(BackendError::Unknown(why)),
        }
    }

    fn apply_one(&self, spec: &Spec, only_if: &IfMatch) -> Result<(ApplyEffect, Revision), BackendError> {
        let (planned, at) = {
            let snapshot = self.read_model.snapshot();
            let there = snapshot.records().flows.get(&spec.id);
            let at = there.map(|there| there.modified);
            if !only_if.allows(at.unwrap_or_default()) {
                return Err(BackendError::Stale { now: at.unwrap_or_default() });
            }
            let seen = there.map(|there| seen(snapshot.records(), &spec.id, there));
            (requests::applied(seen, spec.document(), false)?, at)
        };
        match planned {
            None => Ok((ApplyEffect::Unchanged, at.unwrap_or_default())),
            Some((effect, flow)) => Ok((effect, self.commit(requests::put_flow(&spec.id, at, &flow))?)),
        }
    }

    fn change_one(&self, id: &FlowId, change: &FlowChange, only_if: &IfMatch) -> Result<Revision, BackendError> {
        let (changed, at) = {
            let snapshot = self.read_model.snapshot();
            let missing = || BackendError::NotFound { kind: "flow", name: id.to_string() };
            let there = snapshot.records().flows.get(id).ok_or_else(missing)?;
            if !only_if.allows(there.modified) {
                return Err(BackendError::Stale { now: there.modified });
            }
            let seen = seen(snapshot.records(), id, there);
            let changed = requests::changed(id, seen, change, LINEAGE, snapshot.revision())?;
            if let FlowChange::Move { to } = change {
                can_have(snapshot.records(), id, to).map_err(|why| BackendError::WrongState(why.reason().detail))?;
            }
            (changed, there.modified)
        };
        let Some(flow) = changed else { return Ok(at) };
        let at = self.commit(requests::put_flow(id, Some(at), &flow))?;
        if let Some(outcome) = flow.desired.outcome().filter(|_| self.inner().stops) {
            let verdict = StopRecord { outcome, generation: at, token: Token::first(1, 1), forced: flow.force };
            let txn = Txn::new().put(keys::stop_record(id), encode(&verdict));
            self.write(if flow.forget { txn.delete(keys::flow(id)) } else { txn });
        }
        Ok(at)
    }
}

/// What may be said of a flow's record, by the others about it.
fn seen<'a>(records: &'a ClusterState, id: &FlowId, flow: &'a Stored<Arc<Flow>>) -> requests::FlowAsRead<'a> {
    let has = records.assignments.get(id).map(|stored| &*stored.value);
    requests::FlowAsRead::new(&flow.value, flow.modified, records.stop_records.get(id).map(|stored| &stored.value), has)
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
        Box::pin(ready(specs.iter().map(one).collect()))
    }

    fn change(
        &self,
        flow: FlowId,
        change: FlowChange,
        only_if: IfMatch,
        _: Caller,
    ) -> BoxFuture<'_, Result<Revision, BackendError>> {
        Box::pin(ready(self.change_one(&flow, &change, &only_if)))
    }

    fn cordon(&self, node: NodeName, cordon: Option<Cordon>) -> BoxFuture<'_, Result<Revision, BackendError>> {
        let known = self.read_model.snapshot().records().nodes.contains_key(&node);
        let missing = BackendError::NotFound { kind: "node", name: node.to_string() };
        Box::pin(ready(if known { self.commit(requests::put_cordon(&node, cordon)) } else { Err(missing) }))
    }

    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        let inner = self.inner();
        let voters = inner.voters.clone();
        let raft = Raft { leader: Some("n1".to_owned()), term: 3, voters, ..Raft::default() };
        let revision = core_revision(inner.state.revision());
        let id = "c".to_owned();
        Box::pin(ready(ClusterStatus {
            engine: "embedded",
            id,
            lineage: LINEAGE,
            raft: Some(raft),
            database: None,
            revision,
            quorum: true,
        }))
    }

    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), BackendError>> {
        let mut inner = self.inner();
        let before = inner.voters.len();
        inner.voters.retain(|voter| voter != name.as_str());
        let gone = inner.voters.len() < before;
        let missing = BackendError::NotFound { kind: "member", name: name.to_string() };
        Box::pin(ready(if gone { Ok(()) } else { Err(missing) }))
    }

    fn plan(&self) -> BoxFuture<'_, Result<PlanPreview, BackendError>> {
        let snapshot = self.read_model.snapshot();
        Box::pin(ready(Ok(preview::plan_preview(snapshot.records(), snapshot.revision()))))
    }

    fn ready(&self) -> Result<(), NotReady> {
        Ok(())
    }

    fn registry(&self) -> &Registry {
        &self.registry
    }
}
