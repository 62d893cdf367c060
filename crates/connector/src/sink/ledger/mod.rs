//! Writes the gap ledger of one database in the background, for all of a node's flows that use that database.
//!
//! Claims and commits only queue events here, and never wait for the ledger. [`tenure_flow_rules::gap`] decides how
//! each event changes the gaps.

mod earlier;
mod histories;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    gap::{self, FenceBefore, Gap, GapEvent, GapKind, Interruption, SinkClock, SinkTime, reasons},
    grant::Grant,
};
use tokio::sync::Notify;
use tracing::{info, warn};

use self::histories::HistoryQueue;
use super::{FlowSink, archive::Archive, commits::FlowCommits};
use crate::{
    gauge::{Gauge, RecallSlot, Recalled},
    world::World,
};

/// Maximum number of events that wait for the ledger. Beyond that, the oldest events are dropped.
const MAX_QUEUED_EVENTS: usize = 100_000;
/// Maximum number of events that one read and one write of the ledger handle.
const MAX_EVENTS_PER_ROUND: usize = 1_000;
/// Pause between two rounds, in which the events of many flows accumulate.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a failed round is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long failed rounds are repeated after the last flow has left the database.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an unusable table is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Allowance for the error of converting a time from a node's clock to the sink's clock.
const CLOCK_MARGIN_MS: i64 = 1_000;

/// The table `tenure_gaps` of one database. Each method has a timeout, and must keep working after all flows have
/// dropped their handles to the sink.
pub trait GapTable: Send + Sync {
    /// Returns the current time on the sink's clock, and the gap with the highest key for each of `flows` that has one.
    /// Creates the table if it is missing, even if `flows` is empty.
    fn latest(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>>;

    /// Inserts the gaps, or replaces the rows that have the same flow and key. Then deletes the oldest gaps of these
    /// flows, beyond [`MAX_GAPS_PER_FLOW`](gap::MAX_GAPS_PER_FLOW) for each. No flow and key occurs twice in `gaps`.
    ///
    /// After a failed write, the stored gaps of each flow must be a prefix of that flow's gaps in `gaps`. If only the
    /// deletion fails, the excess remains until the flow's next gap is recorded.
    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>>;
}

/// Why the table `tenure_gaps` could not be read or written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LedgerError {
    /// The table cannot be used until an operator acts, for example because the sink's role may not create it. The text
    /// names the cause and the remedy.
    Unavailable(String),
    /// The database is unreachable or busy, and a retry may succeed.
    Failed(Reason),
}

/// A handle to the gap ledger of one database. It is cheap to clone.
#[derive(Clone)]
pub struct Ledger(Arc<LedgerState>);

struct LedgerState {
    table: Box<dyn GapTable>,
    world: Arc<dyn World>,
    queue: Mutex<EventQueue>,
    histories: Mutex<HistoryQueue>,
    /// See [`Ledger::track`].
    commits: Mutex<HashMap<FlowId, Weak<FlowCommits>>>,
    /// See [`Ledger::watch`].
    watchers: Mutex<HashMap<FlowId, Weak<Notify>>>,
    /// See [`Ledger::note_created`].
    created: Mutex<BTreeMap<Box<str>, Moment>>,
    /// Whether `queue.unavailable` is set. Status reports read this for every flow, instead of taking the lock.
    is_unavailable: AtomicBool,
}

#[derive(Default)]
struct EventQueue {
    jobs: VecDeque<(FlowId, LedgerJob)>,
    unwritten: BTreeMap<FlowId, Unwritten>,
    is_draining: bool,
    dropped: u64,
    unavailable: Option<String>,
}

/// One flow's events that are queued or being written.
#[derive(Default)]
struct Unwritten {
    events: usize,
    /// The number of those events that [report a loss](GapEvent::reports_loss).
    losses: usize,
    /// See [`Ledger::keep_open`].
    sink: Option<Arc<dyn FlowSink>>,
    /// See [`Ledger::revise`]. It may keep the sink open too.
    archive: Option<Arc<dyn Archive>>,
}

impl EventQueue {
    /// Notes that a job has been carried out or dropped.
    fn forget(&mut self, (flow, job): &(FlowId, LedgerJob)) {
        let (LedgerJob::Record(_, event, ..), Some(unwritten)) = (job, self.unwritten.get_mut(flow)) else { return };
        unwritten.events -= 1;
        unwritten.losses -= usize::from(event.reports_loss());
        if unwritten.events == 0 {
            self.unwritten.remove(flow);
        }
    }

    fn release_sinks(&mut self) {
        self.unwritten.values_mut().for_each(|unwritten| (unwritten.sink, unwritten.archive) = (None, None));
    }
}

enum LedgerJob {
    /// A claim under this token has found that the sink lacks commits, so it may lack gaps too.
    Restore(Token),
    /// Records an event that was queued at the given time. The gauge is notified if records are missing.
    Record(Token, GapEvent, Moment, Weak<Gauge>),
    Recall(Weak<RecallSlot>),
}

impl Ledger {
    /// Creates the ledger. A background task runs only while there are events to write.
    pub fn new(table: Box<dyn GapTable>, world: Arc<dyn World>) -> Ledger {
        let (queue, histories, commits, watchers, created, is_unavailable) = Default::default();
        Ledger(Arc::new(LedgerState { table, world, queue, histories, commits, watchers, created, is_unavailable }))
    }

    /// Compares the flow's next claim with `commits`, and notes the flow's gaps there.
    pub fn track(&self, flow: &FlowId, commits: &Arc<FlowCommits>) {
        let mut all = self.0.commits.lock();
        if all.len() == all.capacity() {
            all.retain(|_, other| other.strong_count() > 0);
        }
        all.insert(flow.clone(), Arc::downgrade(commits));
    }

    /// Notifies `changes` of each event of the flow, other than the progress of a backfill.
    pub fn watch(&self, flow: &FlowId, changes: &Arc<Notify>) {
        let mut all = self.0.watchers.lock();
        if all.len() == all.capacity() {
            all.retain(|_, other| other.strong_count() > 0);
        }
        all.insert(flow.clone(), Arc::downgrade(changes));
    }

    fn commits(&self, flow: &FlowId) -> Option<Arc<FlowCommits>> {
        self.0.commits.lock().get(flow)?.upgrade()
    }

    /// Notes that the sink has just created one of the user's tables. Flows that have a position then lack their rows.
    pub fn note_created(&self, table: &str) {
        self.0.created.lock().insert(table.into(), self.0.world.now());
        let tracked =
            Vec::from_iter(self.0.commits.lock().iter().filter_map(|(id, it)| Some((id.clone(), it.upgrade()?))));
        tracked
            .iter()
            .filter(|(_, it)| it.is_running_in(table))
            .for_each(|(flow, commits)| self.report_creation(flow, commits));
    }

    /// Records a loss if the flow's tables were created after its last commit.
    pub fn report_creation(&self, flow: &FlowId, commits: &FlowCommits) {
        let found = commits.after_creation(&self.0.created.lock());
        if let Some((token, event)) = found {
            self.push(flow.clone(), LedgerJob::Record(token, event, self.0.world.now(), commits.gauge.clone()));
        }
    }

    /// Records the interruptions in the grant's context. A sink calls this after each successful claim, and before it
    /// returns the claim's result. `before` is the fence row as the claim found it.
    pub fn claimed(&self, grant: &Grant, before: Option<FenceBefore>) {
        if let Some(last_write) = grant.context.as_ref().and_then(|context| context.rivals_last_write.as_ref())
            && let Some(before) = before.as_ref().filter(|before| !before.token.same_owner(grant.token))
        {
            last_write.get_or_init(|| before.at);
        }
        let context = grant.context.as_deref();
        context.into_iter().for_each(|context| drop(context.found_fence.set(before.clone())));
        let mut interruptions = context.map(|context| context.interruptions.clone()).unwrap_or_default();
        // The interruptions mention a seek only if it stopped a running pipeline.
        let stored = before.as_ref().and_then(|before| before.position.as_deref());
        if context.and_then(|context| context.seek.as_deref()).is_some_and(|target| stored != Some(target))
            && !interruptions.is_empty()
            && interruptions.iter().all(|it| it.reason != reasons::SEEK)
        {
            let (detail, now) = ("a user changed the flow's position", self.0.world.now());
            interruptions.push(Interruption::new(GapKind::Planned, reasons::SEEK, detail, Some(now)));
        }
        if self.commits(&grant.flow).is_some_and(|it| it.note_claim(grant.token, before.as_ref())) {
            self.push(grant.flow.clone(), LedgerJob::Restore(grant.token));
            // It was the rewind, and no other holder, that made the fence reject the flow.
            interruptions.retain(|it| it.reason != Code::Fenced.as_str());
            interruptions.insert(0, Interruption::rewind());
        }
        if !interruptions.is_empty() {
            self.record(grant, GapEvent::Claimed { before, interruptions });
        }
    }

    /// Records an event of the flow that runs under `grant`.
    pub fn record(&self, grant: &Grant, event: GapEvent) {
        self.push(grant.flow.clone(), LedgerJob::Record(grant.token, event, self.0.world.now(), Weak::new()));
    }

    /// Like [`Ledger::record`], for an event that may show a loss. See [`Gauge::losses_recorded`].
    pub fn record_loss(&self, grant: &Grant, event: GapEvent, gauge: &Arc<Gauge>) {
        self.push(grant.flow.clone(), LedgerJob::Record(grant.token, event, self.0.world.now(), Arc::downgrade(gauge)));
    }

    /// Copies what the ledger knows about the flow's earlier runs to `gauge`, once the queued events are written.
    pub fn recall(&self, flow: &FlowId, gauge: &Arc<Gauge>) {
        self.push(flow.clone(), LedgerJob::Recall(Arc::downgrade(gauge.recall_slot())));
    }

    /// True if events of the flow are waiting for a ledger that is in use.
    pub fn is_behind(&self, flow: &FlowId) -> bool {
        let queue = self.queue();
        queue.unavailable.is_none() && queue.unwritten.contains_key(flow)
    }

    /// True if one of those events reports a loss, which no later holder of the flow could detect.
    pub fn has_unwritten_loss(&self, flow: &FlowId) -> bool {
        self.queue().unwritten.get(flow).is_some_and(|unwritten| unwritten.losses > 0)
    }

    /// Keeps the flow's sink open until its events are written, so that its next run uses this ledger too. A second
    /// ledger could write first, and the events of the earlier run would then be ignored.
    pub fn keep_open(&self, flow: &FlowId, sink: &Arc<dyn FlowSink>) {
        let mut queue = self.queue();
        if queue.unavailable.is_none()
            && let Some(unwritten) = queue.unwritten.get_mut(flow)
        {
            unwritten.sink = Some(Arc::clone(sink));
        }
    }

    /// Returns a warning if gaps are not being recorded.
    pub fn warning(&self) -> Option<Reason> {
        if !self.0.is_unavailable.load(Ordering::Relaxed) {
            return None;
        }
        let why = self.queue().unavailable.clone()?;
        Some(Reason::new(Code::GapsNotRecorded, format!("the flow is running, but its gaps are not recorded: {why}")))
    }

    fn queue(&self) -> MutexGuard<'_, EventQueue> {
        self.0.queue.lock()
    }

    fn push(&self, flow: FlowId, job: LedgerJob) {
        self.push_with_archive(flow, job, None);
    }

    fn push_with_archive(&self, flow: FlowId, job: LedgerJob, archive: Option<Arc<dyn Archive>>) {
        let mut queue = self.queue();
        if queue.unavailable.is_some() && matches!(job, LedgerJob::Recall(_)) {
            return;
        }
        if queue.jobs.len() >= MAX_QUEUED_EVENTS
            && let Some(oldest) = queue.jobs.pop_front()
        {
            queue.forget(&oldest);
            queue.dropped += 1;
        }
        if let LedgerJob::Record(_, event, ..) = &job {
            let archive = archive.filter(|_| queue.unavailable.is_none());
            let unwritten = queue.unwritten.entry(flow.clone()).or_default();
            unwritten.archive = archive.or(unwritten.archive.take());
            unwritten.events += 1;
            unwritten.losses += usize::from(event.reports_loss());
            if !matches!(event, GapEvent::Backfilled { .. }) {
                self.0.watchers.lock().get(&flow).and_then(Weak::upgrade).inspect(|changes| changes.notify_one());
            }
        }
        queue.jobs.push_back((flow, job));
        if !std::mem::replace(&mut queue.is_draining, true) {
            drop(queue);
            self.0.world.spawn(Box::pin(self.clone().drain()));
        }
    }

    fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// Writes the queued events until none is left.
    async fn drain(self) {
        let world = Arc::clone(&self.0.world);
        while let Some(jobs) = self.next_jobs() {
            let (began, mut attempted) = (world.now(), BTreeMap::new());
            let mut wanted_at = began;
            while let Err(error) = self.round(&jobs, &mut attempted).await {
                // The sinks own this ledger, so it would never count as abandoned while it keeps them open.
                if world.now().since(began) >= ABANDON_TIMEOUT {
                    self.queue().release_sinks();
                }
                match error {
                    LedgerError::Unavailable(why) => {
                        if !self.wait_for_table(why).await {
                            return;
                        }
                    }
                    LedgerError::Failed(_) if !self.is_abandoned() => wanted_at = world.now(),
                    LedgerError::Failed(reason) if world.now().since(wanted_at) >= ABANDON_TIMEOUT => {
                        return warn!(%reason, "cannot write to tenure_gaps; the latest gaps are not recorded");
                    }
                    LedgerError::Failed(_) => (),
                }
                world.sleep(RETRY_DELAY).await;
            }
            notify_of_losses(&jobs, &attempted);
            Box::pin(self.revise_earlier_gaps(&jobs)).await;
            jobs.iter().for_each(|job| self.queue().forget(job));
            world.sleep(ROUND_INTERVAL).await;
        }
    }

    fn next_jobs(&self) -> Option<Vec<(FlowId, LedgerJob)>> {
        let mut queue = self.queue();
        if let dropped @ 1.. = std::mem::take(&mut queue.dropped) {
            warn!(dropped, "tenure_gaps could not be written for a long time; some gaps are not recorded");
        }
        if queue.jobs.is_empty() {
            (queue.jobs, queue.is_draining) = (VecDeque::new(), false);
            return None;
        }
        let count = queue.jobs.len().min(MAX_EVENTS_PER_ROUND);
        Some(queue.jobs.drain(..count).collect())
    }

    /// Waits until the table can be used again, so that the queued events are written late. Returns false if no flow uses
    /// the database any more.
    async fn wait_for_table(&self, why: String) -> bool {
        warn!(why, "cannot record gaps; the flows keep running without the gap ledger");
        self.set_unavailable(Some(why));
        loop {
            self.0.world.sleep(RECHECK_INTERVAL).await;
            if self.is_abandoned() {
                return false;
            }
            match self.0.table.latest(Vec::new()).await {
                Ok(_) => {
                    info!("the table tenure_gaps is available; recording gaps again");
                    self.set_unavailable(None);
                    return true;
                }
                Err(LedgerError::Unavailable(why)) => self.set_unavailable(Some(why)),
                Err(LedgerError::Failed(_)) => (),
            }
        }
    }

    fn set_unavailable(&self, why: Option<String>) {
        let mut queue = self.queue();
        self.0.is_unavailable.store(why.is_some(), Ordering::Relaxed);
        queue.unavailable = why;
        queue.release_sinks();
    }

    /// Applies the jobs to the table. `attempted` has each flow's changes from a failed attempt at the same jobs. That
    /// attempt may have been stored in whole or in part, and its events must not be applied twice.
    async fn round(
        &self,
        jobs: &[(FlowId, LedgerJob)],
        attempted: &mut BTreeMap<FlowId, AttemptedWrite>,
    ) -> Result<(), LedgerError> {
        let flows: BTreeSet<&FlowId> = jobs.iter().map(|(flow, _)| flow).collect();
        let (sink, latest) = self.0.table.latest(flows.into_iter().cloned().collect()).await?;
        let clock = SinkClock { node: self.0.world.now(), sink };
        let stored: BTreeMap<FlowId, Gap> = latest.into_iter().map(|gap| (gap.flow.clone(), gap)).collect();
        let unwritten: BTreeMap<&FlowId, Vec<Gap>> = (stored.iter())
            .filter_map(|(flow, latest)| Some((flow, attempted.get(flow)?.remainder(latest)?.to_vec())))
            .collect();
        let rewinds = jobs.iter().filter(|(_, job)| matches!(job, LedgerJob::Restore(_)));
        let (rewound, mut checked) = (BTreeSet::from_iter(rewinds.map(|(flow, _)| flow)), BTreeSet::new());
        let mut all: BTreeMap<&FlowId, Vec<Gap>> = BTreeMap::new();
        for (flow, job) in jobs {
            let remainder = unwritten.get(flow);
            let known = stored.get(flow).into_iter().chain(remainder.into_iter().flatten());
            let gaps = all.entry(flow).or_insert_with(|| known.cloned().collect());
            // Events may have waited during a failover, so the gaps that it has lost are restored before the first one.
            if let LedgerJob::Record(token, ..) | LedgerJob::Restore(token) = job
                && checked.insert(flow)
                && remainder.is_none()
                && let Some(written) =
                    self.commits(flow).and_then(|it| it.lost_gaps(gaps.last(), rewound.contains(flow)))
            {
                gap::record(gaps, flow, *token, &GapEvent::Restored(written), clock);
            }
            match job {
                LedgerJob::Restore(_) => (),
                LedgerJob::Record(..) if remainder.is_some() => (),
                LedgerJob::Record(_, GapEvent::Claimed { .. }, at, _) if has_resumed_since(gaps, *at, clock) => (),
                LedgerJob::Record(token, event, ..) => gap::record(gaps, flow, *token, event, clock),
                LedgerJob::Recall(slot) => {
                    if let Some((slot, gap)) = slot.upgrade().zip(gaps.last()) {
                        slot.get_or_init(|| Box::new(Recalled::of(gap, clock)));
                    }
                }
            }
        }
        let mut changed = Vec::new();
        for (flow, mut gaps) in all {
            let before = stored.get(flow);
            gaps.retain(|gap| before != Some(gap));
            changed.extend_from_slice(&gaps);
            // Keep a partly stored attempt, so that a further retry still recognises its rows.
            if !unwritten.contains_key(flow) {
                attempted.insert(flow.clone(), AttemptedWrite { before: before.cloned(), gaps });
            }
        }
        if !changed.is_empty() {
            self.0.table.write(changed).await?;
        }
        for (flow, write) in attempted {
            self.commits(flow).into_iter().for_each(|commits| commits.note_gaps(&write.gaps));
        }
        Ok(())
    }
}

/// One flow's part of a write whose result is unknown.
struct AttemptedWrite {
    /// The flow's latest gap before the write.
    before: Option<Gap>,
    /// The new and changed gaps, oldest first.
    gaps: Vec<Gap>,
}

impl AttemptedWrite {
    /// Returns the gaps that follow `latest`, the flow's latest stored gap, or `None` if this write did not store it.
    fn remainder(&self, latest: &Gap) -> Option<&[Gap]> {
        let index = self.gaps.iter().position(|gap| gap.key == latest.key)?;
        let is_stored = match self.before.as_ref().filter(|before| before.key == latest.key) {
            // A change to only a count or a text leaves the state as it was, so also check that the row has changed.
            Some(before) => before != latest && is_same_state(&self.gaps[index], latest),
            // A new key contains this node's token, so this node wrote the row, even if a successor has changed it.
            None => true,
        };
        is_stored.then(|| &self.gaps[index + 1..])
    }
}

/// Notifies the gauges of the flows for which a round has stored or settled missing records.
fn notify_of_losses(jobs: &[(FlowId, LedgerJob)], written: &BTreeMap<FlowId, AttemptedWrite>) {
    let has_loss = |write: &AttemptedWrite| write.gaps.iter().any(Gap::is_loss);
    for (flow, job) in jobs {
        if let LedgerJob::Record(_, event, _, gauge) = job
            && (matches!(event, GapEvent::Fetched(_)) || written.get(flow).is_some_and(has_loss))
            && let Some(gauge) = gauge.upgrade()
        {
            gauge.note_recorded_loss();
        }
    }
}

/// Compares two gaps without their texts and counts, which a database may have escaped or capped.
fn is_same_state(a: &Gap, b: &Gap) -> bool {
    let state = |gap: &Gap| (gap.key, gap.kind, gap.ended_at, gap.records, gap.position_after.is_some());
    state(a) == state(b)
}

/// Returns whether the flow's latest gap ended after a claim that was made at `claimed`. That happens if a node cannot
/// record its claim until a successor is running the flow. The claim must then not open a gap, because no node would
/// close it. The gap's key does not reveal this case, because a successor that continues a gap keeps that gap's key.
fn has_resumed_since(gaps: &[Gap], claimed: Moment, clock: SinkClock) -> bool {
    let claimed_at = clock.sink - clock.node.since(claimed).as_millis() as i64;
    gaps.last().and_then(|gap| gap.ended_at).is_some_and(|end| end > claimed_at + CLOCK_MARGIN_MS)
}

#[cfg(test)]
mod tests;
