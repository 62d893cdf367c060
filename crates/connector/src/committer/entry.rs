//! A submitted batch and the state that the committer tracks for it.

use std::{collections::BTreeSet, fmt, ops::Range};

use smallvec::SmallVec;
use tenure_codec::record::{OpenRows, PositionTag};
use tenure_document::{
    flow::{OnLeaseLoss, Reason, reason::Code},
    id::FlowId,
    moment::Moment,
    token::{Holder, Token},
};
use tenure_flow_rules::grant::{Grant, Validity};

use super::{
    BatchPart, Nonce, RejectedRow, RowRejection, StoredFence, Target, Ticket,
    bisect::{Bisection, MAX_CONSECUTIVE_REJECTED, ProbeError, all_but},
};
use crate::sink::{BatchAdvice, PendingWrite, Written};

/// The contents of a batch that a flow wants to make durable. The committer needs only its counts and its size.
pub trait Payload: Send + Sync + Sized + 'static {
    /// Returns the number of rows for the user's table.
    fn rows(&self) -> usize;
    /// Returns the number of records that were already rejected before the batch reached the sink.
    fn rejected(&self) -> usize;
    /// Returns the approximate size in bytes.
    fn weight(&self) -> usize;
    /// Returns the memory that the batch keeps alive, in bytes.
    fn memory(&self) -> usize {
        self.weight()
    }
    /// Moves the contents of a small batch to storage that it shares with other flows.
    fn share(&mut self, _rows: &mut OpenRows) {}
    /// Handles the committer's result, on the flow's own thread. The sink may repeat the write.
    fn conclude(_part: &Submission<Self>, written: Written) -> PendingWrite {
        PendingWrite::done(written)
    }
    /// Returns the target of each of the flow's tables if it has routes. [`Submission::target`] then describes all of them.
    fn routed_targets(&self) -> &[Target] {
        &[]
    }
    /// Returns the error to store with a row that the sink has rejected.
    fn row_error(&self, rejection: &RowRejection) -> Box<str> {
        rejection.error.clone()
    }
    /// Returns whether the batch may wait for other flows' batches. See [`Batch::may_wait`](tenure_codec::record::Batch).
    fn may_wait(&self) -> bool {
        false
    }
    /// See [`Batch::tag`](tenure_codec::record::Batch).
    fn tag(&self) -> PositionTag {
        PositionTag::default()
    }
    /// Returns the rows that are known not to fit their columns. They are treated as if the sink had rejected them.
    fn invalid_rows(&self) -> &[RejectedRow] {
        &[]
    }
    /// Returns the number of consecutive rows of this flow that were rejected immediately before this batch.
    fn rejected_before(&self) -> u32 {
        0
    }
    /// Fails if one of the flow's tables has had too many consecutive rows rejected. This is called before each attempt
    /// to commit, with the rows that the attempt leaves out.
    fn check_routes(&self, _rejected: [&[RejectedRow]; 2]) -> Result<(), Reason> {
        Ok(())
    }
    /// Returns whether the batch replays rejected records. Such a batch may have any number of rejected rows, because it
    /// does not advance the flow's position.
    fn is_replay(&self) -> bool {
        false
    }
    /// Returns whether the batch is retried further, although this transient error has lasted for the usual timeout.
    fn outlasts(&self, _error: &Reason) -> bool {
        false
    }
    /// Notes how the flow's next batch can avoid the error with which this one fails.
    fn advise(&self, _advice: BatchAdvice) {}
    /// Returns the number of rows that the sink skipped in the commit attempt with this nonce, or 0 if the
    /// flow does not count them.
    fn skipped(&self, _nonce: Nonce) -> u64 {
        0
    }
}

/// One flow's batch, as submitted by a call to `write`.
#[derive(Debug)]
pub struct Submission<P> {
    /// Identifies this submission in the reply.
    pub ticket: Ticket,
    /// The flow that the batch belongs to.
    pub flow: FlowId,
    /// The fencing token that the batch is written under.
    pub token: Token,
    /// The process that writes the batch.
    pub holder: Holder,
    /// See [`Grant::origin`].
    pub origin: u64,
    /// The batch's sequence number. The fence row must hold `seq - 1`.
    pub seq: u64,
    /// The table and columns to write to.
    pub target: Target,
    /// For a strict flow, the time at which the node's session expires. The write must stop by that time.
    pub until: Option<Validity>,
    /// The rows.
    pub load: P,
}

impl<P> Submission<P> {
    /// Returns a grant under which the batch can be written again.
    pub fn grant(&self) -> Grant {
        let (on_lease_loss, validity) = match &self.until {
            Some(until) => (OnLeaseLoss::Stop, until.clone()),
            None => (OnLeaseLoss::RideThrough, Validity::until(Moment(u64::MAX))),
        };
        let Submission { token, holder, origin, .. } = *self;
        Grant { flow: self.flow.clone(), token, holder, origin, on_lease_loss, validity, context: None }
    }

    /// Returns whether the fence row has the token, holder and sequence number that must precede this batch.
    pub fn follows(&self, stored: StoredFence) -> bool {
        (stored.token, stored.holder, stored.seq.saturating_add(1)) == (self.token, self.holder, self.seq)
    }
}

impl<P: Payload> Submission<P> {
    /// Returns the nonce that the commit attempt `attempt` stores in this flow's fence row.
    pub fn stored_nonce(&self, attempt: Nonce) -> Nonce {
        Nonce(self.load.tag().in_nonce(attempt.0))
    }

    /// Fails if the flow must stop instead of committing the batch without the rejected rows. Those are the rows that
    /// were `known` before the transaction, and those that the transaction has `found`.
    pub fn check_rejected(&self, known: &[RejectedRow], found: &[RejectedRow]) -> Result<(), Reason> {
        let (load, rejected) = (&self.load, known.len() + found.len());
        if load.is_replay() {
            return Ok(());
        }
        if let Some(last) = found.last().or(known.last())
            && too_many_rejected(load.rejected_before(), load.rows() - rejected, rejected)
        {
            return Err(all_rejected_reason(&self.target, load.rejected_before() as usize + rejected, &last.error));
        }
        load.check_routes([known, found])
    }
}

/// One flow's rows in a transaction or in a probe. A probe is a trial insert that is always rolled back.
#[derive(Debug)]
pub struct Member<P> {
    /// The flow's submission.
    pub submission: BatchPart<P>,
    /// The ranges of rows to write, in order.
    pub rows: SmallVec<Range<usize>, 1>,
    /// The rows to store as rejected records instead, each with the sink's error message.
    pub rejected_rows: Vec<RejectedRow>,
}

/// The context for handling one result from a writer. It holds the current time, the writer's index, and whether the
/// work was a retry after an error.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) now: Moment,
    pub(super) writer: usize,
    pub(super) suspect: bool,
}

#[derive(Debug)]
pub(super) struct Entry<P> {
    pub(super) submission: BatchPart<P>,
    /// The time at which the batch was submitted.
    pub(super) since: Moment,
    /// The nonce of the latest commit attempt, with the number of rows that were rejected in that attempt.
    sent: Option<(Nonce, u64)>,
    /// The same for each earlier attempt that may have succeeded.
    sent_earlier: Vec<(Nonce, u64)>,
    /// Whether an attempt to commit got no response and its outcome is still unknown.
    pub(super) unconfirmed: bool,
    /// The time of this batch's first transient error, such as a locked table.
    pub(super) blocked_since: Option<Moment>,
    /// Whether the batch has outlasted an outage, and is retried in a transaction of its own.
    pub(super) is_kept: bool,
    tries: u32,
    pub(super) bisection: Option<Box<Bisection>>,
    rejected_rows: Vec<RejectedRow>,
}

/// Returns true if a batch must not be committed because too many rows were rejected. That is the case if none of its
/// rows was accepted and the flow has reached [`MAX_CONSECUTIVE_REJECTED`]. `before` is the number of consecutive
/// rejected rows before this batch.
pub fn too_many_rejected(before: u32, accepted: usize, rejected: usize) -> bool {
    accepted == 0 && rejected > 0 && before as usize + rejected >= MAX_CONSECUTIVE_REJECTED
}

/// Builds the reason for a flow that failed because of [`too_many_rejected`].
pub fn all_rejected_reason(target: &str, rejected: usize, error: &str) -> Reason {
    stop_reason(format_args!("{target} has rejected {rejected} consecutive records"), error)
}

/// Like [`all_rejected_reason`], for one of several tables. Another table may have rejected some of its records.
pub fn route_rejected_reason(table: &str, rejected: usize, error: &str) -> Reason {
    stop_reason(format_args!("{rejected} consecutive records for {table} were rejected"), error)
}

fn stop_reason(what: fmt::Arguments<'_>, error: &str) -> Reason {
    let remedy = "the flow will not skip these records; fix the table or the flow's columns";
    Reason::new(Code::SinkRefuses, format!("{what}; last error: {error}; {remedy}"))
}

impl<P: Payload> Entry<P> {
    pub(super) fn new(now: Moment, submission: BatchPart<P>) -> Entry<P> {
        let rejected_rows = submission.load.invalid_rows().to_vec();
        Entry {
            submission,
            since: now,
            sent: None,
            sent_earlier: Vec::new(),
            unconfirmed: false,
            blocked_since: None,
            is_kept: false,
            tries: 0,
            bisection: None,
            rejected_rows,
        }
    }

    /// See [`Submission::check_rejected`].
    pub(super) fn check_rejected(&self) -> Result<(), Reason> {
        self.submission.check_rejected(&self.rejected_rows, &[])
    }

    pub(super) fn writes_to(&self, target: &Target) -> bool {
        self.submission.target == *target || self.submission.load.routed_targets().contains(target)
    }

    pub(super) fn mark_unconfirmed(mut self) -> Entry<P> {
        self.unconfirmed = true;
        self
    }

    /// True if the batch is retried further, although it has been failing with `error` for the usual timeout.
    pub(super) fn outlasts(&self, now: Moment, error: &Reason) -> bool {
        now.since(self.since) < super::MAX_RETRY_TIMEOUT && self.submission.load.outlasts(error)
    }

    pub(super) fn count_try(&mut self) -> u32 {
        self.tries += 1;
        self.tries
    }

    /// Records a new commit attempt. Earlier attempts are forgotten if they definitely failed, and kept if their
    /// outcome is unknown.
    pub(super) fn sent_under(&mut self, nonce: Nonce) {
        let previous = self.sent.replace((nonce, self.rejected_rows.len() as u64));
        if self.unconfirmed {
            self.sent_earlier.extend(previous);
        } else {
            self.sent_earlier.clear();
        }
    }

    fn attempts(&self) -> impl Iterator<Item = &(Nonce, u64)> {
        self.sent_earlier.iter().chain(&self.sent)
    }

    pub(super) fn full_member(&self) -> Member<P> {
        match (self.submission.load.rows(), &self.rejected_rows[..]) {
            (rows @ 1.., []) => self.member(smallvec::from_elem(0..rows, 1)),
            (rows, rejected) => self.member(all_but(rows, rejected)),
        }
    }

    pub(super) fn member(&self, rows: impl Into<SmallVec<Range<usize>, 1>>) -> Member<P> {
        let rows = rows.into();
        Member { submission: self.submission.clone(), rows, rejected_rows: self.rejected_rows.clone() }
    }

    pub(super) fn start_bisection(&mut self, rejection: &RowRejection) {
        let rows = all_but(self.submission.load.rows(), &self.rejected_rows);
        let load = &self.submission.load;
        self.bisection = Some(Box::new(Bisection::start(rows, &ProbeError::of(load, rejection), load.is_replay())));
    }

    pub(super) fn reject_rows(&mut self, rows: Vec<RejectedRow>) {
        self.bisection = None;
        self.rejected_rows.extend(rows);
        self.rejected_rows.sort_by_key(|rejected| rejected.row);
    }

    /// Returns the result to report for a committed batch. `nonce` identifies the attempt that committed it.
    /// `by_writer` is the number of rows that the writer rejected inside the transaction.
    pub(super) fn committed(&self, nonce: Nonce, by_writer: u64) -> Written {
        let rejected_rows =
            self.attempts().find(|(sent, _)| *sent == nonce).map_or(0, |(_, rejected_rows)| *rejected_rows) + by_writer;
        let load = &self.submission.load;
        Written::Committed {
            rows: (load.rows() as u64).saturating_sub(rejected_rows + load.skipped(nonce)),
            rejected: load.rejected() as u64 + rejected_rows,
        }
    }

    /// Returns the attempt that has committed this batch, if the flow's fence row shows it.
    pub(super) fn attempt_in(&self, stored: StoredFence) -> Option<Nonce> {
        let wrote =
            |nonce: &Nonce| (self.submission.seq, self.submission.stored_nonce(*nonce)) == (stored.seq, stored.nonce);
        self.attempts().map(|(nonce, _)| *nonce).find(wrote)
    }

    pub(super) fn proven_by(&self, seen: &BTreeSet<Nonce>) -> Option<Written> {
        let (nonce, _) = self.attempts().find(|(nonce, _)| seen.contains(nonce))?;
        Some(self.committed(*nonce, 0))
    }

    pub(super) fn fenced_result(&self, stored: Option<StoredFence>) -> Written {
        match stored {
            Some(stored) => Written::Fenced { by: stored.token },
            None => Written::Failed(Reason::new(
                Code::SinkRefuses,
                format!(
                    "the fence row of flow {} is missing from tenure_flow_fence; the next claim recreates it",
                    self.submission.flow
                ),
            )),
        }
    }
}
