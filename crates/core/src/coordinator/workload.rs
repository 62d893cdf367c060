//! The in-memory state of the active coordinator: writes that it has sent but not yet seen, holders that it is waiting
//! for, and writes that are still queued. All of it can safely be lost at any time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{
    BatchNumber, BatchResult, Office,
    decide::{Inputs, decide, trades},
    settings::{Settings, WRITES_PER_COMMIT},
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
const PATIENCE_TICK: Duration = Duration::from_millis(250);
/// After this many rejected writes, a flow's writes are committed on their own, so that one conflict does not keep
/// failing the other writes in the same commit.
const REFUSALS_MAX: u32 = 2;

/// The in-memory state of the active coordinator. See the module documentation.
#[derive(Debug)]
pub(super) struct Workload {
    office: Office,
    /// Whether anything has changed since the last plan.
    dirty: bool,
    planned: Option<Moment>,
    swept: Moment,
    queue: VecDeque<Write>,
    /// The flows affected by each commit in flight.
    flying: BTreeMap<BatchNumber, Vec<FlowId>>,
    pending: BTreeMap<FlowId, Pending>,
    patience: Patience,
    fleet: Fleet,
    refused: BTreeMap<FlowId, Refusals>,
    /// Load measurements for the next plan, which consumes them.
    measured: Option<Measured>,
    /// The time at which the store was last found unavailable. No commit is sent for `retry_delay` after it.
    pause: Moment,
}

/// A write that has been sent but is not yet known to be complete.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) action: Action,
    change: RecordChange,
    /// Whether the cluster state already shows the write. The commit's result may still be outstanding.
    shown: bool,
    /// Whether another change that affects the flow arrived meanwhile. If so, the flow is planned again once this write
    /// completes.
    touched: bool,
    until: Until,
}

#[derive(Debug)]
enum Until {
    /// Waiting for the result of the commit.
    Answered,
    /// Waiting for the cluster state to reach this revision.
    Seen(Revision),
    /// The commit's outcome is unknown, so we wait for any change to the flow's records, or for a timeout. Planning
    /// again after that is safe because every write has preconditions.
    Told { since: Moment },
}

/// Tracks whether cluster membership is stable.
#[derive(Clone, Copy, Debug)]
enum Fleet {
    /// A node has joined, left or changed since the last check. `first` is the time of the first check that saw a
    /// change in this unstable period.
    Changed { first: Option<Moment> },
    /// Membership changed recently. The fields are the times of the first and the latest check that saw a change.
    Restless { first: Moment, last: Moment },
    /// Rebalancing is allowed, because membership has been stable for long enough or rebalancing has been deferred for
    /// the maximum time.
    Calm,
}

impl Fleet {
    fn changed(self) -> Fleet {
        match self {
            Fleet::Changed { first } => Fleet::Changed { first },
            Fleet::Restless { first, .. } => Fleet::Changed { first: Some(first) },
            Fleet::Calm => Fleet::Changed { first: None },
        }
    }

    fn looked_at(self, now: Moment, settings: &Settings) -> Fleet {
        let fleet = match self {
            Fleet::Changed { first } => Fleet::Restless { first: first.unwrap_or(now), last: now },
            Fleet::Restless { .. } | Fleet::Calm => self,
        };
        if fleet.calm_at(settings).is_some_and(|at| now >= at) { Fleet::Calm } else { fleet }
    }

    fn calm_at(self, settings: &Settings) -> Option<Moment> {
        match self {
            Fleet::Restless { first, last } => {
                Some(last.after(settings.balance_after).min(first.after(settings.balance_at_latest)))
            }
            Fleet::Changed { .. } | Fleet::Calm => None,
        }
    }
}

/// The recent rejections of writes for one flow.
#[derive(Debug)]
struct Refusals {
    count: u32,
    last: Moment,
    /// Whether the flow is skipped until its records change or the backoff expires.
    shunned: bool,
}

impl Refusals {
    /// Returns the end of the backoff, which doubles with each rejection. The likely cause is a lagging watch, and the
    /// backoff ends early once the watch delivers the change.
    fn until(&self, settings: &Settings) -> Moment {
        let doubled = settings.retry_after.saturating_mul(1 << (self.count - 1).min(16));
        self.last.after(doubled.min(settings.sweep_every))
    }
}

/// Whether we are still the coordinator, according to the result of a commit.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum AfterCommit {
    InOffice,
    Deposed,
}

impl Workload {
    pub(super) fn new(office: Office) -> Workload {
        Workload {
            office,
            dirty: true,
            planned: None,
            swept: Moment(0),
            queue: VecDeque::new(),
            flying: BTreeMap::new(),
            pending: BTreeMap::new(),
            patience: Patience::default(),
            fleet: Fleet::Changed { first: None },
            refused: BTreeMap::new(),
            measured: None,
            pause: Moment(0),
        }
    }

    pub(super) fn office(&self) -> Office {
        self.office
    }

    // --- inputs --------------------------------------------------------------------------------

    pub(super) fn measured(&mut self, measured: Measured) {
        (self.measured, self.dirty) = (Some(measured), true);
    }

    /// Records a change from the watch. Seeing one of our own writes arrive as expected does not trigger a new plan.
    pub(super) fn noticed(&mut self, fact: &Fact) {
        let expected = match fact {
            Fact::Assignment(id, now) => self.expects(id, |change| match (change, now) {
                (RecordChange::Assign { assignment, .. }, Some(now)) => *assignment == *now.value,
                (RecordChange::Judge { released: Some(released), .. }, Some(now)) => *released == *now.value,
                (RecordChange::Judge { .. } | RecordChange::Forget, _) | (RecordChange::Assign { .. }, None) => false,
            }),
            Fact::StopRecord(id, now) => self.expects(id, |change| match (change, now) {
                (RecordChange::Judge { verdict, .. }, Some(now)) => *verdict == now.value,
                (RecordChange::Assign { .. } | RecordChange::Forget, _) | (RecordChange::Judge { .. }, None) => false,
            }),
            Fact::Flow(id, now) => self.expects(id, |change| *change == RecordChange::Forget && now.is_none()),
            Fact::Office(_) | Fact::Catalog(..) | Fact::Sync(..) | Fact::Sealing(_) => true,
            Fact::Node(..) | Fact::Cordon(..) | Fact::Cluster(_) => false,
        };
        self.dirty |= !expected;
        if let Fact::Node(..) = fact {
            self.fleet = self.fleet.changed();
        }
        if let Fact::Node(..) | Fact::Cordon(..) | Fact::Cluster(_) = fact {
            self.pending.values_mut().for_each(|pending| pending.touched = true);
        }
        if let Fact::Flow(id, _) | Fact::Assignment(id, _) | Fact::StopRecord(id, _) = fact {
            if let Some(refusals) = self.refused.get_mut(id) {
                refusals.shunned = false;
            }
            match self.pending.get_mut(id) {
                Some(Pending { until: Until::Told { .. }, .. }) => self.settle(id),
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
        let settled: Vec<FlowId> = self.pending.iter().filter(|(_, p)| seen(p)).map(|(id, _)| id.clone()).collect();
        settled.iter().for_each(|id| self.settle(id));
    }

    /// Handles a completed reload of the cluster state, after which any record may have changed.
    pub(super) fn read_anew(&mut self, at: Revision) {
        self.dirty = true;
        self.fleet = self.fleet.changed();
        self.pending.values_mut().for_each(|pending| pending.touched = true);
        self.reached(at);
    }

    fn settle(&mut self, id: &FlowId) {
        let touched = self.pending.remove(id).is_some_and(|pending| pending.touched);
        // Once no writes are pending, plan again to find the next steps, such as more moves or rebalancing.
        self.dirty |= touched || self.pending.is_empty();
    }

    pub(super) fn answered(
        &mut self,
        now: Moment,
        batch: BatchNumber,
        answer: BatchResult,
        at: Option<Revision>,
    ) -> AfterCommit {
        let Some(flows) = self.flying.remove(&batch) else { return AfterCommit::InOffice };
        match answer {
            BatchResult::Deposed => return AfterCommit::Deposed,
            BatchResult::Done(when) => {
                for id in &flows {
                    self.refused.remove(id);
                    self.wait(id, Until::Seen(when));
                }
                if let Some(at) = at {
                    self.reached(at);
                }
            }
            BatchResult::Unknown => {
                for id in &flows {
                    match self.pending.get(id) {
                        Some(Pending { shown: true, .. }) => self.settle(id),
                        _ => self.wait(id, Until::Told { since: now }),
                    }
                }
            }
            BatchResult::Refused { by } => {
                self.drop_pending(&flows);
                let blamed = |id: &&FlowId| by.as_ref().is_none_or(|by| by == *id);
                for id in flows.iter().filter(blamed) {
                    let count = self.refused.get(id).map_or(1, |before| before.count + 1);
                    self.refused.insert(id.clone(), Refusals { count, last: now, shunned: true });
                }
            }
            BatchResult::Unavailable => {
                self.drop_pending(&flows);
                self.pause = now;
            }
        }
        AfterCommit::InOffice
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

    /// Discards the queued writes. Called while our session is unconfirmed or the cluster state is being reloaded, when
    /// no decisions may be made.
    pub(super) fn put_down(&mut self) {
        self.queue.clear();
        self.dirty = true;
    }

    /// Plans again if something has changed and at least `min_interval` has passed since the last plan. Queued writes
    /// that were not sent are discarded: either the new plan includes them, or they are obsolete.
    pub(super) fn look(&mut self, now: Moment, cluster_state: &ClusterState, settings: &Settings, spacing: Duration) {
        self.give_up_waiting(now, settings);
        self.look_at_the_fleet(now, settings);
        if self.patience.is_tried(now) || now.since(self.swept) >= settings.sweep_every {
            self.dirty = true;
        }
        if !self.dirty || self.planned.is_some_and(|planned| now < planned.after(spacing)) {
            return;
        }
        (self.dirty, self.planned, self.swept) = (false, Some(now), now);
        self.patience.note(now, cluster_state);
        self.refused.retain(|_, refusals| now < refusals.last.after(settings.sweep_every * 2));
        let shunned = |id: &FlowId| self.refused.get(id).is_some_and(|refusals| refusals.shunned);
        let inputs = Inputs {
            now,
            cluster_state,
            settings,
            pending: &self.pending,
            calm: matches!(self.fleet, Fleet::Calm),
            patience: &self.patience,
            shunned: &shunned,
        };
        self.queue = decide(&inputs).into();
        if let Some(measured) = self.measured.take().filter(|_| self.queue.is_empty()) {
            self.queue = trades(&inputs, &measured).into();
        }
    }

    fn look_at_the_fleet(&mut self, now: Moment, settings: &Settings) {
        let looked_at = self.fleet.looked_at(now, settings);
        // Plan the rebalancing that was deferred until membership became stable.
        self.dirty |= matches!(looked_at, Fleet::Calm) && !matches!(self.fleet, Fleet::Calm);
        self.fleet = looked_at;
    }

    fn give_up_waiting(&mut self, now: Moment, settings: &Settings) {
        let over =
            |p: &Pending| matches!(p.until, Until::Told { since } if now.since(since) >= settings.unknown_patience);
        let untold: Vec<FlowId> = self.pending.iter().filter(|(_, p)| over(p)).map(|(id, _)| id.clone()).collect();
        if !untold.is_empty() {
            self.drop_pending(&untold);
        }
        for refusals in self.refused.values_mut().filter(|r| r.shunned && now >= r.until(settings)) {
            refusals.shunned = false;
            self.dirty = true;
        }
    }

    /// Returns the writes for the next commit, if one may be sent now.
    pub(super) fn next_commit(&mut self, settings: &Settings, now: Moment) -> Option<Vec<Write>> {
        let paused = self.pause != Moment(0) && now < self.pause.after(settings.retry_after);
        if paused || self.flying.len() >= settings.commits_in_flight {
            return None;
        }
        let first = self.queue.pop_front()?;
        if self.goes_alone(&first.flow) {
            return Some(vec![first]);
        }
        let mut writes = vec![first];
        while writes.len() < WRITES_PER_COMMIT && self.queue.front().is_some_and(|w| !self.goes_alone(&w.flow)) {
            writes.extend(self.queue.pop_front());
        }
        Some(writes)
    }

    fn goes_alone(&self, id: &FlowId) -> bool {
        self.refused.get(id).is_some_and(|refusals| refusals.count >= REFUSALS_MAX)
    }

    pub(super) fn sent(&mut self, batch: BatchNumber, writes: &[Write]) {
        for write in writes {
            let (action, change) = (write.action, write.change.clone());
            let pending = Pending { action, change, shown: false, touched: false, until: Until::Answered };
            self.pending.insert(write.flow.clone(), pending);
        }
        self.flying.insert(batch, writes.iter().map(|write| write.flow.clone()).collect());
    }

    /// Returns the time at which there is work to do, unless an input arrives first. It is never earlier than the work
    /// can be done, because an early wake-up would turn into a busy loop.
    pub(super) fn wake_at(&self, settings: &Settings, spacing: Duration) -> Moment {
        let plan = self.plans_at(settings).max(self.planned.map_or(Moment(0), |planned| planned.after(spacing)));
        let waits_for_the_store = !self.queue.is_empty() && self.flying.len() < settings.commits_in_flight;
        if waits_for_the_store { plan.min(self.pause.after(settings.retry_after)) } else { plan }
    }

    /// Returns the earliest time at which a new plan is needed.
    fn plans_at(&self, settings: &Settings) -> Moment {
        if self.dirty {
            return Moment(0);
        }
        let mut wake = self.swept.after(settings.sweep_every);
        let mut earlier = |at: Moment| wake = wake.min(at);
        if let Some(tick) = self.patience.next_tick() {
            earlier(tick);
        }
        if let Some(at) = self.fleet.calm_at(settings) {
            earlier(at);
        }
        for pending in self.pending.values() {
            if let Until::Told { since } = pending.until {
                earlier(since.after(settings.unknown_patience));
            }
        }
        for refusals in self.refused.values().filter(|r| r.shunned) {
            earlier(refusals.until(settings));
        }
        wake
    }
}

impl Pending {
    /// Returns true if this write changes which flows a node has, and it is still unknown whether it will be applied.
    pub(super) fn is_a_move_in_doubt(&self) -> bool {
        let moves = matches!(self.action, Action::Give | Action::Leave | Action::Stop | Action::Close);
        moves && !self.shown && !matches!(self.until, Until::Seen(_))
    }

    /// Returns the assignment that this write stores, if its purpose is to run the flow.
    pub(super) fn assignment(&self) -> Option<&Assignment> {
        match &self.change {
            RecordChange::Assign { assignment, .. } if assignment.purpose == record::Purpose::Run => Some(assignment),
            RecordChange::Assign { .. } | RecordChange::Judge { .. } | RecordChange::Forget => None,
        }
    }
}

/// Tracks how long we have been waiting for each holder to hand over, stop or raise a fence. A timer starts when this
/// coordinator first sees the assignment, so all timers restart when the coordinator changes.
#[derive(Debug, Default)]
pub(super) struct Patience {
    since: BTreeMap<FlowId, (Revision, Moment)>,
    looked: Moment,
}

impl Patience {
    fn note(&mut self, now: Moment, cluster_state: &ClusterState) {
        let mut since = BTreeMap::new();
        for records in Records::all(cluster_state) {
            let Some(assignment) = records.assignment.filter(|a| a.value.is_out()) else { continue };
            if is_wait(&records.lifecycle(cluster_state)) {
                let known = self.since.get(records.id).filter(|(at, _)| *at == assignment.modified);
                since.insert(records.id.clone(), known.copied().unwrap_or((assignment.modified, now)));
            }
        }
        (self.since, self.looked) = (since, now);
    }

    /// Returns true if the flow's holder has exceeded its timeout.
    pub(super) fn is_over(
        &self,
        now: Moment,
        records: &Records<'_>,
        lifecycle: &Lifecycle,
        settings: &Settings,
    ) -> bool {
        let (Some(span), Some(assignment)) = (span(lifecycle, settings), records.assignment) else { return false };
        let known = self.since.get(records.id).filter(|(at, _)| *at == assignment.modified);
        known.is_some_and(|(_, since)| now.since(*since) >= span)
    }

    fn is_tried(&self, now: Moment) -> bool {
        self.next_tick().is_some_and(|tick| tick <= now)
    }

    fn next_tick(&self) -> Option<Moment> {
        (!self.since.is_empty()).then(|| self.looked.after(PATIENCE_TICK))
    }
}

/// Returns true if the coordinator is waiting for the holder to hand over, stop or raise a fence.
fn is_wait(lifecycle: &Lifecycle) -> bool {
    matches!(lifecycle, Lifecycle::Moving { .. } | Lifecycle::Halting { .. } | Lifecycle::Closing { .. })
}

/// Returns the timeout for a holder in this lifecycle state, or `None` if the coordinator is not waiting for it.
fn span(lifecycle: &Lifecycle, settings: &Settings) -> Option<Duration> {
    match lifecycle {
        Lifecycle::Moving { .. } => Some(settings.drain_patience),
        Lifecycle::Halting { .. } => Some(settings.stop_patience),
        Lifecycle::Closing { .. } => Some(settings.close_patience),
        Lifecycle::Homeless { .. }
        | Lifecycle::Running { .. }
        | Lifecycle::ToKeep { .. }
        | Lifecycle::ToStop
        | Lifecycle::ToClose { .. }
        | Lifecycle::ToJudge { .. }
        | Lifecycle::ToForget
        | Lifecycle::Stopped => None,
    }
}
