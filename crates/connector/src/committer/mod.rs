//! The group committer: a pure state machine that combines the batches of many flows into one transaction. It decides
//! which flows are in a transaction, interprets the result, retries, and splits a batch that the sink rejects. It has
//! no SQL, clock or runtime. A task (`committer_task`) passes its effects to the writers and feeds their results back.
//!
//! ```text
//!   Submit --> ready --.                      .--> Done ----------> Committed
//!              suspects -> open batch (1 per  |--> Fenced --------> Fenced; retry the others
//!              later ---'  writer, one entry  |--> Rejected ------> bisect by flow, then by row
//!                          per flow)          |--> TableUnusable -> Failed for that table
//!                                             |--> FenceLocked ---> later; retry the others
//!                                             |--> TooLarge ------> split by flow, then smaller batches
//!                                             |--> Retry ---------> later, until the timeout
//!                                             '--> Ambiguous -----> ReadFences: is our nonce there?
//! ```
//!
//! Correctness depends on three rules:
//!
//! - A flow has at most one active entry, so its batches cannot be reordered.
//! - Every commit attempt has a new nonce, which the sink stores in each flow's fence row. Finding the nonce in any of
//!   those rows proves that the whole attempt committed. A batch's tag replaces part of the nonce in its own row, so
//!   that row must also have the batch's sequence number.
//! - After an attempt that got no response, the fence rows are read before an error is acted on, because a "duplicate
//!   key" error may be caused by our own row.

mod results;
mod deadline;
mod entry;
mod bisect;
mod dispatch;
mod pace;
mod quarantine;
mod shared_batch;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet, VecDeque, hash_map},
    sync::Arc,
    time::Duration,
};

pub use bisect::{MAX_PROBES, RejectedRow};
pub use deadline::Deadlines;
use entry::Entry;
pub use entry::{Member, Payload, Submission, all_rejected_reason, route_rejected_reason, too_many_rejected};
use pace::Pace;
pub use pace::{MAX_COMMIT_INTERVAL, MIN_COMMIT_INTERVAL, TABLE_ALLOWANCE_PERIOD};
use quarantine::Quarantine;
use tenure_document::{
    flow::Reason,
    id::FlowId,
    moment::{Moment, Rng},
    token::{Holder, Token},
};
use tenure_flow_rules::grant::Validity;

pub(crate) use self::shared_batch::{OpenBatches, SharedBatch};
pub use self::{bisect::MAX_CONSECUTIVE_REJECTED, shared_batch::BatchPart};
use crate::sink::{FenceState, Written};

/// Maximum number of rows in one transaction. Doubling it gains less than 10% in throughput, and at this size a
/// transaction takes tens of milliseconds.
pub const MAX_ROWS: usize = 20_000;
/// Maximum number of bytes in one transaction, which is how much a writer holds in memory at once.
pub const MAX_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of flows in one transaction. The transaction locks all their fence rows, and a claim on any of these
/// flows has to wait for it. Updating this many fence rows takes a few tens of milliseconds.
pub const MAX_FLOWS: usize = 2_000;
/// Maximum number of tables in one transaction. The transaction holds a lock on each table, and by default PostgreSQL
/// has room for only a few thousand locks in total.
pub const MAX_TABLES: usize = 200;
/// How long to keep retrying an unavailable sink before its flows fail. This is long enough for a typical database
/// restart.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to keep retrying a batch that [outlasts](Payload::outlasts) its errors. The limit exists because some errors
/// end only with the flow's next attempt, which reads the sink's secret again and sends smaller batches.
pub const MAX_RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum delay between two attempts to reach an unavailable sink.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Identifies one submitted batch in the messages between the committer and the task that drives it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// Identifies one piece of work given to a writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BatchId(pub u64);

/// Identifies one commit attempt. It is stored in the fence rows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Nonce(pub u64);

/// Identifies a table and its columns within one database. Flows with the same target share a statement.
pub type Target = Arc<str>;

/// A fence row, as a writer read it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredFence {
    /// The highest fencing token that has been claimed.
    pub token: Token,
    /// The process that claimed the token.
    pub holder: Holder,
    /// The sequence number of the last durable batch.
    pub seq: u64,
    /// The nonce of the attempt that committed the last batch.
    pub nonce: Nonce,
}

impl From<StoredFence> for FenceState {
    fn from(StoredFence { token, seq, .. }: StoredFence) -> FenceState {
        FenceState { token, seq }
    }
}

/// A piece of work for a writer.
#[derive(Debug)]
pub enum Work<P> {
    /// In one atomic transaction, write each flow's rows and rejected records, and update its fence row. The update
    /// advances the sequence number from `seq - 1` to `seq`, and stores [`Submission::stored_nonce`].
    Commit {
        /// The attempt's nonce.
        nonce: Nonce,
        /// The flows' batches, sorted by flow ID, at most one per flow.
        members: Vec<Member<P>>,
        /// The deadlines by which the transaction must end. A writer that aborts the transaction before a deadline
        /// returns [`WorkResult::Retry`].
        until: Deadlines,
    },
    /// A trial insert, which tests whether the table accepts these rows of one flow. The transaction is always rolled
    /// back. The writer may check the fence first.
    Probe(Member<P>),
    /// Read the fence rows of these flows.
    ReadFences(Vec<FlowId>),
}

/// The result of a piece of work.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WorkResult {
    /// The transaction committed. For a trial insert (probe), this means that the table accepted the rows. Some writers
    /// can identify and reject bad rows inside the transaction. Those writers report how many rows they rejected from
    /// each submission.
    Done {
        /// The number of rows that the writer rejected, per submission.
        rejected_rows: Vec<(Ticket, u64)>,
    },
    /// The requested fence rows. Flows that have no fence row are omitted.
    FencesRead(BTreeMap<FlowId, StoredFence>),
    /// Nothing was committed, because these flows' fence rows do not have the expected values. `None` means that the
    /// row is missing.
    Fenced(Vec<(FlowId, Option<StoredFence>)>),
    /// Nothing was committed, because another transaction has locked these flows' fence rows.
    FenceLocked {
        /// The flows whose fence rows are locked. May be empty if the locks were released before the writer checked.
        flows: Vec<FlowId>,
        /// The reason to report to those flows if the retries time out.
        reason: Reason,
    },
    /// Nothing was committed, because the sink rejected a row.
    Rejected(RowRejection),
    /// Nothing was committed, because a table accepts no rows at all: it is missing, privileges are missing, or its
    /// columns are wrong.
    TableUnusable {
        /// The affected table, or `None` for every table in the batch.
        target: Option<Target>,
        /// The reason to report to the flows.
        reason: Reason,
    },
    /// Nothing was committed, because the transaction has reached a limit of the sink. A smaller one may succeed.
    TooLarge {
        /// The affected table, if it is known.
        target: Option<Target>,
        /// The reason to report to the flows.
        reason: Reason,
    },
    /// Nothing was committed, but a retry may succeed.
    Retry {
        /// The affected table, or `None` if the whole sink is affected.
        target: Option<Target>,
        /// The reason to report to the flows if the retries time out.
        reason: Reason,
    },
    /// The outcome is unknown: the transaction may have committed.
    Ambiguous(Reason),
}

/// An error that the sink returned for some row of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowRejection {
    /// The sink's error message.
    pub error: Box<str>,
    /// The table, if the sink named it.
    pub target: Option<Target>,
    /// The rejected row, if the sink's error identifies it. This is only a hint that speeds up the search for bad rows.
    /// A row is never rejected on the hint alone.
    pub row: Option<(Ticket, usize)>,
    /// Whether the error is caused by the row or by the flow.
    pub fault: Fault,
}

/// The cause of a rejection: a single row, or the flow as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The row itself is bad, so it is stored as a rejected record.
    Row,
    /// The table has no partition for the row. The row is bad if a later row has a partition. Otherwise the next
    /// partition may just be late, so the flow fails and retries.
    Partition,
    /// The error is caused by the flow as a whole, or its cause is unknown. The flow fails, and no row is rejected or
    /// skipped.
    Flow,
}

/// An event for the committer to handle.
#[derive(Debug)]
pub enum Input<P> {
    /// A flow submits a batch to be made durable.
    Submit(BatchPart<P>),
    /// The caller has stopped waiting for this submission. The submission is dropped if it has not been sent to the
    /// sink yet. Otherwise it may still be committed.
    Withdraw(FlowId, Ticket),
    /// The flow's submission has become urgent, because the flow is stopping or its next batch is full.
    Hurry(FlowId),
    /// A writer has finished its work.
    WorkResult(BatchId, WorkResult),
    /// The time returned by [`Committer::wake`] has been reached.
    Tick,
}

/// An action for the task that drives the committer.
#[derive(Debug)]
pub enum Effect<P> {
    /// Give the work to the specified writer, which is idle.
    Do {
        /// Identifies the work in the writer's result.
        batch: BatchId,
        /// The writer's index, starting at 0.
        writer: usize,
        /// The work to do.
        work: Work<P>,
    },
    /// Cancel the work as soon as possible, even if the sink has not responded. The work includes a strict flow, which
    /// must stop writing because the node's session may have expired.
    Cancel {
        /// The work to cancel.
        batch: BatchId,
        /// The index of the writer that is doing the work.
        writer: usize,
    },
    /// Report the result of a submission to its flow.
    Reply(BatchPart<P>, Written),
}

/// A hash map with a faster hash function than the standard one, for the maps that are used for every batch.
pub(crate) type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;

/// Submitted batches that are tried together in one transaction, without any other batches.
type Group<P> = Vec<Entry<P>>;

/// The group committer's state machine.
#[derive(Debug)]
pub struct Committer<P> {
    rng: Rng,
    writers: Vec<Option<BatchId>>,
    batches: u64,
    open: BTreeMap<BatchId, Open<P>>,
    /// New entries, oldest first. `ready_rows` and `ready_bytes` hold their total size.
    ready: VecDeque<Entry<P>>,
    ready_rows: usize,
    ready_bytes: usize,
    /// Groups of batches that the sink rejected, or whose table had an error. Each group is retried in its own
    /// transaction.
    suspects: VecDeque<Group<P>>,
    later: Vec<(Moment, Group<P>)>,
    /// The submissions of each flow that currently has a batch in the committer.
    flows: HashMap<FlowId, Lane<P>>,
    /// The submissions that are already being processed, but whose callers have stopped waiting for the result.
    withdrawn: HashSet<Ticket>,
    /// The submissions of strict flows, grouped by the node session that they depend on. A node has one session at a
    /// time, so this list is short.
    deadlines: Vec<(Validity, BTreeSet<Ticket>)>,
    outage: Option<Outage>,
    quarantine: Quarantine,
    last_was_suspect: bool,
    pace: Pace,
    /// The number of tables that had batches in the committer when the last transaction ended.
    recent_tables: usize,
}

/// One flow's submissions: the active one and those queued behind it.
#[derive(Debug)]
struct Lane<P> {
    active: Ticket,
    /// The flow's queued submissions, which arrived while an earlier one was being processed.
    next: VecDeque<Entry<P>>,
}

/// Work that was given to a writer and has no result yet.
#[derive(Debug)]
struct Open<P> {
    writer: usize,
    entries: Group<P>,
    suspect: bool,
    stage: WorkState,
    since: Moment,
    /// Strict flows that had to stop writing during this work, because the node's session may have expired. Their
    /// writes have already been reported as failed. Their next submissions wait until the writer returns the result of
    /// this work.
    timed_out_flows: Vec<FlowId>,
    cancelled: bool,
}

#[derive(Debug)]
enum WorkState {
    Committing(Nonce),
    Probing,
    /// The writer is reading the fence rows. If an error led to this read, the error is kept here and handled
    /// afterwards.
    ReadingFences(Option<WorkResult>),
}

/// The retry state while the whole sink is unreachable.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Moment,
    until: Moment,
    tries: u32,
}

impl<P: Payload> Committer<P> {
    /// Creates a committer for the given number of writers (at least one). `rng` generates the nonces, so its seed must
    /// be different in every process.
    pub fn new(writers: usize, rng: Rng) -> Committer<P> {
        Committer {
            rng,
            writers: vec![None; writers.max(1)],
            batches: 0,
            open: BTreeMap::new(),
            ready: VecDeque::new(),
            ready_rows: 0,
            ready_bytes: 0,
            suspects: VecDeque::new(),
            later: Vec::new(),
            flows: HashMap::default(),
            withdrawn: HashSet::new(),
            deadlines: Vec::new(),
            outage: None,
            quarantine: Quarantine::default(),
            last_was_suspect: false,
            pace: Pace::new(),
            recent_tables: 0,
        }
    }

    /// Handles one input and returns the effects to carry out.
    pub fn step(&mut self, now: Moment, input: Input<P>) -> Vec<Effect<P>> {
        self.step_all(now, [input])
    }

    /// Handles several inputs before any new work is started, and returns the effects to carry out.
    pub fn step_all(&mut self, now: Moment, inputs: impl IntoIterator<Item = Input<P>>) -> Vec<Effect<P>> {
        let mut out = Vec::new();
        for input in inputs {
            match input {
                Input::Submit(submission) => self.submit(now, submission),
                Input::Withdraw(flow, ticket) => self.withdraw(&flow, ticket),
                Input::Hurry(flow) if self.flows.contains_key(&flow) && self.is_gathering() => self.pace.hurry(),
                Input::WorkResult(batch, result) => self.result(now, batch, result, &mut out),
                Input::Hurry(_) | Input::Tick => {}
            }
        }
        self.expire_permits(now, &mut out);
        self.dispatch(now, &mut out);
        out
    }

    /// Returns true if batches are waiting for the next transaction. A timer or a writer's result will start that
    /// transaction, so a submission that is not urgent can be delivered together with the timer or the result.
    pub fn is_gathering(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns how much of a write's duration may be due to the number of tables that share this committer. Writing
    /// smaller batches would not reduce that part.
    pub fn table_allowance(&self) -> Duration {
        pace::table_allowance(self.recent_tables)
    }

    /// Returns the time by which [`Input::Tick`] must be delivered, or `None` if the committer is only waiting for
    /// results.
    ///
    /// `now` must be the time that was passed to the last call of `step`. This method ignores timers that are due at or
    /// before `now`, because `step` has either handled them or left their work waiting for a free writer. Passing a
    /// later time would also skip timers that `step` has not seen.
    pub fn wake(&self, now: Moment) -> Option<Moment> {
        // A strict flow's write must stop when the node's session expires. If that deadline has passed since the last
        // call of `step`, wake up immediately to handle it.
        let soon = now.after(Duration::from_millis(1));
        let end = self.deadlines.iter().map(|(validity, _)| validity.get().max(soon)).min();
        let later = self.later.iter().map(|(moment, _)| *moment).filter(|moment| *moment > now).min();
        let waiting = !self.ready.is_empty() || !self.suspects.is_empty();
        let free = self.writers.contains(&None);
        let up = self.outage.filter(|_| waiting).map(|outage| outage.until);
        let linger = self.next_start().filter(|_| free && self.is_gathering());
        let start = match (up, linger) {
            (Some(up), Some(linger)) => Some(up.max(linger)),
            (up, linger) => up.or(linger),
        };
        [end, later, start].into_iter().flatten().filter(|moment| *moment > now).min()
    }

    fn submit(&mut self, now: Moment, submission: BatchPart<P>) {
        if let Some(until) = &submission.until {
            match self.deadlines.iter_mut().find(|(known, _)| known.is_shared_with(until)) {
                Some((_, tickets)) => drop(tickets.insert(submission.ticket)),
                None => self.deadlines.push((until.clone(), BTreeSet::from([submission.ticket]))),
            }
        }
        if !submission.load.may_wait() {
            self.pace.hurry();
        }
        let entry = Entry::new(now, submission);
        match self.flows.entry(entry.submission.flow.clone()) {
            hash_map::Entry::Occupied(lane) => lane.into_mut().next.push_back(entry),
            hash_map::Entry::Vacant(place) => {
                place.insert(Lane { active: entry.submission.ticket, next: VecDeque::new() });
                self.push_ready(entry);
            }
        }
    }

    /// Withdraws a submission. A submission that is queued behind another one of the same flow is removed at once. The
    /// flow's active submission is only marked as withdrawn, and is dropped the next time that it is due to be sent.
    fn withdraw(&mut self, flow: &FlowId, ticket: Ticket) {
        let Some(lane) = self.flows.get_mut(flow) else { return };
        lane.next.retain(|entry| entry.submission.ticket != ticket);
        if lane.active == ticket {
            self.withdrawn.insert(ticket);
        }
    }

    fn push_ready(&mut self, entry: Entry<P>) {
        self.ready_rows += entry.submission.load.rows();
        self.ready_bytes += entry.submission.load.weight();
        self.ready.push_back(entry);
    }

    /// Puts batches that were already sent once at the front of the queue. They do not wait for other batches again.
    fn push_first(&mut self, entries: impl DoubleEndedIterator<Item = Entry<P>>) {
        for entry in entries.rev() {
            self.pace.hurry();
            self.ready_rows += entry.submission.load.rows();
            self.ready_bytes += entry.submission.load.weight();
            self.ready.push_front(entry);
        }
    }

    fn pop_ready(&mut self) -> Option<Entry<P>> {
        let entry = self.ready.pop_front()?;
        self.ready_rows -= entry.submission.load.rows();
        self.ready_bytes -= entry.submission.load.weight();
        Some(entry)
    }
}

/// Returns the retry delay: zero at first, then 100 ms, doubling up to `MAX_BACKOFF`.
fn backoff(tries: u32) -> Duration {
    match tries {
        0 => Duration::ZERO,
        n => tenure_backoff::delay(Duration::from_millis(100), MAX_BACKOFF, n - 1),
    }
}

#[cfg(test)]
mod transcripts;

#[cfg(test)]
mod model;
