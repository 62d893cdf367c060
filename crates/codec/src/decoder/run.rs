//! Decodes a run of ordinary JSON records, and does their common bookkeeping once.
//!
//! A record is ordinary if it becomes a row. If the flow has positions, it also needs one without a session or an escape.
//! If the flow declares an order, that position must be higher than all earlier ones.
//!
//! Only the last record of a run changes the flow's position and the state of its connection. The first other record
//! ends the run, and the caller passes it to [`FrameDecoder::decode`]. Both ways leave the same batch and the same
//! decoder, which `run_tests.rs` checks.

use std::{borrow::Cow, cmp::Ordering};

use super::{
    Decoded, FrameDecoder, Mark, PositionKind,
    format::{Content, Record},
    records::{Records, max_message_row_bytes},
};
use crate::record::Batch;

/// Minimum size of the input for which a run is tried.
pub const MIN_RUN_BYTES: usize = 1024;
/// The record that ends a run is parsed twice. A run with fewer records than this does not make up for that.
const MIN_RUN_RECORDS: usize = 8;
/// Number of messages that are decoded one by one after such a short run.
const RUN_BACKOFF_MESSAGES: u8 = 64;

/// The size at which a batch takes no more records.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimit {
    /// The number of rows.
    pub rows: usize,
    /// The [total weight](crate::record::Rows::total_weight) of the rows.
    pub bytes: usize,
}

/// What a run has consumed. Each of its frames has become one row.
#[derive(Clone, Copy, Debug, Default)]
pub struct DecodedRun {
    /// The counts of the records.
    pub decoded: Decoded,
    /// The size of the frames in the caller's input.
    pub bytes: usize,
}

/// An ordinary record. `position` is empty if the flow has no positions.
#[derive(Clone, Copy)]
struct Ordinary<'t> {
    text: &'t str,
    position: &'t str,
    kind: PositionKind,
}

impl<'t> Ordinary<'t> {
    fn mark(self) -> Mark<'t> {
        Mark { kind: self.kind, text: Cow::Borrowed(self.position) }
    }
}

impl FrameDecoder {
    /// True if [`FrameDecoder::decode_run`] may be called now.
    #[inline]
    pub fn accepts_run(&self) -> bool {
        self.records.run_backoff == 0 && self.records.is_steady()
    }

    /// Decodes frames until one is not ordinary or the batch has reached `limit`. `frames` has the text of each frame,
    /// and its size in the caller's input. The frames must have no defect, and must not be contested.
    pub fn decode_run(
        &mut self,
        frames: &mut dyn Iterator<Item = (&str, usize)>,
        batch: &mut Batch,
        limit: BatchLimit,
    ) -> DecodedRun {
        debug_assert!(self.accepts_run());
        let (records, since) = (&mut self.records, batch.rows.extent());
        let room = limit.rows.saturating_sub(batch.rows.len());
        let (mut rows, mut bytes, mut before_last, mut last) = (0, 0, None, None);
        while rows < room && batch.rows.total_weight() < limit.bytes {
            let next = frames.next().and_then(|(text, size)| Some((records.ordinary(text, last, batch)?, size)));
            let Some((record, size)) = next else {
                records.run_backoff = if rows < MIN_RUN_RECORDS { RUN_BACKOFF_MESSAGES } else { 0 };
                break;
            };
            if let (Some(order), Some(passed)) = (&mut records.repeats.order, last) {
                order.remember_within_run(&passed.mark(), passed.text);
            }
            (rows, bytes, before_last, last) = (rows + 1, bytes + size, last, Some(record));
        }
        let Some(last) = last else { return DecodedRun::default() };
        records.rows.note_record(&mut batch.rows, since);
        let has_moved = records.end_run(before_last, last, batch);
        DecodedRun { decoded: Decoded { rows, has_moved, ..Decoded::default() }, bytes }
    }
}

impl Records {
    /// True if each frame is one JSON record, and no part of the decoder is waiting for a particular record.
    fn is_steady(&self) -> bool {
        self.rows.plan.has_plain_records()
            && self.pages.is_none()
            && !self.notes_message_ends
            && self.monitors.opening.is_none()
            && self.positions.as_ref().is_none_or(|seen| seen.range.is_none())
            && !self.observer.is_in_greeting()
            && self.repeats.is_steady()
    }

    /// Adds the row of a record that follows `last` in its run. Changes nothing unless the record is ordinary.
    #[inline(always)]
    fn ordinary<'t>(&mut self, text: &'t str, last: Option<Ordinary<'t>>, batch: &mut Batch) -> Option<Ordinary<'t>> {
        let max_weight = batch.rows.weight() + max_message_row_bytes(text);
        let record = match self.rows.read(text, None, &mut batch.rows, max_weight) {
            _ if batch.rows.weight() > max_weight => None,
            Record { content: Content::Row, mark: None } if self.positions.is_none() => {
                Some(Ordinary { text, position: "", kind: PositionKind::Text })
            }
            Record { content: Content::Row, mark: Some(Mark { kind, text: Cow::Borrowed(position) }) } => {
                Some(Ordinary { text, position, kind }).filter(|record| self.takes_position(&record.mark(), last))
            }
            _ => None,
        };
        if record.is_none() {
            batch.rows.pop();
            return None;
        }
        self.monitors.note_row(&self.rows, text, &batch.rows);
        if self.rows.keeps_originals {
            batch.rows.keep_original(text, None);
        }
        record
    }

    /// Notes a position and returns true, if it is that of an ordinary record.
    #[inline(always)]
    fn takes_position(&mut self, mark: &Mark<'_>, last: Option<Ordinary<'_>>) -> bool {
        let is_rising = self.repeats.order.as_ref().is_none_or(|order| {
            let highest = last.map(|last| last.position).or_else(|| Some(&order.highest()?.0));
            highest.and_then(|highest| mark.compare_text(highest)) == Some(Ordering::Greater)
        });
        let is_taken = is_rising && self.positions.as_mut().is_some_and(|seen| !seen.strays.is_stray(mark, true));
        if is_taken {
            self.monitors.note_position(mark, true);
        }
        is_taken
    }

    /// Does the bookkeeping for the last record of a run. Returns true if the batch has a new position.
    fn end_run(&mut self, before_last: Option<Ordinary<'_>>, last: Ordinary<'_>, batch: &mut Batch) -> bool {
        if let (Some(order), Some(before_last)) = (&mut self.repeats.order, before_last) {
            order.advance_within_run(before_last.position);
        }
        let mark = self.positions.is_some().then(|| last.mark());
        self.repeats.classify((last.text, 0), mark.as_ref(), None);
        self.observer.good_record();
        mark.iter().for_each(|mark| self.note_latest(mark));
        let has_moved = self.advance(mark.as_ref(), batch);
        self.observe(last.text, mark.is_some(), true);
        has_moved
    }
}
