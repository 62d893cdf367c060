//! Tracks which flows have changed, so that a client that polls ten thousand flows can fetch only the few that differ.

use std::collections::{BTreeMap, HashMap, VecDeque};

use tenure_document::id::FlowId;

/// Maximum number of deleted flows to remember.
const MAX_DELETED_FLOWS: usize = 4096;

/// The sequence number of the latest change to each flow.
#[derive(Debug, Default)]
pub struct Changes {
    latest: u64,
    flows: HashMap<FlowId, u64>,
    /// The entries of `flows`, ordered by sequence number.
    by_number: BTreeMap<u64, FlowId>,
    gone: VecDeque<(u64, FlowId)>,
    /// The oldest sequence number from which changes are known. A client with an older number must fetch all flows.
    oldest_known: u64,
}

/// The flows that have changed since a given sequence number.
#[derive(PartialEq, Eq, Debug)]
pub struct Changed<'a> {
    /// The flows that were created or changed, in no particular order.
    pub flows: Vec<&'a FlowId>,
    /// The flows that were deleted.
    pub gone: Vec<&'a FlowId>,
}

impl Changes {
    /// Returns the sequence number of the latest change. A client passes it to `since` on its next poll.
    pub fn latest(&self) -> u64 {
        self.latest
    }

    /// Records that a flow has changed.
    pub fn changed(&mut self, flow: &FlowId) {
        self.latest += 1;
        let earlier = self.flows.insert(flow.clone(), self.latest).and_then(|number| self.by_number.remove(&number));
        self.by_number.insert(self.latest, earlier.unwrap_or_else(|| flow.clone()));
    }

    /// Records that a flow was deleted.
    pub fn removed(&mut self, flow: &FlowId) {
        if let Some(number) = self.flows.remove(flow) {
            self.by_number.remove(&number);
        }
        self.latest += 1;
        if self.gone.len() == MAX_DELETED_FLOWS {
            self.oldest_known = self.gone.pop_front().map_or(self.oldest_known, |(number, _)| number);
        }
        self.gone.push_back((self.latest, flow.clone()));
    }

    /// Records that any flow may have changed. Every client must then fetch all flows on its next poll.
    pub fn all(&mut self) {
        self.latest += 1;
        *self = Changes { latest: self.latest, oldest_known: self.latest, ..Changes::default() };
    }

    /// Returns the changes after sequence number `number`, or `None` if the number is too old or was never issued.
    pub fn since(&self, number: u64) -> Option<Changed<'_>> {
        if !(self.oldest_known..=self.latest).contains(&number) {
            return None;
        }
        let flows = self.by_number.range(number + 1..).map(|(_, id)| id);
        let from = self.gone.partition_point(|(removed, _)| *removed <= number);
        // A flow that was deleted and then created again counts as changed, not deleted.
        let gone = self.gone.range(from..).map(|(_, id)| id).filter(|id| !self.flows.contains_key(*id));
        Some(Changed { flows: flows.collect(), gone: gone.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> FlowId {
        FlowId::new(name).unwrap()
    }

    fn since(changes: &Changes, number: u64) -> Option<(Vec<String>, Vec<String>)> {
        let names = |ids: Vec<&FlowId>| {
            let mut names: Vec<String> = ids.into_iter().map(FlowId::to_string).collect();
            names.sort();
            names
        };
        changes.since(number).map(|changed| (names(changed.flows), names(changed.gone)))
    }

    fn names(all: &[&str]) -> Vec<String> {
        all.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_poll_returns_only_the_flows_that_changed_or_were_removed_since_the_last_poll() {
        let mut changes = Changes::default();
        ["a", "b"].iter().for_each(|name| changes.changed(&id(name)));
        let last_poll = changes.latest();
        assert_eq!(since(&changes, last_poll), Some((names(&[]), names(&[]))));
        changes.changed(&id("a"));
        changes.removed(&id("b"));
        assert_eq!(since(&changes, last_poll), Some((names(&["a"]), names(&["b"]))));
    }

    #[test]
    fn a_deleted_and_recreated_flow_is_reported_as_changed_not_removed() {
        let mut changes = Changes::default();
        changes.changed(&id("a"));
        let last_poll = changes.latest();
        changes.removed(&id("a"));
        changes.changed(&id("a"));
        assert_eq!(since(&changes, last_poll), Some((names(&["a"]), names(&[]))));
    }

    #[test]
    fn a_client_must_list_all_flows_again_if_its_cursor_is_too_old_or_unknown() {
        let mut changes = Changes::default();
        changes.changed(&id("a"));
        assert_eq!(since(&changes, 9), None, "a sequence number from another server");
        changes.all();
        assert_eq!(since(&changes, 1), None);
        let last_poll = changes.latest();
        for n in 0..=MAX_DELETED_FLOWS {
            let flow = id(&format!("f{n}"));
            changes.changed(&flow);
            changes.removed(&flow);
        }
        assert_eq!(since(&changes, last_poll), None);
        assert!(since(&changes, changes.latest()).is_some());
    }
}
