//! Builds the coordinator's transactions. Each commits only if this server is still the coordinator and all
//! preconditions of its writes still hold.

use tenure_control::{
    cluster_state::{CoordinatorRecord, Stored},
    coordinator::{BatchResult, Leadership, Precondition, RecordChange, Write},
};
use tenure_document::id::{FlowId, NodeName, SessionId};
use tenure_store::{Committed, Guard, LeaseId, Revision, Txn};

use super::{
    KeyKind, assignments::delete_former_orders, core_revision, encode, join, keys, put_assignment, store_revision,
};

/// Claims coordinator leadership if no server holds it. The leadership lasts as long as the session's lease.
pub fn campaign(me: &NodeName, session: SessionId, lease: LeaseId) -> Txn {
    Txn::new()
        .guard(Guard::Absent(keys::LEADERSHIP.into()))
        .guard(Guard::CreatedAt(keys::node(me), Revision(session.0)))
        .put_leased(keys::LEADERSHIP, encode(&CoordinatorRecord { node: me.clone(), session }), lease)
}

/// Gives up coordinator leadership.
pub fn resign(leadership: &Leadership) -> Txn {
    Txn::new().guard(leadership_guard(leadership)).delete(keys::LEADERSHIP)
}

/// Ends another server's term as coordinator.
pub fn depose(leadership: &Stored<CoordinatorRecord>) -> Txn {
    Txn::new()
        .guard(Guard::CreatedAt(keys::LEADERSHIP.into(), store_revision(leadership.created)))
        .delete(keys::LEADERSHIP)
}

pub(super) fn leadership_guard(leadership: &Leadership) -> Guard {
    Guard::CreatedAt(keys::LEADERSHIP.into(), store_revision(leadership.created()))
}

/// Packs the writes into transactions, which must be committed in order. There is only one transaction, unless the flow
/// documents are too large to fit. Splitting is safe, because the cluster state is valid even if only the first few
/// writes are committed.
pub fn commits(leadership: &Leadership, writes: &[Write]) -> Vec<Txn> {
    let mut commits = vec![Txn::new().guard(leadership_guard(leadership))];
    for write in writes {
        let txn = txn_for_write(write);
        match commits.last_mut().filter(|last| last.has_room_for(&txn)) {
            Some(last) => join(last, &txn),
            None => {
                let mut next = Txn::new().guard(leadership_guard(leadership));
                join(&mut next, &txn);
                commits.push(next);
            }
        }
    }
    commits
}

fn txn_for_write(write: &Write) -> Txn {
    let guarded =
        write.preconditions.iter().fold(Txn::new(), |txn, precondition| txn.guard(guard(&write.flow, precondition)));
    put(guarded, write)
}

fn guard(flow: &FlowId, precondition: &Precondition) -> Guard {
    match precondition {
        Precondition::FlowAt(at) => Guard::Unchanged(keys::flow(flow), store_revision(*at)),
        Precondition::AssignmentAt(at) => Guard::Unchanged(keys::assignment(flow), store_revision(*at)),
        Precondition::NoAssignment => Guard::Absent(keys::assignment(flow)),
        Precondition::Live(node, session) => Guard::CreatedAt(keys::node(node), Revision(session.0)),
        Precondition::Ended(node, session) => Guard::NotCreatedAt(keys::node(node), Revision(session.0)),
    }
}

fn put(txn: Txn, write: &Write) -> Txn {
    let (id, before) = (&write.flow, write.before.as_deref());
    match &write.change {
        RecordChange::Assign { assignment, flow } => put_assignment(txn, id, before, assignment, flow),
        RecordChange::RecordStop { stop_record: verdict, released } => {
            let txn = txn.put(keys::stop_record(id), encode(verdict));
            match released {
                Some(released) => {
                    delete_former_orders(txn.put(keys::assignment(id), encode(released)), id, before, released)
                }
                None => txn,
            }
        }
        // Keep the flow's stop record and assignment. An API request that is waiting for the deletion reads the stop
        // record to find out whether the stop was forced.
        RecordChange::Forget => txn.delete(keys::flow(id)).delete(keys::checkpoint(id)),
    }
}

/// Converts the outcome of a commit into the result type of the coordinator state machine.
pub fn batch_result(committed: Committed) -> BatchResult {
    match committed {
        Committed::Done(at) => BatchResult::Done(core_revision(at)),
        Committed::Refused(guard) => match keys::parse(guard.key()) {
            Some(KeyKind::Leadership) => BatchResult::Deposed,
            Some(
                KeyKind::Flow(flow) | KeyKind::Assignment(flow) | KeyKind::StopRecord(flow) | KeyKind::Order(_, flow),
            ) => BatchResult::Refused { by: Some(flow) },
            Some(
                KeyKind::Node(_)
                | KeyKind::Cordon(_)
                | KeyKind::Cluster
                | KeyKind::Catalog(_)
                | KeyKind::Sync(_)
                | KeyKind::Sealing
                | KeyKind::Holds
                | KeyKind::Revocations
                | KeyKind::Gateway(_),
            )
            | None => BatchResult::Refused { by: None },
        },
        Committed::Unavailable(_) => BatchResult::Unavailable,
        Committed::Unknown(_) => BatchResult::Unknown,
    }
}
