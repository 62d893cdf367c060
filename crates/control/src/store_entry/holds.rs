//! Holds, which keep a customer suspended. A flow that gets the labels of a hold is suspended in the same commit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    Desired, Flow,
    history::{FlowAction, Stamp},
};

/// Maximum number of holds. All of them share one store entry.
pub const MAX_HOLDS: usize = 256;
/// Maximum total size of the keys and values of one hold's labels.
pub const MAX_HOLD_LABEL_BYTES: usize = 512;

/// A request to suspend every flow that gets certain labels.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hold {
    /// The labels that a flow must all have.
    pub labels: BTreeMap<String, String>,
    /// When the hold was placed, by whom, and why.
    pub stamp: Stamp,
}

impl Hold {
    /// True if the hold applies to a flow with these labels.
    pub fn covers(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// The cluster's holds, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Holds {
    /// The holds. No two have the same labels.
    pub holds: Vec<Hold>,
}

impl Holds {
    /// Adds a hold, unless one with the same labels exists. Returns true if it was added.
    pub fn add(&mut self, hold: Hold) -> bool {
        let is_new = self.holds.iter().all(|it| it.labels != hold.labels);
        self.holds.extend(is_new.then_some(hold));
        is_new
    }

    /// Returns the record to store in place of `new`. `old` is the flow's stored record, if it has one.
    ///
    /// A flow that a hold already covers is left alone, because a user may have resumed it by its ID.
    pub fn apply(&self, old: Option<&Flow>, new: Flow, now_ms: i64) -> Flow {
        let is_newly_covered = |hold: &&Hold| {
            hold.covers(&new.document.labels) && !old.is_some_and(|old| hold.covers(&old.document.labels))
        };
        match self.holds.iter().find(is_newly_covered).filter(|_| new.desired == Desired::Run) {
            Some(hold) => Flow { desired: Desired::Suspended, ..new }
                .with_action(FlowAction::Hold, Stamp { at_ms: now_ms, ..hold.stamp.clone() }),
            None => new,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn flow(customer: &str) -> Flow {
        let document = json!({
            "id": "a", "labels": { "customer": customer, "zone": "eu" }, "source": { "tcp": { "address": "h:1" } },
            "codec": { "lines": {} }, "sink": { "stdout": {} },
        });
        Flow::new(serde_json::from_value(document).unwrap())
    }

    #[test]
    fn a_hold_suspends_only_the_flows_that_newly_get_its_labels() {
        let stamp = Stamp { at_ms: 1, by: Some("ann".to_owned()), note: Some("unpaid".to_owned()) };
        let hold = Hold { labels: [("customer".to_owned(), "acme".to_owned())].into(), stamp: stamp.clone() };
        let mut holds = Holds::default();
        assert!(holds.add(hold.clone()) && !holds.add(hold));

        let created = holds.apply(None, flow("acme"), 9);
        assert_eq!((created.desired, &created.actions()[0].stamp), (Desired::Suspended, &Stamp { at_ms: 9, ..stamp }));
        assert_eq!(holds.apply(Some(&flow("other")), flow("acme"), 9), created);
        assert_eq!(holds.apply(Some(&flow("acme")), flow("acme"), 9), flow("acme"));
        assert_eq!(holds.apply(None, flow("other"), 9), flow("other"));
        let terminated = Flow { desired: Desired::Terminated, ..flow("acme") };
        assert_eq!(holds.apply(Some(&flow("other")), terminated.clone(), 9), terminated);
    }
}
