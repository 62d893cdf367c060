//! Lets a feed that resumes move to its backlog when a write fails, without closing its connection.
//!
//! While its sink keeps up, such a feed is decoded directly, and only a plain copy of its uncommitted entries is kept.

use tenure_codec::{decoder::ConnectionContext, record::Position};

use super::{connection::Connection, live::LiveReader, slots::TakenReader};
use crate::{
    backlog::{BatchCounts, CopyRoom, DirectRead},
    entries::FeedEntry,
    pipeline::{Parts, writer::Writer},
};

/// Maximum size of the copy of one batch's entries. Without that copy, the flow disconnects if the write fails.
const MAX_COPY_BYTES: usize = 8 * 1024 * 1024;
/// A copy up to this size needs no share of the node's memory for copies.
const MAX_SMALL_COPY_BYTES: usize = 64 * 1024;
const MAX_REUSED_BYTES: usize = 256;

pub(in crate::pipeline) struct Journal {
    slot: TakenReader,
    direct: DirectRead,
    /// The entries of the write in flight, with its position and counts.
    submitted: Option<(Page, Option<Position>, BatchCounts)>,
    next: Page,
    /// The time of the latest [`FeedEntry::Arrival`]. Only a flow that stores that time has such entries.
    arrived: Option<i64>,
}

/// The entries of one batch.
struct Page {
    context: ConnectionContext,
    arrived: Option<i64>,
    /// `None` if they were too large.
    entries: Option<Vec<u8>>,
    room: CopyRoom,
}

impl Page {
    fn new(writer: &Writer, arrived: Option<i64>) -> Page {
        Page { context: writer.context(), arrived, entries: Some(Vec::new()), room: CopyRoom::default() }
    }
}

impl Journal {
    pub(super) fn new(slot: TakenReader, direct: DirectRead, writer: &Writer) -> Box<Journal> {
        Box::new(Journal { slot, direct, submitted: None, next: Page::new(writer, None), arrived: None })
    }

    /// Copies an entry that the writer is about to decode.
    #[inline]
    pub(super) fn push(&mut self, entry: &FeedEntry<'_>) {
        if let FeedEntry::Arrival(time) = entry {
            self.arrived = Some(*time);
        }
        let Some(entries) = &mut self.next.entries else { return };
        entry.encode(entries);
        if entries.len() > self.next.room.bytes().max(MAX_SMALL_COPY_BYTES)
            && (entries.len() > MAX_COPY_BYTES || !self.direct.grow(&mut self.next.room, entries.capacity()))
        {
            (self.next.entries, self.next.room) = (None, CopyRoom::default());
        }
    }

    fn turn_page(&mut self, writer: &Writer) -> Page {
        std::mem::replace(&mut self.next, Page::new(writer, self.arrived))
    }

    /// Notes that the writer is about to write its next batch.
    pub(super) fn submit(&mut self, writer: &Writer) {
        let batch = writer.next_batch();
        let counts = BatchCounts { rows: batch.rows as u64, rejected: batch.rejected as u64, ..BatchCounts::default() };
        self.submitted = Some((self.turn_page(writer), batch.position.cloned(), counts));
    }

    pub(super) fn committed(&mut self) {
        // The next batch reuses a small buffer, so that a slow feed allocates none.
        if let Some((Page { entries: Some(mut used), .. }, ..)) = self.submitted.take()
            && let Some(next) = &mut self.next.entries
            && next.capacity() == 0
            && used.capacity() <= MAX_REUSED_BYTES
        {
            used.clear();
            *next = used;
        }
    }

    /// Forgets the entries that have left nothing to write.
    #[inline]
    pub(super) fn release(&mut self, writer: &Writer) {
        let has_entries = self.next.entries.as_ref().is_none_or(|entries| !entries.is_empty());
        if has_entries && self.submitted.is_none() && writer.has_submitted_all() {
            self.turn_page(writer);
        }
    }

    /// Moves the uncommitted entries, and those `ahead` of the writer, to the backlog. The connection continues there.
    pub(super) fn spool(self, connection: Connection, ahead: &[u8], is_refused: bool, writer: &Writer, parts: &Parts) {
        let Journal { mut slot, direct, submitted, next, .. } = self;
        let first = submitted.as_ref().map_or(&next, |(page, ..)| page);
        let Some((_, entries)) = first.entries.as_ref().zip(next.entries.as_ref()) else { return };
        let (backlog, now) = (direct.into_backlog(), parts.world.unix_micros());
        let mut reader = LiveReader::continuing(backlog.clone(), connection, &first.context, writer, parts);
        let Some(stretch) = reader.stretch().map(|key| (key, &parts.grant, &*parts.spec)) else { return };
        backlog.mark(stretch, (first.context.clone(), writer.position()), first.arrived.unwrap_or(now), None);
        let arrived = next.arrived.unwrap_or(now);
        if let Some((page, position, counts)) = &submitted {
            reader.append_copy(page.entries.as_deref().unwrap_or_default(), page.arrived.unwrap_or(now));
            let end = (next.context.clone(), position.as_ref().or(writer.position()));
            backlog.mark(stretch, end, arrived, Some((writer.seq + 1, *counts)));
        }
        reader.append_copy(&[entries.as_slice(), ahead].concat(), arrived);
        reader.set_refused(is_refused);
        slot.reader = Some(Box::new(reader));
    }
}
