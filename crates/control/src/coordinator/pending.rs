//! Tracks the writes that have been sent to the store but are not yet known to be complete.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    id::{FlowId, Revision},
    moment::Moment,
};

use super::write::{Action, RecordChange, Write};
use crate::{cluster_state::Fact, store_entry::Assignment};

/// The pending writes. There is at most one for each flow.
#[derive(Debug, Default)]
pub(super) struct PendingWrites {
    writes: BTreeMap<FlowId, Pending>,
    /// The flows whose writes have been committed, by the revision that the cluster state must reach.
    committed: BTreeMap<Revision, Vec<FlowId>>,
    /// The flows whose writes have an unknown outcome, by the time at which the wait ends.
    unknown: BTreeSet<(Moment, FlowId)>,
}

#[derive(Debug)]
struct Pending {
    action: Action,
    change: RecordChange,
    /// Whether the write is already visible in the coordinator's copy of the cluster state. This can happen before the
    /// commit's result arrives.
    shown: bool,
    /// Whether another change to the flow arrived while this write was pending. If so, the flow is planned again once
    /// the write completes.
    touched: bool,
    until: Until,
}

#[derive(Debug)]
enum Until {
    /// Waiting for the result of the commit.
    ResultReceived,
    /// Waiting for the cluster state to reach the commit's revision.
    Seen,
    /// The commit's outcome is unknown, so we wait for any change to the flow's records, or for a timeout. Planning
    /// again after that is safe because every write has preconditions.
    AnyChange { timeout_at: Moment },
}

impl PendingWrites {
    pub(super) fn insert(&mut self, write: &Write) {
        let (action, change) = (write.action, write.change.clone());
        let pending = Pending { action, change, shown: false, touched: false, until: Until::ResultReceived };
        self.writes.insert(write.flow.clone(), pending);
    }

    /// Removes a flow's write. Returns true if some other change affected the flow while the write was pending.
    pub(super) fn remove(&mut self, id: &FlowId) -> bool {
        let Some(pending) = self.writes.remove(id) else { return false };
        if let Until::AnyChange { timeout_at } = pending.until {
            self.unknown.remove(&(timeout_at, id.clone()));
        }
        pending.touched
    }

    /// Records a change to one of a flow's store entries. Returns true if the flow's pending write made that change.
    pub(super) fn note_change(&mut self, id: &FlowId, fact: &Fact) -> bool {
        let Some(pending) = self.writes.get_mut(id) else { return false };
        let expected = match (&pending.change, fact) {
            (
                RecordChange::Assign { assignment, .. } | RecordChange::RecordStop { released: Some(assignment), .. },
                Fact::Assignment(_, Some(now)),
            ) => {
                // The task that commits a write may add a lost holder's backlog.
                *assignment == *now.value
                    || now.value.left_backlog.is_some()
                        && *assignment == Assignment { left_backlog: None, ..Assignment::clone(&now.value) }
            }
            (RecordChange::RecordStop { stop_record, .. }, Fact::StopRecord(_, Some(now))) => *stop_record == now.value,
            (RecordChange::Forget, Fact::Flow(_, None)) => true,
            (RecordChange::Assign { .. } | RecordChange::RecordStop { .. } | RecordChange::Forget, _) => false,
        };
        pending.shown |= expected;
        pending.touched |= !expected;
        expected
    }

    /// Records a change that affects every flow.
    pub(super) fn touch_all(&mut self) {
        self.writes.values_mut().for_each(|pending| pending.touched = true);
    }

    /// Records that the writes for these flows were committed at revision `at`.
    pub(super) fn committed(&mut self, flows: Vec<FlowId>, at: Revision) {
        for id in &flows {
            if let Some(pending) = self.writes.get_mut(id) {
                pending.until = Until::Seen;
            }
        }
        self.committed.entry(at).or_default().extend(flows);
    }

    /// Returns the flows whose writes were committed up to revision `at`. The caller must remove their writes.
    pub(super) fn take_seen(&mut self, at: Revision) -> Vec<FlowId> {
        let mut flows = Vec::new();
        while let Some(first) = self.committed.first_entry().filter(|first| *first.key() <= at) {
            flows.extend(first.remove());
        }
        flows
    }

    /// Records that the outcome of a flow's write is unknown.
    pub(super) fn unknown(&mut self, id: &FlowId, timeout_at: Moment) {
        if let Some(pending) = self.writes.get_mut(id) {
            pending.until = Until::AnyChange { timeout_at };
            self.unknown.insert((timeout_at, id.clone()));
        }
    }

    /// Returns the flows whose writes have had an unknown outcome for too long.
    pub(super) fn timed_out(&self, now: Moment) -> Vec<FlowId> {
        self.unknown.iter().take_while(|(at, _)| *at <= now).map(|(_, id)| id.clone()).collect()
    }

    pub(super) fn next_timeout(&self) -> Option<Moment> {
        self.unknown.first().map(|(at, _)| *at)
    }

    pub(super) fn change(&self, id: &FlowId) -> Option<&RecordChange> {
        self.writes.get(id).map(|pending| &pending.change)
    }

    pub(super) fn is_shown(&self, id: &FlowId) -> bool {
        self.writes.get(id).is_some_and(|pending| pending.shown)
    }

    pub(super) fn is_unknown(&self, id: &FlowId) -> bool {
        self.writes.get(id).is_some_and(|pending| matches!(pending.until, Until::AnyChange { .. }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns true if some write performs this action.
    pub(super) fn has(&self, action: Action) -> bool {
        self.writes.values().any(|pending| pending.action == action)
    }

    /// Returns true if some write moves a flow to or from a node, and it is not yet known whether the write will be
    /// applied.
    pub(super) fn has_unconfirmed_move(&self) -> bool {
        self.writes
            .values()
            .any(|it| Action::MOVES.contains(&it.action) && !it.shown && !matches!(it.until, Until::Seen))
    }
}
