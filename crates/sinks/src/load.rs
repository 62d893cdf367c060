//! One flow's batch on its way to a database.

use std::sync::Arc;

use tenure_codec::record::Batch;
use tenure_core::flow::Reason;
use tenure_pipeline::committer::{Nonce, Payload, RejectedRow};

use crate::{retry::Retries, skipped::SkippedRows};

/// A batch, and what the database adds to it for its writer.
#[derive(Debug)]
pub(crate) struct Load<T> {
    pub(crate) batch: Batch,
    /// See [`Payload::rejected_before`].
    pub(crate) rejected_before: u32,
    pub(crate) skipped: SkippedRows,
    pub(crate) retries: Arc<Retries>,
    pub(crate) own: T,
}

/// What one kind of database adds to a batch, such as its table or its encoded rows.
pub(crate) trait OwnLoad: Send + Sync + 'static {
    /// See [`Payload::weight`].
    fn weight(&self, batch: &Batch) -> usize {
        batch.weight()
    }

    /// See [`Payload::invalid_rows`].
    fn invalid_rows(&self) -> &[RejectedRow] {
        &[]
    }
}

impl OwnLoad for () {}

impl Load<()> {
    pub(crate) fn with<T>(self, own: T) -> Load<T> {
        let Load { batch, rejected_before, skipped, retries, own: () } = self;
        Load { batch, rejected_before, skipped, retries, own }
    }
}

impl<T: OwnLoad> Payload for Load<T> {
    fn rows(&self) -> usize {
        self.batch.rows.len()
    }

    fn rejected(&self) -> usize {
        self.batch.rejected.len()
    }

    fn weight(&self) -> usize {
        self.own.weight(&self.batch)
    }

    fn may_wait(&self) -> bool {
        self.batch.may_wait
    }

    fn invalid_rows(&self) -> &[RejectedRow] {
        self.own.invalid_rows()
    }

    fn rejected_before(&self) -> u32 {
        self.rejected_before
    }

    fn is_replay(&self) -> bool {
        !self.batch.replayed.is_empty()
    }

    fn outlasts(&self, error: &Reason) -> bool {
        self.retries.continue_after(error, true)
    }

    fn skipped(&self, nonce: Nonce) -> u64 {
        self.skipped.of(nonce)
    }
}
