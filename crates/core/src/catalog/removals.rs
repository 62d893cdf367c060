//! Absent is not gone: when a flow without a row is removed, and when a person has to approve.

use std::{collections::BTreeMap, time::Duration};

use super::{CatalogSync, FEW, HeldFlows, ListDigest, RemovalPolicy, Survey};
use crate::{id::FlowId, moment::Moment};

/// A row has to be missing in so many whole reads in a row: a scan is no snapshot, and sources start empty.
const READS: u32 = 3;
/// The count of removals is shifted so often, by the reader's steady clock ...
pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// ... and so many are kept: the present one, and a whole day.
const HOURS: usize = 25;

/// The flows without a row. A new reader counts anew, which only delays removals.
#[derive(Debug, Default)]
pub(super) struct Removals {
    missing: BTreeMap<FlowId, Absence>,
    /// How many flows have a row.
    present: usize,
    is_list_empty: bool,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Moment,
    reads: u32,
    is_due: bool,
}

/// What becomes of the flows that have been missing for long enough.
enum RemovalDecision {
    Allowed,
    Approved,
    Held,
}

impl Removals {
    /// Takes in a read that counts. Only a read makes a removal due: the time of an outage proves nothing.
    pub(super) fn read(&mut self, now: Moment, survey: &Survey, policy: RemovalPolicy) {
        let absence = |id: &FlowId| {
            let (since, reads) = self.missing.get(id).map_or((now, 1), |it| (it.since, it.reads.saturating_add(1)));
            (id.clone(), Absence { since, reads, is_due: reads >= READS && now.since(since) >= policy.after.0 })
        };
        self.missing = survey.missing.iter().map(absence).collect();
        self.present = survey.owned - survey.missing.len();
        self.is_list_empty = survey.rows == 0;
    }

    /// Forgets the flows that are removed.
    pub(super) fn retain(&mut self, is_there: impl Fn(&FlowId) -> bool) {
        self.missing.retain(|id, _| is_there(id));
    }

    pub(super) fn missing(&self) -> usize {
        self.missing.len()
    }

    /// The flows to remove now, of those that `fitting` says fit into a commit; `sync` is brought up to date.
    pub(super) fn next(
        &self,
        sync: &mut CatalogSync,
        policy: RemovalPolicy,
        fitting: impl FnOnce(&[FlowId]) -> usize,
    ) -> Vec<FlowId> {
        let mut due = self.due();
        let ruling = self.rule(&due, sync, policy);
        let rest = due.split_off(fitting(&due));
        match ruling {
            RemovalDecision::Approved => sync.approved = (!rest.is_empty()).then(|| ListDigest::of(&rest)),
            // The list is another one now. The approval must not wait for the day on which it is the same again.
            _ if sync.approved.is_some_and(|approved| approved != ListDigest::of(self.missing.keys())) => {
                sync.approved = None;
                due.clear();
            }
            RemovalDecision::Held => due.clear(),
            RemovalDecision::Allowed if due.is_empty() => (),
            RemovalDecision::Allowed => match sync.removed.first_mut() {
                Some(this_hour) => *this_hour += due.len(),
                None => sync.removed.push(due.len()),
            },
        }
        due
    }

    /// The removals that wait for a person.
    pub(super) fn held(&self, sync: &CatalogSync, policy: RemovalPolicy) -> Option<HeldFlows> {
        let due = self.due();
        let is_held = !due.is_empty() && matches!(self.rule(&due, sync, policy), RemovalDecision::Held);
        is_held.then(|| HeldFlows::new(&due, ListDigest::of(&due)))
    }

    fn due(&self) -> Vec<FlowId> {
        self.missing.iter().filter(|(_, absence)| absence.is_due).map(|(id, _)| id.clone()).collect()
    }

    fn rule(&self, due: &[FlowId], sync: &CatalogSync, policy: RemovalPolicy) -> RemovalDecision {
        let removed: usize = sync.removed.iter().sum();
        let most = policy.most.of(self.present + self.missing.len() + removed).max(FEW);
        if sync.approved == Some(ListDigest::of(due)) {
            RemovalDecision::Approved
        } else if self.is_list_empty || removed + due.len() > most {
            RemovalDecision::Held
        } else {
            RemovalDecision::Allowed
        }
    }
}

/// Begins another hour. Once a day has passed without a removal, nothing is left to shift.
pub(super) fn shift(removed: &mut Vec<usize>) {
    removed.insert(0, 0);
    removed.truncate(HOURS);
    while removed.pop_if(|count| *count == 0).is_some() {}
}
