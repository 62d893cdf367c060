//! Checks that each transaction keeps the orders in the nodes' inboxes consistent with the assignments.

use std::collections::{BTreeMap, BTreeSet};

use tenure_control::store_entry::{Assignment, InboxOrder};
use tenure_document::id::{FlowId, NodeName};
use tenure_node::records::{KeyKind, decode, keys};
use tenure_store::{Op, Snapshot, Txn};

use crate::invariant::Violation;

/// What a transaction writes for one flow.
#[derive(Default)]
struct Writes {
    assignment: Option<Assignment>,
    /// The assignment in each order that is written.
    orders: BTreeMap<NodeName, Assignment>,
    deleted_orders: BTreeSet<NodeName>,
}

/// Checks one transaction. `before` contains the entries that the transaction has replaced.
pub(super) fn check(txn: &Txn, before: &Snapshot) -> Result<(), Violation> {
    let mut flows: BTreeMap<FlowId, Writes> = BTreeMap::new();
    for op in &txn.ops {
        let (Op::Put(key, ..) | Op::Delete(key)) = op;
        match (keys::parse(key), op) {
            (Some(KeyKind::Assignment(flow)), Op::Put(_, value, _)) => {
                flows.entry(flow).or_default().assignment = decode(value).ok();
            }
            (Some(KeyKind::Order(node, flow)), Op::Put(_, value, _)) => {
                let order: InboxOrder = decode(value).expect("an order can be decoded");
                flows.entry(flow).or_default().orders.insert(node, order.assignment);
            }
            (Some(KeyKind::Order(node, flow)), Op::Delete(_)) => {
                flows.entry(flow).or_default().deleted_orders.insert(node);
            }
            _ => (),
        }
    }
    for (flow, writes) in flows {
        let key = keys::assignment(&flow);
        let previous = before.entries.iter().find(|entry| entry.key == key).and_then(|it| decode(&it.value).ok());
        if let Some(mismatch) = writes.mismatch(previous.as_ref()) {
            return Err(Violation { rule: "orders_match_assignments", detail: format!("{flow}: {mismatch}") });
        }
    }
    Ok(())
}

impl Writes {
    fn mismatch(&self, previous: Option<&Assignment>) -> Option<String> {
        let Some(assignment) = &self.assignment else {
            return Some("an order has changed without the assignment".to_owned());
        };
        let (expected, written) = (recipients(assignment), BTreeSet::from_iter(self.orders.keys()));
        if written != expected {
            return Some(format!("{written:?} get an order for the assignment {assignment}"));
        }
        if let Some((node, _)) = self.orders.iter().find(|(_, copy)| *copy != assignment) {
            return Some(format!("the order of {node} differs from the assignment {assignment}"));
        }
        let mut former = previous.into_iter().flat_map(recipients);
        let kept = former.find(|node| !expected.contains(*node) && !self.deleted_orders.contains(*node))?;
        Some(format!("{kept} keeps its order, although the assignment is now {assignment}"))
    }
}

/// Returns the nodes that must have an order.
fn recipients(assignment: &Assignment) -> BTreeSet<&NodeName> {
    let holder = assignment.is_active().then_some(&assignment.node);
    holder.into_iter().chain(assignment.second().map(|second| &second.node)).collect()
}
