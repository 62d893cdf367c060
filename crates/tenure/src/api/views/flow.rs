//! Flows: in a list, in full, and where they have been.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use tenure_core::{
    flow::{Reason, State, reason::About, spec::HasSecrets},
    id::{FlowId, NodeName},
    moment::Moment,
    record::{self, Assignment, Desired, Node, Phase, Purpose, Why},
};
use utoipa::ToSchema;

use crate::{calendar::Calendar, events::Events, read_model::ObservedFlow, status::FlowStatus};

/// A page of flows, as of one revision.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowPage {
    /// As of when.
    pub revision: u64,
    /// The flows, in the order of their ids.
    pub flows: Vec<FlowLine>,
    /// Give it as `cursor` to get the next page; null on the last one.
    pub next: Option<String>,
    /// Give it as `since` to get what has changed from now on.
    #[serde(default)]
    pub mark: Option<String>,
    /// Only with `since`, and only if this is about changes: the flows that are gone, or do not fit any more. Without
    /// it, these are all flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Vec<String>>,
}

/// A flow in short.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowLine {
    /// Its id.
    pub id: String,
    /// What is wanted: `run`, `suspended` or `terminated`.
    pub desired: String,
    /// What is observed.
    pub state: StateView,
    /// Why it does not run, or what is notable about one that does.
    pub reason: Option<ReasonView>,
    /// The node that has it.
    pub node: Option<String>,
    /// The token it runs under: `LINEAGE.EPOCH.ATTEMPT`.
    pub token: Option<String>,
    /// The revision of its record, for `If-Match`.
    pub generation: u64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The catalog that it belongs to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<String>,
    /// The transfer of a control plane that it carries out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<String>,
    /// How it is doing: `needs_you`, `retrying`, `notable`, `starting`, `stopping`, `stopped` or `running`.
    #[serde(default)]
    pub condition: String,
    /// For how long it has not run well, across retries and holders, as far as this server knows; null if it runs.
    #[serde(default)]
    pub down_for_ms: Option<u64>,
    /// How long ago the last record came; null before the first, or if its holder has not said so lately.
    #[serde(default)]
    pub last_record_age_ms: Option<u64>,
    /// Records settled per second.
    #[serde(default)]
    pub records_per_second: Option<f64>,
    /// Bytes received per second.
    #[serde(default)]
    pub bytes_per_second: Option<f64>,
}

/// The observed state of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StateView {
    /// It should run and has no holder yet.
    Pending,
    /// Its holder has not opened the source yet.
    Starting,
    /// Its source is open.
    Running,
    /// Its holder tries again later, or is handing it over.
    Waiting,
    /// It was asked to pause and may still write.
    Suspending,
    /// Nothing of it enters the sink any more; it may be resumed.
    Suspended,
    /// It was asked to end and may still write.
    Terminating,
    /// Nothing of it enters the sink any more.
    Terminated,
    /// It has a holder, and there is no fresh word from it.
    Unknown,
}

/// A reason: a stable code, and a sentence for people.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReasonView {
    /// Stable and machine-readable, such as `source_unreachable`.
    pub code: String,
    /// For people.
    pub detail: String,
    /// What the code is called where there is room for a few words; null for one that is no flow's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// What a person can do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// True if nothing gets better before a person has done something.
    #[serde(default)]
    pub needs_person: bool,
}

/// A flow in full.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowView {
    /// The flow in short.
    #[serde(flatten)]
    pub line: FlowLine,
    /// The document as applied, without the secrets that it holds.
    #[schema(schema_with = crate::api::openapi::flow_ref)]
    pub spec: serde_json::Value,
    /// Who has it, and how far along that is.
    pub holder: Option<HolderView>,
    /// Why it is where it is.
    pub why: Option<WhyView>,
    /// The latest changes of holder, oldest first.
    pub past: Vec<PastView>,
    /// How much passes through it, if its holder said so lately.
    pub rates: Option<RatesView>,
    /// The latest failure under the present holder, even if it runs again.
    pub last_error: Option<ReasonView>,
    /// Where the feed stands in its sink, if it has positions and its holder said so lately.
    #[serde(default)]
    pub position: Option<String>,
    /// The session of its holder.
    pub session: Option<u64>,
    /// For how long this server has known it in this state, in milliseconds; at least.
    pub state_for_ms: Option<u64>,
}

/// Who has a flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HolderView {
    /// The node.
    pub node: String,
    /// Where its API answers; null if its session has ended.
    pub api: Option<String>,
    /// Its session.
    pub session: u64,
    /// `held`, `leaving`, `stopping`.
    pub phase: String,
    /// `run`, or `close` if it only raises the fence.
    pub purpose: String,
    /// The node it is being handed to.
    pub leaving_to: Option<String>,
    /// False if the session is no longer in the store.
    pub live: bool,
}

/// Why a flow is where it is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WhyView {
    /// Such as `new`, `holder_gone` or `balance`; `tenure explain --reasons` lists them all.
    pub code: String,
    /// The node it left.
    pub node: Option<String>,
    /// For people.
    pub detail: String,
}

/// One change of holder.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PastView {
    /// The epoch that began.
    pub epoch: u64,
    /// Where.
    pub node: String,
    /// Why.
    pub why: WhyView,
    /// When, in milliseconds since 1970, for people; absent if this server does not remember it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<u64>,
}

/// The changes of holder of one flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HistoryView {
    /// The flow.
    pub id: String,
    /// As of when.
    pub revision: u64,
    /// Oldest first; the latest ones only.
    pub moves: Vec<PastView>,
}

/// How much passes through a flow, as its holder told.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RatesView {
    /// Bytes received per second.
    pub bytes_per_second: f64,
    /// Records settled per second.
    pub records_per_second: f64,
    /// Bytes received since this holder has it.
    pub bytes: u64,
    /// Records settled since this holder has it.
    pub settled: u64,
    /// Bad records kept aside since this holder has it.
    pub rejected: u64,
    /// Records dropped as already settled since this holder has it.
    pub repeated: u64,
    /// Records left out by the codec's `where` since this holder has it.
    #[serde(default)]
    pub unwanted: u64,
    /// How long ago the last record came; null before the first.
    pub last_record_age_ms: Option<u64>,
}

/// Where a flow is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LocateView {
    /// Which flow.
    pub id: String,
    /// The node that has it.
    pub node: String,
    /// Where its API answers.
    pub api: String,
    /// The token it has it under.
    pub token: String,
}

impl FlowLine {
    pub(in crate::api) fn of(flow: &ObservedFlow<'_>, now: Moment) -> FlowLine {
        let (held, status) = (flow.held(), flow.holder_status());
        let rates = status.filter(|status| status.word(now).fresh).map(|status| status.report.rates);
        FlowLine {
            id: flow.id.to_string(),
            desired: desired_word(flow.record.value.desired).to_owned(),
            state: flow.state.into(),
            reason: flow.reason.as_ref().map(ReasonView::from),
            node: held.map(|assignment| assignment.node.to_string()),
            token: flow.token().map(|token| token.to_string()),
            generation: flow.record.modified.0,
            labels: flow.record.value.document.labels.clone(),
            catalog: flow.catalog.map(ToString::to_string),
            transfer: flow.record.value.transfer.as_ref().map(|transfer| transfer.id.clone()),
            condition: flow.condition.as_str().to_owned(),
            down_for_ms: flow.down_for.map(milliseconds),
            last_record_age_ms: status.and_then(|status| status.last_record_age(now)).map(milliseconds),
            records_per_second: rates.map(|rates| rates.records_per_second),
            bytes_per_second: rates.map(|rates| rates.bytes_per_second),
        }
    }
}

impl FlowView {
    pub(in crate::api) fn of(flow: &ObservedFlow<'_>, now: Moment, events: &Events) -> FlowView {
        let (held, status) = (flow.held(), flow.holder_status());
        FlowView {
            line: FlowLine::of(flow, now),
            spec: serde_json::to_value(flow.record.value.document.hidden()).unwrap_or_default(),
            holder: held.map(|assignment| holder(assignment, flow.holder)),
            why: flow.assignment.map(|assignment| WhyView::from(&assignment.why)),
            past: flow.assignment.map(|assignment| past(flow.id, assignment, now, events)).unwrap_or_default(),
            rates: status.map(|status| rates(status, now)),
            last_error: status.and_then(|status| status.report.last_error.as_ref()).map(ReasonView::from),
            position: status.and_then(|status| status.report.position.clone()),
            session: held.map(|assignment| assignment.session.0),
            state_for_ms: status.map(|status| milliseconds(now.since(status.since))),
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

/// The changes of holder that an assignment remembers. When they were, only the server's events know.
pub(in crate::api) fn past(flow: &FlowId, assignment: &Assignment, now: Moment, events: &Events) -> Vec<PastView> {
    let calendar = Calendar::new(now);
    let view = |past: &record::Past| PastView {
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

fn rates(told: &FlowStatus, now: Moment) -> RatesView {
    let rates = told.report.rates;
    RatesView {
        bytes_per_second: rates.bytes_per_second,
        records_per_second: rates.records_per_second,
        bytes: rates.bytes,
        settled: rates.settled,
        rejected: rates.rejected,
        repeated: rates.repeated,
        unwanted: rates.unwanted,
        last_record_age_ms: told.last_record_age(now).map(milliseconds),
    }
}

pub(in crate::api) fn desired_word(desired: Desired) -> &'static str {
    match desired {
        Desired::Run => "run",
        Desired::Suspended => "suspended",
        Desired::Terminated => "terminated",
    }
}

impl ReasonView {
    /// Why a call was refused, which is no reason of a flow's.
    pub(in crate::api) fn plain(code: &str, detail: impl Into<String>) -> ReasonView {
        let (code, detail) = (code.to_owned(), detail.into());
        ReasonView { code, detail, title: None, remedy: None, needs_person: false }
    }
}

impl From<&Reason> for ReasonView {
    fn from(reason: &Reason) -> ReasonView {
        let About { code, title, remedy, .. } = reason.code.about();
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
        let word = serde_json::to_value(self).ok().and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default();
        f.pad(&word)
    }
}
