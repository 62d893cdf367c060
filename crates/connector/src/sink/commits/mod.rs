//! Notices that a database has lost commits, in a failover or a restore, and repairs that.
//!
//! A node remembers the number of each flow's last batch, and compares it with the fence at every claim. A flow that
//! writes claims again by itself, because the fence rejects its next batch. [`watch`] reads the fences of the others.
//!
//! A feed that resumes then fetches the lost records again. For any other feed, the node keeps copies of the latest
//! batches, and writes them again before anything else. The sink is then as the node had left it, so no other part of
//! the pipeline needs to know about the loss. The gap ledger counts the records that have no copy.
//!
//! The next holder gets only a [`LastCommit`], so it reports a loss without repairing or counting it.

mod log;
mod watch;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use tenure_codec::{
    prefetch::prefetch,
    record::{Batch, Position},
};
use tenure_document::{
    flow::{Spec, guarantees::sends_position, spec::Database},
    id::FlowId,
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    gap::{FenceBefore, Gap, GapEvent, LostCommits, SinkTime},
    grant::Grant,
    last_commit::{LastCommit, has_own_file, place_of},
    skipped_rows::counts_skipped,
};
use tokio::sync::Notify;

use self::{log::CommitLog, watch::CheckSchedule};
use crate::{
    gauge::Gauge,
    sink::{Claimed, FenceState},
    stop::StopSignal,
};

/// Maximum memory for the copies of all flows of a node. Each flow may use half of what the others leave.
const MAX_COPY_BYTES: usize = 64 * 1024 * 1024;
/// The number of a flow's latest gaps that are kept, because a failover loses them together with the commits.
const MAX_KEPT_GAPS: usize = 8;

/// The commits of all flows of a node.
#[derive(Default)]
pub struct Commits {
    flows: Mutex<BTreeMap<FlowId, Arc<FlowCommits>>>,
    copied_bytes: AtomicUsize,
    /// The databases in which a flow has found a loss since the last check.
    suspects: Mutex<Vec<Database>>,
    has_suspect: Notify,
}

/// The commits of one flow, across the runs of its pipeline on this node.
pub struct FlowCommits {
    node: Weak<Commits>,
    /// The gauge of the latest run, which must learn of recorded losses.
    pub(super) gauge: Weak<Gauge>,
    /// Whether a check has found that the sink lacks commits of the current run.
    is_rewound: AtomicBool,
    state: Mutex<FlowState>,
}

struct FlowState {
    /// The document, the token and the `origin` of the latest run.
    spec: Arc<Spec>,
    token: Token,
    origin: u64,
    /// True if the upstream does not send any record again.
    keeps_copies: bool,
    /// False if the sink reports the rows that it has skipped as stored.
    has_exact_counts: bool,
    /// The token under which the flow has last committed, or begun a repair.
    written_under: Option<Token>,
    /// When a pipeline was last seen to use this value.
    used_at: Moment,
    /// The last commit in the flow's current place. It outlasts `log` if the fence is lost.
    last: Option<LastCommit>,
    /// The position of the batch that is being written.
    submitted: Option<Position>,
    /// What the claim of this run has found.
    found: Found,
    /// See [`FlowCommits::after_creation`].
    reported_creation: Option<Moment>,
    /// The end of the latest lost commits that this node could not write again.
    lost_at: Option<Moment>,
    log: CommitLog,
    gaps: Vec<Gap>,
    /// Wakes the pipeline. It is present from the end of the repair until the writer ends.
    running: Option<StopSignal>,
    schedule: CheckSchedule,
}

/// The fence before a claim.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Found {
    /// The fence was not read, or the flow is new.
    #[default]
    Nothing,
    /// The fence was last changed at this time.
    Fence(SinkTime),
    /// See [`LastCommit::lacks_fence`].
    Lost,
}

impl FlowState {
    /// True if the fence shows that the sink lacks commits.
    ///
    /// A fence without any batch proves that only if it is older than the commits. Otherwise, it may have been created
    /// again in a database that has lost only Tenure's tables, and still has the rows.
    fn is_ahead_of(&self, fence: FenceState) -> bool {
        fence.seq < self.log.seq() && (fence.seq > 0 || Some(fence.token) <= self.written_under)
    }
}

impl std::fmt::Debug for Commits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.flows.lock().keys()).finish()
    }
}

impl Commits {
    /// Returns the commits of a flow that is about to claim its fence.
    pub fn before_claim(
        self: &Arc<Self>,
        grant: &Grant,
        spec: &Arc<Spec>,
        gauge: &Arc<Gauge>,
        now: Moment,
    ) -> Arc<FlowCommits> {
        let (token, origin) = (grant.token, grant.origin);
        let mut state = FlowState {
            spec: Arc::clone(spec),
            token,
            origin,
            keeps_copies: !spec.source.finite && !sends_position(spec),
            has_exact_counts: counts_skipped(spec) || !spec.sink.skips_any_conflicts(),
            written_under: None,
            used_at: now,
            last: grant.context.as_ref().and_then(|context| context.last_commit.clone()),
            submitted: None,
            found: Found::Nothing,
            reported_creation: None,
            lost_at: None,
            log: CommitLog::default(),
            gaps: Vec::new(),
            running: None,
            schedule: CheckSchedule::since(now),
        };
        if let Some(last) = state.last.as_ref().filter(|last| !last.is_outdated && !has_own_file(spec)) {
            state.log.restart_at(last.seq);
            state.written_under = Some(last.token);
        }
        let mut flows = self.flows.lock();
        // Each run gets a value of its own, so that a pipeline that was abandoned cannot change its successor's.
        if let Some(earlier) = flows.get(&grant.flow) {
            let earlier = &mut *earlier.state.lock();
            state.reported_creation = earlier.reported_creation;
            if token.same_owner(earlier.token) {
                state.last = earlier.last.take().filter(|last| last.place == place_of(spec, origin));
            }
            // The numbers of another holder's batches would be mistaken for this node's.
            let is_next_writer = token.same_owner(earlier.token) || token.directly_follows(earlier.token);
            if is_next_writer && earlier.spec.sink.database() == spec.sink.database() {
                (state.log, state.gaps) = (std::mem::take(&mut earlier.log), std::mem::take(&mut earlier.gaps));
                (state.written_under, state.lost_at) = (earlier.written_under, earlier.lost_at);
                let has_same_rows = (&earlier.spec.sink, &earlier.spec.codec) == (&spec.sink, &spec.codec);
                if !has_same_rows || origin != earlier.origin {
                    self.change(&mut state.log, |log, _| log.forget_contents());
                }
            }
        }
        let (node, is_rewound) = (Arc::downgrade(self), AtomicBool::new(false));
        let commits =
            Arc::new(FlowCommits { node, gauge: Arc::downgrade(gauge), is_rewound, state: Mutex::new(state) });
        flows.insert(grant.flow.clone(), Arc::clone(&commits));
        commits
    }

    /// Returns the last commit that is known to the flow's runs under the epoch of `token`.
    pub fn last(&self, flow: &FlowId, token: Token) -> Option<LastCommit> {
        let flows = self.flows.lock();
        let state = flows.get(flow)?.state.lock();
        state.last.clone().filter(|_| state.token.same_owner(token))
    }

    /// Calls `change` with a log and the number of bytes that its copies may use, and accounts for their memory.
    fn change<T>(&self, log: &mut CommitLog, change: impl FnOnce(&mut CommitLog, usize) -> T) -> T {
        let before = log.bytes();
        let others = self.copied_bytes.load(Ordering::Relaxed).saturating_sub(before);
        let result = change(log, MAX_COPY_BYTES.saturating_sub(others) / 2);
        if log.bytes() != before {
            // With wrapping arithmetic, adding the difference is also correct when the difference is negative.
            self.copied_bytes.fetch_add(log.bytes().wrapping_sub(before), Ordering::Relaxed);
        }
        result
    }
}

impl FlowCommits {
    fn change<T: Default>(&self, log: &mut CommitLog, change: impl FnOnce(&mut CommitLog, usize) -> T) -> T {
        self.node.upgrade().map(|node| node.change(log, change)).unwrap_or_default()
    }

    /// Notes the fence as a claim under `token` has found it. Returns true if the sink lacks commits.
    pub fn note_claim(&self, token: Token, before: Option<&FenceBefore>) -> bool {
        let state = &mut *self.state.lock();
        if state.token != token {
            return false;
        }
        let found = before.map(|before| FenceState { token: before.token, seq: before.seq });
        state.found = before.map_or(Found::Nothing, |before| Found::Fence(before.at));
        if found.is_some_and(|fence| state.is_ahead_of(fence)) {
            state.written_under = Some(token);
            return true;
        }
        let seq = found.map(|fence| fence.seq);
        if state.last.as_ref().is_some_and(|last| last.lacks_fence(seq)) {
            state.found = Found::Lost;
        } else if seq.unwrap_or(0) < state.log.seq() {
            self.change(&mut state.log, |log, _| log.restart_at(0));
        }
        false
    }

    /// Returns the flow's last commit if the claim has found no record of any commit.
    pub fn before_lost_fence(&self) -> Option<LastCommit> {
        let state = self.state.lock();
        state.last.clone().filter(|_| state.found == Found::Lost)
    }

    /// Returns what the flow knows if an earlier holder was lost before it reported any commit.
    pub fn unreported(&self) -> Option<LastCommit> {
        self.state.lock().last.clone().filter(|last| last.is_outdated && last.seq == 0)
    }

    /// Notes that the flow's rows may have outlasted its fence, so that no batch must be written again. The next batch has
    /// the number 1.
    pub fn keep_rows(&self) {
        let FlowState { log, last, gaps, .. } = &mut *self.state.lock();
        last.iter_mut().for_each(|last| last.seq = 1);
        gaps.clear();
        self.change(log, |log, _| log.restart_at(0));
    }

    /// Returns the event to record if this node has created all tables of a flow that has a position. `created` has the
    /// time at which it has created each table. Each creation is reported once.
    pub(super) fn after_creation(&self, created: &BTreeMap<Box<str>, Moment>) -> Option<(Token, GapEvent)> {
        let state = &mut *self.state.lock();
        let at = state.spec.sink.table_names().map(|name| created.get(name).copied()).min()??;
        let is_new = state.reported_creation.replace(at) != Some(at);
        let LastCommit { seq, position, .. } = state.last.as_ref()?;
        let (seq, position) = (*seq, position.as_deref().filter(|it| !it.is_empty())?.to_owned());
        let fence_changed_at = match state.found {
            _ if state.running.is_some() => None,
            Found::Fence(changed_at) => Some(changed_at),
            Found::Nothing | Found::Lost => return None,
        };
        is_new.then_some((state.token, GapEvent::TableCreated { seq, at, fence_changed_at, position }))
    }

    pub(super) fn is_running_in(&self, table: &str) -> bool {
        let state = self.state.lock();
        state.running.is_some() && state.spec.sink.table_names().any(|name| name == table)
    }

    /// Notes the point from which the flow continues.
    pub fn continue_at(&self, claimed: &Claimed) {
        let state = &mut *self.state.lock();
        let (place, position) = (place_of(&state.spec, state.origin), claimed.position.clone().map(|it| it.0));
        state.last = Some(LastCommit { place, token: state.token, seq: claimed.seq, position, is_outdated: false });
    }

    /// Returns the latest gaps that were written, if the sink `is_rewound` or its `latest` gap shows that it has lost some.
    pub(crate) fn lost_gaps(&self, latest: Option<&Gap>, is_rewound: bool) -> Option<Vec<Gap>> {
        let (gaps, progress) = (&self.state.lock().gaps, |gap: &Gap| (gap.key, gap.ended_at.is_some()));
        (is_rewound || progress(gaps.last()?) > progress(latest?)).then(|| gaps.clone())
    }

    /// Notes gaps that were added or changed in the ledger.
    pub(crate) fn note_gaps(&self, written: &[Gap]) {
        let gaps = &mut self.state.lock().gaps;
        written.iter().for_each(|gap| gap.put_into(gaps));
        gaps.drain(..gaps.len().saturating_sub(MAX_KEPT_GAPS));
        gaps.shrink_to_fit();
    }

    /// Compares the commits with the batch that a claim has `found`. Returns `None` if the sink has all of them.
    pub fn compare(&self, found: u64, now: Moment) -> Option<Rewind> {
        let FlowState { spec, keeps_copies, lost_at, log, .. } = &mut *self.state.lock();
        let batches = log.seq().checked_sub(found).filter(|batches| *batches > 0);
        let lost = self.change(log, |log, _| {
            if *keeps_copies {
                return log.compare(found, now);
            }
            log.restart_at(found);
            None
        });
        *lost_at = lost.map(|lost| lost.until).or(*lost_at);
        if let Some((node, database)) = self.node.upgrade().filter(|_| batches.is_some()).zip(spec.sink.database()) {
            node.suspect(database);
        }
        batches.map(|batches| Rewind { batches, lost })
    }

    /// Returns the batch to write after the sink's batch `seq`, unless the sink has all batches.
    pub fn copy_after(&self, seq: u64) -> Option<Batch> {
        self.state.lock().log.copy_after(seq)
    }

    /// Discards the copies of the batches after the sink's batch `seq`, and returns what is lost with them.
    pub fn give_up(&self, seq: u64, now: Moment) -> Option<LostCommits> {
        self.change(&mut self.state.lock().log, |log, _| {
            log.forget_contents();
            log.compare(seq, now)
        })
    }

    /// Starts to check the sink whenever the flow is quiet, until the result is dropped.
    pub fn run(self: Arc<Self>, claimed: &Claimed, stop: &StopSignal, now: Moment) -> RunningCommits {
        self.continue_at(claimed);
        let mut state = self.state.lock();
        (state.running, state.schedule) = (Some(stop.clone()), CheckSchedule::since(now));
        drop(state);
        RunningCommits(self)
    }
}

impl Drop for FlowCommits {
    fn drop(&mut self) {
        self.change(&mut self.state.lock().log, |log, _| log.restart_at(0));
    }
}

/// A loss of commits that a claim has found.
pub struct Rewind {
    /// The number of batches that the sink lacks.
    pub batches: u64,
    /// The records that neither the node nor the upstream has any more.
    pub lost: Option<LostCommits>,
}

/// A writer's handle to its flow's commits.
pub struct RunningCommits(Arc<FlowCommits>);

impl RunningCommits {
    /// Starts to load the log into the processor's caches.
    #[inline]
    pub fn prefetch(&self) {
        prefetch(&*self.0);
    }

    /// Notes that the batch `seq` is about to be written.
    pub fn submit(&self, seq: u64, batch: &mut Batch, now: Moment) {
        let FlowState { keeps_copies, log, schedule, submitted, .. } = &mut *self.0.state.lock();
        match &batch.position {
            Some(position) => submitted.get_or_insert_default().set(&position.0),
            None => *submitted = None,
        }
        *schedule = CheckSchedule::since(now);
        if *keeps_copies {
            self.0.change(log, |log, room| log.submit(seq, batch, room, now));
        }
    }

    /// Notes that the sink has confirmed the batch `seq`, and has reported this many stored and rejected `records`.
    pub fn confirm(&self, seq: u64, records: u64) {
        let FlowState { token, keeps_copies, has_exact_counts, written_under, log, last, submitted, .. } =
            &mut *self.0.state.lock();
        *written_under = Some(*token);
        if let Some(last) = last {
            last.seq = seq;
            // Swapping lets the next batch reuse the allocation.
            submitted.iter_mut().for_each(|new| std::mem::swap(last.position.get_or_insert_default(), &mut new.0));
        }
        if *keeps_copies {
            self.0.change(log, |log, room| log.confirm(seq, has_exact_counts.then_some(records), room));
        } else {
            log.restart_at(seq);
        }
    }

    /// Returns when commits were last lost for good, and forgets that.
    pub fn take_loss(&self) -> Option<Moment> {
        self.0.state.lock().lost_at.take()
    }

    /// True if the sink lacks commits, so that the flow must claim its fence again. The task that watches the flow's
    /// [`StopSignal`] is woken when this becomes true.
    #[inline]
    pub fn is_rewound(&self) -> bool {
        self.0.is_rewound.load(Ordering::Acquire)
    }
}

impl Drop for RunningCommits {
    fn drop(&mut self) {
        self.0.state.lock().running = None;
    }
}
