//! A batch as it waits for a transaction.

use std::sync::{Arc, atomic::AtomicU64};

use tenure_codec::record::Batch;
use tenure_pipeline::committer::{Nonce, Payload};

use super::table::Shape;
use crate::{repeat_key::RepeatKey, skipped::SkippedRows};

/// One flow's batch. The writer encodes it, because the column types are only certain within the transaction.
pub(super) struct Load {
    pub(super) batch: Batch,
    pub(super) shape: Arc<Shape>,
    pub(super) repeat_key: Option<Arc<RepeatKey>>,
    pub(super) rejected_before: u32,
    /// The number of rows that the last attempt to commit rejected while encoding them. It is kept here, because that
    /// attempt may get no response.
    pub(super) invalid: AtomicU64,
    pub(super) skipped: SkippedRows,
}

impl Payload for Load {
    fn rows(&self) -> usize {
        self.batch.rows.len()
    }

    fn rejected(&self) -> usize {
        self.batch.rejected.len()
    }

    fn weight(&self) -> usize {
        self.batch.weight()
    }

    fn may_wait(&self) -> bool {
        self.batch.may_wait
    }

    fn rejected_before(&self) -> u32 {
        self.rejected_before
    }

    fn is_replay(&self) -> bool {
        !self.batch.replayed.is_empty()
    }

    fn skipped(&self, nonce: Nonce) -> u64 {
        self.skipped.of(nonce)
    }
}
