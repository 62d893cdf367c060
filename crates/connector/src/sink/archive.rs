//! Reads what a database sink keeps about its flows besides their rows: gaps and rejected records. Also compares the
//! flows' tables with their documents.

use std::{collections::BTreeMap, future::ready, sync::Arc};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tenure_codec::record::{Rejected, RejectedId};
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::FlowId,
    token::Token,
};
use tenure_flow_rules::gap::{Gap, SinkTime};

use super::ledger::LedgerError;

/// One read of rejected records stops after the record that brings their total size to this many bytes.
pub const MAX_REJECTED_READ_BYTES: usize = 4 * 1024 * 1024;

/// Read access to the tables `tenure_gaps` and `tenure_rejected` of one database, and to the definitions of its
/// flows' tables.
///
/// No method changes or creates anything, or delays a flow's claims or writes. Each one has a timeout. A table that does
/// not exist yet counts as empty.
pub trait Archive: Send + Sync {
    /// Reads the gaps of `flows` that are open, or that ended at most `window_ms` before the current time on the sink's
    /// clock. If there are more than `limit`, returns those that started last.
    ///
    /// # Errors
    /// Returns [`LedgerError::Unavailable`] if the table is missing or unusable, and the sink's role cannot fix that.
    fn gaps(
        &self,
        flows: Vec<FlowId>,
        window_ms: u64,
        limit: usize,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>>;

    /// Reads up to `limit` rejected records of a flow, and no more than [`MAX_REJECTED_READ_BYTES`] allows.
    fn rejected(
        &self,
        flow: &FlowId,
        order: RejectedOrder,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>>;

    /// Counts a flow's rejected records. With `through`, counts only those with that fencing token or a lower one.
    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>>;

    /// Counts the rejected records of `flows` that await a replay, and omits the flows that have none. Notices of loss
    /// and records that a disconnect has cut off are not counted, because the gap ledger accounts for them.
    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>>;

    /// Checks whether any of a flow's tables has a row with the flow's values in all parameter columns. The tables must
    /// exist. Only a sink that [may lose commits](super::FlowSink::may_lose_commits) needs this.
    ///
    /// # Errors
    /// Fails if the sink's role cannot see all rows, or if the search takes too long.
    fn has_rows(&self, _flow: Arc<Spec>) -> BoxFuture<'static, Result<bool, Reason>> {
        Box::pin(ready(Err(Reason::new(Code::SinkRefuses, "this sink cannot search its rows"))))
    }

    /// Reads how much all flows have stored on the days from `from` to `to`, which are dates such as `2027-01-31`.
    ///
    /// # Errors
    /// Fails if the database cannot be read, or does not count the flows' records.
    fn usage(&self, _from: String, _to: String) -> BoxFuture<'static, Result<DailyUsage, Reason>> {
        Box::pin(ready(Err(Reason::new(Code::SinkRefuses, USAGE_UNSUPPORTED))))
    }

    /// Returns an entry for each table of a flow that is absent or lacks columns, in the order of `flows`. All flows
    /// must use this database. A sink without a fixed set of columns returns no entry. PostgreSQL adds an entry for each
    /// table on which the role lacks a privilege, including Tenure's own.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    fn missing_columns(&self, _flows: Vec<Arc<Spec>>) -> BoxFuture<'static, Result<Vec<TableCheck>, Reason>> {
        Box::pin(ready(Ok(Vec::new())))
    }
}

/// The reason why most sinks have no usage.
pub const USAGE_UNSUPPORTED: &str = "usage is counted only in PostgreSQL, MySQL and SQLite";

/// The usage by UTC date, and then by flow ID.
pub type DailyUsage = BTreeMap<String, BTreeMap<String, StoredAmount>>;

/// A number of stored records, and the total length of their values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct StoredAmount(pub u64, pub u64);

impl std::ops::AddAssign for StoredAmount {
    fn add_assign(&mut self, more: StoredAmount) {
        *self = StoredAmount(self.0.saturating_add(more.0), self.1.saturating_add(more.1));
    }
}

/// What one flow's table lacks. See [`Archive::missing_columns`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableCheck {
    /// The flow.
    pub flow: FlowId,
    /// The table, as the flow's document spells it.
    pub table: String,
    /// Whether the table does not exist, or is hidden from the sink's role.
    pub is_absent: bool,
    /// The flow's columns that the table lacks. Empty if the table is absent.
    pub missing: Vec<String>,
    /// Whether the flow itself would create the table or add the columns. The database may still refuse the statement,
    /// for example because of an unknown type in a new table or, in MySQL, a missing privilege.
    pub is_fixed_by_flow: bool,
    /// Why the columns cannot be added although the flow has `add_columns`, or which privilege is missing, and the fix.
    pub cause: Option<String>,
}

/// The result of [`Archive::gaps`].
#[derive(Clone, PartialEq, Debug, Default)]
pub struct StoredGaps {
    /// The current time on the sink's clock.
    pub now: SinkTime,
    /// The gaps, ordered by flow and then by key.
    pub gaps: Vec<Gap>,
    /// For each flow that has any gap in the table, the time at which its oldest gap started.
    pub recorded_since: BTreeMap<FlowId, SinkTime>,
}

/// The order in which rejected records are read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RejectedOrder {
    /// The record with the lowest fencing token comes first.
    OldestFirst,
    /// The most recently rejected record comes first.
    NewestFirst {
        /// If set, only records that are older than this one are read.
        before: Option<RejectedId>,
    },
}

/// A row of `tenure_rejected`.
#[derive(Clone, PartialEq, Debug)]
pub struct StoredRejected {
    /// The row's ID.
    pub id: RejectedId,
    /// The fencing token under which the record was rejected.
    pub token: Token,
    /// When the record was rejected.
    pub at: SinkTime,
    /// The record and its error.
    pub record: Rejected,
}
