//! Passes the chunks of a paced reader to the next batch, and queues whatever does not fit.

use std::sync::atomic::Ordering;

use tenure_codec::decoder::{Decoded, FrameSplitter};
use tenure_connector::source::{Chunk, End, MessageContent, SourceMessage};
use tenure_document::flow::{guarantees::sends_position, spec::Sink};

use super::journal::Journal;
use crate::{
    entries::{EntryQueue, FeedEntry, split},
    pipeline::{Parts, writer::Writer},
};

pub(super) struct Inlet<'a> {
    pub(super) splitter: &'a mut FrameSplitter,
    pub(super) ahead: &'a mut EntryQueue,
    pub(super) journal: Option<&'a mut Journal>,
    pub(super) writer: &'a mut Writer,
    pub(super) parts: &'a Parts,
}

impl Inlet<'_> {
    pub(super) fn has_room(&self) -> bool {
        self.ahead.is_empty() && !self.writer.is_full()
    }

    pub(super) fn take_bytes(&mut self, chunk: Chunk<'_>) {
        self.parts.gauge.bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
        // An empty chunk only ends a record, whose bytes arrived earlier.
        if self.writer.wants_arrival() && !chunk.bytes.is_empty() {
            let arrival = FeedEntry::Arrival(self.parts.world.unix_micros());
            if self.ahead.is_empty() {
                self.journal.iter_mut().for_each(|journal| journal.push(&arrival));
                self.writer.decode(&arrival, self.parts);
            } else {
                self.ahead.push(&arrival);
            }
        }
        self.take(chunk, true);
    }

    /// Call this only if [`Inlet::has_room`] is true. Unless `may_split` is true, all records go into the next batch.
    pub(super) fn take_message(&mut self, message: SourceMessage<'_>, may_split: bool) {
        let (writer, parts) = (&mut *self.writer, self.parts);
        parts.gauge.bytes.fetch_add(message.bytes.len() as u64, Ordering::Relaxed);
        writer.start_message(message.metadata, || parts.world.unix_micros());
        let end = match message.content {
            MessageContent::Records => End::Record,
            MessageContent::Blank if self.splitter.converts(message.bytes) => End::Record,
            MessageContent::Oversized(length) => End::Oversized(length),
            MessageContent::Unwanted | MessageContent::Blank => return writer.filter_message(message.bytes, parts),
            MessageContent::Tombstone => return writer.add_tombstone(parts),
            MessageContent::Loss(loss) => return writer.add_loss(loss, parts),
        };
        self.take(Chunk { bytes: message.bytes, end }, may_split);
    }

    /// Rejects a truncated last record, unless the upstream will send it again. A feed that resumes from a position does
    /// so. So does a finite feed that is served, when its reader requests it again.
    pub(super) fn reject_unfinished(&mut self) {
        let spec = &self.parts.spec;
        let resumes =
            sends_position(spec) && (spec.codec.position().is_some() || spec.source.capabilities().follows_links);
        if !(resumes || spec.source.finite && matches!(spec.sink, Sink::Serve(_))) {
            self.take(Chunk { bytes: &[], end: End::Broken }, true);
        }
    }

    fn take(&mut self, chunk: Chunk<'_>, may_split: bool) {
        let Inlet { splitter, ahead, journal, writer, parts } = self;
        let mut intake = ChunkIntake {
            ahead,
            journal: journal.as_deref_mut(),
            writer,
            parts,
            may_split,
            decoded: Decoded::default(),
            has_entries: false,
        };
        if let Chunk { mut bytes, end: End::Open } = chunk {
            splitter.look_ahead(bytes);
            while let Some(frame) = splitter.next(&mut bytes) {
                intake.entry(&FeedEntry::Frame(frame));
                bytes = intake.run(splitter, bytes);
            }
        } else {
            split(splitter, chunk, |entry| intake.entry(&entry));
        }
        let ChunkIntake { decoded, has_entries, .. } = intake;
        writer.note_direct(decoded, ahead.as_bytes().len(), parts);
        parts.note_incomplete_record(!has_entries && splitter.unfinished() > 0);
    }
}

/// Takes the entries of one chunk.
struct ChunkIntake<'a> {
    ahead: &'a mut EntryQueue,
    journal: Option<&'a mut Journal>,
    writer: &'a mut Writer,
    parts: &'a Parts,
    may_split: bool,
    decoded: Decoded,
    has_entries: bool,
}

impl ChunkIntake<'_> {
    #[inline]
    fn entry(&mut self, entry: &FeedEntry<'_>) {
        self.has_entries = true;
        if self.may_split && (!self.ahead.is_empty() || self.writer.is_full()) {
            self.ahead.push(entry);
        } else {
            self.journal.iter_mut().for_each(|journal| journal.push(entry));
            self.decoded += self.writer.decode(entry, self.parts);
        }
    }

    /// Decodes the ordinary records at the start of `bytes` as one run, and returns the rest.
    #[inline]
    fn run<'b>(&mut self, splitter: &FrameSplitter, bytes: &'b [u8]) -> &'b [u8] {
        let is_accepted = self.ahead.is_empty() && self.writer.accepts_run(bytes.len(), self.parts);
        let Some(lines) = is_accepted.then(|| splitter.plain_lines(bytes)).flatten() else { return bytes };
        let run = self.writer.decode_run(lines, bytes.len());
        let (taken, rest) = bytes.split_at(run.bytes);
        self.journal.iter_mut().for_each(|journal| journal.push(&FeedEntry::Lines(taken)));
        self.decoded += run.decoded;
        rest
    }
}
