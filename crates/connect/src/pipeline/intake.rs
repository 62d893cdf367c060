//! From chunks to the next batch, within a window that follows the sink's pace.

use std::{collections::VecDeque, sync::atomic::Ordering, time::Duration};

use tenure_core::{
    flow::{Spec, symptom::GREETING_RECORDS},
    moment::Moment,
};

use super::parts::Parts;
use crate::{
    codec::{Decoded, Decoder, sample},
    memory::Share,
    record::{Batch, Position},
    source::{Chunk, End, Source, SourceSecrets},
};

/// A flow reads no further while this many records wait for their sink. As many again may be on
/// their way to it: a flow's window holds two batches, so that reading and writing overlap.
pub const BATCH_RECORDS: usize = 2048;
/// The same in bytes of memory. The record that passes the mark is still taken.
pub const BATCH_BYTES: usize = 512 * 1024;
/// So many times as much may wait while the feed is quicker than its sink and the sink is quick: one
/// commit then carries more. Where many flows share a sink, their writes take longer and windows stay small.
pub const WIDEST: usize = 8;
/// While the sink is slow fewer may wait, but never fewer than this: what is lost with an attempt is sent again,
/// and a batch that takes long keeps others waiting.
pub const NARROWEST: usize = 32;
/// A window grows when its batch was written within this time.
const QUICK: Duration = Duration::from_millis(100);
/// A sink that takes longer has a feed wait for it.
pub(super) const SLOW: Duration = Duration::from_millis(400);
/// A batch should not take longer; a window that makes larger ones shrinks.
const IN_GOOD_TIME: Duration = Duration::from_secs(1);
/// Of a feed whose other end waits for signs of life so many bytes are read though there is no room for their
/// records: among them are the questions.
const AHEAD_BYTES: usize = 8 * 1024 * 1024;

pub(super) struct Intake {
    pub(super) decoder: Decoder,
    /// Grows while a batch is on its way.
    pub(super) pending: Batch,
    /// What its rejected records take of memory.
    rejected: usize,
    /// So many records may wait, and as much of [`BATCH_BYTES`] as they are of [`BATCH_RECORDS`].
    window: usize,
    /// What the batch on its way takes of memory, and how many records it holds.
    sent: usize,
    pub(super) sent_records: usize,
    /// What both take of the node's.
    share: Share,
    /// What did not fit the window, in its order.
    ahead: VecDeque<Rest>,
    /// How many bytes that are.
    ahead_bytes: usize,
    secrets: Option<SourceSecrets>,
    /// The sink has a position, or will have one with the next batch.
    has_position: bool,
    /// The gauge shows a symptom.
    has_symptom: bool,
    /// Records were read and then forgotten.
    pub(super) has_forgotten: bool,
    /// When the position last moved without a row, and where to.
    passed: Option<Box<(Moment, Position)>>,
}

/// A chunk, or what is left of it.
struct Rest {
    bytes: Vec<u8>,
    /// How many of them are taken in already.
    done: usize,
    end: End,
    /// True if something of the chunk was taken in before.
    begun: bool,
}

impl Intake {
    pub(super) fn new(spec: &Spec, settled: Option<Position>, share: Share, window: usize) -> Intake {
        Intake {
            has_position: settled.is_some(),
            decoder: Decoder::new(spec, settled.filter(|position| !position.0.is_empty())),
            pending: Batch::default(),
            rejected: 0,
            window,
            sent: 0,
            sent_records: 0,
            share,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            secrets: None,
            has_symptom: false,
            has_forgotten: false,
            passed: None,
        }
    }

    /// Starts reading a source that was just opened.
    pub(super) fn start(&mut self, source: &dyn Source) {
        self.decoder.reconnect(source.charset());
        self.secrets = source.secrets();
    }

    /// The upstream's text without the flow's secrets.
    pub(super) fn without_secrets(&self, text: String) -> String {
        match &self.secrets {
            Some(secrets) => secrets.hidden(text),
            None => text,
        }
    }

    /// When filtered records or bare ids last moved the position.
    pub(super) fn passed_at(&self) -> Moment {
        self.passed.as_ref().map_or(Moment(0), |passed| passed.0)
    }

    /// True if the next batch would only move the position.
    pub(super) fn has_only_a_position(&self) -> bool {
        self.waiting() == 0 && self.pending.position.is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        let waiting = self.waiting();
        waiting >= self.window
            || self.weight() >= BATCH_BYTES * self.window / BATCH_RECORDS
            // Who has nothing may always take something, or it would never go on.
            || (waiting > 0 && self.share.is_short())
    }

    fn waiting(&self) -> usize {
        self.pending.rows.len() + self.pending.rejected.len()
    }

    fn weight(&self) -> usize {
        self.pending.rows.weight() + self.rejected
    }

    /// The batch under way was written in that time.
    pub(super) fn settled(&mut self, took: Duration) {
        if took > IN_GOOD_TIME {
            let fitting = self.window as u128 * IN_GOOD_TIME.as_millis() / took.as_millis();
            self.window = (fitting as usize).max(NARROWEST);
        } else if took > SLOW && self.window > BATCH_RECORDS {
            self.window = (self.window / 2).max(BATCH_RECORDS);
        } else if took < if self.window < BATCH_RECORDS { SLOW } else { QUICK }
            && self.is_full()
            && self.sent_records >= self.window / 2
        {
            // A small one is quick at any sink.
            self.window = (self.window * 2).min(BATCH_RECORDS * WIDEST);
        }
        self.sent = 0;
        self.share.set(self.weight() + self.ahead_bytes);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.ahead.is_empty()
    }

    pub(super) fn forget(&mut self) {
        self.has_forgotten |= !self.is_empty();
        self.pending = Batch::default();
        self.rejected = 0;
        self.ahead = VecDeque::new();
        self.ahead_bytes = 0;
    }

    pub(super) fn send_off(&mut self) -> Batch {
        (self.sent, self.sent_records) = (self.weight(), self.waiting());
        self.rejected = 0;
        std::mem::take(&mut self.pending)
    }

    /// What does not fit the window is kept for later.
    pub(super) fn take(&mut self, chunk: Chunk<'_>, parts: &Parts) {
        parts.gauge.bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
        if self.is_full() || !self.ahead.is_empty() {
            self.keep(chunk.bytes, chunk.end, false);
        } else {
            self.take_in(chunk, parts);
        }
    }

    fn take_in(&mut self, Chunk { bytes, end }: Chunk<'_>, parts: &Parts) {
        let whole = match end {
            End::Record => self.decoder.message(bytes, &mut self.pending),
            End::Oversized(length) => Some(self.decoder.reject_oversized(bytes, length, &mut self.pending)),
            End::Position => Some(self.decoder.position(bytes, &mut self.pending)),
            End::Open | End::Closed | End::Broken => None,
        };
        if let Some(decoded) = whole {
            self.weigh(decoded);
            self.note(decoded, parts);
        } else if let Some(done) = self.decode(bytes, end, parts) {
            self.keep(&bytes[done..], end, true);
        }
    }

    pub(super) fn has_room_ahead(&self) -> bool {
        self.ahead_bytes < AHEAD_BYTES && self.share.has_plenty()
    }

    fn keep(&mut self, bytes: &[u8], end: End, begun: bool) {
        self.ahead_bytes += bytes.len();
        self.ahead.push_back(Rest { bytes: bytes.to_vec(), done: 0, end, begun });
        self.share.set(self.sent + self.weight() + self.ahead_bytes);
    }

    /// Goes on with what did not fit before. True if that changed anything.
    pub(super) fn digest(&mut self, parts: &Parts) -> bool {
        if self.is_full() {
            return false;
        }
        let Some(mut rest) = self.ahead.pop_front() else { return false };
        self.ahead_bytes -= rest.bytes.len() - rest.done;
        if rest.begun {
            if let Some(more) = self.decode(&rest.bytes[rest.done..], rest.end, parts) {
                rest.done += more;
                self.ahead_bytes += rest.bytes.len() - rest.done;
                self.ahead.push_front(rest);
            }
        } else {
            let before = self.ahead.len();
            self.take_in(Chunk { bytes: &rest.bytes, end: rest.end }, parts);
            // What did not fit of it comes first again.
            let left = self.ahead.len() - before;
            self.ahead.rotate_right(left);
        }
        if self.ahead.is_empty() {
            self.ahead = VecDeque::new();
        }
        true
    }

    /// None if all was taken in; else the window is full, and so many bytes were.
    fn decode(&mut self, bytes: &[u8], end: End, parts: &Parts) -> Option<usize> {
        let mut total = Decoded::default();
        let done = self.records(bytes, end, &mut total);
        self.note(total, parts);
        done
    }

    fn records(&mut self, bytes: &[u8], end: End, total: &mut Decoded) -> Option<usize> {
        let mut input = bytes;
        self.decoder.look_ahead(bytes);
        while let Some(decoded) = self.decoder.next(&mut input, &mut self.pending) {
            *total += decoded;
            self.weigh(decoded);
            if self.is_full() && (end != End::Open || !input.is_empty()) {
                return Some(bytes.len() - input.len());
            }
        }
        let last = match end {
            End::Open | End::Oversized(_) | End::Position => None,
            End::Broken => self.decoder.reject_unfinished(&mut self.pending),
            End::Record => self.decoder.end_record(&mut self.pending),
            End::Closed => self.decoder.close(&mut self.pending),
        };
        if let Some(decoded) = last {
            *total += decoded;
            self.weigh(decoded);
        }
        None
    }

    /// Weighs the records that were just rejected, and takes the secrets out of them. Rows know their own weight.
    fn weigh(&mut self, Decoded { rejected, .. }: Decoded) {
        for rejected in self.pending.rejected.iter_mut().rev().take(rejected) {
            self.secrets.iter().for_each(|secrets| secrets.take_out_of(rejected));
            self.rejected += rejected.raw.len();
        }
    }

    fn note(&mut self, decoded: Decoded, parts: &Parts) {
        let Decoded { rows, repeated, unwanted, rejected, late, behind, .. } = decoded;
        let gauge = &parts.gauge;
        self.share.set(self.sent + self.weight() + self.ahead_bytes);
        self.note_position(decoded, parts);
        if rows > 0 {
            gauge.empty_column.store(self.decoder.empty_column().map_or(0, |at| at as u64 + 1), Ordering::Relaxed);
        }
        if rows > late || rows > 0 && behind == 0 {
            gauge.repeating.is_over();
        } else if repeated + behind > 0 {
            gauge.repeating.holds(parts.world.now());
            gauge.went_back.store(behind > 0, Ordering::Relaxed);
        }
        // The sender of an ingest flow resumes from no position, so it misses nothing.
        if late > 0 && parts.spec.source.ingest.is_none() {
            gauge.is_out_of_order.store(true, Ordering::Relaxed);
        }
        if self.decoder.unfinished() == 0 || decoded.records() > 0 {
            gauge.unended.is_over();
        } else {
            gauge.unended.holds(parts.world.now());
        }
        // What cannot be read may be an upstream's own `pong`, and that it lives says nothing of its feed.
        if rows + repeated + behind > 0 {
            gauge.last_record.store(parts.world.now().0, Ordering::Relaxed);
        }
        gauge.repeated.fetch_add(repeated as u64, Ordering::Relaxed);
        gauge.unwanted.fetch_add(unwanted as u64, Ordering::Relaxed);
        if let Some(last) = self.pending.rejected.last().filter(|_| rejected > 0) {
            gauge.set_last_rejected(format!("{} ({})", sample(&last.raw), last.error));
        }
        if self.has_symptom || self.decoder.symptom().is_some() {
            let mut symptom = self.decoder.symptom().cloned();
            symptom.iter_mut().for_each(|it| it.sample = self.without_secrets(std::mem::take(&mut it.sample)));
            self.has_symptom = symptom.is_some();
            gauge.set_symptom(parts.world.now(), symptom);
        }
    }

    fn note_position(&mut self, decoded: Decoded, parts: &Parts) {
        // An empty position records in the sink that rows came without one. `verify` and `explain` look for it.
        // The greeting of a quiet feed is no such sign.
        let is_past_greeting = || self.decoder.symptom().is_some_and(|symptom| symptom.count > GREETING_RECORDS);
        if decoded.lacks_position && !self.has_position && is_past_greeting() {
            self.pending.position.get_or_insert_default();
        }
        self.has_position |= self.pending.position.is_some();
        if let Some(position) = self.pending.position.as_ref().filter(|_| decoded.has_moved && decoded.rows == 0)
            && self.passed.as_ref().is_none_or(|passed| passed.1 != *position)
        {
            self.passed = Some(Box::new((parts.world.now(), position.clone())));
        }
    }
}
