//! Absent is not gone: when a flow without a row is removed, and when a person has to approve.

use std::{collections::BTreeMap, time::Duration};

use super::{BadRow, CatalogSync, FEW, HeldFlows, ListDigest, RemovalPolicy, Survey};
use crate::{id::FlowId, moment::Moment};

/// A row has to be missing in so many whole reads in a row: a scan is no snapshot, and sources start empty.
const READS: u32 = 3;
/// The count of removals is shifted so often, by the reader's steady clock ...
pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// ... and so many are kept: the present one, and a whole day.
const HOURS: usize = 25;
/// Another catalog may take a flow over once its row has been missing in so many reads in a row.
const HAND_OVER_READS: u32 = 2;

/// The flows without a row. A new reader counts anew, which only delays removals.
#[derive(Debug, Default)]
pub(super) struct Removals {
    missing: BTreeMap<FlowId, Absence>,
    /// How many flows have a row.
    present: usize,
    is_list_empty: bool,
    /// A row of the last read has no id, so it could be the row of any missing flow.
    has_row_without_id: bool,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Moment,
    reads: u32,
    is_due: bool,
    /// Another catalog lists the flow, so it is not removed.
    is_claimed: bool,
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
        let has_row_without_id = survey.bad.iter().any(BadRow::lacks_id);
        if std::mem::replace(&mut self.has_row_without_id, has_row_without_id) && !has_row_without_id {
            // The reads so far prove no absence, so they must not count towards a removal without approval.
            self.missing.clear();
        }
        let absence = |id: &FlowId| {
            let (since, reads) = self.missing.get(id).map_or((now, 1), |it| (it.since, it.reads.saturating_add(1)));
            let is_due = reads >= READS && now.since(since) >= policy.after.0;
            (id.clone(), Absence { since, reads, is_due, is_claimed: false })
        };
        self.missing = survey.missing.iter().map(absence).collect();
        self.present = survey.owned - survey.missing.len();
        self.is_list_empty = survey.rows == 0;
    }

    /// Forgets the flows that are removed.
    pub(super) fn retain(&mut self, is_there: impl Fn(&FlowId) -> bool) {
        self.missing.retain(|id, _| is_there(id));
    }

    /// Notes which of the missing flows another catalog lists.
    pub(super) fn mark_claimed(&mut self, is_claimed: impl Fn(&FlowId) -> bool) {
        self.missing.iter_mut().for_each(|(id, absence)| absence.is_claimed = is_claimed(id));
    }

    /// True if the flow has been missing for long enough to be handed over. A row without an id may be the flow's, and
    /// an empty list may be a fault of the source.
    pub(super) fn releases(&self, id: &FlowId) -> bool {
        let is_gone = |it: &Absence| if self.is_list_empty { it.is_due } else { it.reads >= HAND_OVER_READS };
        !self.has_row_without_id && self.missing.get(id).is_some_and(is_gone)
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
            _ if sync
                .approved
                .is_some_and(|approved| approved != ListDigest::of(self.unclaimed().map(|(id, _)| id))) =>
            {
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

    fn unclaimed(&self) -> impl Iterator<Item = (&FlowId, &Absence)> {
        self.missing.iter().filter(|(_, absence)| !absence.is_claimed)
    }

    fn due(&self) -> Vec<FlowId> {
        self.unclaimed().filter(|(_, absence)| absence.is_due).map(|(id, _)| id.clone()).collect()
    }

    fn rule(&self, due: &[FlowId], sync: &CatalogSync, policy: RemovalPolicy) -> RemovalDecision {
        let removed: usize = sync.removed.iter().sum();
        let most = policy.most.of(self.present + self.missing.len() + removed).max(FEW);
        if sync.approved == Some(ListDigest::of(due)) {
            RemovalDecision::Approved
        } else if self.is_list_empty || self.has_row_without_id || removed + due.len() > most {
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
