//! Tracks one client's position in its feed. Records are not queued for a slow client. Instead, the unsent records are
//! generated again when the client's socket accepts more data.

use std::sync::Arc;

use tenure_document::moment::Moment;

use super::{
    schedule::{Schedule, render},
    websocket,
};

/// Approximate number of bytes generated at a time for one client.
const CHUNK_BYTES: usize = 64 * 1024;

/// The way that records are delimited on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Framing {
    /// One line per record.
    Lines,
    /// One WebSocket text message per record.
    Messages,
}

impl Framing {
    /// Appends one record to `out`, with this framing.
    pub(super) fn wrap(self, out: &mut Vec<u8>, record: impl FnOnce(&mut Vec<u8>)) {
        match self {
            Framing::Messages => websocket::text_frame(out, record),
            Framing::Lines => {
                record(out);
                out.push(b'\n');
            }
        }
    }
}

/// The parameters that a cursor needs to generate a feed's records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Content<'a> {
    /// The feed's name.
    pub(super) name: &'a str,
    /// The times at which the feed's records are produced.
    pub(super) schedule: Schedule,
    /// The server's start time, in Unix milliseconds.
    pub(super) wall: u64,
}

/// A position in the byte stream that is sent to one client.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    framing: Framing,
    /// The sequence number of the record that is being sent.
    next: u64,
    /// Number of bytes of the current item that have already been sent. The current item is `extra` if that is set, and
    /// otherwise record `next`.
    taken: usize,
    /// Bytes that are not a record, such as a pong, to send before the next record.
    extra: Option<Arc<[u8]>>,
}

/// A buffer for the bytes to write to a socket, reused between calls to avoid allocating.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    bytes: Vec<u8>,
    /// The end offset of each record in `bytes`.
    ends: Vec<usize>,
}

impl Cursor {
    /// Creates a cursor for a client that already has all records up to and including `after`.
    pub(super) fn new(framing: Framing, after: u64, extra: Option<Arc<[u8]>>) -> Cursor {
        Cursor { framing, next: after.saturating_add(1), taken: 0, extra }
    }

    /// Returns the sequence number of the next record that the client needs.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Returns whether bytes other than records, such as a pong, are waiting to be sent. They can be sent even if no
    /// record is due.
    pub(super) fn has_extra(&self) -> bool {
        self.extra.is_some()
    }

    /// Queues bytes that are not a record, such as a pong, to be sent before the next record. Returns `false` and does
    /// nothing if a record is partly sent or if such bytes are already queued.
    pub(super) fn queue_extra(&mut self, bytes: Vec<u8>) -> bool {
        let free = self.extra.is_none() && self.taken == 0;
        if free {
            self.extra = Some(bytes.into());
        }
        free
    }

    /// Returns the next bytes to send, up to about 64 KiB. No record after number `upto` is included. The result is
    /// empty if the client is up to date.
    pub(super) fn offer<'s>(&'s self, content: Content<'_>, upto: u64, scratch: &'s mut Scratch) -> &'s [u8] {
        if let Some(extra) = &self.extra {
            let rest = &extra[self.taken..];
            return &rest[..rest.len().min(CHUNK_BYTES)];
        }
        scratch.bytes.clear();
        scratch.ends.clear();
        for seq in self.next..=upto {
            let born = content.schedule.produced_at(seq);
            self.framing.wrap(&mut scratch.bytes, |out| render(content.name, seq, born, content.wall, out));
            scratch.ends.push(scratch.bytes.len());
            if scratch.bytes.len() >= CHUNK_BYTES {
                break;
            }
        }
        // If a record was only partly sent, the loop above has generated it again at the start of the buffer. Skip the
        // bytes that were already sent.
        &scratch.bytes[self.taken.min(scratch.bytes.len())..]
    }

    /// Advances the cursor by the number of bytes that the socket accepted. Pass the same `scratch` as in the preceding
    /// call to [`Cursor::offer`].
    pub(super) fn advance(&mut self, bytes: usize, scratch: &Scratch) {
        let reached = self.taken + bytes;
        if let Some(extra) = &self.extra {
            let done = reached == extra.len();
            self.taken = if done { 0 } else { reached };
            if done {
                self.extra = None;
            }
            return;
        }
        let complete = scratch.ends.partition_point(|end| *end <= reached);
        let start = if complete == 0 { 0 } else { scratch.ends[complete - 1] };
        self.next += complete as u64;
        self.taken = reached - start;
    }

    /// Returns the time at which there will be more to send, assuming that the client is up to date.
    pub(super) fn due(&self, schedule: Schedule) -> Moment {
        if self.has_extra() { Moment(0) } else { schedule.produced_at(self.next) }
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::moment::Rng;

    use super::*;

    fn content() -> Content<'static> {
        Content { name: "f001", schedule: Schedule::new(5.0, &mut Rng::from_seed(1)), wall: 0 }
    }

    /// Returns all the bytes received by a client that accepts at most `bite` bytes at a time.
    fn read(cursor: &mut Cursor, upto: u64, bite: usize) -> Vec<u8> {
        let mut scratch = Scratch::default();
        let mut got = Vec::new();
        loop {
            let offered = cursor.offer(content(), upto, &mut scratch);
            if offered.is_empty() {
                return got;
            }
            let bite = bite.min(offered.len());
            got.extend_from_slice(&offered[..bite]);
            cursor.advance(bite, &scratch);
        }
    }

    #[test]
    fn a_reader_gets_the_same_bytes_for_any_read_size() {
        for framing in [Framing::Lines, Framing::Messages] {
            let all = read(&mut Cursor::new(framing, 0, None), 50, usize::MAX);
            for bite in [1, 7, 63, 64, 65, 1000] {
                assert_eq!(read(&mut Cursor::new(framing, 0, None), 50, bite), all, "{framing:?} {bite}");
            }
        }
    }

    #[test]
    fn a_resuming_reader_gets_exactly_the_records_after_its_position() {
        let all = read(&mut Cursor::new(Framing::Lines, 0, None), 50, usize::MAX);
        let lines: Vec<&[u8]> = all.split_inclusive(|byte| *byte == b'\n').collect();
        assert_eq!(lines.len(), 50);
        for after in [0, 1, 49, 50, 60] {
            let rest = read(&mut Cursor::new(Framing::Lines, after, None), 50, 100);
            assert_eq!(rest, lines[after.min(50) as usize..].concat(), "after {after}");
        }
    }

    #[test]
    fn a_reader_gets_the_same_bytes_whether_it_reads_incrementally_or_all_at_once() {
        let all = read(&mut Cursor::new(Framing::Messages, 0, None), 50, usize::MAX);
        let mut cursor = Cursor::new(Framing::Messages, 0, None);
        let got: Vec<u8> = (1..=50).flat_map(|upto| read(&mut cursor, upto, 11)).collect();
        assert_eq!(got, all);
        assert_eq!(cursor.next(), 51);
    }

    #[test]
    fn injected_bytes_are_never_sent_in_the_middle_of_a_record() {
        let mut cursor = Cursor::new(Framing::Lines, 0, Some(b"first\n".to_vec().into()));
        assert!(!cursor.queue_extra(b"no".to_vec()), "other bytes are already waiting");
        let mut scratch = Scratch::default();
        assert_eq!(cursor.offer(content(), 3, &mut scratch), b"first\n");
        cursor.advance(6, &scratch);
        let offered = cursor.offer(content(), 3, &mut scratch).len();
        cursor.advance(offered - 1, &scratch);
        assert!(!cursor.queue_extra(b"no".to_vec()), "a record is half sent");
        assert_eq!(cursor.next(), 3);
        assert_eq!(read(&mut cursor, 3, 1), b"\n");
        assert!(cursor.queue_extra(b"yes".to_vec()));
        assert_eq!(read(&mut cursor, 3, 1), b"yes");
    }

    #[test]
    fn a_reader_that_is_far_behind_gets_chunks_of_bounded_size() {
        let cursor = Cursor::new(Framing::Lines, 0, None);
        let mut scratch = Scratch::default();
        assert!(cursor.offer(content(), u64::MAX, &mut scratch).len() < CHUNK_BYTES + 1000);
    }
}
