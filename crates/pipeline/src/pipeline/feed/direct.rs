//! The log of a flow whose sink keeps up. Its entries are decoded as they arrive, and need neither a lock nor the spooler.
//!
//! If the flow has a backlog, the log keeps the entries until they are committed, so that they can still move there.

use std::time::Duration;

use tenure_codec::{
    decoder::{ConnectionContext, Decoded, FrameEvidence, FrameSplitter, MIN_RUN_BYTES, PlainLines},
    prefetch::prefetch,
    record::Position,
};
use tenure_connector::source::{Chunk, End};
use tenure_document::moment::Moment;
use tenure_flow_rules::backlog::DELAY_THRESHOLD;

use super::feeder::Feeder;
use crate::{
    backlog::BatchCounts,
    entries::{FeedEntry, split},
    pipeline::{Parts, memory::Share, reader::Reader, writer::Writer},
};

/// Maximum size of the copy of one batch's entries. Without that copy, the flow disconnects if the write fails.
const MAX_COPY_BYTES: usize = 8 * 1024 * 1024;
/// A copy up to this size needs no share of the node's memory for copies. A live feed with more entries uses its backlog.
const MAX_SMALL_COPY_BYTES: usize = 64 * 1024;
/// Maximum size of the buffer that a flow keeps for its next entries.
const MAX_REUSED_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct DirectLog {
    entries: Vec<u8>,
    /// The index in `entries` of the next one to decode.
    next: usize,
    /// The size of all entries that the writer has received, and of those that have left its next batch.
    decoded: u64,
    submitted: u64,
    /// Present if the flow has a backlog.
    kept: Option<Box<KeptEntries>>,
}

/// Describes the entries that are decoded and not committed.
struct KeptEntries {
    /// The state before the first of them. It is `None` if some were too large to be kept.
    start: Option<LogMark>,
    in_flight: Option<EntriesInFlight>,
    /// The time of the latest [`FeedEntry::Arrival`].
    arrived: Option<i64>,
    share: Share,
    live: Option<Bypass>,
}

struct LogMark {
    context: ConnectionContext,
    arrived: Option<i64>,
}

struct EntriesInFlight {
    /// The index in the log at which they end, and the state there.
    end: (usize, LogMark),
    seq: u64,
    position: Option<Position>,
    counts: BatchCounts,
}

/// What a live feed needs to return to its backlog while its writer continues.
struct Bypass {
    feeder: Box<Feeder>,
    evidence: FrameEvidence,
    /// The repeated and filtered records of the next batch. They count once their entries cannot be decoded again.
    counts: BatchCounts,
    /// When the latest write was committed, and for how long later entries may have waited for that.
    committed: Option<(Moment, Duration)>,
}

impl KeptEntries {
    fn mark(&self, writer: &Writer) -> LogMark {
        LogMark { context: writer.context(), arrived: self.arrived }
    }

    fn take_counts(&mut self) -> BatchCounts {
        self.live.as_mut().map(|live| std::mem::take(&mut live.counts)).unwrap_or_default()
    }
}

impl DirectLog {
    /// Creates the log of a flow that has a backlog. A live feed also passes its idle feeder, and what holds for its frames.
    pub(super) fn keeping(live: Option<(Box<Feeder>, FrameEvidence)>, writer: &Writer, parts: &Parts) -> DirectLog {
        let arrived = live.as_ref().and_then(|(feeder, _)| feeder.arrived());
        let start = Some(LogMark { context: writer.context(), arrived });
        let live =
            live.map(|(feeder, evidence)| Bypass { feeder, evidence, counts: BatchCounts::default(), committed: None });
        let kept = KeptEntries { start, in_flight: None, arrived, share: parts.memory.copy_share(), live };
        DirectLog { kept: Some(Box::new(kept)), ..DirectLog::default() }
    }

    #[inline]
    pub(super) fn prefetch(&self) {
        self.kept.as_deref().into_iter().for_each(prefetch);
        prefetch(&self.entries[..self.entries.len().min(1)]);
    }

    /// Returns the idle feeder of a live feed.
    pub(super) fn feeder(&self) -> Option<&Feeder> {
        Some(&self.kept.as_ref()?.live.as_ref()?.feeder)
    }

    /// Returns the size of the entries that did not fit into the next batch.
    pub(super) fn queued_bytes(&self) -> usize {
        self.entries.len() - self.next
    }

    pub(super) fn is_decoded(&self) -> bool {
        self.queued_bytes() == 0
    }

    /// Returns the offsets of the entries that may not be committed.
    pub(super) fn uncommitted(&self, writer: &Writer) -> std::ops::Range<u64> {
        let is_committed = !writer.is_writing() && !writer.has_discarded();
        (if is_committed { self.submitted } else { 0 })..self.decoded + self.queued_bytes() as u64
    }

    /// Passes the first entry of a connection to the writer, which must have all earlier ones.
    pub(super) fn open(&mut self, first: &FeedEntry<'_>, writer: &mut Writer, parts: &Parts) {
        writer.decode(first, parts);
        self.kept.iter().for_each(|_| first.encode(&mut self.entries));
        (self.next, self.decoded) = (self.entries.len(), self.decoded + 1);
    }

    /// Adds the entries that a chunk completes, and returns the number of frames. With `may_run`, ordinary lines stay
    /// together, which lets the offsets of later entries change.
    #[inline]
    pub(super) fn append(
        &mut self,
        splitter: &mut FrameSplitter,
        mut chunk: Chunk<'_>,
        arrived: Option<i64>,
        may_run: bool,
    ) -> u64 {
        let (entries, mut frames) = (&mut self.entries, 0);
        entries.reserve(chunk.bytes.len() + 24);
        arrived.into_iter().for_each(|time| FeedEntry::Arrival(time).encode(entries));
        if may_run && chunk.end == End::Open {
            splitter.look_ahead(chunk.bytes);
            let Some(first) = splitter.next(&mut chunk.bytes) else { return 0 };
            FeedEntry::Frame(first).encode(entries);
            let lines = splitter.plain_lines(chunk.bytes).into_iter().flatten();
            let (count, bytes) = lines.fold((0, 0), |(count, bytes), (_, size)| (count + 1, bytes + size));
            frames = 1;
            if bytes >= MIN_RUN_BYTES {
                FeedEntry::Lines(&chunk.bytes[..bytes]).encode(entries);
                (frames, chunk.bytes) = (1 + count, &chunk.bytes[bytes..]);
            }
        }
        split(splitter, chunk, |entry| {
            frames += u64::from(matches!(entry, FeedEntry::Frame(_)));
            entry.encode(entries);
        });
        frames
    }

    /// Passes entries to the writer until its next batch is full, or all of them unless `may_split` is true.
    pub(super) fn decode(&mut self, may_split: bool, writer: &mut Writer, parts: &Parts) {
        let evidence = self.kept.as_ref().and_then(|kept| kept.live.as_ref()).map(|live| live.evidence);
        let (mut total, start, mut arrived) = (Decoded::default(), self.next, None);
        while self.next < self.entries.len()
            && !(may_split && writer.is_full())
            && let Some((entry, length)) = FeedEntry::decode(&self.entries[self.next..])
        {
            match entry {
                FeedEntry::Lines(lines) => {
                    let run = writer.accepts_run(lines.len(), parts);
                    let run = run.then(|| writer.decode_run(PlainLines::new(lines, usize::MAX), lines.len()));
                    let run = run.unwrap_or_default();
                    total += run.decoded;
                    self.next += if run.bytes == lines.len() { length } else { self.end_lines(run.bytes) };
                    continue;
                }
                FeedEntry::Arrival(time) => arrived = Some(time),
                _ => (),
            }
            let decoded = writer.decode_waited(&entry, evidence.unwrap_or_default(), false, parts);
            if evidence.is_some() && writer.needs_search() {
                break;
            }
            total += decoded;
            self.next += length;
            let rest = &self.entries[self.next..];
            if decoded.rows > 0 && FeedEntry::starts_with_frame(rest) && writer.accepts_run(rest.len(), parts) {
                let run = writer.decode_run(FeedEntry::texts(rest), rest.len());
                total += run.decoded;
                self.next += run.bytes;
            }
        }
        self.decoded += (self.next - start) as u64;
        self.kept.iter_mut().for_each(|kept| kept.arrived = arrived.or(kept.arrived));
        match self.kept.as_deref_mut() {
            Some(KeptEntries { live: Some(live), arrived, .. }) => {
                live.counts.repeated += total.repeated as u64;
                live.counts.filtered += total.filtered as u64;
                if total.rows + total.repeated > 0 {
                    writer.note_arrival(arrived.unwrap_or_default(), parts);
                }
                writer.note_waited(total, arrived.unwrap_or_default(), parts);
            }
            _ => {
                writer.note_direct(total, self.queued_bytes(), parts);
                self.limit_copy();
            }
        }
    }

    /// Ends the next entry, which has lines, after `bytes` of them. The others become entries of their own. Returns the
    /// new length of that entry.
    fn end_lines(&mut self, bytes: usize) -> usize {
        let Some((FeedEntry::Lines(lines), length)) = FeedEntry::decode(&self.entries[self.next..]) else { return 0 };
        let mut encoded = Vec::with_capacity(length + length / 16);
        FeedEntry::Lines(&lines[..bytes]).encode(&mut encoded);
        let first = encoded.len();
        FeedEntry::Lines(&lines[bytes..]).expand(|frame| frame.encode(&mut encoded));
        encoded.extend_from_slice(&self.entries[self.next + length..]);
        self.entries.truncate(self.next);
        self.entries.extend_from_slice(&encoded);
        first
    }

    /// Forgets the decoded entries of a feed that resumes, unless there is a use and room for them.
    fn limit_copy(&mut self) {
        if let Some(kept) = self.kept.as_deref_mut() {
            let of_next_batch = self.next - kept.in_flight.as_ref().map_or(0, |it| it.end.0);
            let is_small = self.next <= MAX_SMALL_COPY_BYTES;
            let has_room = is_small || of_next_batch <= MAX_COPY_BYTES && !kept.share.is_exhausted();
            if has_room && (kept.start.is_some() || kept.in_flight.is_some()) {
                return kept.share.set(if is_small { 0 } else { self.entries.capacity() });
            }
            (kept.start, kept.in_flight) = (None, None);
        }
        if self.next >= self.entries.len() / 2 {
            self.remove(self.next);
        }
    }

    fn remove(&mut self, bytes: usize) {
        self.entries.drain(..bytes);
        self.next -= bytes;
        if let Some(kept) = self.kept.as_deref_mut().filter(|_| self.entries.capacity() > MAX_SMALL_COPY_BYTES) {
            self.entries.shrink_to(2 * self.entries.len());
            kept.share.set(if self.next > MAX_SMALL_COPY_BYTES { self.entries.capacity() } else { 0 });
        }
    }

    /// Notes that the writer is about to write its next batch.
    pub(super) fn submit(&mut self, writer: &Writer) {
        self.submitted = self.decoded;
        let Some(kept) = self.kept.as_deref_mut() else { return };
        let batch = writer.next_batch();
        let counts = BatchCounts { rows: batch.rows as u64, rejected: batch.rejected as u64, ..kept.take_counts() };
        let (end, position) = ((self.next, kept.mark(writer)), batch.position.cloned());
        kept.in_flight = Some(EntriesInFlight { end, seq: writer.seq + 1, position, counts });
    }

    pub(super) fn committed(&mut self, writer: &Writer, parts: &Parts) {
        let Some(kept) = self.kept.as_deref_mut() else { return };
        let Some(EntriesInFlight { end: (bytes, mark), counts, .. }) = kept.in_flight.take() else { return };
        // The writer has counted the rows and the rejected records, as the sink reported them.
        BatchCounts { rows: 0, rejected: 0, ..counts }.add_to(&parts.gauge);
        if let Some(live) = &mut kept.live {
            let (now, has_later) = (parts.world.now(), self.entries.len() > bytes);
            live.committed = Some((now, if has_later { now.since(writer.since) } else { Duration::ZERO }));
        }
        kept.start = Some(mark);
        self.remove(bytes);
    }

    /// Forgets the entries that have left nothing to write.
    #[inline]
    pub(super) fn release(&mut self, writer: &Writer, parts: &Parts) {
        if writer.has_submitted_all() {
            self.submitted = self.decoded;
            if let Some(kept) = self.kept.as_deref_mut().filter(|it| self.next > 0 || it.start.is_none())
                && !writer.is_writing()
            {
                kept.start = Some(kept.mark(writer));
                kept.take_counts().add_to(&parts.gauge);
                self.remove(self.next);
            }
        }
        let reused = if self.kept.is_some() { MAX_REUSED_BYTES } else { 0 };
        if self.entries.is_empty() && self.entries.capacity() > reused {
            self.entries = Vec::new();
        }
    }

    /// Forgets all entries, which the writer will not store.
    pub(super) fn abandon(&mut self) {
        (self.entries, self.next, self.kept) = (Vec::new(), 0, None);
    }

    /// Returns when a live feed's entries must be in its backlog, from where the spooler can save them. A record waits for
    /// up to two writes.
    pub(super) fn due_in_backlog(&self, writer: &Writer) -> Option<Moment> {
        self.feeder()?;
        if !self.is_decoded() || self.entries.len() > MAX_SMALL_COPY_BYTES || writer.is_writing_beside_feed() {
            return Some(Moment(0));
        }
        writer.is_writing().then(|| writer.since.after(DELAY_THRESHOLD / 2))
    }

    /// True if the log has all entries that are not committed.
    pub(super) fn is_complete(&self) -> bool {
        self.kept.as_ref().is_some_and(|kept| kept.start.is_some())
    }

    /// Moves the entries to the reader's backlog. Returns the feeder of a live feed, which continues where the writer is.
    pub(super) fn move_to_backlog(self, reader: &mut Reader, writer: &Writer, parts: &Parts) -> Option<Box<Feeder>> {
        let KeptEntries { start, in_flight, arrived, live, .. } = *self.kept?;
        let (start, flow, now) = (start?, (&parts.grant, &*parts.spec), parts.world.unix_micros());
        let (mut from, mut since) = (0, start.arrived.unwrap_or(now));
        reader.resume_headers(&start.context);
        let mut handled = reader.appender()?.mark(flow, (start.context, writer.position(), since), None);
        let writing_since = in_flight.is_some().then_some(writer.since);
        if let Some(EntriesInFlight { end: (end, mark), seq, position, counts }) = in_flight {
            // The write is noted first, so that the spool cannot get its entries without that note.
            let blocks = reader.blocks_of(&self.entries[..end], since);
            (from, since) = (end, mark.arrived.unwrap_or(now));
            let at = (mark.context, position.as_ref().or(writer.position()), since);
            handled = reader.appender()?.mark(flow, at, Some((seq, counts, &blocks)));
            reader.keep(blocks);
        }
        let blocks = reader.blocks_of(&self.entries[from..self.next], since);
        let decoded = reader.keep(blocks).map(|end| (end, arrived.unwrap_or(now)));
        let blocks = reader.blocks_of(&self.entries[self.next..], arrived.unwrap_or(now));
        reader.keep(blocks);
        let Bypass { mut feeder, counts, committed, .. } = live?;
        feeder.drain.note_direct_writes(writer.seq, writer.first_new_position(), committed, writing_since);
        handled.zip(decoded).into_iter().for_each(|(handled, decoded)| feeder.continue_after(handled, decoded, counts));
        Some(feeder)
    }
}
