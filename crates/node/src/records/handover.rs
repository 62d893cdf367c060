//! Transactions made by a flow's holder: handing the flow over, releasing it, and recording that it has stopped.

use std::num::NonZeroU32;

use tenure_control::store_entry::{Assignment, FencedBefore, Flow, InboxOrder, Outcome, Phase, Purpose, StopRecord};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName, Revision, SessionId},
    token::Token,
};
use tenure_flow_rules::{checkpoint::Checkpoint, gap::SinkTime};
use tenure_store::{Guard, Key, Txn};

use super::{as_seen, encode, keys, put_assignment, store_revision};

/// Starts a transaction for a write by a flow's holder. The transaction commits only if the holder's session is still
/// live and the flow's assignment has not changed.
///
/// `order` is the revision of the [`InboxOrder`], the store entry that instructed the node to run the flow. That entry
/// is written in the same commit as the assignment, so `order` is also the assignment's revision.
fn holder_txn(flow: &FlowId, node: &NodeName, session: SessionId, order: Revision) -> Txn {
    Txn::new()
        .guard(Guard::Unchanged(keys::assignment(flow), store_revision(order)))
        .guard(Guard::CreatedAt(keys::node(node), tenure_store::Revision(session.0)))
}

/// Hands the flow over to the target node named in `order`, in a single commit. The target gets a fencing token with
/// the next epoch. Returns `None` if `order` does not name a target node.
pub fn hand_over(
    flow: &FlowId,
    order: &InboxOrder,
    revision: Revision,
    fenced_before: FencedBefore,
    unread_since: Option<SinkTime>,
) -> Option<Txn> {
    let mine = order.assignment.released(fenced_before);
    let Phase::Leaving { to, to_session, why } = &order.assignment.phase else { return None };
    let mut next = mine.next(to.clone(), *to_session, mine.token.lineage, Purpose::Run, mine.generation, why.clone());
    next.unread_since = unread_since;
    // Without a second, the coverage is the one with which this holder has received the flow.
    if let Some((next, mine)) =
        next.connections.as_mut().zip(mine.connections.as_ref().filter(|it| it.second.is_some()))
    {
        next.coverage = mine.coverage;
    }
    let txn = holder_txn(flow, &mine.node, mine.session, revision)
        .guard(Guard::CreatedAt(keys::node(to), tenure_store::Revision(to_session.0)));
    Some(put_assignment(txn, flow, Some(&order.assignment), &next, &order.flow))
}

/// Returns the store key of the node that the flow is being handed over to. If that node's session has ended, the
/// handover transaction fails its guard on this key.
pub fn target_key(order: &InboxOrder) -> Option<Key> {
    match &order.assignment.phase {
        Phase::Leaving { to, .. } => Some(keys::node(to)),
        Phase::Held | Phase::Stopping | Phase::Released => None,
    }
}

/// Gives up this node's assignment of the flow. Also stores `fenced_before`, which states which earlier writers can no
/// longer write to the sink.
pub fn release(flow: &FlowId, order: &InboxOrder, revision: Revision, fenced_before: FencedBefore) -> Txn {
    let mine = &order.assignment;
    update_assignment(flow, (&mine.node, mine.session), order, revision, &mine.released(fenced_before))
}

/// Replaces the assignment in `order`. `writer` is the node that has the order, which is the holder or the second.
pub fn update_assignment(
    flow: &FlowId,
    (writer, session): (&NodeName, SessionId),
    order: &InboxOrder,
    revision: Revision,
    new: &Assignment,
) -> Txn {
    put_assignment(holder_txn(flow, writer, session, revision), flow, Some(&order.assignment), new, &order.flow)
}

/// What a flow had not stored when it reached the end of its feed.
#[derive(Clone, Default)]
pub struct Leftovers {
    rejected: Option<NonZeroU32>,
    unread_page: Option<Reason>,
}

impl Leftovers {
    /// Returns `None` if nothing was left.
    pub fn new(rejected: Option<NonZeroU32>, unread_page: Option<Reason>) -> Option<Leftovers> {
        (rejected.is_some() || unread_page.is_some()).then_some(Leftovers { rejected, unread_page })
    }
}

/// Terminates the flow because its feed is complete. The transaction commits only if the stored flow is still at the
/// revision that the holder was running.
pub fn complete(flow: &FlowId, order: &InboxOrder, revision: Revision, left: Leftovers) -> Txn {
    let page = left.unread_page.map(|page| (page.code, format!("only the first page was stored: {}", page.detail)));
    let ended = match page {
        Some((Code::NextPageLikely, detail)) => {
            Flow { left_unread: Some(Box::new(Reason::new(Code::Completed, detail))), ..order.flow.completed() }
        }
        Some((_, detail)) => order.flow.ended_incomplete(Reason::new(Code::Incomplete, detail)),
        None => order.flow.completed(),
    };
    replace_flow(flow, order, revision, &Flow { left_rejected: left.rejected, ..ended })
}

/// Turns the removal of a flow into a termination, under the same condition as [`complete`].
pub fn cancel_removal(flow: &FlowId, order: &InboxOrder, revision: Revision) -> Txn {
    replace_flow(flow, order, revision, &Flow { forget: false, ..order.flow.clone() })
}

fn replace_flow(flow: &FlowId, order: &InboxOrder, revision: Revision, new: &Flow) -> Txn {
    let mine = &order.assignment;
    holder_txn(flow, &mine.node, mine.session, revision)
        .guard(as_seen(keys::flow(flow), Some(mine.generation)))
        .put(keys::flow(flow), encode(&new.marked()))
}

/// Writes a flow's checkpoint, provided that the stored checkpoint is still at revision `seen`.
pub fn checkpoint(flow: &FlowId, seen: Option<Revision>, checkpoint: &Checkpoint) -> Txn {
    Txn::new().guard(as_seen(keys::checkpoint(flow), seen)).put(keys::checkpoint(flow), encode(checkpoint))
}

/// Updates the flow's assignment with `fenced_before`, which states which earlier writers can no longer write to the
/// sink.
pub fn put_fenced_before(flow: &FlowId, order: &InboxOrder, revision: Revision, fenced_before: FencedBefore) -> Txn {
    let mine = &order.assignment;
    update_assignment(flow, (&mine.node, mine.session), order, revision, &Assignment { fenced_before, ..mine.clone() })
}

/// Releases the flow and records in the store that it has stopped. If `forced` is false, the fence has already been
/// raised, so the sink rejects writes with a fencing token at or below `token`.
pub fn record_stop(
    flow: &FlowId,
    order: &InboxOrder,
    revision: Revision,
    outcome: Outcome,
    token: Token,
    forced: bool,
) -> Txn {
    let stop_record = StopRecord { outcome, generation: order.assignment.generation, token, forced };
    let mine = &order.assignment;
    // A normal stop has raised the fence in the flow's current sink and in all its former sinks, so they all reject
    // earlier holders. A forced stop does not guarantee this.
    let fenced_before =
        if forced { mine.lost().fenced_before } else { FencedBefore { before: mine.generation, alone: true } };
    let released = mine.released(fenced_before).for_stop_record();
    update_assignment(flow, (&mine.node, mine.session), order, revision, &released)
        .put(keys::stop_record(flow), encode(&stop_record))
}
