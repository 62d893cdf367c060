//! Writes the pages of a backfill, in batches that alternate with those of the feed. See [`crate::backfill`].

use std::task::Context;

use tenure_codec::record::Batch;
use tenure_flow_rules::gap::PrecedingRecord;

use super::{Parts, Writer, gaps::age};
use crate::backfill::{Filler, StoredRecord};

impl Writer {
    pub(super) fn start_backfill(&mut self, parts: &Parts) {
        let both = parts.spec.backfill.as_ref().and_then(|_| parts.sink.ledger().cloned().zip(parts.sink.archive()));
        self.backfill = both.map(|(ledger, archive)| {
            let Parts { grant, spec, opener, world, gauge, .. } = parts.clone();
            let filler = Filler { grant, spec, ledger, archive, opener, world, gauge };
            Box::new(filler.start(self.seq, self.writes.stored().position.clone()))
        });
    }

    /// Returns a page that must be written now. The next page is requested only after its commit.
    pub(in crate::pipeline) fn poll_backfill(&mut self, cx: &mut Context<'_>) -> Option<Batch> {
        let may_write = self.backfill.is_some() && !self.is_writing() && self.ending.is_none();
        self.backfill.as_mut().filter(|_| may_write)?.poll_page(cx)
    }

    /// True if the write in flight is a page of a backfill, or a batch of a replay.
    pub(in crate::pipeline) fn is_writing_beside_feed(&self) -> bool {
        self.is_writing_replay() || self.backfill.as_ref().is_some_and(|link| link.is_writing())
    }

    /// Returns the record from which a backfill fetches what the backlog lacks after the entries that `arrived` then.
    pub(super) fn record_before_event(&self, arrived: i64, parts: &Parts) -> Option<PrecedingRecord> {
        let arrived = self.backfill.as_ref()?.latest_arrival().map_or(arrived, |latest| latest.min(arrived));
        Some(preceding(&StoredRecord { position: self.writes.stored().position.clone(), arrived }, parts))
    }

    /// Returns the record from which a backfill fetches the numbers that the feed has skipped.
    pub(super) fn record_before_skips(&self, parts: &Parts) -> Option<PrecedingRecord> {
        self.backfill.as_ref()?.record_before_skips().map(|record| preceding(record, parts))
    }
}

fn preceding(record: &StoredRecord, parts: &Parts) -> PrecedingRecord {
    let position = record.position.as_ref().filter(|it| !it.0.is_empty()).map(|it| it.0.to_string());
    PrecedingRecord { position, age: age(record.arrived, parts) }
}
