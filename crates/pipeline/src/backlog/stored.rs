//! The values that the spool stores and that parcels carry. Any change to them needs a new format version.

use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use tenure_codec::decoder::ConnectionContext;
use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::backlog::{ReaderOverlap, UnconfirmedWrite};

use super::reader_document::ReaderDocument;
use crate::entries::FeedEntry;

/// A place in the entries of one reader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Offset {
    /// The size of the earlier entries.
    pub(crate) bytes: u64,
    /// The number of frames among them.
    pub(crate) records: u64,
}

impl Offset {
    pub(crate) fn plus(self, bytes: usize, records: u64) -> Offset {
        Offset { bytes: self.bytes.saturating_add(bytes as u64), records: self.records.saturating_add(records) }
    }

    pub(crate) fn after(self, entry: &FeedEntry<'_>, length: usize) -> Offset {
        self.plus(length, matches!(entry, FeedEntry::Frame(_)).into())
    }

    pub(crate) fn since(self, earlier: Offset) -> Offset {
        Offset {
            bytes: self.bytes.saturating_sub(earlier.bytes),
            records: self.records.saturating_sub(earlier.records),
        }
    }
}

/// An offset, with everything that a writer needs to start decoding there.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Bookmark {
    pub(crate) offset: Offset,
    /// The latest time of arrival, in microseconds since 1970.
    pub(crate) arrived: i64,
    pub(crate) context: ConnectionContext,
    /// The feed's position after the earlier entries, if a writer has known it.
    pub(crate) position: Option<ScopedPosition>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct ScopedPosition {
    /// A checksum of what the position refers to.
    pub(crate) scope: u32,
    /// Empty if the feed had no position yet.
    pub(crate) text: CompactString,
}

/// What happened to the records of a batch.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BatchCounts {
    pub(crate) rows: u64,
    pub(crate) rejected: u64,
    pub(crate) repeated: u64,
    pub(crate) filtered: u64,
}

/// The first entries of a stretch, which have been passed to the sink.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Submitted {
    pub(crate) write: UnconfirmedWrite,
    pub(crate) through: Bookmark,
    pub(crate) counts: BatchCounts,
}

/// The first entries of a stretch, which have been sent to another node.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Offered {
    pub(super) to: Holder,
    pub(super) parcel: u64,
    pub(super) through: Offset,
}

/// Identifies a stretch within its flow, and orders the stretches by age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct StretchKey {
    /// The fencing token of the pipeline that started the reader.
    pub(crate) reader: Token,
    /// The offset at which the stretch began on this node, in bytes.
    pub(crate) start: u64,
}

/// How much of a stretch is still to be stored.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct StretchState {
    /// The first entry that is not known to be stored.
    pub(super) head: Bookmark,
    pub(super) end: Offset,
    /// The number of frames that were dropped after `end`.
    pub(super) dropped: u64,
    /// The entries before this offset may be stored already.
    pub(super) doubtful_before: Offset,
    pub(super) submitted: Option<Submitted>,
    pub(super) offered: Option<Box<Offered>>,
    pub(super) overlap: ReaderOverlap,
    /// See [`Grant::origin`](tenure_flow_rules::grant::Grant::origin).
    pub(super) origin: u64,
    pub(super) document: ReaderDocument,
}

impl StretchState {
    pub(super) fn new(start: Offset, overlap: ReaderOverlap, origin: u64) -> StretchState {
        let head = Bookmark { offset: start, ..Bookmark::default() };
        StretchState {
            head,
            end: start,
            dropped: 0,
            doubtful_before: start,
            submitted: None,
            offered: None,
            overlap,
            origin,
            document: ReaderDocument::Stored(Vec::new()),
        }
    }
}

/// The start of a record's payload. The rest of the payload consists of entries.
#[derive(Serialize, Deserialize)]
pub(super) struct RecordHead {
    pub(super) flow: FlowId,
    pub(super) key: StretchKey,
    pub(super) kind: RecordKind,
}

#[derive(Serialize, Deserialize)]
pub(super) enum RecordKind {
    /// Entries from the offset `start`, which include `records` frames.
    Block { start: Offset, records: u32 },
    /// Replaces the earlier states of the stretch.
    State(Box<StretchState>),
    /// The earlier records of the stretch no longer apply.
    Cleared,
    /// A stretch for another node, with the ID of the parcel. This kind never occurs in the spool.
    Parcel(u64, Box<StretchState>),
}

impl RecordHead {
    pub(super) fn payload(&self, entries: &[u8]) -> Vec<u8> {
        let mut payload = postcard::to_vec(self).expect("the head contains only numbers and strings");
        payload.extend_from_slice(entries);
        payload
    }

    pub(super) fn parse(payload: &[u8]) -> Option<(RecordHead, &[u8])> {
        postcard::take_from_bytes(payload).ok()
    }
}
