//! API types for flows: summaries, details and placement history.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use tenure_control::{
    cluster_state::UnreadableRecord,
    flow_status::{FlowCondition, State},
    store_entry::{self, Assignment, Desired, Node, Phase, Purpose, Why},
};
use tenure_document::{
    flow::{Reason, reason::CodeDescription, spec::HasSecrets},
    id::{FlowId, NodeName},
    moment::Moment,
};
use tenure_node::{calendar::Calendar, events::Events, read_model::ObservedFlow, status::FlowStatus};
use utoipa::ToSchema;

use super::{BacklogView, ContinuityView, MissingRowView, StandbyView};

/// A page of flows, at a single revision of the store.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowPage {
    /// The store revision that this response reflects.
    pub revision: u64,
    /// The flows, ordered by ID.
    pub flows: Vec<FlowLine>,
    /// Pass this value as `cursor` to get the next page; null on the last page.
    pub next: Option<String>,
    /// Pass this value as `since` to get only the flows that change after this response.
    pub mark: Option<String>,
    /// The IDs of the flows that were deleted or no longer match the filters. Present only if the response lists just
    /// the changes requested with `since`. If this field is absent, the response is a full list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Vec<String>>,
}

/// A summary of a flow.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowLine {
    /// The flow's ID.
    pub id: String,
    /// The desired state: `run`, `suspended` or `terminated`.
    pub desired: String,
    /// The observed state.
    pub state: StateView,
    /// The reason why the flow is not running, or a warning about a running flow.
    pub reason: Option<ReasonView>,
    /// All problems with the flow's data: `records_missing`, `rejected_waiting`, `column_empty`, `numbers_skipped`,
    /// `numbering_restarted` and `lagging`. The first one is also the `reason` of a running flow that has no other. Absent
    /// if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_problems: Vec<ReasonView>,
    /// The node that the flow is assigned to.
    pub node: Option<String>,
    /// The flow's current fencing token, as `LINEAGE.EPOCH.ATTEMPT`.
    pub token: Option<String>,
    /// The revision at which the flow's record was last changed. Use it in `If-Match`.
    pub generation: u64,
    /// The flow's labels.
    pub labels: BTreeMap<String, String>,
    /// The catalog that the flow belongs to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<String>,
    /// The ID of the dataspace transfer that the flow carries out, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<String>,
    /// A classification for sorting and colouring: `needs_you` (needs attention), `retrying`, `notable` (running with a
    /// warning), `starting`, `stopping`, `stopped` or `running`.
    pub condition: String,
    /// Milliseconds since the flow last ran normally. Retries, moves and restarts of nodes do not reset this time.
    /// Null if the flow is running.
    pub down_for_ms: Option<u64>,
    /// Milliseconds for which the flow has had the failure or the warning in `reason`. Retries and moves do not reset
    /// this time, but another reason does. Null if the flow has no problem, or if the time is unknown.
    pub reason_for_ms: Option<u64>,
    /// Milliseconds since the last record arrived, on any node; null if no record is known.
    pub last_record_age_ms: Option<u64>,
    /// Records committed per second.
    pub records_per_second: Option<f64>,
    /// Bytes received per second.
    pub bytes_per_second: Option<f64>,
    /// The flow's waiting and dropped records on all nodes. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<BacklogView>,
    /// The flow's standby. Absent if it has none. The target of a move is not a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyView>,
}

/// The observed state of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StateView {
    /// The flow should run, but is not assigned to a node yet.
    Pending,
    /// The flow is assigned to a node, which has not opened the source yet.
    Starting,
    /// The flow's source is open.
    Running,
    /// The flow's node will retry later, or is handing the flow over to another node.
    Waiting,
    /// A suspend was requested, and the flow may still write to its sink.
    Suspending,
    /// The flow writes nothing to its sink, and can be resumed.
    Suspended,
    /// Termination was requested, and the flow may still write to its sink.
    Terminating,
    /// The flow writes nothing more to its sink.
    Terminated,
    /// The flow is assigned to a node, but that node has not reported its status recently.
    Unknown,
}

/// The reason for a state or an error: a stable code and a human-readable description.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReasonView {
    /// A stable, machine-readable code, such as `source_unreachable`.
    pub code: String,
    /// A human-readable description of this particular problem.
    pub detail: String,
    /// A short title for the code. Absent if the code identifies an API error, because only the codes that explain a
    /// flow's state have titles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// The action that an operator can take.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// True if the problem will not be resolved until an operator acts.
    pub needs_person: bool,
}

/// One of a flow's problems.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowProblemView {
    /// Equals `code`, except that each cause of a `notice` has its own stable kind, such as `unlogged_table`.
    pub kind: String,
    /// The problem as it would appear in the flow's `reason`.
    #[serde(flatten)]
    pub reason: ReasonView,
    /// The number of records or messages that the problem concerns; null if they are not counted.
    pub count: Option<u64>,
    /// Milliseconds since the problem appeared; null if unknown. A move can reset this time.
    pub for_ms: Option<u64>,
}

/// The details of a flow.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowView {
    /// The flow's summary.
    #[serde(flatten)]
    pub line: FlowLine,
    /// All problems of the flow, at most one of each kind, the most serious first.
    pub problems: Vec<FlowProblemView>,
    /// The flow document as applied, with its secrets hidden.
    #[schema(schema_with = super::schema::flow_ref)]
    pub spec: serde_json::Value,
    /// The node that the flow is assigned to, and the phase of that assignment.
    pub holder: Option<HolderView>,
    /// The reason why the flow was assigned to its current or last node.
    pub why: Option<WhyView>,
    /// The flow's most recent assignments, oldest first.
    pub past: Vec<PastView>,
    /// The flow's throughput and counters, if its node has reported them.
    pub rates: Option<RatesView>,
    /// The last error on the flow's current node, even if the flow has recovered since.
    pub last_error: Option<ReasonView>,
    /// The position stored in the sink, if the feed has positions and any of the flow's holders has reported one.
    pub position: Option<String>,
    /// The number of messages that the flow's broker is known to have, and that are not committed yet. For MQTT, only
    /// the messages that the flow has received count. Present only while the flow is connected to a broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// The session ID of the flow's node.
    pub session: Option<u64>,
    /// How long the flow has been in its current state, in milliseconds, as observed by this server. The actual time
    /// may be longer. For a flow that is down, this covers the whole outage, like `down_for_ms`.
    pub state_for_ms: Option<u64>,
    /// When the flow will be removed. Present only if the flow's row is missing from its catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_row: Option<MissingRowView>,
    /// The details of the flow's second connection. Present only if the flow has `continuity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continuity: Option<ContinuityView>,
    /// Why the flow's wave of changes has failed. Present only if the flow is among that wave's harmed flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wave_failure: Option<String>,
    /// The latest eight suspends, resumes, restarts, seeks and replays, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub actions: Vec<super::HistoryEntryView>,
}

/// The holder of a flow: the node that it is assigned to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HolderView {
    /// The node's name.
    pub node: String,
    /// The address of the node's API; null if its session has ended.
    pub api: Option<String>,
    /// The ID of the session that the flow is assigned to.
    pub session: u64,
    /// The phase of the assignment: `held`, `leaving` (being handed over) or `stopping`.
    pub phase: String,
    /// The purpose of the assignment: `run` or `close`. With `close`, the flow is being stopped, and the node only
    /// raises the fence in the sink to block writes from earlier holders.
    pub purpose: String,
    /// The node that the flow is being handed over to.
    pub leaving_to: Option<String>,
    /// False if the session has ended.
    pub live: bool,
}

/// The reason why a flow was assigned to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WhyView {
    /// A stable code such as `new`, `holder_gone` or `balance`. `tenure explain --reasons` lists them all.
    pub code: String,
    /// The node that the flow moved from, if any.
    pub node: Option<String>,
    /// A human-readable explanation.
    pub detail: String,
}

/// One assignment of a flow to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PastView {
    /// The epoch of this assignment. The epoch is the middle part of the fencing token.
    pub epoch: u64,
    /// The node that the flow was assigned to.
    pub node: String,
    /// The reason for the assignment.
    pub why: WhyView,
    /// The time of the assignment in Unix milliseconds, for display only. Absent if this server no longer has the
    /// event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<u64>,
}

/// The assignment history of one flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HistoryView {
    /// The flow's ID.
    pub id: String,
    /// The store revision that this response reflects.
    pub revision: u64,
    /// The most recent assignments, oldest first.
    pub moves: Vec<PastView>,
}

/// A flow's throughput and counters, as reported by its node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RatesView {
    /// Bytes received per second.
    pub bytes_per_second: f64,
    /// Records committed per second.
    pub records_per_second: f64,
    /// Bytes received since the flow was assigned to this node.
    pub bytes: u64,
    /// Records committed since the flow was assigned to this node.
    pub settled: u64,
    /// Records rejected since the flow was assigned to this node.
    pub rejected: u64,
    /// Records dropped as duplicates since the flow was assigned to this node.
    pub repeated: u64,
    /// Records filtered out by the codec's `where`, and messages that matched a rule in `answers`, since the flow was
    /// assigned to this node.
    pub unwanted: u64,
    /// Milliseconds since the last record arrived; null before the first record.
    pub last_record_age_ms: Option<u64>,
}

/// The location of a flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LocateView {
    /// The flow's ID.
    pub id: String,
    /// The node that the flow is assigned to.
    pub node: String,
    /// The address of that node's API.
    pub api: String,
    /// The flow's fencing token on that node.
    pub token: String,
}

impl FlowLine {
    pub(crate) fn of(flow: &ObservedFlow<'_>, now: Moment) -> FlowLine {
        let view = |reason: &Reason| ReasonView::of(reason, flow);
        let (held, status) = (flow.held(), flow.holder_status());
        let rates = status.filter(|status| status.to_reported_status(now).fresh).map(|status| status.report.rates);
        FlowLine {
            id: flow.id.to_string(),
            desired: desired_name(flow.record.value.desired).to_owned(),
            state: flow.state.into(),
            reason: flow.reason.as_ref().map(view),
            data_problems: flow.data.into_iter().flat_map(|data| &data.problems).map(view).collect(),
            node: held.map(|assignment| assignment.node.to_string()),
            token: flow.token().map(|token| token.to_string()),
            generation: flow.record.modified.0,
            labels: flow.record.value.document.labels.clone(),
            catalog: flow.catalog.map(ToString::to_string),
            transfer: flow.record.value.transfer.as_ref().map(|transfer| transfer.id.clone()),
            condition: flow.condition.as_str().to_owned(),
            down_for_ms: flow.down_for.map(milliseconds),
            reason_for_ms: flow.reason_for.map(milliseconds),
            last_record_age_ms: flow.last_record_age.map(milliseconds),
            records_per_second: rates.map(|rates| rates.records_per_second),
            bytes_per_second: rates.map(|rates| rates.bytes_per_second),
            backlog: BacklogView::sum(flow.backlogs.iter().copied()),
            standby: StandbyView::of(flow),
        }
    }

    /// Summarises a flow whose record cannot be decoded. Its desired state is unknown and shown as `run`, so that
    /// scripts count the flow as one that should be running.
    pub(crate) fn of_unreadable(id: &FlowId, record: &UnreadableRecord, held: Option<&Assignment>) -> FlowLine {
        FlowLine {
            id: id.to_string(),
            desired: desired_name(Desired::Run).to_owned(),
            state: State::Unknown.into(),
            reason: Some(ReasonView::from(&record.reason())),
            data_problems: Vec::new(),
            node: held.map(|assignment| assignment.node.to_string()),
            token: held.map(|assignment| assignment.token.to_string()),
            generation: record.modified.0,
            labels: BTreeMap::new(),
            catalog: None,
            transfer: None,
            condition: FlowCondition::NeedsYou.as_str().to_owned(),
            down_for_ms: None,
            reason_for_ms: None,
            last_record_age_ms: None,
            records_per_second: None,
            bytes_per_second: None,
            backlog: None,
            standby: None,
        }
    }
}

impl FlowView {
    pub(crate) fn of(flow: &ObservedFlow<'_>, now: Moment, events: &Events) -> FlowView {
        let (held, status) = (flow.held(), flow.holder_status());
        let outage = flow.down_for.filter(|_| flow.state != State::Running);
        let problems = flow.problems(now).into_iter().map(|it| FlowProblemView {
            kind: it.reason.code.as_str().to_owned(),
            reason: ReasonView::of(&it.reason.shown(), flow),
            count: it.count,
            for_ms: it.for_ms,
        });
        FlowView {
            line: FlowLine::of(flow, now),
            problems: problems.collect(),
            spec: serde_json::to_value(flow.record.value.document.hidden()).unwrap_or_default(),
            holder: held.map(|assignment| holder(assignment, flow.holder)),
            why: flow.assignment.map(|assignment| WhyView::from(&assignment.why)),
            past: flow.assignment.map(|assignment| past(flow.id, assignment, now, events)).unwrap_or_default(),
            rates: status.map(|status| rates(status, flow.last_record_age)),
            last_error: status.and_then(|status| status.report.last_error.as_ref()).map(|it| ReasonView::of(it, flow)),
            position: flow.position.map(str::to_owned),
            lag: status.filter(|_| flow.state == State::Running).and_then(|status| status.report.lag),
            session: held.map(|assignment| assignment.session.0),
            state_for_ms: status.map(|status| now.since(status.since)).max(outage).map(milliseconds),
            missing_row: None,
            wave_failure: None,
            continuity: ContinuityView::of(flow, events),
            actions: super::HistoryEntryView::of_flow(&flow.record.value),
        }
    }
}

fn holder(assignment: &Assignment, node: Option<&Node>) -> HolderView {
    let (phase, leaving_to) = match &assignment.phase {
        Phase::Held => ("held", None),
        Phase::Leaving { to, .. } => ("leaving", Some(to.to_string())),
        Phase::Stopping => ("stopping", None),
        Phase::Released => ("released", None),
    };
    let purpose = match assignment.purpose {
        Purpose::Run => "run",
        Purpose::Close => "close",
    };
    HolderView {
        node: assignment.node.to_string(),
        api: node.map(|node| node.api.clone()),
        session: assignment.session.0,
        phase: phase.to_owned(),
        purpose: purpose.to_owned(),
        leaving_to,
        live: node.is_some(),
    }
}

/// Returns the history of holders that an assignment stores. The history has no timestamps, so the times come from the
/// events that this server has recorded.
pub(crate) fn past(flow: &FlowId, assignment: &Assignment, now: Moment, events: &Events) -> Vec<PastView> {
    let calendar = Calendar::new(now);
    let view = |past: &store_entry::Past| PastView {
        epoch: past.epoch,
        node: past.node.to_string(),
        why: (&past.why).into(),
        at: events.assigned_at(flow, past.epoch).map(|at| calendar.unix_ms(at)),
    };
    assignment.past.iter().map(view).collect()
}

fn milliseconds(span: Duration) -> u64 {
    span.as_millis() as u64
}

fn rates(status: &FlowStatus, last_record_age: Option<Duration>) -> RatesView {
    let rates = status.report.rates;
    RatesView {
        bytes_per_second: rates.bytes_per_second,
        records_per_second: rates.records_per_second,
        bytes: rates.bytes,
        settled: rates.committed,
        rejected: rates.rejected,
        repeated: rates.repeated,
        unwanted: rates.filtered,
        last_record_age_ms: last_record_age.map(milliseconds),
    }
}

pub(crate) fn desired_name(desired: Desired) -> &'static str {
    match desired {
        Desired::Run => "run",
        Desired::Suspended => "suspended",
        Desired::Terminated => "terminated",
    }
}

impl ReasonView {
    /// Describes a reason of `flow`, with the remedy for that flow.
    pub(crate) fn of(reason: &Reason, flow: &ObservedFlow<'_>) -> ReasonView {
        let flow = &flow.record.value;
        let remedy = flow.transfer_remedy(reason).map_or_else(|| flow.document.sink.remedy(reason.code), str::to_owned);
        ReasonView { remedy: Some(remedy), ..reason.into() }
    }

    /// Creates a reason from an API error, which has no title or remedy.
    pub(crate) fn plain(code: &str, detail: impl Into<String>) -> ReasonView {
        let (code, detail) = (code.to_owned(), detail.into());
        ReasonView { code, detail, title: None, remedy: None, needs_person: false }
    }
}

impl From<&Reason> for ReasonView {
    fn from(reason: &Reason) -> ReasonView {
        let CodeDescription { code, title, remedy, .. } = reason.code.about();
        ReasonView {
            code: code.to_owned(),
            detail: reason.detail.clone(),
            title: Some(title.to_owned()),
            remedy: Some(remedy.to_owned()),
            needs_person: reason.code.needs_person(),
        }
    }
}

impl From<&Why> for WhyView {
    fn from(why: &Why) -> WhyView {
        let (cause, node) = why.cause();
        WhyView { code: cause.as_str().to_owned(), node: node.map(NodeName::to_string), detail: why.to_string() }
    }
}

impl From<State> for StateView {
    fn from(state: State) -> StateView {
        match state {
            State::Pending => StateView::Pending,
            State::Starting => StateView::Starting,
            State::Running => StateView::Running,
            State::Waiting => StateView::Waiting,
            State::Suspending => StateView::Suspending,
            State::Suspended => StateView::Suspended,
            State::Terminating => StateView::Terminating,
            State::Terminated => StateView::Terminated,
            State::Unknown => StateView::Unknown,
        }
    }
}

impl std::fmt::Display for StateView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = serde_json::to_value(self).ok().and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default();
        f.pad(&name)
    }
}
