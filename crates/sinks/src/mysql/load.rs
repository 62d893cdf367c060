//! A batch as it waits for a transaction.

use std::sync::{Arc, atomic::AtomicU64};

use tenure_pipeline::committer::Target;

use super::table::Shape;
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
}

impl OwnLoad for TableLoad {
    fn target(&self) -> &Target {
        &self.table.shape.target
    }

    fn columns(&self) -> &[Box<str>] {
        &self.table.shape.columns
    }
}
