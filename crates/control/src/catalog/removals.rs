//! Decides when a flow whose row is missing is removed, and when the removal needs an operator's approval.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{
    catalog::{BadRow, CatalogDocument, RemovalPolicy},
    id::FlowId,
    moment::Moment,
};

use super::{
    CatalogSync, HeldFlows, ListDigest, MIN_TOLERATED, MissingRow, MissingRows, RemovalPlan, Survey, status::MAX_LISTED,
};

/// Number of consecutive complete reads in which a row must be missing before its flow is removed. One read is not
/// enough. It can miss a row that changes during the scan, and a source may be empty just after it starts.
const MIN_MISSING_READS: u32 = 3;
/// Removals are counted in buckets of this duration. It is measured on the monotonic clock of the node that reads the
/// catalog.
pub(super) const BUCKET_PERIOD: Duration = Duration::from_secs(3600);
/// The number of hourly removal counts that are kept: one for the current hour, and 24 for the previous day.
const MAX_BUCKETS: usize = 25;
/// Another catalog may take over a flow once its row has been missing from this number of consecutive reads of its
/// current catalog.
const MIN_HANDOVER_READS: u32 = 2;

/// Tracks the flows whose catalog rows are missing, and for how many reads. The counts restart from zero when another
/// node starts reading the catalog. This is safe, because it can only delay removals.
#[derive(Debug, Default)]
pub(super) struct Removals {
    missing: BTreeMap<FlowId, Absence>,
    /// How many flows have a row.
    present: usize,
    is_list_empty: bool,
    /// Whether the last read of the catalog returned a row without an ID. That row could belong to any flow whose row
    /// appears to be missing.
    has_row_without_id: bool,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Moment,
    reads: u32,
    is_due: bool,
    /// Whether another catalog lists the flow. If so, it is not removed.
    is_claimed: bool,
}

impl Absence {
    /// Estimates the time until the read that makes the removal due, assuming that reads are instantaneous and succeed.
    fn due_in_ms(&self, now: Moment, next_read: Moment, document: &CatalogDocument) -> u64 {
        if self.is_due {
            return 0;
        }
        let every = document.every.0.as_millis().max(1);
        let for_delay = self.since.after(document.removals.after.0).since(next_read).as_millis().div_ceil(every);
        let for_count = MIN_MISSING_READS.saturating_sub(self.reads.saturating_add(1));
        let due_in = next_read.since(now).as_millis() + for_delay.max(for_count.into()) * every;
        u64::try_from(due_in).unwrap_or(u64::MAX)
    }
}

/// The decision about the flows that have been missing for long enough to be removed.
enum RemovalDecision {
    Allowed,
    Approved,
    Held,
}

impl Removals {
    /// Processes an accepted read of the catalog. A flow becomes due for removal only after a read, never just because
    /// time has passed. Otherwise an outage of the catalog's source could remove flows whose rows still exist.
    pub(super) fn read(&mut self, now: Moment, survey: &Survey, policy: RemovalPolicy) {
        let has_row_without_id = survey.bad.iter().any(BadRow::lacks_id);
        if std::mem::replace(&mut self.has_row_without_id, has_row_without_id) && !has_row_without_id {
            // Start counting the missing rows from zero. The earlier reads had a row without an ID, which could have
            // belonged to any flow that seemed to have no row. Those reads must not count towards removing a flow
            // without approval.
            self.missing.clear();
        }
        let absence = |id: &FlowId| {
            let (since, reads) = self.missing.get(id).map_or((now, 1), |it| (it.since, it.reads.saturating_add(1)));
            let is_due = reads >= MIN_MISSING_READS && now.since(since) >= policy.after.0;
            (id.clone(), Absence { since, reads, is_due, is_claimed: false })
        };
        self.missing = survey.missing.iter().map(absence).collect();
        self.present = survey.owned - survey.missing.len();
        self.is_list_empty = survey.rows == 0;
    }

    /// Stops tracking the flows that no longer exist.
    pub(super) fn retain(&mut self, is_there: impl Fn(&FlowId) -> bool) {
        self.missing.retain(|id, _| is_there(id));
    }

    /// Marks the flows whose rows are missing from this catalog but present in another one. Those flows are not
    /// removed.
    pub(super) fn mark_claimed(&mut self, is_claimed: impl Fn(&FlowId) -> bool) {
        self.missing.iter_mut().for_each(|(id, absence)| absence.is_claimed = is_claimed(id));
    }

    /// True if the flow's row has been missing for long enough that the flow may be handed over to another catalog.
    ///
    /// Always false while any row has no ID, because that row may belong to this flow. If the catalog has no rows at
    /// all, the wait is longer, because the source may be faulty.
    pub(super) fn releases(&self, id: &FlowId) -> bool {
        let is_gone = |it: &Absence| if self.is_list_empty { it.is_due } else { it.reads >= MIN_HANDOVER_READS };
        !self.has_row_without_id && self.missing.get(id).is_some_and(is_gone)
    }

    pub(super) fn missing(&self) -> usize {
        self.missing.len()
    }

    /// Returns the flows to remove now, and updates the catalog's stored progress in `sync`. The `fitting` callback
    /// receives the flows that are due for removal, and returns how many fit into one commit.
    pub(super) fn next(
        &self,
        sync: &mut CatalogSync,
        policy: RemovalPolicy,
        must_wait: impl Fn(&FlowId) -> bool,
        fitting: impl FnOnce(&[FlowId]) -> usize,
    ) -> Vec<FlowId> {
        let mut due = self.due();
        let ruling = self.rule(&due, sync, policy);
        let mut rest = Vec::from_iter(due.extract_if(.., |id| must_wait(id)));
        rest.extend(due.split_off(fitting(&due)));
        rest.sort();
        match ruling {
            RemovalDecision::Approved => sync.approved = (!rest.is_empty()).then(|| ListDigest::of(&rest)),
            // The operator approved the removal of a different set of flows than the set that is missing now. Discard
            // the approval. Otherwise it could take effect if the approved flows go missing again later.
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

    /// Returns the removals that are waiting for approval.
    pub(super) fn held(&self, sync: &CatalogSync, policy: RemovalPolicy) -> Option<HeldFlows> {
        let due = self.due();
        let is_held = !due.is_empty() && matches!(self.rule(&due, sync, policy), RemovalDecision::Held);
        is_held.then(|| HeldFlows::new(&due, ListDigest::of(&due)))
    }

    /// Predicts what will happen to each flow whose row is missing. `next_read` must not be earlier than `now`.
    pub(super) fn forecast(
        &self,
        now: Moment,
        next_read: Moment,
        sync: &CatalogSync,
        document: &CatalogDocument,
    ) -> MissingRows {
        let row = |id: &FlowId, absence: &Absence, plan: RemovalPlan| {
            let due_in_ms = absence.due_in_ms(now, next_read, document);
            MissingRow { flow: id.clone(), reads: absence.reads, due_in_ms, plan }
        };
        let mut oldest_first: Vec<_> = self.unclaimed().collect();
        oldest_first.sort_by_key(|(_, absence)| absence.since);
        let (mut flows, mut due) = (Vec::new(), Vec::new());
        // Rows that disappeared in the same read become due together, and earlier removals count towards their limit.
        for group in oldest_first.chunk_by(|(_, a), (_, b)| a.since == b.since || (a.is_due && b.is_due)) {
            due.extend(group.iter().map(|(id, _)| (*id).clone()));
            let plan = match self.rule(&due, sync, document.removals) {
                RemovalDecision::Allowed | RemovalDecision::Approved => RemovalPlan::Remove,
                RemovalDecision::Held => RemovalPlan::Hold,
            };
            flows.extend(group.iter().take(MAX_LISTED - flows.len()).map(|(id, absence)| row(id, absence, plan)));
            if flows.len() == MAX_LISTED {
                break;
            }
        }
        let claimed = self.missing.iter().filter(|(_, absence)| absence.is_claimed).take(MAX_LISTED - flows.len());
        flows.extend(claimed.map(|(id, absence)| row(id, absence, RemovalPlan::HandOver)));
        MissingRows { flows, has_row_without_id: self.has_row_without_id }
    }

    fn unclaimed(&self) -> impl Iterator<Item = (&FlowId, &Absence)> {
        self.missing.iter().filter(|(_, absence)| !absence.is_claimed)
    }

    fn due(&self) -> Vec<FlowId> {
        self.unclaimed().filter(|(_, absence)| absence.is_due).map(|(id, _)| id.clone()).collect()
    }

    fn rule(&self, due: &[FlowId], sync: &CatalogSync, policy: RemovalPolicy) -> RemovalDecision {
        let removed: usize = sync.removed.iter().sum();
        let most = policy.most.of(self.present + self.missing.len() + removed).max(MIN_TOLERATED);
        if sync.approved == Some(ListDigest::of(due)) {
            RemovalDecision::Approved
        } else if self.is_list_empty || self.has_row_without_id || removed + due.len() > most {
            RemovalDecision::Held
        } else {
            RemovalDecision::Allowed
        }
    }
}

/// Adds a count of zero for the new hour to `removed`, which holds the number of flows removed in each recent hour,
/// newest first. The list becomes empty after a day without removals.
pub(super) fn shift(removed: &mut Vec<usize>) {
    removed.insert(0, 0);
    removed.truncate(MAX_BUCKETS);
    while removed.pop_if(|count| *count == 0).is_some() {}
}
