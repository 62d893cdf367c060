//! The spool, a log on disk that keeps the backlogs of one node. `docs/concepts/backlogs.md` describes what users see.
//!
//! # Format version 2
//!
//! Version 1 is read in the same way. It has no metadata of brokers' messages, and no stretches of feeds that resume.
//!
//! The spool is one log for all flows, divided into segments. A segment's name has 16 hexadecimal digits and the
//! extension `.spool`. The first eight digits number the segment, and the other eight are random. Segments are removed
//! oldest first.
//!
//! A segment is a series of records. The numbers in a record's header are little-endian.
//!
//! | Bytes | Contents |
//! | --- | --- |
//! | 3 | The marker `F5 54 53` |
//! | 1 | The format version |
//! | 4 | The length of the payload |
//! | 4 | The CRC-32C of the payload |
//! | 4 | The CRC-32C of the previous 12 bytes, continued from the random part of the segment's name |
//! | any | The payload |
//!
//! The payload uses the [postcard](https://postcard.jamesmunns.com/wire-format) encoding of the types in
//! `backlog/stored.rs`. It names a flow and a *stretch*, which is a series of consecutive entries from one reader, and
//! has one of these kinds:
//!
//! - Kind 0, a block, has entries of the stretch, with their offset and their number of records.
//! - Kind 1, a state, replaces the earlier states. It has the first entry that is not stored, the CSV header and the
//!   position at that point, the parameters that columns store, and any batch or transfer whose result is unknown.
//! - Kind 2, cleared, means that the earlier blocks and states of the stretch no longer apply.
//!
//! An entry consists of a tag, a number and a byte string.
//!
//! | Tag | Entry | Number | Bytes |
//! | --- | --- | --- | --- |
//! | 0 | A line or a message | | Its contents |
//! | 1, 2 | A line, or a message, that was too long | Its full length | Its start |
//! | 3, 4 | A line that was cut off, or that is UTF-16 | | Its contents |
//! | 5 | A message that could not be decompressed | The length of the error | The error, then the message's start |
//! | 6 | A position without a record | | The position |
//! | 7 | The time at which the next entries arrived | Microseconds since 1970 | |
//! | 8 | The start of a connection or a response | | The declared character set |
//! | 9 | The end of a complete HTTP response | 1 for status 304 | |
//! | 10 | An interruption of the connection | | Its description |
//! | 11 | Dropped records | Their number | |
//! | 12 | A mark before a line that is a CSV header | | The header in UTF-8 |
//!
//! The header in an entry with tag 12 follows a byte order mark if it replaces earlier names.

pub(crate) mod format;
pub(crate) mod log;
pub mod memory;

use std::io;

use futures_util::future::BoxFuture;

/// Names one file of the spool. Later segments have higher values. The low 32 bits are random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SegmentId(pub u64);

/// A range of bytes in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SpoolRange {
    /// The file.
    pub segment: SegmentId,
    /// The offset of the first byte.
    pub at: u32,
    /// The number of bytes.
    pub length: u32,
}

/// The directory of the spool. It is implemented for a real disk and for a simulated one.
pub trait SpoolDisk: Send + Sync {
    /// Returns all segments with their lengths, in any order.
    fn list(&self) -> BoxFuture<'static, io::Result<Vec<(SegmentId, u64)>>>;

    /// Reads the ranges. A result is shorter than its range if the segment is too short or does not exist.
    fn read(&self, ranges: Vec<SpoolRange>) -> BoxFuture<'static, io::Result<Vec<Vec<u8>>>>;

    /// Appends to a segment of length `at`, or creates the segment if `at` is 0. Completes once the bytes are durable.
    /// Fails if the segment has another length. After an error, any part of the bytes may have been written.
    fn append(&self, segment: SegmentId, at: u32, bytes: Vec<u8>) -> BoxFuture<'static, io::Result<()>>;

    /// Removes a segment durably, if it exists.
    fn remove(&self, segment: SegmentId) -> BoxFuture<'static, io::Result<()>>;

    /// Returns how many more bytes the spool may take from the disk without endangering the node's other files.
    fn available(&self) -> BoxFuture<'static, io::Result<u64>>;
}
