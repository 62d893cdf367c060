//! A flow's observed state and the reason for it. Neither is stored: both are derived on demand from the records in the
//! store and the holder's latest status report.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::reason::{Code, Reason},
    id::Revision,
    parse_error::ParseError,
    token::Token,
};

use crate::store_entry::{Assignment, Desired, Flow, Outcome, Phase, Purpose, StopRecord};

/// The observed state of a flow.
///
/// ```text
///   desired run:         pending -> starting -> running <-> waiting
///   desired suspended:   suspending -> suspended
///   desired terminated:  terminating -> terminated
///   unknown: the flow has a holder, but no recent status report from it
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The flow should run, but has not been assigned to a node yet.
    Pending,
    /// The flow is assigned to a node, which has not opened the source yet.
    Starting,
    /// The flow's source is open.
    Running,
    /// The holder will retry the flow later, or is handing it over to another node.
    Waiting,
    /// A suspend was requested, but the flow may still write to its sink.
    Suspending,
    /// The flow no longer writes to its sink, and can be resumed.
    Suspended,
    /// Termination was requested, but the flow may still write to its sink.
    Terminating,
    /// The flow has ended and no longer writes to its sink.
    Terminated,
    /// The flow has a holder, but that node has not sent a status report recently.
    Unknown,
}

/// The stage of a flow's pipeline, as reported by the node that holds the flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HolderStage {
    /// The flow is queued to start, claiming the fence, or opening the source.
    Starting,
    /// The source is open.
    Running,
    /// The flow failed, and is waiting either for a retry or for an operator to act.
    Waiting,
    /// The pipeline is flushing before it shuts down.
    Stopping,
    /// The pipeline has ended, and this node will not restart it under the current assignment.
    Ended,
}

/// The latest status that a holder reported for a flow.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct ReportedStatus<'a> {
    /// The fencing token that the holder had when it sent the report.
    pub token: Token,
    /// The stage of the flow's pipeline.
    pub stage: HolderStage,
    /// The reason why the flow is not running, or a warning if it is.
    pub reason: Option<&'a Reason>,
    /// Whether the report is recent enough to be trusted.
    pub fresh: bool,
}

/// The inputs from which a flow's observed state is derived.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Facts<'a> {
    /// The flow record, which contains the desired state.
    pub flow: &'a Flow,
    /// The revision of the flow record.
    pub generation: Revision,
    /// The store entry that confirms that the flow has stopped, if any. It may be left over from an earlier stop
    /// request.
    pub stop_record: Option<&'a StopRecord>,
    /// The flow's assignment to a node, if any.
    pub assignment: Option<&'a Assignment>,
    /// Whether the assigned node's session still exists in the store.
    pub holder_live: bool,
    /// Whether the assigned node's process is suspected to have died.
    pub holder_suspected: bool,
    /// The reason why the planner could not place the flow or its standby, if known.
    pub unplaced: Option<&'a Reason>,
    /// The holder's latest status report for the flow.
    pub report: Option<ReportedStatus<'a>>,
}

/// Returns a flow's state and the reason for that state. There is always a reason if the flow is not running although
/// it should be. A running flow has a reason only if there is something to warn about.
pub fn observed(facts: &Facts<'_>) -> (State, Option<Reason>) {
    match facts.flow.desired {
        Desired::Run => with_renewal_failure(facts.flow, running(facts)),
        Desired::Suspended => stopping(facts, Outcome::Suspended, State::Suspending, State::Suspended),
        Desired::Terminated => stopping(facts, Outcome::Terminated, State::Terminating, State::Terminated),
    }
}

/// Adds the error with which a transfer's token cannot be renewed. The holder sees only that its requests are refused,
/// and sees nothing until the token has expired.
fn with_renewal_failure(flow: &Flow, (state, reason): (State, Option<Reason>)) -> (State, Option<Reason>) {
    let Some(failure) = flow.token_grant().and_then(|grant| grant.failure.as_ref()) else { return (state, reason) };
    let reason = match reason {
        None => failure.clone(),
        Some(own) if own.code == failure.code => Reason::new(own.code, format!("{}; {}", failure.detail, own.detail)),
        Some(own) => own,
    };
    (state, Some(reason))
}

/// Whether the stop record confirms `outcome` for revision `generation` of the flow record, or for a later revision.
pub fn is_stop_confirmed(stop_record: Option<&StopRecord>, outcome: Outcome, generation: Revision) -> bool {
    stop_record.is_some_and(|v| v.outcome == outcome && v.generation >= generation)
}

fn stopping(facts: &Facts<'_>, outcome: Outcome, in_progress: State, finished: State) -> (State, Option<Reason>) {
    if is_stop_confirmed(facts.stop_record, outcome, facts.generation) {
        let forced = facts.stop_record.filter(|stop_record| stop_record.forced);
        let why = "the stop was forced, and a sink did not confirm it; repeat the command without --force when the \
            sink is reachable again";
        let completed = facts.flow.completed.then(|| completed_reason(facts.flow));
        let failure = || facts.flow.transfer.as_ref()?.failure.clone();
        return (finished, forced.map(|_| Reason::new(Code::Forced, why)).or(completed).or_else(failure));
    }
    let active_assignment = facts.assignment.filter(|a| a.is_active());
    (in_progress, active_assignment.map(|assignment| not_stopped_because(facts, assignment)))
}

/// A completed flow has no holder that could report `rejected_waiting`, so its reason names the rejected records.
fn completed_reason(flow: &Flow) -> Reason {
    let reason = flow.left_unread.as_deref().cloned();
    let reason = reason.unwrap_or_else(|| Reason::new(Code::Completed, "the feed is complete"));
    let Some(count) = flow.left_rejected else { return reason };
    let (id, records) = (&flow.document.id, if count.get() == 1 { "record" } else { "records" });
    let place = if flow.document.sink.database().is_some() {
        format!("run `tenure flow rejected {id}`")
    } else {
        format!("see rejected/{id}.ndjson in the data directory of the node that ran the flow")
    };
    let link = if flow.left_unread.is_some() { "; and" } else { ", but" };
    Reason::new(reason.code, format!("{}{link} the flow ended with {count} rejected {records}; {place}", reason.detail))
}

/// Returns the reason why a stop has not completed. Uses the holder's reported reason if there is one. Otherwise, the
/// reason just says that the holder has not confirmed the stop yet.
fn not_stopped_because(facts: &Facts<'_>, assignment: &Assignment) -> Reason {
    let node = &assignment.node;
    if !facts.holder_live {
        let detail =
            format!("the session of {node} has ended; another node has to raise the fence to complete the stop");
        return Reason::new(Code::NoNews, detail);
    }
    let is_working_on_stop = |report: &ReportedStatus<'_>| match report.stage {
        HolderStage::Waiting | HolderStage::Stopping | HolderStage::Ended => {
            report.fresh && report.token.same_owner(assignment.token)
        }
        HolderStage::Running | HolderStage::Starting => false,
    };
    let report = facts.report.filter(is_working_on_stop);
    match (report.and_then(|report| report.reason), assignment.purpose) {
        (Some(reason), _) => reason.clone(),
        (None, Purpose::Close) => {
            Reason::new(Code::Stopping, format!("{node} is raising the fence in the sink to complete the stop"))
        }
        (None, Purpose::Run) => {
            Reason::new(Code::Stopping, format!("the flow's holder, {node}, has not yet confirmed the stop"))
        }
    }
}

fn running(facts: &Facts<'_>) -> (State, Option<Reason>) {
    // Ignore an assignment that exists only to raise the fence, because its node does not read the feed.
    let reader = facts.assignment.filter(|a| a.is_active() && a.purpose == Purpose::Run);
    let Some(assignment) = reader.filter(|_| facts.holder_live) else {
        let (state, reason) = unassigned(reader);
        // The assignment still names the lost node until the flow is placed elsewhere. If the planner cannot place the
        // flow, show the planner's reason, which is more useful than reporting the lost node.
        let unplaced = facts.unplaced.filter(|unplaced| unplaced.code != Code::NoStandby);
        return (state, Some(unplaced.cloned().unwrap_or(reason)));
    };
    let node = &assignment.node;
    if facts.holder_suspected {
        let detail = format!(
            "the process of {node} seems to have died; a flow that must never have two readers moves only \
             after the session of {node} ends"
        );
        return (State::Unknown, Some(Reason::new(Code::NoNews, detail)));
    }
    let with_reason = |state, detail: String| (state, Some(Reason::new(Code::Starting, detail)));
    if assignment.phase == Phase::Stopping {
        return with_reason(
            State::Pending,
            format!("{node} was stopping the flow and has not yet seen that it should run again"),
        );
    }
    // If the report has a higher token than the assignment, our copy of the cluster state is out of date, so trust the
    // report.
    match facts.report.filter(|w| w.token.same_owner(assignment.token) || w.token > assignment.token) {
        None => with_reason(State::Starting, format!("assigned to {node}, which has not started it yet")),
        Some(report) if !report.fresh => {
            (State::Unknown, Some(Reason::new(Code::NoNews, format!("{node} has not sent a status report recently"))))
        }
        Some(report) => from_report(&report, assignment),
    }
}

/// Returns the state of a flow that should run but is waiting to be placed on a node. This corresponds to
/// [`Unassigned`](crate::lifecycle::Lifecycle::Unassigned). If the previous holder never released the flow, `last` is
/// that holder's assignment.
fn unassigned(last: Option<&Assignment>) -> (State, Reason) {
    let Some(Assignment { node, phase, .. }) = last else {
        let detail = "the coordinator has not assigned the flow to a node yet";
        return (State::Pending, Reason::new(Code::Starting, detail));
    };
    // The holder may still be running the flow and merely be cut off from the store, so the flow's state is unknown. If
    // the holder was already stopping the flow, the state is pending.
    let state = if *phase == Phase::Stopping { State::Pending } else { State::Unknown };
    (state, Reason::new(Code::NoNews, format!("the session of the flow's holder, {node}, has ended")))
}

fn from_report(report: &ReportedStatus<'_>, assignment: &Assignment) -> (State, Option<Reason>) {
    let node = &assignment.node;
    let reason = |detail: String| Some(report.reason.cloned().unwrap_or_else(|| Reason::new(Code::Starting, detail)));
    match report.stage {
        HolderStage::Running => (State::Running, report.reason.cloned()),
        HolderStage::Starting => (State::Starting, reason(format!("{node} is starting the flow"))),
        HolderStage::Waiting => (State::Waiting, reason(format!("{node} will retry"))),
        HolderStage::Stopping | HolderStage::Ended => {
            let why = match assignment.phase {
                Phase::Leaving { .. } => format!("{node} is handing the flow over to another node"),
                Phase::Held | Phase::Stopping | Phase::Released => stop_in_place(assignment),
            };
            (State::Waiting, Some(report.reason.cloned().unwrap_or_else(|| Reason::new(Code::Stopping, why))))
        }
    }
}

/// Describes a stop that the coordinator has not ordered. The holder's report does not give the cause.
fn stop_in_place(assignment: &Assignment) -> String {
    let (node, restart) = (&assignment.node, "switching the flow to a new connection or document");
    match (assignment.standby(), &assignment.connections) {
        (Some(standby), _) => {
            format!("{node} is handing the flow over to its standby on {}, or {restart}", standby.node)
        }
        (None, Some(_)) => format!("{node} is {restart}"),
        (None, None) => format!("{node} is stopping the flow in order to restart it"),
    }
}

impl State {
    /// All states, in lifecycle order.
    pub const ALL: [State; 9] = [
        State::Pending,
        State::Starting,
        State::Running,
        State::Waiting,
        State::Suspending,
        State::Suspended,
        State::Terminating,
        State::Terminated,
        State::Unknown,
    ];

    /// The state as it appears in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            State::Pending => "pending",
            State::Starting => "starting",
            State::Running => "running",
            State::Waiting => "waiting",
            State::Suspending => "suspending",
            State::Suspended => "suspended",
            State::Terminating => "terminating",
            State::Terminated => "terminated",
            State::Unknown => "unknown",
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for State {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<State, ParseError> {
        State::ALL.into_iter().find(|s| s.as_str() == text).ok_or_else(|| {
            let names: Vec<&str> = State::ALL.iter().map(|s| s.as_str()).collect();
            ParseError(format!("{text:?} is not a state; expected one of {}", names.join(", ")))
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use tenure_document::{
        flow::Document,
        id::{FlowId, NodeName, SessionId},
        token::Holder,
    };

    use super::*;
    use crate::{
        cluster_state::{ClusterState, Stored},
        lifecycle::{Lifecycle, Records},
        store_entry::{Node, Why},
    };

    fn flow(desired: Desired) -> Flow {
        let document: Document = serde_json::from_str(
            r#"{"id": "a", "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}}, "sink": {"stdout": {}}}"#,
        )
        .unwrap();
        Flow { desired, ..Flow::new(document) }
    }

    fn held() -> Assignment {
        let node = NodeName::new("n1").unwrap();
        Assignment::first(node, SessionId(3), 1, Purpose::Run, Revision(5), Why::New)
    }

    pub(crate) fn node_record() -> Node {
        let text = String::new;
        Node {
            holder: Holder(1),
            boot: text(),
            data_dir_id: text(),
            api: text(),
            peer: None,
            runs_flows: true,
            labels: BTreeMap::new(),
            capacity: None,
            leaving: false,
            suspected: false,
            self_check: None,
            features: Default::default(),
            version: text(),
            lease: 1,
        }
    }

    fn stop_record(outcome: Outcome, generation: u64) -> StopRecord {
        StopRecord { outcome, generation: Revision(generation), token: Token::first(1, 1), forced: false }
    }

    fn report(epoch: u64, stage: HolderStage) -> ReportedStatus<'static> {
        ReportedStatus { token: Token::first(1, epoch), stage, reason: None, fresh: true }
    }

    #[test]
    fn the_state_of_a_flow_is_derived_from_the_store_and_the_latest_status_report() {
        let (run, suspended, terminated) = (flow(Desired::Run), flow(Desired::Suspended), flow(Desired::Terminated));
        let assignment = held();
        let stopping = Assignment { phase: Phase::Stopping, ..held() };
        let released = held().lost();
        let close = Assignment { purpose: Purpose::Close, ..held() };
        let (was_suspended, was_terminated, old) = (
            stop_record(Outcome::Suspended, 5),
            stop_record(Outcome::Terminated, 6),
            stop_record(Outcome::Suspended, 4),
        );
        let no_node = Reason::new(Code::NoNode, "no node has zone=eu");
        let no_standby = Reason::new(Code::NoStandby, "no other node");
        let quiet = Reason::new(Code::Quiet, "nothing for 30s");
        let refused = Reason::new(Code::SourceUnreachable, "h:1 refused");
        let bare = |flow| Facts {
            flow,
            generation: Revision(5),
            stop_record: None,
            assignment: None,
            holder_live: true,
            holder_suspected: false,
            unplaced: None,
            report: None,
        };
        let has = |report| Facts { assignment: Some(&assignment), report, ..bare(&run) };
        let stale = ReportedStatus { fresh: false, ..report(1, HolderStage::Running) };

        let gone = |assignment| Facts { assignment: Some(assignment), holder_live: false, ..bare(&run) };

        let table: [(&str, Facts<'_>, State, Option<Code>); 30] = [
            ("unassigned", bare(&run), State::Pending, Some(Code::Starting)),
            ("no place", Facts { unplaced: Some(&no_node), ..bare(&run) }, State::Pending, Some(Code::NoNode)),
            ("released", Facts { assignment: Some(&released), ..bare(&run) }, State::Pending, Some(Code::Starting)),
            ("being closed", Facts { assignment: Some(&close), ..bare(&run) }, State::Pending, Some(Code::Starting)),
            (
                "being closed, no place",
                Facts { assignment: Some(&close), unplaced: Some(&no_node), ..bare(&run) },
                State::Pending,
                Some(Code::NoNode),
            ),
            ("was being closed, session ended", gone(&close), State::Pending, Some(Code::Starting)),
            (
                "still stopping",
                Facts { assignment: Some(&stopping), ..bare(&run) },
                State::Pending,
                Some(Code::Starting),
            ),
            ("not taken up", has(None), State::Starting, Some(Code::Starting)),
            (
                "report from the previous owner",
                has(Some(report(0, HolderStage::Running))),
                State::Starting,
                Some(Code::Starting),
            ),
            ("report from a newer owner", has(Some(report(2, HolderStage::Running))), State::Running, None),
            ("opening", has(Some(report(1, HolderStage::Starting))), State::Starting, Some(Code::Starting)),
            (
                "its node's process seems gone",
                Facts { holder_suspected: true, ..has(Some(report(1, HolderStage::Running))) },
                State::Unknown,
                Some(Code::NoNews),
            ),
            ("running", has(Some(report(1, HolderStage::Running))), State::Running, None),
            (
                "running and quiet",
                has(Some(ReportedStatus { reason: Some(&quiet), ..report(1, HolderStage::Running) })),
                State::Running,
                Some(Code::Quiet),
            ),
            (
                "failing",
                has(Some(ReportedStatus { reason: Some(&refused), ..report(1, HolderStage::Waiting) })),
                State::Waiting,
                Some(Code::SourceUnreachable),
            ),
            ("handing over", has(Some(report(1, HolderStage::Stopping))), State::Waiting, Some(Code::Stopping)),
            ("silent", has(Some(stale)), State::Unknown, Some(Code::NoNews)),
            (
                "session ended",
                Facts { holder_live: false, ..has(Some(report(1, HolderStage::Running))) },
                State::Unknown,
                Some(Code::NoNews),
            ),
            (
                "session ended, no place",
                Facts { unplaced: Some(&no_node), ..gone(&assignment) },
                State::Unknown,
                Some(Code::NoNode),
            ),
            (
                "session ended, had no place for a standby",
                Facts { unplaced: Some(&no_standby), ..gone(&assignment) },
                State::Unknown,
                Some(Code::NoNews),
            ),
            ("was stopping, session ended", gone(&stopping), State::Pending, Some(Code::NoNews)),
            (
                "was stopping, session ended, no place",
                Facts { unplaced: Some(&no_node), ..gone(&stopping) },
                State::Pending,
                Some(Code::NoNode),
            ),
            (
                "running, and once had no place",
                Facts { unplaced: Some(&no_node), ..has(Some(report(1, HolderStage::Running))) },
                State::Running,
                None,
            ),
            (
                "asked to pause",
                Facts { assignment: Some(&stopping), ..bare(&suspended) },
                State::Suspending,
                Some(Code::Stopping),
            ),
            (
                "asked to pause, holder gone",
                Facts { assignment: Some(&stopping), holder_live: false, ..bare(&suspended) },
                State::Suspending,
                Some(Code::NoNews),
            ),
            ("paused", Facts { stop_record: Some(&was_suspended), ..bare(&suspended) }, State::Suspended, None),
            ("an old stop record", Facts { stop_record: Some(&old), ..bare(&suspended) }, State::Suspending, None),
            (
                "suspended is not terminated",
                Facts { stop_record: Some(&was_suspended), ..bare(&terminated) },
                State::Terminating,
                None,
            ),
            ("ended", Facts { stop_record: Some(&was_terminated), ..bare(&terminated) }, State::Terminated, None),
            (
                "resumed",
                Facts { stop_record: Some(&was_suspended), ..has(Some(report(1, HolderStage::Running))) },
                State::Running,
                None,
            ),
        ];
        for (case, facts, state, code) in table {
            let (got, reason) = observed(&facts);
            assert_eq!((got, reason.map(|r| r.code)), (state, code), "{case}");
        }
    }

    #[test]
    fn stopping_a_flow_with_continuity_is_not_described_as_a_restart() {
        let overlapping = Assignment { connections: Some(Box::default()), ..held() };
        let standby = crate::store_entry::SecondReader::new(NodeName::new("n2").unwrap(), SessionId(4));
        assert!(stop_in_place(&held()).ends_with("in order to restart it"));
        assert!(stop_in_place(&overlapping).ends_with("is switching the flow to a new connection or document"));
        assert!(stop_in_place(&overlapping.with_second(Some(standby))).contains("over to its standby on n2, or"));
    }

    /// The observed state must agree with the planner. If the planner considers a flow unassigned, the state must show
    /// the planner's reason for not placing the flow. Otherwise it must not show that reason.
    #[test]
    fn a_placement_failure_is_shown_only_for_an_unassigned_flow() {
        let (id, run, no_node) = (FlowId::new("a").unwrap(), flow(Desired::Run), Reason::new(Code::NoNode, "full"));
        let leaving =
            Phase::Leaving { to: NodeName::new("n2").unwrap(), to_session: SessionId(4), why: Why::Requested };
        let mut assignments = vec![None];
        for purpose in [Purpose::Run, Purpose::Close] {
            for phase in [Phase::Held, leaving.clone(), Phase::Stopping, Phase::Released] {
                assignments.push(Some(Assignment { purpose, phase, ..held() }));
            }
        }
        for (assignment, holder_live) in assignments.iter().flat_map(|a| [(a, true), (a, false)]) {
            let mut cluster_state = ClusterState::default();
            cluster_state.flows.insert(id.clone(), Stored::fresh(Arc::new(run.clone()), Revision(5)));
            if let Some(assignment) = assignment {
                cluster_state.assignments.insert(id.clone(), Stored::fresh(Arc::new(assignment.clone()), Revision(6)));
            }
            if holder_live {
                let (node, session) = (held().node, held().session);
                cluster_state.nodes.insert(node, Stored::fresh(Arc::new(node_record()), Revision(session.0)));
            }
            let lifecycle = Records::find(&cluster_state, &id).unwrap().lifecycle(&cluster_state);
            let (_, reason) = observed(&Facts {
                flow: &run,
                generation: Revision(5),
                stop_record: None,
                assignment: assignment.as_ref(),
                holder_live,
                holder_suspected: false,
                unplaced: Some(&no_node),
                report: None,
            });
            let is_shown = reason.is_some_and(|reason| reason == no_node);
            assert_eq!(
                is_shown,
                matches!(lifecycle, Lifecycle::Unassigned { .. }),
                "{assignment:?}, live: {holder_live}"
            );
        }
    }

    #[test]
    fn state_names_round_trip_and_an_unknown_name_is_rejected() {
        for state in State::ALL {
            assert_eq!(state.as_str().parse::<State>(), Ok(state));
            assert_eq!(serde_json::to_value(state).unwrap(), state.as_str());
        }
        assert!("runing".parse::<State>().unwrap_err().0.contains("pending, starting"));
    }
}
