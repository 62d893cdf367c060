//! Decides when a request to stop a flow can report success. Success guarantees that the flow writes nothing more to
//! its sink.

use tenure_core::{
    flow::state::is_stop_confirmed,
    id::{FlowId, Revision},
    record::Outcome,
};

use crate::read_model::ClusterSnapshot;

/// The outcome of a stop request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stopped {
    /// The flow has stopped and writes nothing more to its sink.
    Yes,
    /// The flow was stopped by force, without the sink's confirmation.
    ByForce,
    /// Another request changed the flow's desired state before it had stopped.
    Superseded,
}

/// Returns the outcome of the stop request that was committed at `revision`, or `None` if the flow is still stopping.
pub fn stopped(snapshot: &ClusterSnapshot, id: &FlowId, outcome: Outcome, revision: Revision) -> Option<Stopped> {
    if let Some(stop_record) =
        snapshot.stop_record(id).filter(|stop_record| is_stop_confirmed(Some(stop_record), outcome, revision))
    {
        return Some(if stop_record.forced { Stopped::ByForce } else { Stopped::Yes });
    }
    match snapshot.records().flows.get(id) {
        // A snapshot from before the commit still shows the previous desired state.
        _ if snapshot.revision() < revision => None,
        Some(flow) if flow.value.desired.outcome() == Some(outcome) => None,
        _ => Some(Stopped::Superseded),
    }
}

/// Returns the outcome of the delete request that was committed at `revision`, or `None` if the flow has not been
/// deleted yet. If the flow was applied again during the deletion, the old flow still counts as deleted.
pub fn forgotten(snapshot: &ClusterSnapshot, id: &FlowId, revision: Revision) -> Option<Stopped> {
    // A snapshot from before the commit still shows the flow as it was.
    let gone =
        snapshot.revision() >= revision && snapshot.records().flows.get(id).is_none_or(|flow| !flow.value.forget);
    // The stop record is kept after the flow is deleted. Check whether it shows a forced stop: another caller may have
    // used `force`, and then this caller cannot be promised that the flow writes nothing more.
    let forced = snapshot.stop_record(id).is_some_and(|stop_record| stop_record.forced);
    gone.then_some(if forced { Stopped::ByForce } else { Stopped::Yes })
}
