//! Decodes the reader's entries into the next batch for the sink. The batch size limit adapts to the sink's speed. The
//! code calls this limit the window.

use std::{
    num::NonZeroU16,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_codec::{
    decoder::{Arrival, BatchLimit, Decoded, DecodedRun, Frame, FrameDecoder, sample},
    record::{
        Batch, Extent, Position, Rejected,
        tap::{RawRecord, Redactor},
    },
};
use tenure_connector::source::{SourceSecrets, sealed_records};
use tenure_document::{
    flow::{Reason, reason::Code, spec::MAX_FILE_BATCH_BYTES},
    moment::Moment,
};
use tenure_flow_rules::symptom::MAX_GREETING_RECORDS;

use super::lazy_batch::LazyBatch;
use crate::{
    entries::FeedEntry,
    pipeline::{
        memory::Share,
        parts::{CompactSpan, Parts},
    },
};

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
/// A read of at least this size is probably the start of a burst.
const LARGE_READ_BYTES: usize = 32 * 1024;
/// What a viewer sees in place of a record while the secrets that the record may contain are unknown.
const HIDDEN_RECORD: &str = "[hidden, because the node cannot read the source's secrets]";

pub(in crate::pipeline) struct Intake {
    pub(in crate::pipeline) decoder: FrameDecoder,
    /// The next batch, which grows while the previous one is in flight.
    pub(in crate::pipeline) pending: LazyBatch,
    /// Memory used by the rejected records and the positions of messages in `pending`, in bytes.
    pub(super) other_bytes: usize,
    /// Maximum number of records in `pending`. The byte limit is proportional to this value, and equals [`BATCH_BYTES`]
    /// when this value is [`BATCH_RECORDS`].
    window: u32,
    /// The limit on the number of records in `pending` that follows from `supervision.max_rate`.
    pub(super) max_records: Option<NonZeroU16>,
    /// Whether the feed exceeds that rate, so that it is not decoded as it arrives.
    pub(super) is_limited: bool,
    /// Present while `window` must not grow. The time counts from the start of the run.
    pub(super) window_held_for: CompactSpan,
    /// Whether `pending` is full, for a flow whose batches become files. The result depends on other flows' memory, so
    /// it is stored. Otherwise the flow could stop reading because the batch is full, and then not write the batch.
    is_file_full: bool,
    pub(super) sent: SentBatch,
    /// This flow's share of the node's memory budget. It covers both the batch being written and the next batch.
    pub(super) share: Share,
    /// The number of bytes that wait in the reader because they did not fit into the next batch.
    queued_bytes: u32,
    pub(super) secrets: Option<SourceSecrets>,
    /// Whether the flow's secrets could not be read. Rows then have no originals for as long as `secrets` is `None`.
    pub(super) has_unknown_secrets: bool,
    /// Whether the sink has stored a position, or will store one with the next batch.
    has_position: bool,
    /// True if the flow's status (`parts.gauge`) currently reports a problem with the upstream's messages.
    has_symptom: bool,
    /// Whether any records were read and then discarded without being stored.
    pub(super) has_discarded: bool,
    /// Whether a live feed may have lost records between the stored position and the next batch.
    pub(super) follows_break: bool,
    /// See [`Requested::is_after_seek`](super::Requested::is_after_seek).
    pub(super) is_after_seek: bool,
    /// See [`Requested::needs_position`](super::Requested::needs_position).
    pub(super) needs_position: bool,
    pub(super) activity: Activity,
}

/// The latest batch that was passed to the sink.
#[derive(Default)]
pub(super) struct SentBatch {
    /// The memory that it uses until it is committed.
    bytes: u32,
    records: u32,
    large: Option<Box<LargeBatches>>,
}

/// The sizes of the latest batches, if they were large. If the next batch will probably be similar, its buffers get that
/// size at once instead of being copied each time they double.
struct LargeBatches {
    latest: Extent,
    /// A burst often has a small first batch, which says little about its second one.
    previous: Extent,
    /// True while a full batch is being written. Any row then predicts a large batch, and later only a large read does.
    is_full_in_flight: bool,
}

impl SentBatch {
    fn bytes(&self) -> usize {
        self.bytes as usize
    }

    pub(super) fn records(&self) -> usize {
        self.records as usize
    }
}

/// Converts a size to a type that keeps an idle flow small.
fn narrow(size: usize) -> u32 {
    size.try_into().unwrap_or(u32::MAX)
}

/// When the feed has last shown that it is alive.
pub(super) struct Activity {
    /// When the source was opened, or when reading last resumed after waiting for the sink.
    pub(super) idle_since: Moment,
    /// When the last record arrived, or 0. Filtered and rejected records do not count.
    pub(super) last_record: Moment,
    /// Whether a repeat has been dropped since the gap before this run was last checked.
    pub(super) has_repeats: bool,
    /// The last position that was reached without producing a row, and the time at which it was reached.
    pub(super) passed: Option<Box<(Moment, Position)>>,
    /// The flow's `supervision.freshness`.
    pub(super) freshness: CompactSpan,
    /// The start and end of a silence that exceeded `freshness`, until it has been recorded in the gap ledger.
    pub(super) silence: Option<Box<(Moment, Moment)>>,
}

impl Intake {
    pub(super) fn new(parts: &Parts, committed: Option<Position>, window: usize) -> Intake {
        let Parts { spec, sink, memory, world, .. } = parts;
        let share = if sink.pacing().file_period().is_some() { memory.file_share() } else { memory.share() };
        Intake {
            has_position: committed.is_some(),
            decoder: FrameDecoder::new(spec, committed.filter(|position| !position.0.is_empty())),
            pending: LazyBatch::default(),
            other_bytes: 0,
            window: narrow(window),
            max_records: spec
                .supervision
                .max_rate
                .and_then(|rate| NonZeroU16::new(rate.per_second().try_into().unwrap_or(u16::MAX))),
            is_limited: false,
            window_held_for: CompactSpan::of(None),
            is_file_full: false,
            sent: SentBatch::default(),
            share,
            queued_bytes: 0,
            secrets: None,
            has_unknown_secrets: false,
            has_symptom: false,
            has_discarded: false,
            follows_break: false,
            is_after_seek: false,
            needs_position: false,
            activity: Activity {
                idle_since: world.now(),
                last_record: Moment(0),
                has_repeats: false,
                passed: None,
                freshness: CompactSpan::of(spec.supervision.freshness.map(|span| span.0)),
                silence: None,
            },
        }
    }

    /// Hides the source's secrets in an error of the sink, which can quote a row.
    pub(super) fn redact(&self, error: Reason) -> Reason {
        self.secrets.iter().fold(error, |error, secrets| secrets.redact_reason(error))
    }

    pub(super) fn window(&self) -> usize {
        self.window as usize
    }

    fn window_records(&self) -> usize {
        // The first record with a position may follow a greeting.
        let greeting = if self.needs_position { MAX_GREETING_RECORDS as usize } else { 0 };
        self.max_records.map_or(usize::MAX, |it| usize::from(it.get()) + greeting).min(self.window())
    }

    fn window_bytes(&self) -> usize {
        BATCH_BYTES * self.window() / BATCH_RECORDS
    }

    pub(super) fn set_queued_bytes(&mut self, bytes: usize) {
        self.queued_bytes = narrow(bytes);
    }

    /// Redacts the flow's secrets from text received from the upstream.
    pub(super) fn without_secrets(&self, text: String) -> String {
        match &self.secrets {
            Some(secrets) => secrets.redact(text),
            None => text,
        }
    }

    /// Returns the function that hides the flow's secrets from a viewer of its records, if the flow has any.
    pub(super) fn viewer_redactor(&self) -> Option<Redactor> {
        match &self.secrets {
            Some(secrets) => Some(secrets.redactor()),
            None => self.has_unknown_secrets.then(|| Arc::new(|_| HIDDEN_RECORD.to_owned()) as Redactor),
        }
    }

    /// True if the next batch contains a new position but no records.
    pub(super) fn has_only_a_position(&self) -> bool {
        self.waiting() == 0 && self.pending.position.is_some()
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        if self.share.is_for_files {
            return self.is_file_full;
        }
        let is_empty = self.pending.rows.weight() + self.other_bytes == 0 && self.pending.rejected.is_empty();
        !is_empty && self.has_reached_limit()
    }

    fn has_reached_limit(&self) -> bool {
        let waiting = self.waiting();
        waiting >= self.window_records()
            || self.weight() >= self.window_bytes()
            // Ignore the memory budget while the batch is empty. Otherwise the flow might never make progress.
            || (waiting > 0 && self.share.is_exhausted())
    }

    pub(super) fn is_for_files(&self) -> bool {
        self.share.is_for_files
    }

    fn check_file_size(&mut self) {
        self.is_file_full = self.share.is_for_files && self.share.is_file_full(self.weight(), self.sent.bytes());
    }

    /// Returns the number of records that were passed to the sink and have not been committed.
    pub(super) fn unconfirmed(&self) -> usize {
        if self.sent.bytes() > 0 { self.sent.records() } else { 0 }
    }

    pub(super) fn waiting(&self) -> usize {
        self.pending.rows.len() + self.pending.rejected.len()
    }

    fn weight(&self) -> usize {
        self.pending.rows.total_weight() + self.other_bytes
    }

    /// Adjusts the batch size limit after the batch in flight was committed. `took` is the duration of the write.
    /// `for_rows` is the part of that duration which a smaller batch could have saved.
    pub(super) fn committed(&mut self, now: Moment, took: Duration, for_rows: Duration) {
        if self.is_full() {
            self.activity.idle_since = now;
        }
        if for_rows > WINDOW_SHRINK_THRESHOLD {
            let fitting = self.window() as u128 * WINDOW_SHRINK_THRESHOLD.as_millis() / for_rows.as_millis();
            self.window = narrow((fitting as usize).max(MIN_WINDOW_RECORDS));
        } else if took > SLOW_WRITE_THRESHOLD && self.window() > BATCH_RECORDS {
            self.window = narrow((self.window() / 2).max(BATCH_RECORDS));
        } else if (took < FAST_WRITE_THRESHOLD || self.window() < BATCH_RECORDS && for_rows < SLOW_WRITE_THRESHOLD)
            && self.window_held_for.get().is_none()
            && self.is_full()
            && (self.sent.records() >= self.window() / 2 || self.sent.bytes() >= self.window_bytes() / 2)
        {
            // Raise the limit only after a large batch. A small batch is written quickly even by a slow sink, so it
            // does not show that the sink can take more.
            self.window = narrow((self.window() * 2).min(BATCH_RECORDS * MAX_WINDOW_FACTOR));
        }
        self.sent.bytes = 0;
        // The buffers of a file are too large to be reserved on a guess.
        self.sent.large.take_if(|_| self.share.is_for_files);
        self.sent.large.iter_mut().for_each(|large| large.is_full_in_flight = false);
        self.share.set(self.weight() + self.queued_bytes as usize);
        self.check_file_size();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.queued_bytes == 0
    }

    pub(super) fn discard(&mut self) {
        self.has_discarded |= !self.is_empty();
        self.pending = LazyBatch::default();
        (self.other_bytes, self.is_file_full) = (0, false);
        self.queued_bytes = 0;
    }

    pub(super) fn take_batch(&mut self, parts: &Parts) -> Batch {
        (self.sent.bytes, self.sent.records) = (narrow(self.weight()), narrow(self.waiting()));
        // A file that was written early because memory is short must not reserve more memory.
        let is_full_in_flight =
            if self.is_for_files() { self.sent.bytes() >= MAX_FILE_BATCH_BYTES } else { self.is_full() };
        let is_large = is_full_in_flight || !self.is_for_files() && self.sent.bytes() >= 2 * LARGE_READ_BYTES;
        let (latest, previous) = (self.pending.rows.extent(), self.sent.large.as_ref().map(|large| large.latest));
        let large = LargeBatches { latest, previous: previous.unwrap_or_default(), is_full_in_flight };
        self.sent.large = is_large.then(|| Box::new(large));
        (self.other_bytes, self.is_file_full) = (0, false);
        self.decoder.submit();
        if self.decoder.sample(&self.pending, || parts.world.unix_micros() / 1_000) {
            parts.gauge.set_findings(self.decoder.findings());
        }
        match &self.secrets {
            Some(secrets) => {
                self.pending.rows.guard_rejections(sealed_records::guard(secrets.clone(), parts.record_keys()))
            }
            None if self.has_unknown_secrets => self.pending.rows.guard_rejections(Arc::new(Rejected::forget_context)),
            None => (),
        }
        std::mem::take(&mut *self.pending)
    }

    /// Decodes an entry into the next batch. Pass the sum of the results to [`Intake::observe`].
    #[inline]
    pub(in crate::pipeline) fn decode(&mut self, entry: &FeedEntry<'_>, parts: &Parts) -> Decoded {
        match entry {
            FeedEntry::Frame(frame) => return self.decode_frame(frame, parts),
            FeedEntry::Position(text) => return self.decoder.position(text, &mut self.pending),
            FeedEntry::PollStart(link) => self.decoder.poll_start(link),
            FeedEntry::Arrival(micros) => self.decoder.arrive(Arrival { unix_micros: *micros, metadata: None }),
            FeedEntry::ResponseEnd { .. }
            | FeedEntry::Lines(_)
            | FeedEntry::Interrupted(_)
            | FeedEntry::Dropped(_)
            | FeedEntry::Header(_)
            | FeedEntry::Broker(_) => (),
            FeedEntry::Opened(charset) => {
                self.decoder.reconnect(*charset);
                self.activity.idle_since = parts.world.now();
            }
        }
        Decoded::default()
    }

    /// True if [`Intake::decode_run`] may be called. While memory is short, each record must check the flow's share.
    #[inline]
    pub(super) fn accepts_run(&self, parts: &Parts) -> bool {
        self.decoder.accepts_run()
            && !parts.gauge.wants_raw()
            && !self.share.is_exhausted()
            && !self.is_short_of_memory_for_files()
            && !self.is_full()
    }

    /// Decodes a run of ordinary frames into the next batch. `input_bytes` is the size of all `frames`. See
    /// [`FrameDecoder::decode_run`].
    pub(super) fn decode_run(
        &mut self,
        frames: &mut dyn Iterator<Item = (&str, usize)>,
        input_bytes: usize,
    ) -> DecodedRun {
        let is_burst = input_bytes >= LARGE_READ_BYTES && self.share.may_read_ahead();
        if let Some(large) = self.sent.large.as_ref().filter(|_| is_burst) {
            self.pending.rows.reserve_like(large.latest.covering(large.previous));
        }
        let (records, bytes) = match self.is_for_files() {
            true => (usize::MAX, MAX_FILE_BATCH_BYTES),
            false => (self.window_records(), self.window_bytes()),
        };
        let limit = BatchLimit {
            rows: records.saturating_sub(self.pending.rejected.len()),
            bytes: bytes.saturating_sub(self.other_bytes),
        };
        let run = self.decoder.decode_run(frames, &mut self.pending, limit);
        self.check_file_size();
        run
    }

    /// Decodes a frame, and reports its records if the flow has a viewer of raw records.
    #[inline]
    fn decode_frame(&mut self, frame: &Frame<'_>, parts: &Parts) -> Decoded {
        let decoded = if parts.gauge.wants_raw() {
            let redactor = self.viewer_redactor();
            self.decoder.report_raw(frame, &mut self.pending, |records, unlisted| {
                report_raw(records, unlisted, redactor.as_ref(), parts);
            })
        } else {
            self.decoder.decode(frame, &mut self.pending).unwrap_or_default()
        };
        self.weigh(decoded, parts);
        decoded
    }

    /// Redacts secrets from the records that were just rejected, and adds the size of those records to the batch's
    /// memory use. Accepted rows are not counted here, because `pending.rows` tracks its own size.
    pub(super) fn weigh(&mut self, Decoded { rejected, .. }: Decoded, parts: &Parts) {
        for rejected in self.pending.rejected.iter_mut().rev().take(rejected) {
            self.secrets
                .iter()
                .for_each(|secrets| sealed_records::hide(rejected, secrets, parts.record_keys().as_deref()));
            // A file has no limit on its number of records, so the overhead of each record counts.
            self.other_bytes += if self.share.is_for_files {
                rejected.weight()
            } else {
                rejected.raw.len() + rejected.context_weight()
            };
        }
        self.check_file_size();
        if self.is_short_of_memory_for_files() && !self.is_file_full {
            self.pending.rows.grow_sparingly();
        }
    }

    /// True if the flow writes files, and must keep to its share of the node's memory.
    pub(super) fn is_short_of_memory_for_files(&self) -> bool {
        self.share.is_for_files && !self.share.may_read_ahead()
    }

    /// Updates the flow's status and its share of memory after entries were decoded.
    pub(super) fn observe(&mut self, decoded: Decoded, parts: &Parts) {
        let Decoded { rows, repeated, rejected, late, behind, .. } = decoded;
        let gauge = &parts.gauge;
        self.share.set(self.sent.bytes() + self.weight() + self.queued_bytes as usize);
        self.note_position(decoded, parts);
        if let Some(large) = self.sent.large.as_mut().filter(|large| large.is_full_in_flight && rows > 0) {
            large.is_full_in_flight = false;
            self.pending.rows.reserve_like(large.latest);
        }
        if rows > late.max(behind) || rows > 0 && behind == 0 {
            gauge.repeating.clear();
        } else if repeated + behind > 0 {
            gauge.repeating.start(parts.world.now());
            gauge.went_back.store(behind > 0, Ordering::Relaxed);
        }
        // Report records that arrive out of order, because the flow could miss such records when it resumes from its
        // position. An `ingest` source is exempt, because its sender does not resume from a position.
        if late > 0 && !parts.spec.source.capabilities().is_pushed && !gauge.has_problem(Code::OutOfOrder) {
            let detail = "records arrived late or shared a position with another record; they were stored, but a \
                reconnect can miss such records, so use a position that differs for each record and always \
                increases, if the feed has one";
            gauge.set_problem(Code::OutOfOrder, Some(detail));
        }
        // Rejected records do not count as activity. They may be `pong` messages, which show that the upstream is alive
        // but not that it is still sending data.
        if rows + repeated + behind > 0 {
            let now = parts.world.now();
            let last = std::mem::replace(&mut self.activity.last_record, now);
            self.activity.has_repeats |= repeated > 0;
            gauge.last_record.store(now.0, Ordering::Relaxed);
            if rows > 0 {
                self.decoder.monitor().columns.check(now);
                gauge.set_findings(self.decoder.findings());
            }
            if self.activity.freshness.get().is_some_and(|limit| now.since(last) >= limit) && !self.is_limited {
                self.activity.silence = Some(Box::new((last, now)));
            }
        }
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

    pub(super) fn note_position(&mut self, decoded: Decoded, parts: &Parts) {
        // If rows arrive without a position, store an empty position. `tenure verify` and `tenure explain` use it to
        // detect that positions are missing. Do not do this for the first few messages, which may just be the
        // upstream's greeting.
        let is_past_greeting = || self.decoder.symptom().is_some_and(|symptom| symptom.count > MAX_GREETING_RECORDS);
        if decoded.lacks_position && !self.has_position && is_past_greeting() {
            self.pending.position.get_or_insert_default();
        }
        self.has_position |= self.pending.position.is_some();
        if let Some(position) = self.pending.position.as_ref().filter(|_| decoded.has_moved && decoded.rows == 0)
            && self.activity.passed.as_ref().is_none_or(|passed| passed.1 != *position)
        {
            self.activity.passed = Some(Box::new((parts.world.now(), position.clone())));
        }
    }
}

#[cold]
pub(super) fn report_raw(records: &[RawRecord<'_>], unlisted: u64, redactor: Option<&Redactor>, parts: &Parts) {
    let tap = parts.gauge.tap();
    if let Some(listener) = tap.listener() {
        listener.raw(records, unlisted, redactor);
    }
}
