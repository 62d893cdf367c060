//! Finds out which of an adopted reader's records a table's unique key skips.
//!
//! A sink reports only how many rows of a batch it has inserted. The snapshot, the earliest record after it and the
//! remaining records therefore go into separate batches.

use std::sync::atomic::Ordering;

use tenure_codec::decoder::Decoded;
use tenure_flow_rules::backlog::TakeoverFacts;

use crate::{
    backlog::{Bookmark, TakeoverProgress},
    gauge::Gauge,
};

#[derive(Clone, Copy, PartialEq, Default)]
enum Part {
    #[default]
    Snapshot,
    Earliest,
    Later,
    /// The entries that have arrived since the takeover.
    Live,
}

#[derive(Default)]
pub(super) struct KeyProbe {
    /// The part to which all uncommitted rows belong.
    part: Part,
    /// The number of rows that were passed on as the earliest, and the number at which their batch ends. The limit
    /// doubles while the sink rejects these rows, as it does with heartbeats that have no key.
    rows: usize,
    max_rows: usize,
    /// The flow's count of inserted rows before the write in flight.
    inserted: u64,
    /// Whether the connection is known to have got as far as the previous one.
    pub(super) is_alive: bool,
}

impl KeyProbe {
    /// Prepares for the frame at `at`. Returns false if the earlier frames must be committed first.
    pub(super) fn admit(&mut self, at: &Bookmark, progress: &TakeoverProgress, is_committed: bool) -> bool {
        let part = if at.offset >= progress.end {
            Part::Live
        } else if at.arrived < progress.snapshot_end {
            Part::Snapshot
        } else if progress.facts.has_proof || progress.facts.starts_with_new_record {
            Part::Later
        } else {
            Part::Earliest
        };
        let is_full = part == Part::Earliest && self.rows >= self.max_rows;
        if (part != self.part || is_full) && !is_committed {
            return false;
        }
        self.part = part;
        if is_full {
            self.max_rows = (self.rows * 2).max(1);
        }
        true
    }

    pub(super) fn note_decoded(&mut self, decoded: Decoded, facts: &mut TakeoverFacts) {
        if self.part == Part::Earliest {
            self.rows += decoded.rows;
        }
        // The decoder drops the exact copies of records that this node has read before.
        self.note_result(0, decoded.repeated as u64, facts);
    }

    pub(super) fn note_submitted(&mut self, gauge: &Gauge) {
        self.inserted = gauge.committed.load(Ordering::Relaxed);
    }

    pub(super) fn note_committed(&mut self, skipped: u32, gauge: &Gauge, facts: &mut TakeoverFacts) {
        self.note_result(gauge.committed.load(Ordering::Relaxed).saturating_sub(self.inserted), skipped.into(), facts);
    }

    fn note_result(&mut self, inserted: u64, skipped: u64, facts: &mut TakeoverFacts) {
        let has_repeat = skipped > 0 && !facts.has_unconfirmed_write;
        self.is_alive |= inserted > 0 || self.part == Part::Live;
        facts.may_be_stalled = (facts.may_be_stalled || skipped > 0) && !self.is_alive;
        facts.has_records |= self.part != Part::Live && inserted + skipped > 0;
        match self.part {
            Part::Snapshot => facts.has_early_repeat |= has_repeat,
            Part::Earliest if has_repeat => facts.has_proof = true,
            Part::Earliest => facts.starts_with_new_record |= inserted + skipped > 0,
            Part::Later | Part::Live => facts.has_later_repeat |= has_repeat,
        }
    }
}
