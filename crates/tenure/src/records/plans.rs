//! What the coordinator writes, as transactions: guarded by its office and by every fact that a
//! write stands on.

use tenure_core::{
    cluster_state::CoordinatorRecord,
    coordinator::{BatchResult, Office, Precondition, RecordChange, Write},
    id::{FlowId, NodeName, SessionId},
    record::InboxOrder,
};
use tenure_store::{Committed, Guard, LeaseId, Revision, Txn};

use super::{KeyKind, core_revision, encode, join, keys, store_revision};

/// Asks for a vacant office, for as long as the session's lease lives.
pub fn campaign(me: &NodeName, session: SessionId, lease: LeaseId) -> Txn {
    Txn::new()
        .guard(Guard::Absent(keys::OFFICE.into()))
        .guard(Guard::CreatedAt(keys::node(me), Revision(session.0)))
        .put_leased(keys::OFFICE, encode(&CoordinatorRecord { node: me.clone(), session }), lease)
}

/// Gives the office up.
pub fn resign(office: &Office) -> Txn {
    Txn::new().guard(in_office(office)).delete(keys::OFFICE)
}

pub(super) fn in_office(office: &Office) -> Guard {
    Guard::CreatedAt(keys::OFFICE.into(), store_revision(office.created()))
}

/// These writes as commits, to be made in this order: one, unless their documents are so large that
/// they do not fit into one. A plan is sound in any prefix, so cutting it changes nothing.
pub fn commits(office: &Office, writes: &[Write]) -> Vec<Txn> {
    let mut commits = vec![Txn::new().guard(in_office(office))];
    for write in writes {
        let txn = one(write);
        match commits.last_mut().filter(|last| last.has_room_for(&txn)) {
            Some(last) => join(last, &txn),
            None => {
                let mut next = Txn::new().guard(in_office(office));
                join(&mut next, &txn);
                commits.push(next);
            }
        }
    }
    commits
}

fn one(write: &Write) -> Txn {
    let grounds = write.preconditions.iter().fold(Txn::new(), |txn, ground| txn.guard(guard(&write.flow, ground)));
    put(grounds, write)
}

fn guard(flow: &FlowId, ground: &Precondition) -> Guard {
    match ground {
        Precondition::FlowAt(at) => Guard::Unchanged(keys::flow(flow), store_revision(*at)),
        Precondition::AssignmentAt(at) => Guard::Unchanged(keys::assignment(flow), store_revision(*at)),
        Precondition::NoAssignment => Guard::Absent(keys::assignment(flow)),
        Precondition::Live(node, session) => Guard::CreatedAt(keys::node(node), Revision(session.0)),
        Precondition::Over(node, session) => Guard::NotCreatedAt(keys::node(node), Revision(session.0)),
    }
}

fn put(txn: Txn, write: &Write) -> Txn {
    let id = &write.flow;
    match &write.change {
        RecordChange::Assign { assignment, flow, former } => {
            let order = InboxOrder { assignment: assignment.clone(), flow: (**flow).clone() };
            let txn = txn
                .put(keys::assignment(id), encode(assignment))
                .put(keys::order(&assignment.node, id), encode(&order));
            match former {
                Some(former) if *former != assignment.node => txn.delete(keys::order(former, id)),
                Some(_) | None => txn,
            }
        }
        RecordChange::Judge { verdict, released } => {
            let txn = txn.put(keys::verdict(id), encode(verdict));
            match released {
                Some(released) => {
                    txn.put(keys::assignment(id), encode(released)).delete(keys::order(&released.node, id))
                }
                None => txn,
            }
        }
        // The verdict stays, as the assignment does: a request that waits for the flow to be gone reads there
        // whether a sink's word was insisted on.
        RecordChange::Forget => txn.delete(keys::flow(id)).delete(keys::checkpoint(id)),
    }
}

/// How a commit ended, in the coordinator's words.
pub fn answer(committed: Committed) -> BatchResult {
    match committed {
        Committed::Done(at) => BatchResult::Done(core_revision(at)),
        Committed::Refused(guard) => match keys::parse(guard.key()) {
            Some(KeyKind::Office) => BatchResult::Deposed,
            Some(
                KeyKind::Flow(flow) | KeyKind::Assignment(flow) | KeyKind::Verdict(flow) | KeyKind::Order(_, flow),
            ) => BatchResult::Refused { by: Some(flow) },
            Some(
                KeyKind::Node(_)
                | KeyKind::Cordon(_)
                | KeyKind::Cluster
                | KeyKind::Catalog(_)
                | KeyKind::Sync(_)
                | KeyKind::Sealing,
            )
            | None => BatchResult::Refused { by: None },
        },
        Committed::Unavailable(_) => BatchResult::Unavailable,
        Committed::Unknown(_) => BatchResult::Unknown,
    }
}
