//! Decides when the next transaction starts, and how many rows it may contain.
//!
//! Every transaction has a fixed cost in the database, which is far higher than the cost of one row. The committer
//! therefore lets small batches wait for each other, for a time that is proportional to the duration of recent
//! transactions.

use std::time::Duration;

use tenure_document::{id::FlowId, moment::Moment};

use super::MAX_ROWS;

/// Minimum time between the starts of two transactions that write new rows. It limits each committer to 200 commits per
/// second, even if every batch is urgent. A full transaction starts immediately.
pub const MIN_COMMIT_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time between the starts of two transactions while a batch is waiting and a writer is idle.
pub const MAX_COMMIT_INTERVAL: Duration = Duration::from_millis(150);
/// The interval between transactions, as a multiple of their duration. Until the interval reaches its maximum,
/// low-traffic flows keep a connection busy for one fiftieth of the time.
const INTERVAL_PER_COST: u32 = 50;
/// Target duration of a transaction. A slow sink gets fewer rows per transaction, so that it makes steady progress and
/// a failed attempt costs little.
const TARGET_COMMIT_DURATION: Duration = Duration::from_secs(1);
/// Lower bound for the adaptive limit on rows per transaction. In a smaller transaction, waiting for the sink's disk
/// takes longer than writing the rows.
const MIN_ROWS: usize = 100;
/// How long each additional table may take, regardless of its number of rows. This covers two round trips to a distant
/// database, or a statement-level trigger. Smaller batches would only incur such a cost more often, so it does not
/// count as a reason to shrink them.
pub const TABLE_ALLOWANCE_PERIOD: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Pace {
    /// When the last transaction with new rows started.
    last_start: Option<Moment>,
    /// The flow of that transaction, if the transaction contained only one flow.
    lone_flow: Option<FlowId>,
    /// Whether any waiting batch is urgent.
    is_urgent: bool,
    /// The moving average of the duration of transactions.
    cost: Duration,
    /// The current row limit per transaction, adapted to the sink's speed. At most [`MAX_ROWS`].
    pub(super) max_rows: usize,
}

impl Pace {
    pub(super) fn new() -> Pace {
        Pace { last_start: None, lone_flow: None, is_urgent: false, cost: Duration::ZERO, max_rows: MAX_ROWS }
    }

    /// Returns the time at which the waiting batches are due, or `None` if they are due at once. `only` is the flow of
    /// the waiting batch, if exactly one batch is waiting.
    pub(super) fn next_start(&self, only: Option<&FlowId>) -> Option<Moment> {
        // A flow that was alone in the last transaction and is alone again has no other flow to wait for.
        let is_lone = only.is_some() && only == self.lone_flow.as_ref();
        let interval = if self.is_urgent || is_lone { Duration::ZERO } else { self.cost * INTERVAL_PER_COST };
        Some(self.last_start?.after(interval.clamp(MIN_COMMIT_INTERVAL, MAX_COMMIT_INTERVAL)))
    }

    /// Records that a waiting batch is urgent.
    pub(super) fn hurry(&mut self) {
        self.is_urgent = true;
    }

    /// Makes the waiting batches due at once.
    pub(super) fn reset(&mut self) {
        self.last_start = None;
    }

    /// Records the start of a transaction with new rows. Batches that did not fit into the transaction have already
    /// waited long enough, so they become urgent.
    pub(super) fn started(&mut self, now: Moment, lone_flow: Option<FlowId>, has_leftovers: bool) {
        (self.last_start, self.lone_flow, self.is_urgent) = (Some(now), lone_flow, has_leftovers);
    }

    /// Records the duration of a transaction.
    pub(super) fn committed(&mut self, took: Duration) {
        // Cap the sample, so that one stalled transaction is soon forgotten.
        self.cost = (self.cost * 3 + took.min(MAX_COMMIT_INTERVAL)) / 4;
    }

    /// Adjusts the row limit after a transaction, so that its rows take about `TARGET_COMMIT_DURATION`.
    pub(super) fn adapt(&mut self, rows: usize, tables: usize, took: Duration) {
        let took = took.saturating_sub(table_allowance(tables));
        if took > 2 * TARGET_COMMIT_DURATION {
            let fitting = rows as u128 * TARGET_COMMIT_DURATION.as_millis() / took.as_millis();
            self.max_rows = self.max_rows.min(fitting as usize).max(MIN_ROWS);
        } else if took < TARGET_COMMIT_DURATION && rows >= self.max_rows / 2 {
            self.max_rows = (self.max_rows * 2).min(MAX_ROWS);
        }
    }
}

/// Returns how much longer it may take to write to this many tables than to write the same rows to one table.
pub(super) fn table_allowance(tables: usize) -> Duration {
    TABLE_ALLOWANCE_PERIOD * u32::try_from(tables.saturating_sub(1)).unwrap_or(u32::MAX)
}
