//! The in-memory state of the active coordinator: writes that it has sent but not yet seen, holders that it is waiting
//! for, and writes that are still queued. All of it can safely be lost at any time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{
    BatchNumber, BatchResult, Leadership,
    decide::{Inputs, decide, swaps},
    settings::{MAX_WRITES_PER_COMMIT, Settings},
    write::{Action, RecordChange, Write},
};
use crate::{
    cluster_state::{ClusterState, Fact},
    id::{FlowId, Revision},
    lifecycle::{Lifecycle, Records},
    moment::Moment,
    placement::Measured,
    record::{self, Assignment},
};

/// Interval at which the coordinator checks whether a holder that it is waiting for has timed out.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Number of rejected writes after which a flow's writes get a separate commit. Otherwise one flow's conflict would
/// keep failing the other flows' writes in a shared commit.
const MAX_BATCHED_REJECTIONS: u32 = 2;

/// The in-memory state of the active coordinator. See the module documentation.
#[derive(Debug)]
pub(super) struct Workload {
    leadership: Leadership,
    /// Whether anything has changed since the last plan.
    dirty: bool,
    planned: Option<Moment>,
    swept: Moment,
    queue: VecDeque<Write>,
    /// The flows affected by each commit in flight.
    in_flight: BTreeMap<BatchNumber, Vec<FlowId>>,
    pending: BTreeMap<FlowId, Pending>,
    holder_timeouts: HolderTimeouts,
    membership: Membership,
    rejected: BTreeMap<FlowId, Rejections>,
    /// Load measurements that have not been used yet. The next plan uses and then discards them.
    measured: Option<Measured>,
    /// The time at which the store was last found to be unavailable. The next commit is not sent until `retry_delay`
    /// after this time.
    unavailable_at: Moment,
}

/// A write that has been sent but is not yet known to be complete.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) action: Action,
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
    /// Waiting for the cluster state to reach this revision.
    Seen(Revision),
    /// The commit's outcome is unknown, so we wait for any change to the flow's records, or for a timeout. Planning
    /// again after that is safe because every write has preconditions.
    AnyChange { since: Moment },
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

/// The recent rejections of writes for one flow.
#[derive(Debug)]
struct Rejections {
    count: u32,
    last: Moment,
    /// Whether planning currently skips the flow. It is skipped until its store entries change or the backoff expires.
    is_backing_off: bool,
}

impl Rejections {
    /// Returns the time at which the backoff ends. The backoff doubles with each rejected write. A rejection usually
    /// means that the coordinator's watch is lagging, so the backoff ends early when the watch delivers a change to the
    /// flow.
    fn until(&self, settings: &Settings) -> Moment {
        let doubled = settings.retry_delay.saturating_mul(1 << (self.count - 1).min(16));
        self.last.after(doubled.min(settings.sweep_interval))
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
            planned: None,
            swept: Moment(0),
            queue: VecDeque::new(),
            in_flight: BTreeMap::new(),
            pending: BTreeMap::new(),
            holder_timeouts: HolderTimeouts::default(),
            membership: Membership::Changed { first: None },
            rejected: BTreeMap::new(),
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

    /// Handles a change that the store watch delivered. If the change is the expected result of one of this
    /// coordinator's own writes, it does not trigger a new plan.
    pub(super) fn on_change(&mut self, fact: &Fact) {
        let expected =
            match fact {
                Fact::Assignment(id, now) => self.expects(id, |change| match (change, now) {
                    (RecordChange::Assign { assignment, .. }, Some(now)) => *assignment == *now.value,
                    (RecordChange::RecordStop { released: Some(released), .. }, Some(now)) => *released == *now.value,
                    (RecordChange::RecordStop { .. } | RecordChange::Forget, _)
                    | (RecordChange::Assign { .. }, None) => false,
                }),
                Fact::StopRecord(id, now) => self.expects(id, |change| match (change, now) {
                    (RecordChange::RecordStop { stop_record, .. }, Some(now)) => *stop_record == now.value,
                    (RecordChange::Assign { .. } | RecordChange::Forget, _)
                    | (RecordChange::RecordStop { .. }, None) => false,
                }),
                Fact::Flow(id, now) => self.expects(id, |change| *change == RecordChange::Forget && now.is_none()),
                Fact::Leadership(_) | Fact::Catalog(..) | Fact::Sync(..) | Fact::Sealing(_) => true,
                Fact::Node(..) | Fact::Cordon(..) | Fact::Cluster(_) => false,
            };
        self.dirty |= !expected;
        if let Fact::Node(..) = fact {
            self.membership = self.membership.changed();
        }
        if let Fact::Node(..) | Fact::Cordon(..) | Fact::Cluster(_) = fact {
            self.pending.values_mut().for_each(|pending| pending.touched = true);
        }
        if let Fact::Flow(id, _) | Fact::Assignment(id, _) | Fact::StopRecord(id, _) = fact {
            if let Some(rejections) = self.rejected.get_mut(id) {
                rejections.is_backing_off = false;
            }
            match self.pending.get_mut(id) {
                Some(Pending { until: Until::AnyChange { .. }, .. }) => self.complete(id),
                Some(pending) => {
                    pending.shown |= expected;
                    pending.touched |= !expected;
                }
                None => (),
            }
        }
    }

    fn expects(&self, id: &FlowId, as_expected: impl Fn(&RecordChange) -> bool) -> bool {
        self.pending.get(id).is_some_and(|pending| as_expected(&pending.change))
    }

    pub(super) fn reached(&mut self, at: Revision) {
        let seen = |p: &Pending| matches!(p.until, Until::Seen(when) if when <= at);
        let completed: Vec<FlowId> = self.pending.iter().filter(|(_, p)| seen(p)).map(|(id, _)| id.clone()).collect();
        completed.iter().for_each(|id| self.complete(id));
    }

    /// Handles a completed reload of the cluster state, after which any record may have changed.
    pub(super) fn on_reload(&mut self, at: Revision) {
        self.dirty = true;
        self.membership = self.membership.changed();
        self.pending.values_mut().for_each(|pending| pending.touched = true);
        self.reached(at);
    }

    fn complete(&mut self, id: &FlowId) {
        let touched = self.pending.remove(id).is_some_and(|pending| pending.touched);
        // Once no writes are pending, plan again to find the next steps, such as more moves or rebalancing.
        self.dirty |= touched || self.pending.is_empty();
    }

    pub(super) fn on_commit_result(
        &mut self,
        now: Moment,
        batch: BatchNumber,
        result: BatchResult,
        at: Option<Revision>,
    ) -> AfterCommit {
        let Some(flows) = self.in_flight.remove(&batch) else { return AfterCommit::StillLeader };
        match result {
            BatchResult::Deposed => return AfterCommit::Deposed,
            BatchResult::Done(when) => {
                for id in &flows {
                    self.rejected.remove(id);
                    self.wait(id, Until::Seen(when));
                }
                if let Some(at) = at {
                    self.reached(at);
                }
            }
            BatchResult::Unknown => {
                for id in &flows {
                    match self.pending.get(id) {
                        Some(Pending { shown: true, .. }) => self.complete(id),
                        _ => self.wait(id, Until::AnyChange { since: now }),
                    }
                }
            }
            BatchResult::Refused { by } => {
                self.drop_pending(&flows);
                let blamed = |id: &&FlowId| by.as_ref().is_none_or(|by| by == *id);
                for id in flows.iter().filter(blamed) {
                    let count = self.rejected.get(id).map_or(1, |before| before.count + 1);
                    self.rejected.insert(id.clone(), Rejections { count, last: now, is_backing_off: true });
                }
            }
            BatchResult::Unavailable => {
                self.drop_pending(&flows);
                self.unavailable_at = now;
            }
        }
        AfterCommit::StillLeader
    }

    fn wait(&mut self, id: &FlowId, until: Until) {
        if let Some(pending) = self.pending.get_mut(id) {
            pending.until = until;
        }
    }

    fn drop_pending(&mut self, flows: &[FlowId]) {
        flows.iter().for_each(|id| drop(self.pending.remove(id)));
        self.dirty = true;
    }

    // --- planning and sending ------------------------------------------------------------------

    /// Discards the queued writes. Called while the coordinator must not make decisions, because its session is
    /// unconfirmed or the cluster state is being reloaded.
    pub(super) fn clear_queue(&mut self) {
        self.queue.clear();
        self.dirty = true;
    }

    /// Plans again if something has changed and at least `min_interval` has passed since the last plan. Queued writes
    /// that were not sent are discarded: either the new plan includes them, or they are obsolete.
    pub(super) fn plan_if_due(
        &mut self,
        now: Moment,
        cluster_state: &ClusterState,
        settings: &Settings,
        min_interval: Duration,
    ) {
        self.expire_waits(now, settings);
        self.check_membership(now, settings);
        if self.holder_timeouts.is_check_due(now) || now.since(self.swept) >= settings.sweep_interval {
            self.dirty = true;
        }
        if !self.dirty || self.planned.is_some_and(|planned| now < planned.after(min_interval)) {
            return;
        }
        (self.dirty, self.planned, self.swept) = (false, Some(now), now);
        self.holder_timeouts.note(now, cluster_state);
        self.rejected.retain(|_, rejections| now < rejections.last.after(settings.sweep_interval * 2));
        let is_backing_off = |id: &FlowId| self.rejected.get(id).is_some_and(|rejections| rejections.is_backing_off);
        let inputs = Inputs {
            now,
            cluster_state,
            settings,
            pending: &self.pending,
            is_stable: matches!(self.membership, Membership::Stable),
            holder_timeouts: &self.holder_timeouts,
            is_backing_off: &is_backing_off,
        };
        self.queue = decide(&inputs).into();
        if let Some(measured) = self.measured.take().filter(|_| self.queue.is_empty()) {
            self.queue = swaps(&inputs, &measured).into();
        }
    }

    fn check_membership(&mut self, now: Moment, settings: &Settings) {
        let checked = self.membership.checked(now, settings);
        // Plan the rebalancing that was deferred until membership became stable.
        self.dirty |= matches!(checked, Membership::Stable) && !matches!(self.membership, Membership::Stable);
        self.membership = checked;
    }

    fn expire_waits(&mut self, now: Moment, settings: &Settings) {
        let over = |p: &Pending| matches!(p.until, Until::AnyChange { since } if now.since(since) >= settings.unknown_commit_timeout);
        let timed_out: Vec<FlowId> = self.pending.iter().filter(|(_, p)| over(p)).map(|(id, _)| id.clone()).collect();
        if !timed_out.is_empty() {
            self.drop_pending(&timed_out);
        }
        for rejections in self.rejected.values_mut().filter(|r| r.is_backing_off && now >= r.until(settings)) {
            rejections.is_backing_off = false;
            self.dirty = true;
        }
    }

    /// Returns the writes for the next commit, if one may be sent now.
    pub(super) fn next_commit(&mut self, settings: &Settings, now: Moment) -> Option<Vec<Write>> {
        let paused = self.unavailable_at != Moment(0) && now < self.unavailable_at.after(settings.retry_delay);
        if paused || self.in_flight.len() >= settings.commits_in_flight {
            return None;
        }
        let first = self.queue.pop_front()?;
        if self.goes_alone(&first.flow) {
            return Some(vec![first]);
        }
        let mut writes = vec![first];
        while writes.len() < MAX_WRITES_PER_COMMIT && self.queue.front().is_some_and(|w| !self.goes_alone(&w.flow)) {
            writes.extend(self.queue.pop_front());
        }
        Some(writes)
    }

    fn goes_alone(&self, id: &FlowId) -> bool {
        self.rejected.get(id).is_some_and(|rejections| rejections.count >= MAX_BATCHED_REJECTIONS)
    }

    pub(super) fn sent(&mut self, batch: BatchNumber, writes: &[Write]) {
        for write in writes {
            let (action, change) = (write.action, write.change.clone());
            let pending = Pending { action, change, shown: false, touched: false, until: Until::ResultReceived };
            self.pending.insert(write.flow.clone(), pending);
        }
        self.in_flight.insert(batch, writes.iter().map(|write| write.flow.clone()).collect());
    }

    /// Returns the time at which the coordinator next has work to do, assuming that no input arrives first. Never
    /// returns a time before the work is allowed to start, because the caller would then wake up in a busy loop.
    pub(super) fn wake_at(&self, settings: &Settings, min_interval: Duration) -> Moment {
        let plan = self.plans_at(settings).max(self.planned.map_or(Moment(0), |planned| planned.after(min_interval)));
        let waits_for_the_store = !self.queue.is_empty() && self.in_flight.len() < settings.commits_in_flight;
        if waits_for_the_store { plan.min(self.unavailable_at.after(settings.retry_delay)) } else { plan }
    }

    /// Returns the earliest time at which a new plan is needed.
    fn plans_at(&self, settings: &Settings) -> Moment {
        if self.dirty {
            return Moment(0);
        }
        let mut wake = self.swept.after(settings.sweep_interval);
        let mut earlier = |at: Moment| wake = wake.min(at);
        if let Some(tick) = self.holder_timeouts.next_tick() {
            earlier(tick);
        }
        if let Some(at) = self.membership.stable_at(settings) {
            earlier(at);
        }
        for pending in self.pending.values() {
            if let Until::AnyChange { since } = pending.until {
                earlier(since.after(settings.unknown_commit_timeout));
            }
        }
        for rejections in self.rejected.values().filter(|r| r.is_backing_off) {
            earlier(rejections.until(settings));
        }
        wake
    }
}

impl Pending {
    /// Returns true if this write moves a flow to or from a node, and it is not yet known whether the write will be
    /// applied.
    pub(super) fn is_unconfirmed_move(&self) -> bool {
        let moves = matches!(self.action, Action::Give | Action::Leave | Action::Stop | Action::Close);
        moves && !self.shown && !matches!(self.until, Until::Seen(_))
    }

    /// Returns the assignment that this write stores, if its purpose is to run the flow.
    pub(super) fn assignment(&self) -> Option<&Assignment> {
        match &self.change {
            RecordChange::Assign { assignment, .. } if assignment.purpose == record::Purpose::Run => Some(assignment),
            RecordChange::Assign { .. } | RecordChange::RecordStop { .. } | RecordChange::Forget => None,
        }
    }
}

/// Tracks how long we have been waiting for each holder to hand over, stop or raise a fence. A timer starts when this
/// coordinator first sees the assignment, so all timers restart when the coordinator changes.
#[derive(Debug, Default)]
pub(super) struct HolderTimeouts {
    since: BTreeMap<FlowId, (Revision, Moment)>,
    checked_at: Moment,
}

impl HolderTimeouts {
    fn note(&mut self, now: Moment, cluster_state: &ClusterState) {
        let mut since = BTreeMap::new();
        for records in Records::all(cluster_state) {
            let Some(assignment) = records.assignment.filter(|a| a.value.is_active()) else { continue };
            if is_waiting_for_holder(&records.lifecycle(cluster_state)) {
                let known = self.since.get(records.id).filter(|(at, _)| *at == assignment.modified);
                since.insert(records.id.clone(), known.copied().unwrap_or((assignment.modified, now)));
            }
        }
        (self.since, self.checked_at) = (since, now);
    }

    /// Returns true if the flow's holder has exceeded its timeout.
    pub(super) fn has_expired(
        &self,
        now: Moment,
        records: &Records<'_>,
        lifecycle: &Lifecycle,
        settings: &Settings,
    ) -> bool {
        let (Some(timeout), Some(assignment)) = (timeout(lifecycle, settings), records.assignment) else {
            return false;
        };
        let known = self.since.get(records.id).filter(|(at, _)| *at == assignment.modified);
        known.is_some_and(|(_, since)| now.since(*since) >= timeout)
    }

    fn is_check_due(&self, now: Moment) -> bool {
        self.next_tick().is_some_and(|tick| tick <= now)
    }

    fn next_tick(&self) -> Option<Moment> {
        (!self.since.is_empty()).then(|| self.checked_at.after(TIMEOUT_CHECK_INTERVAL))
    }
}

/// Returns true if the coordinator is waiting for the holder to hand over, stop or raise a fence.
fn is_waiting_for_holder(lifecycle: &Lifecycle) -> bool {
    matches!(lifecycle, Lifecycle::Moving { .. } | Lifecycle::Halting { .. } | Lifecycle::Closing { .. })
}

/// Returns the timeout for a holder in this lifecycle state, or `None` if the coordinator is not waiting for it.
fn timeout(lifecycle: &Lifecycle, settings: &Settings) -> Option<Duration> {
    match lifecycle {
        Lifecycle::Moving { .. } => Some(settings.handover_timeout),
        Lifecycle::Halting { .. } => Some(settings.stop_timeout),
        Lifecycle::Closing { .. } => Some(settings.close_timeout),
        Lifecycle::Unassigned { .. }
        | Lifecycle::Running { .. }
        | Lifecycle::ToKeep { .. }
        | Lifecycle::ToStop
        | Lifecycle::ToClose { .. }
        | Lifecycle::ToRecordStop { .. }
        | Lifecycle::ToForget
        | Lifecycle::Stopped => None,
    }
}
