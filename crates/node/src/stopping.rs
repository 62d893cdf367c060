//! Decides when a request to stop a flow can report success. Success guarantees that the flow writes nothing more to
//! its sink.

use tenure_control::{flow_status::state::is_stop_confirmed, store_entry::Outcome};
use tenure_document::id::{FlowId, Revision};

use crate::read_model::ClusterSnapshot;

/// The outcome of a stop request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stopped {
    /// The flow has stopped and writes nothing more to its sink.
    Yes,
    /// The flow was stopped by force, without the sink's confirmation.
    ByForce,
    /// Another request or a restore of the store changed the flow's desired state before it had stopped.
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
        // A snapshot taken before the stop request was committed still shows the previous desired state, so wait for a
        // newer one.
        _ if snapshot.revision() < revision => None,
        Some(flow) if flow.value.desired.outcome() == Some(outcome) => None,
        _ => Some(Stopped::Superseded),
    }
}

/// Returns the outcome of the delete request that was committed at `revision`, or `None` if the flow has not been
/// deleted yet. If the flow was applied again during the deletion, the old flow still counts as deleted.
pub fn forgotten(snapshot: &ClusterSnapshot, id: &FlowId, revision: Revision) -> Option<Stopped> {
    // Ignore a snapshot taken before the delete request was committed, because it still shows the flow's previous
    // state.
    let gone =
        snapshot.revision() >= revision && snapshot.records().flows.get(id).is_none_or(|flow| !flow.value.forget);
    // A restore rewrites the cluster's record and deletes all stop records. It may have undone the request, or removed
    // the flow without a stop.
    let cluster = snapshot.records().cluster.as_ref();
    let is_restored = cluster.is_some_and(|cluster| cluster.modified > cluster.created.max(revision))
        && snapshot.stop_record(id).is_none_or(|stop_record| stop_record.outcome != Outcome::Terminated);
    if gone && is_restored {
        return Some(Stopped::Superseded);
    }
    // Check whether the stop was forced. The stop record shows this even after the flow is deleted. If another caller
    // used `force`, there is no guarantee that the flow has stopped writing.
    let forced = snapshot.stop_record(id).is_some_and(|stop_record| stop_record.forced);
    gone.then_some(if forced { Stopped::ByForce } else { Stopped::Yes })
}
