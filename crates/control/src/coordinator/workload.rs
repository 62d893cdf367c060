//! The in-memory state of the active coordinator: writes that it has sent but not yet seen, holders that it is waiting
//! for, and writes that are still queued. All of it can safely be lost at any time.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    id::{FlowId, Revision},
    moment::Moment,
};

use super::{
    BatchNumber, BatchResult, Leadership,
    backoffs::Backoffs,
    case::Inputs,
    decide::{decide_from_scratch, swaps},
    indexes::Indexes,
    pending::PendingWrites,
    settings::{MAX_OPS_PER_COMMIT, MAX_WRITES_PER_COMMIT, Settings},
    timeouts::HolderTimeouts,
    unsent_writes::{Deferred, Queue},
    write::{Action, Write},
};
use crate::{
    changed::Changed,
    cluster_state::{ClusterState, Fact},
    mirror::WatchEvent,
    placement::Measured,
};

/// The in-memory state of the active coordinator. See the module documentation.
#[derive(Debug)]
pub(super) struct Workload {
    leadership: Leadership,
    /// Whether anything has changed since the last plan.
    dirty: bool,
    /// The flows that `indexes` and `holder_timeouts` must examine before the next plan. This includes every flow whose
    /// outstanding write has been added or removed.
    changed: Changed,
    indexes: Indexes,
    /// The earliest time at which the next plan may be made.
    next_plan_at: Moment,
    swept: Moment,
    queue: Queue,
    deferred: Deferred,
    /// The flows affected by each commit in flight.
    in_flight: BTreeMap<BatchNumber, Vec<FlowId>>,
    pending: PendingWrites,
    holder_timeouts: HolderTimeouts,
    membership: Membership,
    backoffs: Backoffs,
    /// See [`super::Input::Backlogged`].
    backlogged: BTreeSet<FlowId>,
    /// Load measurements that have not been used yet. The next plan uses and then discards them.
    measured: Option<Measured>,
    /// The time at which the store was last found to be unavailable. The next commit is not sent until `retry_delay`
    /// after this time.
    unavailable_at: Moment,
}

/// Tracks whether cluster membership is stable.
#[derive(Clone, Copy, Debug)]
enum Membership {
    /// A node has joined, left or changed since the last check. If membership was already unstable, `first` is the time
    /// when the instability was first noticed.
    Changed { first: Option<Moment> },
    /// Membership changed recently. The fields are the times of the first and the latest check that saw a change.
    Unstable { first: Moment, last: Moment },
    /// Rebalancing is allowed, because membership has been stable for long enough or rebalancing has been deferred for
    /// the maximum time.
    Stable,
}

impl Membership {
    fn changed(self) -> Membership {
        match self {
            Membership::Changed { first } => Membership::Changed { first },
            Membership::Unstable { first, .. } => Membership::Changed { first: Some(first) },
            Membership::Stable => Membership::Changed { first: None },
        }
    }

    fn checked(self, now: Moment, settings: &Settings) -> Membership {
        let membership = match self {
            Membership::Changed { first } => Membership::Unstable { first: first.unwrap_or(now), last: now },
            Membership::Unstable { .. } | Membership::Stable => self,
        };
        if membership.stable_at(settings).is_some_and(|at| now >= at) { Membership::Stable } else { membership }
    }

    fn stable_at(self, settings: &Settings) -> Option<Moment> {
        match self {
            Membership::Unstable { first, last } => {
                Some(last.after(settings.rebalance_delay).min(first.after(settings.max_rebalance_delay)))
            }
            Membership::Changed { .. } | Membership::Stable => None,
        }
    }
}

/// Whether we are still the coordinator, according to the result of a commit.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum AfterCommit {
    StillLeader,
    Deposed,
}

impl Workload {
    pub(super) fn new(leadership: Leadership) -> Workload {
        Workload {
            leadership,
            dirty: true,
            changed: Changed::Everything,
            indexes: Indexes::default(),
            next_plan_at: Moment(0),
            swept: Moment(0),
            queue: Queue::default(),
            deferred: Deferred::default(),
            in_flight: BTreeMap::new(),
            pending: PendingWrites::default(),
            holder_timeouts: HolderTimeouts::default(),
            membership: Membership::Changed { first: None },
            backoffs: Backoffs::default(),
            backlogged: BTreeSet::new(),
            measured: None,
            unavailable_at: Moment(0),
        }
    }

    pub(super) fn leadership(&self) -> Leadership {
        self.leadership
    }

    // --- inputs --------------------------------------------------------------------------------

    pub(super) fn measured(&mut self, measured: Measured) {
        (self.measured, self.dirty) = (Some(measured), true);
    }

    pub(super) fn set_backlogged(&mut self, flows: BTreeSet<FlowId>) {
        for id in flows.symmetric_difference(&self.backlogged) {
            // An unsent write may be a move for balance, so decide it again.
            self.queue.remove(id);
            self.deferred.remove(id);
            self.changed.add(id);
            self.dirty = true;
        }
        self.backlogged = flows;
    }

    pub(super) fn on_watch_event(&mut self, event: &WatchEvent<Fact>, settings: &Settings) {
        self.changed.watched(event);
        match event {
            WatchEvent::Changed(fact) => self.on_change(fact, settings),
            // After a reload of the cluster state, any record may have changed.
            WatchEvent::Ready(at) => {
                self.membership = self.membership.changed();
                self.on_cluster_change(settings);
                self.reached(*at);
            }
            WatchEvent::At(at) => self.reached(*at),
            WatchEvent::Begin | WatchEvent::Has(_) => (),
        }
    }

    fn on_change(&mut self, fact: &Fact, settings: &Settings) {
        match fact {
            Fact::Flow(id, _) => {
                self.deferred.note_edit();
                self.on_flow_change(id, fact);
            }
            Fact::Assignment(id, Some(stored)) if stored.value.is_new_takeover() || stored.value.is_called_off() => {
                // One event often makes many standbys take over, or many moves fail. Rebalance only after all of them.
                self.membership = self.membership.changed();
                self.on_flow_change(id, fact);
            }
            Fact::Assignment(id, _) | Fact::StopRecord(id, _) => self.on_flow_change(id, fact),
            Fact::Node(..) => {
                self.membership = self.membership.changed();
                self.on_cluster_change(settings);
            }
            Fact::Cordon(..) | Fact::Cluster(_) => self.on_cluster_change(settings),
            // No write is planned for a flow without a readable record, so its holder keeps running it.
            Fact::Unreadable(record) => self.on_change(&record.absence, settings),
            Fact::Leadership(_)
            | Fact::Catalog(..)
            | Fact::Sync(..)
            | Fact::Sealing(_)
            | Fact::Holds(_)
            | Fact::Revocations(_)
            | Fact::Gateway(..) => (),
        }
    }

    /// Handles a change to one of a flow's store entries. If the change is the expected result of one of this
    /// coordinator's own writes, it does not trigger a new plan.
    fn on_flow_change(&mut self, id: &FlowId, fact: &Fact) {
        self.backoffs.end(id);
        // An unsent write is based on the entries as they were, so the store would reject it and its whole commit.
        self.queue.remove(id);
        self.deferred.remove(id);
        self.dirty |= !self.pending.note_change(id, fact);
        if self.pending.is_unknown(id) {
            self.complete(id);
        }
    }

    /// Handles a change that can affect the decision for any flow.
    fn on_cluster_change(&mut self, settings: &Settings) {
        self.dirty = true;
        self.pending.touch_all();
        self.discard_deferred();
        // The next plan replaces a short queue, but would keep a long one.
        if self.queue.len() > settings.max_replanned_writes {
            self.discard_queue();
        }
    }

    fn reached(&mut self, at: Revision) {
        self.pending.take_seen(at).iter().for_each(|id| self.complete(id));
    }

    fn complete(&mut self, id: &FlowId) {
        let touched = self.pending.remove(id);
        self.changed.add(id);
        // Once no writes are pending, plan again to find the next steps, such as more moves or rebalancing.
        self.dirty |= touched || self.pending.is_empty();
    }

    pub(super) fn on_commit_result(
        &mut self,
        now: Moment,
        batch: BatchNumber,
        result: BatchResult,
        at: Option<Revision>,
        settings: &Settings,
    ) -> AfterCommit {
        let Some(flows) = self.in_flight.remove(&batch) else { return AfterCommit::StillLeader };
        match result {
            BatchResult::Deposed => return AfterCommit::Deposed,
            BatchResult::Done(when) => {
                flows.iter().for_each(|id| self.backoffs.forget(id));
                self.pending.committed(flows, when);
                if let Some(at) = at {
                    self.reached(at);
                }
            }
            BatchResult::Unknown => {
                for id in &flows {
                    match self.pending.is_shown(id) {
                        true => self.complete(id),
                        false => self.pending.unknown(id, now.after(settings.unknown_commit_timeout)),
                    }
                }
            }
            BatchResult::Refused { by } => {
                self.drop_pending(&flows);
                let blamed = |id: &&FlowId| by.as_ref().is_none_or(|by| by == *id);
                flows.iter().filter(blamed).for_each(|id| self.backoffs.rejected(now, id, settings));
            }
            BatchResult::Unavailable => {
                self.drop_pending(&flows);
                self.unavailable_at = now;
            }
        }
        AfterCommit::StillLeader
    }

    fn drop_pending(&mut self, flows: &[FlowId]) {
        flows.iter().for_each(|id| self.complete(id));
        self.dirty = true;
    }

    // --- planning and sending ------------------------------------------------------------------

    /// Discards the unsent writes. Called while the coordinator must not make decisions, because its session is
    /// unconfirmed or the cluster state is being reloaded.
    pub(super) fn clear_queue(&mut self) {
        self.discard_queue();
        self.discard_deferred();
        self.dirty = true;
    }

    fn discard_queue(&mut self) {
        std::mem::take(&mut self.queue).flows().for_each(|id| self.changed.add(id));
    }

    fn discard_deferred(&mut self) {
        std::mem::take(&mut self.deferred).flows().for_each(|id| self.changed.add(id));
    }

    /// Plans again if something has changed and enough time has passed since the last plan. Returns the number of flows
    /// that were examined.
    pub(super) fn plan_if_due(&mut self, now: Moment, cluster_state: &ClusterState, settings: &Settings) -> usize {
        self.expire_waits(now);
        self.check_membership(now, settings);
        if self.holder_timeouts.is_check_due(now) || now.since(self.swept) >= settings.sweep_interval {
            self.dirty = true;
        }
        if !self.dirty || now < self.next_plan_at {
            return 0;
        }
        let examined = self.plan(now, cluster_state, settings);
        let thousands = u32::try_from(examined / 1000).unwrap_or(u32::MAX);
        let interval = settings.plan_interval + settings.plan_interval_per_1000.saturating_mul(thousands);
        (self.dirty, self.next_plan_at, self.swept) = (false, now.after(interval), now);
        examined
    }

    /// Makes one plan and queues its writes. A short queue of unsent writes is discarded first: either the new plan
    /// includes those writes, or they are obsolete. A long queue is kept, and the plan builds on it.
    fn plan(&mut self, now: Moment, cluster_state: &ClusterState, settings: &Settings) -> usize {
        if self.queue.len() <= settings.max_replanned_writes {
            self.discard_queue();
        }
        if self.deferred.len() <= settings.max_replanned_writes || self.deferred.is_outdated() {
            self.discard_deferred();
        }
        let mut changed = self.changed.take();
        self.holder_timeouts.note(now, cluster_state, &mut changed, settings);
        self.backoffs.forget_old(now);
        let inputs = Inputs {
            now,
            cluster_state,
            settings,
            pending: &self.pending,
            queue: &self.queue,
            deferred: &self.deferred,
            is_stable: matches!(self.membership, Membership::Stable),
            holder_timeouts: &self.holder_timeouts,
            backoffs: &self.backoffs,
            backlogged: &self.backlogged,
        };
        let (decision, examined) = self.indexes.decide(&inputs, changed);
        let Some(mut decision) = decision else {
            // This recurses only once, because a plan without deferred moves always reaches a decision.
            self.discard_deferred();
            return examined + self.plan(now, cluster_state, settings);
        };
        if settings.cross_check {
            self.holder_timeouts.cross_check(cluster_state, settings);
            assert_eq!(decision, decide_from_scratch(&inputs), "the incremental decision differs from the full one");
        }
        if let Some(measured) = self.measured.take().filter(|_| decision.writes.is_empty() && self.queue.is_empty()) {
            decision.writes = swaps(&inputs, &measured);
        }
        for write in decision.deferred {
            self.changed.add(&write.flow);
            self.deferred.insert(write);
        }
        for write in decision.writes {
            self.changed.add(&write.flow);
            self.deferred.remove(&write.flow);
            self.queue.push(write);
        }
        examined
    }

    fn check_membership(&mut self, now: Moment, settings: &Settings) {
        let checked = self.membership.checked(now, settings);
        // Plan the rebalancing that was deferred until membership became stable.
        self.dirty |= matches!(checked, Membership::Stable) && !matches!(self.membership, Membership::Stable);
        self.membership = checked;
    }

    fn expire_waits(&mut self, now: Moment) {
        let timed_out = self.pending.timed_out(now);
        if !timed_out.is_empty() {
            self.drop_pending(&timed_out);
        }
        self.dirty |= self.backoffs.expire(now);
    }

    /// Returns the writes for the next commit, if one may be sent now.
    pub(super) fn next_commit(&mut self, settings: &Settings, now: Moment) -> Option<Vec<Write>> {
        let paused = self.unavailable_at != Moment(0) && now < self.unavailable_at.after(settings.retry_delay);
        if paused || self.in_flight.len() >= settings.commits_in_flight {
            return None;
        }
        let first = self.queue.pop_front()?;
        if self.backoffs.needs_own_commit(&first.flow) {
            return Some(vec![first]);
        }
        // A holder's or a standby's own write can conflict with a change of standby. That must not delay a failover.
        let is_standby = first.action == Action::Standby;
        let mut operations = first.operations();
        let mut writes = vec![first];
        while let Some(next) = self.queue.front()
            && writes.len() < MAX_WRITES_PER_COMMIT
            && operations + next.operations() <= MAX_OPS_PER_COMMIT
            && (next.action == Action::Standby) == is_standby
            && !self.backoffs.needs_own_commit(&next.flow)
        {
            operations += next.operations();
            writes.extend(self.queue.pop_front());
        }
        Some(writes)
    }

    pub(super) fn sent(&mut self, batch: BatchNumber, writes: &[Write]) {
        writes.iter().for_each(|write| self.pending.insert(write));
        self.in_flight.insert(batch, writes.iter().map(|write| write.flow.clone()).collect());
    }

    /// Returns the time at which the coordinator next has work to do, assuming that no input arrives first. Never
    /// returns a time before the work is allowed to start, because the caller would then wake up in a busy loop.
    pub(super) fn wake_at(&self, settings: &Settings) -> Moment {
        let plan = self.plans_at(settings).max(self.next_plan_at);
        let waits_for_the_store = !self.queue.is_empty() && self.in_flight.len() < settings.commits_in_flight;
        if waits_for_the_store { plan.min(self.unavailable_at.after(settings.retry_delay)) } else { plan }
    }

    /// Returns the earliest time at which a new plan is needed.
    fn plans_at(&self, settings: &Settings) -> Moment {
        if self.dirty {
            return Moment(0);
        }
        let timers = [
            self.holder_timeouts.next_tick(),
            self.membership.stable_at(settings),
            self.pending.next_timeout(),
            self.backoffs.next_end(),
        ];
        timers.into_iter().flatten().fold(self.swept.after(settings.sweep_interval), Moment::min)
    }
}
