//! The framing of the spool's records.
//!
//! A record has a header of four little-endian words: a marker with the format version, the length of the payload, the
//! payload's checksum, and the checksum of those three words. A reader finds the next record after any damage by
//! searching for the marker. The last checksum starts from the random bits of the segment's name, so that bytes from a
//! feed cannot pass for a record.

use std::ops::{Range, RangeInclusive};

use crc32c::{crc32c, crc32c_append};
use memchr::memmem;

use super::SegmentId;

const MARKER: [u8; 3] = *b"\xf5TS";
/// The format version that this release writes.
const VERSION: u8 = 2;
/// The format versions that this release reads.
pub(crate) const SPOOL_FORMAT_VERSIONS: RangeInclusive<u8> = 1..=VERSION;
pub(crate) const HEADER_BYTES: usize = 16;

/// Appends a record to `out`.
pub(crate) fn write(segment: SegmentId, payload: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.extend(MARKER);
    out.push(VERSION);
    out.extend((payload.len() as u32).to_le_bytes());
    out.extend(crc32c(payload).to_le_bytes());
    out.extend(crc32c_append(segment.0 as u32, &out[start..]).to_le_bytes());
    out.extend_from_slice(payload);
}

/// Returns the format version and the payload of the record at the start of `bytes`, if that record is intact.
pub(crate) fn read(segment: SegmentId, bytes: &[u8]) -> Option<(u8, &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let word = |index: usize| u32::from_le_bytes(header.as_chunks().0[index]);
    if !header.starts_with(&MARKER) || crc32c_append(segment.0 as u32, &header[..12]) != word(3) {
        return None;
    }
    rest.get(..word(1) as usize).filter(|payload| crc32c(payload) == word(2)).map(|payload| (header[3], payload))
}

/// Iterates over the intact records of a segment, with their ranges and format versions.
pub(crate) fn scan(segment: SegmentId, bytes: &[u8]) -> impl Iterator<Item = (Range<usize>, u8, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            if let Some((version, payload)) = read(segment, &bytes[at..]) {
                let range = at..at + HEADER_BYTES + payload.len();
                at = range.end;
                return Some((range, version, payload));
            }
            at += 1 + memmem::find(bytes.get(at + 1..)?, &MARKER)?;
        }
    })
}
