//! Decodes chunks of source data into the next batch for the sink. The batch size limit adapts to the sink's speed. The
//! code calls this limit the window.

use std::{collections::VecDeque, sync::atomic::Ordering, time::Duration};

use tenure_codec::{
    decoder::{Arrival, Decoded, Decoder, MessageMetadata, loss_record, sample},
    record::{Batch, Extent, Position},
};
use tenure_core::{
    flow::{Spec, files::MAX_FILE_BATCH_BYTES, symptom::MAX_GREETING_RECORDS},
    moment::Moment,
};

use super::{
    memory::Share,
    parts::{CompactSpan, Parts},
};
use crate::source::{Chunk, End, MessageContent, Source, SourceMessage, SourceSecrets};

/// The default batch size limit (window), in records. A flow stops reading while this many records are waiting for the
/// sink. Another batch of the same size may be in flight, so that reading and writing overlap.
pub const BATCH_RECORDS: usize = 2048;
/// The default batch size limit (window), in bytes of memory. The record that crosses the limit is still accepted.
pub const BATCH_BYTES: usize = 512 * 1024;
/// The batch size limit can grow to at most this multiple of its default. The limit grows if writes are fast but
/// batches still fill up, so that each commit carries more records. When many flows share a sink, writes take longer,
/// so the limits of those flows stay small.
pub const MAX_WINDOW_FACTOR: usize = 8;
/// The lowest value to which the batch size limit can shrink, in records. The limit shrinks while the sink is slow,
/// because a slow batch delays other flows. A smaller batch also means fewer records to send again after a failure.
pub const MIN_WINDOW_RECORDS: usize = 32;
/// The batch size limit can grow beyond its default if a batch is written in less than this time.
const FAST_WRITE_THRESHOLD: Duration = Duration::from_millis(100);
/// A sink is considered slow if a write takes at least this long.
pub(super) const SLOW_WRITE_THRESHOLD: Duration = Duration::from_millis(400);
/// Target for the duration of a write. If a write takes longer, the batch size limit shrinks in proportion.
const WINDOW_SHRINK_THRESHOLD: Duration = Duration::from_secs(1);
/// Maximum number of bytes to read and buffer while the next batch is full. A flow reads ahead like this only if its
/// upstream expects keepalives or replies. The upstream's pings are mixed in with the data, so the flow must keep
/// reading to see them.
const MAX_READ_AHEAD_BYTES: usize = 8 * 1024 * 1024;

pub(super) struct Intake {
    pub(super) decoder: Decoder,
    /// The next batch, which grows while the previous one is in flight.
    pub(super) pending: Batch,
    /// Memory used by the rejected records and the positions of messages in `pending`, in bytes.
    other_bytes: usize,
    /// Maximum number of records in `pending`. The byte limit is proportional to this value, and equals [`BATCH_BYTES`]
    /// when this value is [`BATCH_RECORDS`].
    window: usize,
    /// Whether `pending` is full, for a flow whose batches become files. The result depends on other flows' memory, so
    /// it is stored. Otherwise the flow could stop reading because the batch is full, and then not write the batch.
    is_file_full: bool,
    /// Memory used by the batch that is being written to the sink, in bytes.
    sent: usize,
    pub(super) sent_records: usize,
    /// The size of the batch in flight, if that batch was full. The next batch will probably be full too, so its
    /// buffers get that size at once instead of being copied each time they double.
    expected: Extent,
    /// This flow's share of the node's memory budget. It covers both the batch being written and the next batch.
    share: Share,
    /// Chunks that did not fit into the next batch, in arrival order.
    ahead: VecDeque<Rest>,
    /// The number of undecoded bytes in `ahead`.
    ahead_bytes: usize,
    pub(super) secrets: Option<SourceSecrets>,
    /// Whether the sink has stored a position, or will store one with the next batch.
    has_position: bool,
    /// True if the flow's status (`parts.gauge`) currently reports a problem with the upstream's messages.
    has_symptom: bool,
    /// Whether any records were read and then discarded without being stored.
    pub(super) has_discarded: bool,
    /// The last position that was reached without producing a row, and the time at which it was reached.
    passed: Option<Box<(Moment, Position)>>,
    /// The flow's `supervision.freshness`.
    pub(super) freshness: CompactSpan,
    /// The start and end of a silence that exceeded `freshness`, until it has been recorded in the gap ledger.
    pub(super) silence: Option<Box<(Moment, Moment)>>,
}

/// A chunk, or its remainder, that is waiting to be decoded.
struct Rest {
    bytes: Vec<u8>,
    /// The number of bytes that are already decoded.
    done: usize,
    end: End,
    /// True if decoding of the chunk has started.
    begun: bool,
    /// The wall-clock time at which the chunk was read, in microseconds since 1970. Present only if a column needs it,
    /// and the decoder has not received it yet.
    arrived: Option<i64>,
}

impl Intake {
    pub(super) fn new(spec: &Spec, committed: Option<Position>, share: Share, window: usize) -> Intake {
        Intake {
            has_position: committed.is_some(),
            decoder: Decoder::new(spec, committed.filter(|position| !position.0.is_empty())),
            pending: Batch::default(),
            other_bytes: 0,
            window,
            is_file_full: false,
            sent: 0,
            sent_records: 0,
            expected: Extent::default(),
            share,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            secrets: None,
            has_symptom: false,
            has_discarded: false,
            passed: None,
            freshness: CompactSpan::of(spec.supervision.freshness.map(|span| span.0)),
            silence: None,
        }
    }

    /// Starts reading a source that was just opened.
    pub(super) fn start(&mut self, source: &dyn Source) {
        self.decoder.reconnect(source.charset());
        self.secrets = source.secrets();
    }

    /// Redacts the flow's secrets from text received from the upstream.
    pub(super) fn without_secrets(&self, text: String) -> String {
        match &self.secrets {
            Some(secrets) => secrets.redact(text),
            None => text,
        }
    }

    /// Returns the last time that the position advanced without a row being produced. That happens when a record is
    /// filtered out, or when an event has an ID but no data.
    pub(super) fn passed_at(&self) -> Moment {
        self.passed.as_ref().map_or(Moment(0), |passed| passed.0)
    }

    /// True if the next batch contains a new position but no records.
    pub(super) fn has_only_a_position(&self) -> bool {
        self.waiting() == 0 && self.pending.position.is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        if self.share.is_for_files {
            return self.is_file_full;
        }
        let waiting = self.waiting();
        waiting >= self.window
            || self.weight() >= BATCH_BYTES * self.window / BATCH_RECORDS
            // Ignore the memory budget while the batch is empty. Otherwise the flow might never make progress.
            || (waiting > 0 && self.share.is_exhausted())
    }

    pub(super) fn is_for_files(&self) -> bool {
        self.share.is_for_files
    }

    fn check_file_size(&mut self) {
        self.is_file_full = self.share.is_for_files && self.share.is_file_full(self.weight(), self.sent);
    }

    /// Returns the number of records that were passed to the sink and have not been committed.
    pub(super) fn unconfirmed(&self) -> usize {
        if self.sent > 0 { self.sent_records } else { 0 }
    }

    pub(super) fn waiting(&self) -> usize {
        self.pending.rows.len() + self.pending.rejected.len()
    }

    fn weight(&self) -> usize {
        self.pending.rows.weight() + self.other_bytes
    }

    /// Adjusts the batch size limit after the batch in flight was committed. `took` is the duration of the write.
    /// `for_rows` is the part of that duration which a smaller batch could have saved.
    pub(super) fn committed(&mut self, took: Duration, for_rows: Duration) {
        if for_rows > WINDOW_SHRINK_THRESHOLD {
            let fitting = self.window as u128 * WINDOW_SHRINK_THRESHOLD.as_millis() / for_rows.as_millis();
            self.window = (fitting as usize).max(MIN_WINDOW_RECORDS);
        } else if took > SLOW_WRITE_THRESHOLD && self.window > BATCH_RECORDS {
            self.window = (self.window / 2).max(BATCH_RECORDS);
        } else if (took < FAST_WRITE_THRESHOLD || self.window < BATCH_RECORDS && for_rows < SLOW_WRITE_THRESHOLD)
            && self.is_full()
            && self.sent_records >= self.window / 2
        {
            // Raise the limit only after a large batch. A small batch is written quickly even by a slow sink, so it
            // does not show that the sink can take more.
            self.window = (self.window * 2).min(BATCH_RECORDS * MAX_WINDOW_FACTOR);
        }
        (self.sent, self.expected) = (0, Extent::default());
        self.share.set(self.weight() + self.ahead_bytes);
        self.check_file_size();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.ahead.is_empty()
    }

    pub(super) fn discard(&mut self) {
        self.has_discarded |= !self.is_empty();
        self.pending = Batch::default();
        (self.other_bytes, self.is_file_full) = (0, false);
        self.ahead = VecDeque::new();
        self.ahead_bytes = 0;
    }

    pub(super) fn take_batch(&mut self) -> Batch {
        (self.sent, self.sent_records) = (self.weight(), self.waiting());
        // A file that was written early because memory is short must not reserve more memory.
        let is_large = if self.is_for_files() { self.sent >= MAX_FILE_BATCH_BYTES } else { self.is_full() };
        self.expected = if is_large { self.pending.rows.extent() } else { Extent::default() };
        (self.other_bytes, self.is_file_full) = (0, false);
        std::mem::take(&mut self.pending)
    }

    /// Decodes a chunk into the next batch, and buffers whatever does not fit.
    pub(super) fn take(&mut self, chunk: Chunk<'_>, parts: &Parts) {
        parts.gauge.bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
        // An empty chunk only ends a record, whose bytes arrived earlier.
        let arrived = self.arrival_time(parts).filter(|_| !chunk.bytes.is_empty());
        if self.is_full() || !self.ahead.is_empty() {
            self.keep(Rest { bytes: chunk.bytes.to_vec(), done: 0, end: chunk.end, begun: false, arrived });
        } else {
            self.arrive(arrived, None);
            self.take_in(chunk, true, parts);
        }
    }

    /// True if a chunk or a message is waiting to be decoded, completely or in part.
    pub(super) fn has_undecoded(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// True if complete lines may be left waiting for a closing quote once all chunks have been decoded.
    pub(super) fn may_hold_lines(&self) -> bool {
        self.ahead.back().is_none_or(|rest| rest.end == End::Open) && self.decoder.may_hold_lines(self.has_undecoded())
    }

    pub(super) fn accepts_message(&self) -> bool {
        !self.is_full() && !self.has_undecoded()
    }

    /// Decodes a message into the next batch. If `may_split` is true, buffers whatever does not fit. Call this only if
    /// [`Intake::accepts_message`] is true.
    pub(super) fn take_message(&mut self, message: SourceMessage<'_>, may_split: bool, parts: &Parts) {
        parts.gauge.bytes.fetch_add(message.bytes.len() as u64, Ordering::Relaxed);
        self.arrive(self.arrival_time(parts), message.metadata);
        let end = match message.content {
            MessageContent::Records => End::Record,
            MessageContent::Oversized(length) => End::Oversized(length),
            MessageContent::Unwanted => return self.note(Decoded { filtered: 1, ..Decoded::default() }, parts),
            // The gap ledger is written after the commit, so only this entry is stored atomically with the position.
            MessageContent::Loss(loss) => {
                self.pending.rejected.push(loss_record(loss));
                self.weigh(Decoded::REJECTED);
                return self.note(Decoded::REJECTED, parts);
            }
        };
        self.take_in(Chunk { bytes: message.bytes, end }, may_split, parts);
    }

    /// Stores the source's own position with the next batch. `has_rows` is true if rows were read on the way to it.
    pub(super) fn set_position(&mut self, position: Position, has_rows: bool, parts: &Parts) {
        self.pending.position = Some(position);
        self.note_position(Decoded { has_moved: true, rows: has_rows.into(), ..Decoded::default() }, parts);
    }

    /// Notes the source's own position after the last message, if the sink can resume within a batch.
    pub(super) fn set_end_position(&mut self, position: impl FnOnce() -> Option<Position>) {
        if let Some(end) = self.pending.last_message_end().filter(|end| end.position.is_none()) {
            end.position = position();
            self.other_bytes += end.position.as_ref().map_or(0, |position| position.0.len());
        }
    }

    fn arrival_time(&self, parts: &Parts) -> Option<i64> {
        self.decoder.wants_arrival().then(|| parts.world.unix_micros())
    }

    fn arrive(&mut self, arrived: Option<i64>, metadata: Option<&dyn MessageMetadata>) {
        if let Some(unix_micros) = arrived {
            self.decoder.arrive(Arrival { unix_micros, metadata });
        }
    }

    fn take_in(&mut self, Chunk { bytes, end }: Chunk<'_>, may_split: bool, parts: &Parts) {
        let complete = match end {
            End::Record => self.decoder.message(bytes, &mut self.pending),
            End::Oversized(length) => Some(self.decoder.reject_oversized(bytes, length, &mut self.pending)),
            End::Undecodable(error) => Some(self.decoder.reject_undecodable(bytes, error, &mut self.pending)),
            End::Position => Some(self.decoder.position(bytes, &mut self.pending)),
            End::Open | End::Closed | End::Broken => None,
        };
        if let Some(decoded) = complete {
            self.weigh(decoded);
            self.note(decoded, parts);
        } else if let Some(done) = self.decode(bytes, end, may_split, parts) {
            self.keep(Rest { bytes: bytes[done..].to_vec(), done: 0, end, begun: true, arrived: None });
        }
    }

    pub(super) fn has_room_ahead(&self) -> bool {
        self.ahead_bytes < MAX_READ_AHEAD_BYTES && self.share.may_read_ahead()
    }

    fn keep(&mut self, rest: Rest) {
        self.ahead_bytes += rest.bytes.len();
        self.ahead.push_back(rest);
        self.share.set(self.sent + self.weight() + self.ahead_bytes);
    }

    /// Decodes the next buffered chunk if the next batch has room. Returns true if it made progress.
    pub(super) fn decode_buffered(&mut self, parts: &Parts) -> bool {
        if self.is_full() {
            return false;
        }
        let Some(mut rest) = self.ahead.pop_front() else { return false };
        self.ahead_bytes -= rest.bytes.len() - rest.done;
        if rest.begun {
            if let Some(more) = self.decode(&rest.bytes[rest.done..], rest.end, true, parts) {
                rest.done += more;
                self.ahead_bytes += rest.bytes.len() - rest.done;
                self.ahead.push_front(rest);
            }
        } else {
            let before = self.ahead.len();
            self.arrive(rest.arrived, None);
            self.take_in(Chunk { bytes: &rest.bytes, end: rest.end }, true, parts);
            // Move the undecoded remainder of the chunk back to the front of the queue.
            let left = self.ahead.len() - before;
            self.ahead.rotate_right(left);
        }
        if self.ahead.is_empty() {
            self.ahead = VecDeque::new();
        }
        true
    }

    /// Decodes `bytes`. Returns `None` if all were consumed, or the number consumed if the batch filled up first and
    /// `may_split` is true.
    fn decode(&mut self, bytes: &[u8], end: End, may_split: bool, parts: &Parts) -> Option<usize> {
        let mut total = Decoded::default();
        let done = self.records(bytes, end, may_split, &mut total);
        self.note(total, parts);
        done
    }

    fn records(&mut self, bytes: &[u8], end: End, may_split: bool, total: &mut Decoded) -> Option<usize> {
        let mut input = bytes;
        self.decoder.look_ahead(bytes);
        loop {
            let Some(decoded) = self.decoder.next(&mut input, &mut self.pending) else {
                if end == End::Record && self.decoder.release_lines() {
                    continue;
                }
                break;
            };
            *total += decoded;
            self.weigh(decoded);
            if self.is_full()
                && may_split
                && (end != End::Open || !input.is_empty() || self.decoder.has_released_lines())
            {
                return Some(bytes.len() - input.len());
            }
        }
        let last = match end {
            End::Open | End::Oversized(_) | End::Undecodable(_) | End::Position => None,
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

    /// Redacts secrets from the records that were just rejected, and adds the size of those records to the batch's
    /// memory use. Accepted rows are not counted here, because `pending.rows` tracks its own size.
    fn weigh(&mut self, Decoded { rejected, .. }: Decoded) {
        for rejected in self.pending.rejected.iter_mut().rev().take(rejected) {
            self.secrets.iter().for_each(|secrets| secrets.redact_rejected(rejected));
            // A file has no limit on its number of records, so the overhead of each record counts.
            self.other_bytes += if self.share.is_for_files { rejected.weight() } else { rejected.raw.len() };
        }
        self.check_file_size();
    }

    fn note(&mut self, decoded: Decoded, parts: &Parts) {
        let Decoded { rows, repeated, filtered: unwanted, rejected, late, behind, .. } = decoded;
        let gauge = &parts.gauge;
        self.share.set(self.sent + self.weight() + self.ahead_bytes);
        self.note_position(decoded, parts);
        if rows > 0 {
            self.pending.rows.reserve_like(std::mem::take(&mut self.expected));
            gauge.empty_column.store(self.decoder.empty_column().map_or(0, |at| at as u64 + 1), Ordering::Relaxed);
        }
        if rows > late || rows > 0 && behind == 0 {
            gauge.repeating.clear();
        } else if repeated + behind > 0 {
            gauge.repeating.start(parts.world.now());
            gauge.went_back.store(behind > 0, Ordering::Relaxed);
        }
        // Report records that arrive out of order, because the flow could miss such records when it resumes from its
        // position. An `ingest` source is exempt, because its sender does not resume from a position.
        if late > 0 && !parts.spec.source.capabilities().is_pushed {
            gauge.is_out_of_order.store(true, Ordering::Relaxed);
        }
        if self.decoder.unfinished() == 0 || decoded.records() > 0 {
            gauge.incomplete_record.clear();
        } else {
            gauge.incomplete_record.start(parts.world.now());
        }
        // Rejected records do not count as activity. They may be `pong` messages, which show that the upstream is alive
        // but not that it is still sending data.
        if rows + repeated + behind > 0 {
            let (last, now) = (Moment(gauge.last_record.load(Ordering::Relaxed)), parts.world.now());
            gauge.last_record.store(now.0, Ordering::Relaxed);
            if self.freshness.get().is_some_and(|limit| now.since(last) >= limit) {
                self.silence = Some(Box::new((last, now)));
            }
        }
        gauge.repeated.fetch_add(repeated as u64, Ordering::Relaxed);
        gauge.filtered.fetch_add(unwanted as u64, Ordering::Relaxed);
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
        // If rows arrive without a position, store an empty position. `tenure verify` and `tenure explain` use it to
        // detect that positions are missing. Do not do this for the first few messages, which may just be the
        // upstream's greeting.
        let is_past_greeting = || self.decoder.symptom().is_some_and(|symptom| symptom.count > MAX_GREETING_RECORDS);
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
