//! The spool, a log on disk that keeps the backlogs of one node. `docs/reference/spool.md` describes its format.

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
