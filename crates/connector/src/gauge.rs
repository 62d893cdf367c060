//! The counters and the phase of a running flow. What a pipeline reads, stores or drops never depends on them. Only
//! its reports do, the thread that it runs on, and the delay of a file that a user is waiting for.

use std::{
    num::NonZeroU32,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tenure_codec::record::{Position, tap::Tap};
use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::{
    broker::LOSS_WARNING_PERIOD,
    gap::{ConnectionEnd, Gap, GapKind, SinkClock},
    symptom::Symptom,
    vitals::DataFindings,
};

use crate::latency::Latencies;

/// Statistics for one run of a flow, written by the pipeline and read by the node. The counters never decrease.
#[derive(Default)]
pub struct Gauge {
    phase: AtomicU8,
    /// Bytes received.
    pub bytes: AtomicU64,
    /// Records committed (durable in the sink).
    pub committed: AtomicU64,
    /// Records rejected.
    pub rejected: AtomicU64,
    /// Records dropped as duplicates of records that are already stored.
    pub repeated: AtomicU64,
    /// Records dropped by the codec's `where` filter, and messages that matched a rule in the source's `answers`.
    pub filtered: AtomicU64,
    /// When the last record arrived, in milliseconds on the node's clock, or 0 before the first record. Filtered
    /// records do not count.
    pub last_record: AtomicU64,
    /// When the connection has ended, until the gap ledger or the node has taken that.
    pub connection_end: Mutex<Option<ConnectionEnd>>,
    /// How long the current batch has been waiting for the sink to commit it.
    pub writing: ConditionTimer,
    /// How long the feed has been throttled because the sink is slow.
    pub slow: ConditionTimer,
    /// How long the feed has been sending only records whose positions are at or below the highest position seen so
    /// far.
    pub repeating: ConditionTimer,
    /// Whether the latest duplicate record had a lower position than an earlier record on the same connection.
    pub went_back: AtomicBool,
    /// Whether this run of the flow made progress in the feed. It is set when the run ends.
    pub made_progress: AtomicBool,
    /// How long the flow has been waiting for the rest of a partly received record.
    pub incomplete_record: ConditionTimer,
    /// The bits of the [`ColumnSet`](tenure_flow_rules::vitals::ColumnSet) of the columns that have had no
    /// value on this node. It is set before `committed` grows.
    pub unfilled_columns: AtomicU64,
    /// The bits of the columns that have often been empty in this run. It is set together with `unfilled_columns`.
    pub sparse_columns: AtomicU64,
    /// Whether a source that repeats its request has read a complete response, and waits to send the next request.
    pub is_between_requests: AtomicBool,
    /// Whether the sink has a position, so that a requested seek is no longer needed.
    pub is_seek_done: AtomicBool,
    /// Whether the requested replay of rejected records has finished.
    pub is_replay_done: AtomicBool,
    /// One bit for each [`Excerpt`] that `excerpts` holds, so that frequent checks need not take its lock.
    present: AtomicU8,
    /// One more than the value of [`Gauge::lag`], or 0 if there is none.
    lag: AtomicU64,
    /// The node's histogram of commit latencies, if this flow contributes to it.
    pub commit_latencies: Option<Arc<Latencies>>,
    sink: OnceLock<Arc<dyn SinkStatus>>,
    position: Mutex<Option<Position>>,
    excerpts: Mutex<Option<Box<Excerpts>>>,
    recalled: Arc<RecallSlot>,
}

/// The part of a sink that a gauge queries. Every [`FlowSink`](crate::sink::FlowSink) implements it.
pub trait SinkStatus: Send + Sync {
    /// See [`Gauge::blocked`].
    fn current_blocker(&self) -> Option<Reason>;
    /// See [`Gauge::warnings`].
    fn current_warnings(&self) -> Vec<Reason>;
}

/// Callback for each new phase of a pipeline. Must not block.
pub type OnPhase = Arc<dyn Fn(PipelinePhase) + Send + Sync>;

/// Receives what the gap ledger knows. It can outlive its gauge, because a run may end before the ledger is read.
pub type RecallSlot = OnceLock<Box<Recalled>>;

/// What the gap ledger knew about a flow's earlier runs when the current run had claimed its fence. The ages can exceed
/// the uptime of the node, so they are not expressed as moments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recalled {
    /// The time at which the ages were measured.
    pub at: Moment,
    /// The age of the flow's last commit, if it has made one.
    pub last_commit_age: Option<Duration>,
    /// The kind of the gap that the flow is in.
    pub kind: GapKind,
    /// The age of that gap, or `None` if it has ended.
    pub gap_age: Option<Duration>,
}

impl Recalled {
    /// Reads a stored gap with the clock of its sink.
    pub fn of(gap: &Gap, clock: SinkClock) -> Recalled {
        let age = |since: i64| Duration::from_millis((clock.sink - since).max(0) as u64);
        let gap_age = gap.ended_at.is_none().then(|| age(gap.started_at));
        Recalled { at: clock.node, last_commit_age: gap.last_commit_at.map(age), kind: gap.kind, gap_age }
    }
}

/// Excerpts of what the upstream sent, with secrets removed, and other state that most flows never have.
#[derive(Default)]
struct Excerpts {
    symptom: Option<(Symptom, Moment)>,
    rejected: Option<String>,
    loss: Option<(Reason, Moment)>,
    raised: Vec<Reason>,
    findings: Option<Box<DataFindings>>,
    left_rejected: Option<NonZeroU32>,
    tap: Tap,
    /// See [`Gauge::losses_recorded`].
    losses_recorded: u64,
    /// When the latest reader of a `serve` sink arrived. The feed does not count as silent before that time.
    reader_arrived: Moment,
}

/// The parts of [`Excerpts`] that are looked for in every frame, batch or status report.
#[derive(Clone, Copy)]
enum Excerpt {
    Tap = 1,
    /// A tap that wants raw records.
    RawTap = 2,
    Loss = 4,
    Raised = 8,
    Findings = 16,
    RecordedLosses = 32,
    Reader = 64,
}

/// Tracks how long a condition has been true.
#[derive(Debug, Default)]
pub struct ConditionTimer(AtomicU64);

impl ConditionTimer {
    /// Marks the condition as true from `since`. If it is already true, the earlier start time is kept.
    #[inline]
    pub fn start(&self, since: Moment) {
        // Only the pipeline writes this value, so there is no race between the load and the store.
        if !self.is_started() {
            self.0.store(since.0.max(1), Ordering::Relaxed);
        }
    }

    /// Marks the condition as false.
    #[inline]
    pub fn clear(&self) {
        if self.is_started() {
            self.0.store(0, Ordering::Relaxed);
        }
    }

    /// Returns whether the condition is true.
    #[inline]
    pub fn is_started(&self) -> bool {
        self.0.load(Ordering::Relaxed) != 0
    }

    /// Returns how long the condition has been true, or `None` if it is false.
    pub fn elapsed(&self, now: Moment) -> Option<Duration> {
        let since = self.0.load(Ordering::Relaxed);
        (since != 0).then(|| now.since(Moment(since)))
    }
}

/// The phase that a pipeline is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PipelinePhase {
    /// Claiming the fence.
    Claiming,
    /// Opening the source.
    Opening,
    /// The source is open.
    Running,
    /// Flushing buffered records before the pipeline exits.
    Stopping,
}

impl Gauge {
    /// Creates a gauge whose pipeline adds the duration of each successful write to `commit_latencies`.
    pub fn new(commit_latencies: Option<Arc<Latencies>>) -> Gauge {
        Gauge { commit_latencies, ..Gauge::default() }
    }

    /// Sets the current phase. Only the pipeline calls this.
    pub fn enter(&self, phase: PipelinePhase) {
        self.phase.store(phase as u8, Ordering::Release);
    }

    /// Returns the pipeline's current phase.
    pub fn phase(&self) -> PipelinePhase {
        match self.phase.load(Ordering::Acquire) {
            0 => PipelinePhase::Claiming,
            1 => PipelinePhase::Opening,
            2 => PipelinePhase::Running,
            _ => PipelinePhase::Stopping,
        }
    }

    /// Returns the latest position that the sink has committed.
    pub fn position(&self) -> Option<Position> {
        self.position.lock().clone()
    }

    /// Records a position that the sink has just committed, or already held when the flow started.
    #[inline]
    pub fn set_position(&self, position: Position) {
        *self.position.lock() = Some(position);
    }

    /// Returns what the gap ledger knows about the flow's earlier runs. It arrives shortly after the claim, and only if
    /// the sink has a ledger.
    pub fn recalled(&self) -> Option<Recalled> {
        self.recalled.get().map(|recalled| **recalled)
    }

    /// Returns the place where the value of [`Gauge::recalled`] arrives.
    pub fn recall_slot(&self) -> &Arc<RecallSlot> {
        &self.recalled
    }

    /// Returns the time since which the feed has been silent, or 0 if it has not been read yet.
    pub fn silent_since(&self) -> Moment {
        Moment(self.last_record.load(Ordering::Relaxed)).max(self.read(Excerpt::Reader, |it| it.reader_arrived))
    }

    /// Counts data that the `bytes` codec has read. It has no records, so any data counts as activity of the feed.
    pub fn copied(&self, bytes: usize, now: Moment) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.last_record.store(now.0, Ordering::Relaxed);
    }

    /// Clears everything that described the previous reader of a `serve` sink. The counters keep their values.
    pub fn begin_reader(&self, now: Moment) {
        [&self.writing, &self.slow, &self.repeating, &self.incomplete_record]
            .into_iter()
            .for_each(ConditionTimer::clear);
        *self.position.lock() = None;
        let mut excerpts = self.excerpts();
        let excerpts = excerpts.get_or_insert_default();
        (excerpts.symptom, excerpts.raised, excerpts.reader_arrived) = (None, Vec::new(), now);
        self.mark(Excerpt::Reader, true);
    }

    /// Returns the problem seen in the upstream's messages since the last valid record, if any. Also returns how long
    /// the problem has lasted.
    pub fn symptom(&self, now: Moment) -> Option<(Symptom, Duration)> {
        self.excerpts().as_ref()?.symptom.clone().map(|(symptom, since)| (symptom, now.since(since)))
    }

    /// Records the current problem with the upstream's messages, or that there is none. Only the pipeline calls this.
    pub fn set_symptom(&self, now: Moment, symptom: Option<Symptom>) {
        let mut excerpts = self.excerpts();
        let known = &mut excerpts.get_or_insert_default().symptom;
        let continues =
            |new: &Symptom| known.as_ref().filter(|(old, _)| old.kind == new.kind && old.count <= new.count);
        let since = symptom.as_ref().and_then(continues).map_or(now, |(_, since)| *since);
        *known = symptom.map(|symptom| (symptom, since));
    }

    /// Returns the number of messages that the flow's broker is known to have, and that are not committed yet. Returns
    /// `None` if the source is not a broker, or is not open yet.
    pub fn lag(&self) -> Option<u64> {
        self.lag.load(Ordering::Relaxed).checked_sub(1)
    }

    /// Sets the value of [`Gauge::lag`]. Only the pipeline calls this.
    pub fn set_lag(&self, messages: u64) {
        self.lag.store(messages.saturating_add(1), Ordering::Relaxed);
    }

    /// Returns the warning about the latest messages that the flow's broker has lost, if that happened recently.
    pub fn loss(&self, now: Moment) -> Option<Reason> {
        if !self.has(Excerpt::Loss) {
            return None;
        }
        let (reason, at) = self.excerpts().as_ref()?.loss.clone()?;
        (now.since(at) < LOSS_WARNING_PERIOD).then_some(reason)
    }

    pub(crate) fn set_loss(&self, now: Moment, reason: Reason) {
        self.excerpts().get_or_insert_default().loss = Some((reason, now));
        self.mark(Excerpt::Loss, true);
    }

    /// Returns a counter that rises after the gap ledger has stored or settled a loss for this run.
    pub fn losses_recorded(&self) -> u64 {
        self.read(Excerpt::RecordedLosses, |it| it.losses_recorded)
    }

    /// Counts a loss that the gap ledger has recorded.
    pub fn note_recorded_loss(&self) {
        self.excerpts().get_or_insert_default().losses_recorded += 1;
        self.mark(Excerpt::RecordedLosses, true);
    }

    /// Raises the problem of this kind for the rest of the run, or clears it if there is no `detail`.
    pub fn set_problem(&self, kind: Code, detail: Option<&str>) {
        if detail.is_some() || self.has(Excerpt::Raised) {
            let mut excerpts = self.excerpts();
            let raised = &mut excerpts.get_or_insert_default().raised;
            raised.retain(|it| it.code != kind);
            raised.extend(detail.map(|detail| Reason::new(kind, detail)));
            self.mark(Excerpt::Raised, !raised.is_empty());
        }
    }

    /// Returns true if the problem of this kind is [raised](Gauge::set_problem).
    pub fn has_problem(&self, kind: Code) -> bool {
        self.excerpts().iter().flat_map(|it| &it.raised).any(|it| it.code == kind)
    }

    /// Returns true if [`Gauge::findings`] has a result. The flow's reasons can then change without any activity.
    #[inline]
    pub fn has_findings(&self) -> bool {
        self.has(Excerpt::Findings)
    }

    /// Returns what is wrong with the flow's data, if anything.
    pub fn findings(&self) -> Option<DataFindings> {
        if !self.has_findings() {
            return None;
        }
        self.excerpts().as_ref()?.findings.as_deref().cloned()
    }

    /// Replaces what the monitors have found in the data.
    #[inline]
    pub fn set_findings(&self, findings: Option<DataFindings>) {
        if findings.is_some() || self.has_findings() {
            self.mark(Excerpt::Findings, findings.is_some());
            self.excerpts().get_or_insert_default().findings = findings.map(Box::new);
        }
    }

    /// Returns the number of rejected records that the flow had when it reached the end of its finite feed.
    pub fn left_rejected(&self) -> Option<NonZeroU32> {
        self.excerpts().as_ref()?.left_rejected
    }

    /// Notes how many rejected records remain, unless there are none.
    pub fn set_left_rejected(&self, count: u64) {
        if let Some(count) = NonZeroU32::new(count.try_into().unwrap_or(u32::MAX)) {
            self.excerpts().get_or_insert_default().left_rejected = Some(count);
        }
    }

    /// Returns the latest record that the codec rejected, with its error.
    pub fn last_rejected(&self) -> Option<String> {
        self.excerpts().as_ref()?.rejected.clone()
    }

    /// Keeps a quote of the latest rejected record.
    pub fn set_last_rejected(&self, quote: String) {
        self.excerpts().get_or_insert_default().rejected = Some(quote);
    }

    /// Attaches a tap, which receives every later batch. The default tap detaches the current one.
    pub fn set_tap(&self, tap: Tap) {
        let wants_raw = tap.listener().is_some_and(|listener| listener.wants_raw());
        let mut excerpts = self.excerpts();
        self.mark(Excerpt::Tap, tap.listener().is_some());
        self.mark(Excerpt::RawTap, wants_raw);
        excerpts.get_or_insert_default().tap = tap;
    }

    /// True while a user watches the raw records.
    #[inline]
    pub fn wants_raw(&self) -> bool {
        self.has(Excerpt::RawTap)
    }

    /// Returns the tap that shows a batch to the users who watch the flow.
    #[inline]
    pub fn tap(&self) -> Tap {
        if !self.has(Excerpt::Tap) {
            return Tap::default();
        }
        self.excerpts().as_ref().map(|excerpts| excerpts.tap.clone()).unwrap_or_default()
    }

    #[inline]
    fn has(&self, excerpt: Excerpt) -> bool {
        self.present.load(Ordering::Relaxed) & excerpt as u8 != 0
    }

    /// Returns a part of the excerpts, or its default if that part is absent.
    fn read<T: Default>(&self, excerpt: Excerpt, part: impl FnOnce(&Excerpts) -> T) -> T {
        self.has(excerpt).then(|| self.excerpts().as_deref().map(part)).flatten().unwrap_or_default()
    }

    fn mark(&self, excerpt: Excerpt, is_present: bool) {
        if is_present {
            self.present.fetch_or(excerpt as u8, Ordering::Relaxed);
        } else {
            self.present.fetch_and(!(excerpt as u8), Ordering::Relaxed);
        }
    }

    fn excerpts(&self) -> MutexGuard<'_, Option<Box<Excerpts>>> {
        self.excerpts.lock()
    }

    /// Sets the sink that [`Gauge::blocked`] and [`Gauge::warnings`] query.
    pub fn set_sink(&self, sink: Arc<dyn SinkStatus>) {
        // A gauge belongs to one run of a flow, which has one sink, so the sink is only ever set once.
        let _first = self.sink.set(sink);
    }

    /// Returns the problem, if any, that currently prevents the sink from writing the flow's rows. See
    /// [`FlowSink::blocked`](crate::sink::FlowSink::blocked).
    pub fn blocked(&self) -> Option<Reason> {
        self.sink.get().and_then(|sink| sink.current_blocker())
    }

    /// Returns the [sink's warnings](crate::sink::FlowSink::warnings), followed by the raised problems.
    pub fn warnings(&self) -> Vec<Reason> {
        let mut all = self.sink.get().map_or_else(Vec::new, |sink| sink.current_warnings());
        all.extend(self.excerpts().iter().flat_map(|it| &it.raised).cloned());
        all
    }
}
