//! A batch as it waits for a transaction.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicU64, Ordering},
};

use tenure_connector::{
    committer::{Submission, Target},
    sink::{PendingWrite, Written},
};
use tenure_document::{flow::reason::Code, moment::Moment};
use tenure_flow_rules::grant::Permit;

use super::{handle::MySqlTable, table::Shape};
use crate::{load::OwnLoad, repeat_key::RepeatKey};

/// One flow's batch. The writer encodes it, because the column types are only certain within the transaction.
pub(super) type Load = crate::load::Load<TableLoad>;

/// The rows that one flow writes to one table.
pub(super) type TableRows<'m> = crate::load::TableRows<'m, TableLoad>;

/// One of a flow's tables.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) shape: Arc<Shape>,
    /// Set if the table needs a unique key that recognises repeats.
    pub(super) repeat_key: Option<Arc<RepeatKey>>,
}

pub(super) struct TableLoad {
    pub(super) table: Destination,
    /// The number of the batch's rows that the last attempt to commit rejected while encoding them. It is kept in the
    /// batch's first part, because that attempt may get no response.
    pub(super) invalid: AtomicU64,
    /// The handle that repeats the write while a table is locked, and the usual end of those repeats.
    pub(super) handle: Weak<MySqlTable>,
    pub(super) deadline: Moment,
}

impl OwnLoad for TableLoad {
    fn target(&self) -> &Target {
        &self.table.shape.target
    }

    fn columns(&self) -> &[Box<str>] {
        &self.table.shape.columns
    }

    fn conclude(part: &Submission<Load>, written: Written) -> PendingWrite {
        let first = &part.load.parts[0].own;
        match (written, first.handle.upgrade()) {
            (Written::Failed(why), Some(handle))
                if why.code == Code::SinkSlow
                    && part.load.retries.continue_after(&why, handle.is_past(first.deadline)) =>
            {
                let permit = Permit { grant: &part.grant(), until: part.until.as_ref() };
                handle.submit_when_unlocked(permit, part.seq, part.load.repeated(), first.deadline)
            }
            (Written::Committed { rows, rejected }, handle) => {
                if let Some(MySqlTable { hub, tables, .. }) = handle.as_deref() {
                    tables.iter().for_each(|table| table.shape.report_creation(&hub.ledger));
                }
                let invalid = first.invalid.load(Ordering::Relaxed).min(rows);
                Load::end(part, Written::Committed { rows: rows - invalid, rejected: rejected + invalid })
            }
            (written, _) => Load::end(part, written),
        }
    }
}
