//! The writes that prepare a store for use after it was restored from a backup.
//!
//! Decisions made after the backup was taken are lost, but nodes may still be acting on them. For example, a holder
//! that the backup does not know about may be writing. The backup's assignments and stop records (the confirmations
//! that flows have stopped) are therefore not trusted. Every flow is treated as having lost its holder, and every stop
//! is carried out again.
//!
//! Each flow's store entry is also rewritten, to give it a new revision. A server that has not seen the restore yet may
//! still have a stop record for the old revision, and must not use it to confirm a stop. If a user asked to move a flow
//! and the move has already happened, the rewrite does not trigger it again.

use std::collections::BTreeMap;

use tenure_control::store_entry::{Assignment, ClusterRecord, FencedBefore, Flow, Phase, Purpose, Why};
use tenure_document::{
    id::{FlowId, NodeName, Revision, SessionId},
    token::Token,
};
use tenure_store::{Entry, Guard, Snapshot, Txn};

use super::{KeyKind, Undecodable, core_revision, decode, encode, join, keys};

/// Returns the transactions that prepare a restored store. They must be committed in order, before any node connects.
///
/// `all` is the entire contents of the store, and `clock` is the wall clock in Unix seconds.
///
/// New fencing tokens must be higher than every token ever issued. The transactions therefore raise the lineage, which
/// is the first component of a token. The new lineage is `clock` or the old lineage plus one, whichever is higher.
///
/// # Errors
/// A store entry cannot be decoded.
pub fn prepare_restored_store(all: &Snapshot, clock: u64) -> Result<Vec<Txn>, Undecodable> {
    let assigned_generation: BTreeMap<FlowId, Revision> =
        all.entries.iter().filter_map(|entry| assigned_generation(entry).transpose()).collect::<Result<_, _>>()?;
    let mut parts = Vec::new();
    for entry in &all.entries {
        let part = match keys::parse(&entry.key) {
            Some(KeyKind::Cluster) => Some(next_lineage(entry, clock)?),
            Some(KeyKind::Assignment(_)) => Some(lost(entry)?),
            Some(KeyKind::Flow(flow)) => Some(rewrite_flow(entry, &flow, assigned_generation.get(&flow).copied())?),
            Some(KeyKind::Order(..) | KeyKind::StopRecord(_)) => Some(Txn::new().delete(entry.key.clone())),
            Some(KeyKind::Node(_) | KeyKind::Gateway(_) | KeyKind::Cordon(_) | KeyKind::Leadership) | None => None,
            Some(KeyKind::Catalog(_) | KeyKind::Sync(_) | KeyKind::Sealing | KeyKind::Holds | KeyKind::Revocations) => {
                None
            }
        };
        parts.extend(part);
    }
    Ok(pack_commits(parts))
}

/// If the store entry is an assignment, returns the flow's ID and the flow revision that the assignment is based on.
fn assigned_generation(entry: &Entry) -> Result<Option<(FlowId, Revision)>, Undecodable> {
    let Some(KeyKind::Assignment(flow)) = keys::parse(&entry.key) else { return Ok(None) };
    let assignment: Assignment = decode(&entry.value)?;
    Ok(Some((flow, assignment.generation)))
}

fn next_lineage(cluster: &Entry, clock: u64) -> Result<Txn, Undecodable> {
    let before: ClusterRecord = decode(&cluster.value)?;
    let lineage = clock.max(before.lineage + 1);
    let next = ClusterRecord { lineage, ..before };
    Ok(Txn::new().guard(Guard::Unchanged(cluster.key.clone(), cluster.modified)).put(keys::CLUSTER, encode(&next)))
}

fn lost(entry: &Entry) -> Result<Txn, Undecodable> {
    let assignment: Assignment = decode(&entry.value)?;
    let txn = Txn::new().guard(Guard::Unchanged(entry.key.clone(), entry.modified));
    // The restore deletes all orders, so a second reader disconnects.
    Ok(txn.put(entry.key.clone(), encode(&assignment.lost().with_second(None))))
}

fn rewrite_flow(entry: &Entry, id: &FlowId, assigned_generation: Option<Revision>) -> Result<Txn, Undecodable> {
    let flow: Flow = decode(&entry.value)?;
    // Keep a request to move the flow only if the request is still pending. It is pending if the flow has no
    // assignment, or if the assignment was made for an older revision of the flow.
    let requested_node = flow
        .requested_node
        .filter(|_| assigned_generation.is_none_or(|generation| generation < core_revision(entry.modified)));
    let txn = if assigned_generation.is_some() { Txn::new() } else { placeholder_assignment(id) };
    let txn = txn.guard(Guard::Unchanged(entry.key.clone(), entry.modified));
    Ok(txn.put(entry.key.clone(), encode(&Flow { requested_node, ..flow })))
}

/// Creates a placeholder assignment, marked as released, for a flow that has no assignment in the backup. The flow may
/// have been assigned to a node after the backup was taken, and the placeholder represents that unknown holder.
fn placeholder_assignment(flow: &FlowId) -> Txn {
    let key = keys::assignment(flow);
    let nobody = Assignment {
        node: NodeName::new("nobody").expect("`nobody` is a valid node name"),
        session: SessionId(0),
        token: Token::first(0, 0),
        purpose: Purpose::Run,
        phase: Phase::Released,
        generation: Revision(0),
        why: Why::Released,
        fenced_before: FencedBefore::default(),
        unread_since: None,
        last_commit: None,
        connections: None,
        left_backlog: None,
        past: Vec::new(),
    };
    Txn::new().guard(Guard::Absent(key.clone())).put(key, encode(&nobody))
}

fn pack_commits(parts: Vec<Txn>) -> Vec<Txn> {
    let mut commits: Vec<Txn> = Vec::new();
    for part in parts {
        match commits.last_mut().filter(|last| last.has_room_for(&part)) {
            Some(last) => join(last, &part),
            None => commits.push(part),
        }
    }
    commits
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tenure_control::store_entry::{Connections, SecondReader};
    use tenure_store::{Committed, Store, memory::Memory};

    use super::*;

    fn commit(store: &Memory, txn: Txn) {
        assert!(matches!(store.commit(txn).now_or_never(), Some(Committed::Done(_))));
    }

    fn all(store: &Memory) -> Snapshot {
        store.read(vec!["".into()]).now_or_never().unwrap().unwrap()
    }

    fn flow(id: &FlowId, requested_node: Option<&NodeName>) -> Flow {
        let document = format!(
            r#"{{"id": "{id}", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {{"lines": {{}}}},
                "sink": {{"sqlite": {{"path": "x.db", "table": "t"}}}}}}"#
        );
        Flow { requested_node: requested_node.cloned(), ..Flow::new(serde_json::from_str(&document).unwrap()) }
    }

    fn put_flow(id: &FlowId, requested_node: Option<&NodeName>) -> Txn {
        Txn::new().put(keys::flow(id), encode(&flow(id, requested_node)))
    }

    fn restored(store: &Memory, clock: u64) {
        prepare_restored_store(&all(store), clock).unwrap().into_iter().for_each(|txn| commit(store, txn));
    }

    fn lineage_after(before: u64, clock: u64) -> u64 {
        let store = Memory::new();
        let cluster = ClusterRecord { id: "c".to_owned(), lineage: before, loss: None, began_sealed: true };
        commit(&store, Txn::new().put(keys::CLUSTER, encode(&cluster)));
        restored(&store, clock);
        let after: ClusterRecord = decode(&store.state().get(keys::CLUSTER).unwrap().value).unwrap();
        assert_eq!(after.id, "c");
        after.lineage
    }

    #[test]
    fn a_restore_raises_the_lineage_even_if_the_clock_is_behind() {
        assert_eq!([lineage_after(7, 100), lineage_after(7, 3), lineage_after(7, 7)], [100, 8, 8]);
    }

    #[test]
    fn a_restore_discards_all_holders_and_stop_records() {
        let store = Memory::new();
        let [held, stopped] = ["held", "stopped"].map(|id| FlowId::new(id).unwrap());
        let node = NodeName::new("n1").unwrap();
        let assignment = Assignment::first(node.clone(), SessionId(3), 1, Purpose::Run, Revision(2), Why::New);
        [&held, &stopped].into_iter().for_each(|id| commit(&store, put_flow(id, None)));
        commit(
            &store,
            Txn::new()
                .put(keys::assignment(&held), encode(&assignment))
                .put(keys::order(&node, &held), *b"an order")
                .put(keys::stop_record(&stopped), *b"a verdict"),
        );
        let before = store.revision();
        restored(&store, 9);
        let state = store.state();
        assert!([&held, &stopped].iter().all(|flow| state.get(&keys::flow(flow)).unwrap().modified > before));
        let now = |flow| decode::<Assignment>(&state.get(&keys::assignment(flow)).unwrap().value).unwrap();
        assert_eq!((now(&held).phase, now(&held).fenced_before.alone), (Phase::Released, false));
        assert_eq!((now(&stopped).phase, now(&stopped).fenced_before.alone), (Phase::Released, false));
        assert!(state.get(&keys::order(&node, &held)).is_none());
        assert!(state.get(&keys::stop_record(&stopped)).is_none());
        assert!(state.get(&keys::flow(&held)).is_some());
    }

    #[test]
    fn a_restore_removes_the_standby_from_an_assignment() {
        let (store, id) = (Memory::new(), FlowId::new("a").unwrap());
        let [holder, standby] = ["n1", "n2"].map(|node| NodeName::new(node).unwrap());
        let connections =
            Connections { second: Some(SecondReader::new(standby.clone(), SessionId(4))), ..Connections::default() };
        let first = Assignment::first(holder, SessionId(3), 1, Purpose::Run, Revision(2), Why::New);
        let assignment = Assignment { connections: Some(Box::new(connections)), ..first };
        commit(&store, crate::records::put_assignment(put_flow(&id, None), &id, None, &assignment, &flow(&id, None)));
        restored(&store, 9);
        let state = store.state();
        let after: Assignment = decode(&state.get(&keys::assignment(&id)).unwrap().value).unwrap();
        assert_eq!(after.second(), None);
        assert!(state.get(&keys::order(&standby, &id)).is_none());
    }

    #[test]
    fn a_restore_keeps_only_the_move_requests_that_are_still_pending() {
        let store = Memory::new();
        let [made, requested, new] = ["made", "asked", "new"].map(|id| FlowId::new(id).unwrap());
        let node = NodeName::new("n2").unwrap();
        let ids = [&made, &requested, &new];
        ids.into_iter().for_each(|id| commit(&store, put_flow(id, Some(&node))));
        let written = |id: &FlowId| core_revision(store.state().get(&keys::flow(id)).unwrap().modified);
        let heeds =
            |generation| Assignment::first(node.clone(), SessionId(3), 1, Purpose::Run, generation, Why::Requested);
        let put = |txn: Txn, id, generation| txn.put(keys::assignment(id), encode(&heeds(generation)));
        commit(&store, put(put(Txn::new(), &made, written(&made)), &requested, Revision(written(&requested).0 - 1)));
        restored(&store, 9);
        let state = store.state();
        let requested_node =
            |id: &FlowId| decode::<Flow>(&state.get(&keys::flow(id)).unwrap().value).unwrap().requested_node;
        assert_eq!(ids.map(requested_node), [None, Some(node.clone()), Some(node.clone())]);
        // The restore leaves the flow's other fields unchanged.
        assert_eq!(
            decode::<Flow>(&state.get(&keys::flow(&requested)).unwrap().value),
            Ok(flow(&requested, Some(&node)))
        );
    }

    #[test]
    fn a_large_store_is_restored_in_many_commits() {
        let store = Memory::new();
        let flows: Vec<FlowId> = (0..500).map(|n| FlowId::new(&format!("f{n}")).unwrap()).collect();
        for some in flows.chunks(100) {
            commit(&store, some.iter().fold(Txn::new(), |txn, id| txn.put(keys::flow(id), encode(&flow(id, None)))));
        }
        restored(&store, 9);
        assert!(flows.iter().all(|flow| store.state().get(&keys::assignment(flow)).is_some()));
    }
}
