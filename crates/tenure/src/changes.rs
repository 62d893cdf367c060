//! Which flows have changed since somebody looked last, so that a page of ten thousand asks for a few.

use std::collections::{HashMap, VecDeque};

use tenure_core::id::FlowId;

/// How many flows that are gone are remembered.
const GONE_KEPT: usize = 4096;

/// The latest change of each flow, numbered.
#[derive(Debug, Default)]
pub struct Changes {
    latest: u64,
    flows: HashMap<FlowId, u64>,
    gone: VecDeque<(u64, FlowId)>,
    /// A reader that looked before this has to look at everything.
    forgotten: u64,
}

/// What has changed since somebody looked.
#[derive(PartialEq, Eq, Debug)]
pub struct Changed<'a> {
    /// In no order.
    pub flows: Vec<&'a FlowId>,
    /// Those that are no more.
    pub gone: Vec<&'a FlowId>,
}

impl Changes {
    /// The number of the latest change: a reader that looks now has seen it.
    pub fn latest(&self) -> u64 {
        self.latest
    }

    /// Notes that something about a flow is different.
    pub fn changed(&mut self, flow: &FlowId) {
        self.latest += 1;
        match self.flows.get_mut(flow) {
            Some(number) => *number = self.latest,
            None => drop(self.flows.insert(flow.clone(), self.latest)),
        }
    }

    /// Notes that a flow is no more.
    pub fn removed(&mut self, flow: &FlowId) {
        self.flows.remove(flow);
        self.latest += 1;
        if self.gone.len() == GONE_KEPT {
            self.forgotten = self.gone.pop_front().map_or(self.forgotten, |(number, _)| number);
        }
        self.gone.push_back((self.latest, flow.clone()));
    }

    /// Notes that anything may be different.
    pub fn all(&mut self) {
        self.latest += 1;
        *self = Changes { latest: self.latest, forgotten: self.latest, ..Changes::default() };
    }

    /// What has changed since that number; none if too much was forgotten, or if the number is not of these.
    pub fn since(&self, number: u64) -> Option<Changed<'_>> {
        if !(self.forgotten..=self.latest).contains(&number) {
            return None;
        }
        let flows = self.flows.iter().filter(|(_, changed)| **changed > number).map(|(id, _)| id);
        let from = self.gone.partition_point(|(removed, _)| *removed <= number);
        // One that was made anew is there.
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
    fn a_reader_that_looked_gets_what_changed_since_and_nothing_at_rest() {
        let mut changes = Changes::default();
        ["a", "b"].iter().for_each(|name| changes.changed(&id(name)));
        let looked = changes.latest();
        assert_eq!(since(&changes, looked), Some((names(&[]), names(&[]))));
        changes.changed(&id("a"));
        changes.removed(&id("b"));
        assert_eq!(since(&changes, looked), Some((names(&["a"]), names(&["b"]))));
    }

    #[test]
    fn a_flow_that_was_made_anew_is_not_gone() {
        let mut changes = Changes::default();
        changes.changed(&id("a"));
        let looked = changes.latest();
        changes.removed(&id("a"));
        changes.changed(&id("a"));
        assert_eq!(since(&changes, looked), Some((names(&["a"]), names(&[]))));
    }

    #[test]
    fn a_reader_that_looked_too_long_ago_or_elsewhere_looks_at_everything() {
        let mut changes = Changes::default();
        changes.changed(&id("a"));
        assert_eq!(since(&changes, 9), None, "a number of another server");
        changes.all();
        assert_eq!(since(&changes, 1), None);
        let looked = changes.latest();
        for n in 0..=GONE_KEPT {
            let flow = id(&format!("f{n}"));
            changes.changed(&flow);
            changes.removed(&flow);
        }
        assert_eq!(since(&changes, looked), None);
        assert!(since(&changes, changes.latest()).is_some());
    }
}
