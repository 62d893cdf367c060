//! Remembers the [`Needs`] of a node's failing flows. During an outage of a shared database, every flow is failing in
//! every round of checks, and hashing all of their documents each time would keep a processor busy.

use std::{collections::BTreeMap, sync::Arc};

use tenure_document::{flow::Document, id::FlowId};

use super::{Needs, largest_groups_first};
use crate::store_entry::InboxOrder;

/// The needs of the flows that were failing in the previous round, each with the order that it was computed from.
#[derive(Debug, Default)]
pub struct FailingFlows(BTreeMap<FlowId, (Arc<InboxOrder>, Needs)>);

impl FailingFlows {
    /// Returns the same as [`representatives`](super::representatives) does for the documents of `orders`, but hashes
    /// only those that were not passed to the previous call.
    pub fn representatives<'o>(&mut self, orders: &'o [Arc<InboxOrder>]) -> Vec<(Needs, &'o Document)> {
        let needs_of = |order: &'o Arc<InboxOrder>| {
            let document: &Document = &order.flow.document;
            let known = self.0.get(&document.id).filter(|(known, _)| Arc::ptr_eq(known, order));
            (known.map_or_else(|| Needs::of(document), |(_, needs)| *needs), document)
        };
        let flows: Vec<(Needs, &Document)> = orders.iter().map(needs_of).collect();
        let entries = flows.iter().zip(orders).map(|((needs, it), order)| (it.id.clone(), (Arc::clone(order), *needs)));
        self.0 = entries.collect();
        largest_groups_first(flows.into_iter())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tenure_document::id::{NodeName, Revision, SessionId};

    use super::*;
    use crate::{
        fitness::{CheckKind, representatives},
        store_entry::{Assignment, Flow, Purpose, Why},
    };

    fn order(flow: u8, database: u8) -> Arc<InboxOrder> {
        let document = serde_json::json!({
            "id": format!("f{flow}"), "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}},
            "sink": {"sqlite": {"path": format!("{database}.db"), "table": "t"}},
        });
        let node = NodeName::new("n1").unwrap();
        let assignment = Assignment::first(node, SessionId(1), 1, Purpose::Run, Revision(1), Why::New);
        Arc::new(InboxOrder { assignment, flow: Flow::new(serde_json::from_value(document).unwrap()) })
    }

    proptest! {
        #[test]
        fn caching_does_not_change_which_flows_are_chosen_for_health_checks(
            changes in proptest::collection::vec((0..5u8, proptest::option::of(0..3u8)), 0..30),
        ) {
            let (mut failing, mut orders) = (FailingFlows::default(), BTreeMap::new());
            for (flow, database) in changes {
                orders.remove(&flow);
                orders.extend(database.map(|database| (flow, order(flow, database))));
                let orders = Vec::from_iter(orders.values().cloned());
                let documents = orders.iter().map(|order| -> &Document { &order.flow.document });
                prop_assert_eq!(failing.representatives(&orders), representatives(CheckKind::Resources, documents));
            }
        }
    }
}
