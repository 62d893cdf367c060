//! Keeps the nodes' inboxes in step with a flow's assignment. A node uses the revision of its order to guard its own
//! writes to the assignment, so every write of an assignment must also write all of its orders.

use tenure_control::store_entry::{Assignment, Flow, InboxOrder};
use tenure_document::id::{FlowId, NodeName};
use tenure_store::Txn;

use super::{encode, keys};

/// Replaces the assignment `before` with `after`. Writes the orders of the holder, if the assignment is active, and of
/// the second reader. Deletes the orders of the other nodes that `before` names.
pub(crate) fn put_assignment(
    txn: Txn,
    id: &FlowId,
    before: Option<&Assignment>,
    after: &Assignment,
    flow: &Flow,
) -> Txn {
    let order = InboxOrder { assignment: after.clone(), flow: flow.clone() };
    let txn = txn.put(keys::assignment(id), encode(after));
    let txn = recipients(after).fold(txn, |txn, node| txn.put(keys::order(node, id), encode(&order)));
    delete_former_orders(txn, id, before, after)
}

/// Deletes the orders of the nodes that `before` names, unless `after` has an order for them.
pub(super) fn delete_former_orders(txn: Txn, id: &FlowId, before: Option<&Assignment>, after: &Assignment) -> Txn {
    let Some(before) = before else { return txn };
    let nodes = std::iter::once(&before.node).chain(before.second().map(|second| &second.node));
    let former = nodes.filter(|node| recipients(after).all(|recipient| recipient != *node));
    former.fold(txn, |txn, node| txn.delete(keys::order(node, id)))
}

/// Returns the nodes that have an order for this assignment.
fn recipients(assignment: &Assignment) -> impl Iterator<Item = &NodeName> {
    let holder = assignment.is_active().then_some(&assignment.node);
    holder.into_iter().chain(assignment.second().map(|second| &second.node))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tenure_control::store_entry::{Purpose, SecondReader, Why};
    use tenure_document::id::{Revision, SessionId};
    use tenure_store::{Committed, Store, memory::Memory};

    use super::*;
    use crate::records::decode;

    #[test]
    fn an_assignment_is_copied_only_to_the_inboxes_of_the_holder_and_the_standby() {
        let document = r#"{"id": "a", "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}},
            "sink": {"sqlite": {"path": "x.db", "table": "t"}}, "continuity": {"mode": "standby"}}"#;
        let (id, flow) = (FlowId::new("a").unwrap(), Flow::new(serde_json::from_str(document).unwrap()));
        let name = |node: &str| NodeName::new(node).unwrap();
        let held = |holder: &str, second: Option<&str>| {
            let first = Assignment::first(name(holder), SessionId(1), 1, Purpose::Run, Revision(1), Why::New);
            first.for_flow(&flow).with_second(second.map(|node| SecondReader::new(name(node), SessionId(1))))
        };
        let steps = [
            (held("n1", None), "n1"),
            (held("n1", Some("n2")), "n1 n2"),
            (held("n1", Some("n3")), "n1 n3"),
            (held("n1", Some("n3")).lost(), "n3"),
            (held("n3", None), "n3"),
            (held("n3", Some("n4")), "n3 n4"),
            (held("n1", Some("n2")), "n1 n2"),
            (held("n1", None).lost(), ""),
        ];
        let (store, mut before) = (Memory::new(), None);
        for (after, expected) in &steps {
            let txn = put_assignment(Txn::new(), &id, before, after, &flow);
            assert!(matches!(store.commit(txn).now_or_never(), Some(Committed::Done(_))), "{after}");
            let (state, mut nodes) = (store.state(), Vec::new());
            for node in ["n1", "n2", "n3", "n4"] {
                let Some(order) = state.get(&keys::order(&name(node), &id)) else { continue };
                assert_eq!(order.modified, state.get(&keys::assignment(&id)).unwrap().modified);
                assert_eq!(decode::<InboxOrder>(&order.value).unwrap().assignment, *after);
                nodes.push(node);
            }
            assert_eq!(nodes.join(" "), *expected, "{after}");
            before = Some(after);
        }
    }
}
