//! The entries that a warm reader keeps in memory, and the rules by which they expire.

use std::{collections::VecDeque, time::Duration};

use tenure_document::moment::Moment;
use tenure_flow_rules::{continuity::Coverage, grant::Validity};

use crate::{backlog::Appending, entries::FeedEntry};

/// Entries are grouped into blocks, which expire as a unit. A block takes no further entries after this time.
const BLOCK_PERIOD: Duration = Duration::from_secs(1);
/// A block takes no further entries beyond this size, which is also that of a backlog's blocks.
const MAX_BLOCK_BYTES: usize = 64 * 1024;

pub(super) struct Window {
    /// How long entries are kept if `may_discard` is true.
    pub(super) period: Duration,
    /// Whether the holder is known to receive every record too.
    pub(super) may_discard: bool,
    has_header: bool,
    validity: Validity,
    /// Oldest first. Only the last one can be open.
    connections: VecDeque<KeptConnection>,
    bytes: u64,
    /// The holder has stored what arrived before this time, because the flow would otherwise have failed over.
    horizon: Moment,
    /// The horizon does not advance before this time.
    paused_until: Moment,
    /// The arrival of the latest entry that was dropped for lack of memory.
    evicted: Option<Moment>,
}

struct KeptConnection {
    /// When the attempt to connect began, in microseconds since 1970.
    started: i64,
    opened: Moment,
    /// When and why the connection ended.
    end: Option<(Moment, Box<str>)>,
    /// The entries of dropped blocks that later frames depend on.
    start: Appending,
    blocks: VecDeque<Block>,
    has_trimmed: bool,
}

struct Block {
    entries: Appending,
    first_arrival: Moment,
    last_arrival: Moment,
}

/// The contents of a window when its reader is adopted.
pub(super) struct KeptEntries {
    pub(super) entries: Vec<Appending>,
    /// The time from which the entries cover the feed, in microseconds since 1970.
    pub(super) since: Option<i64>,
    /// Whether the entries come from one connection, which is still open, and none was dropped for lack of memory.
    pub(super) is_unbroken: bool,
    /// Whether the connection of the first entries has delivered earlier frames.
    pub(super) has_trimmed: bool,
}

impl Block {
    fn bytes(&self) -> u64 {
        (size_of::<Block>() + self.entries.as_bytes().len()) as u64
    }
}

impl KeptConnection {
    fn frames(&self) -> u64 {
        self.blocks.iter().map(|block| block.entries.records).sum()
    }

    fn bytes(&self) -> u64 {
        self.blocks.iter().map(Block::bytes).sum()
    }

    /// Returns the number of blocks before the latest expired frame. That frame stays, because unless it is a
    /// heartbeat, it shows a later writer that the connections overlapped.
    fn expendable_blocks(&self, horizon: Moment) -> usize {
        let expired = self.blocks.partition_point(|block| block.last_arrival < horizon);
        self.blocks.range(..expired).rposition(|block| block.entries.records > 0).unwrap_or(0)
    }
}

impl Window {
    /// Creates a window that keeps everything.
    pub(super) fn new(has_header: bool, validity: Validity) -> Window {
        Window {
            period: Duration::ZERO,
            may_discard: false,
            has_header,
            validity,
            connections: VecDeque::new(),
            bytes: 0,
            horizon: Moment(0),
            paused_until: Moment(0),
            evicted: None,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn frames(&self) -> u64 {
        self.connections.iter().map(KeptConnection::frames).sum()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connections.back().is_some_and(|connection| connection.end.is_none())
    }

    pub(super) fn connected(&mut self, started: i64, now: Moment) {
        let (start, blocks) = (Appending::default(), VecDeque::new());
        self.connections.push_back(KeptConnection {
            started,
            opened: now,
            end: None,
            start,
            blocks,
            has_trimmed: false,
        });
    }

    pub(super) fn disconnected(&mut self, detail: &str, now: Moment) {
        let Some(connection) = self.connections.back_mut().filter(|it| it.end.is_none()) else { return };
        connection.end = Some((now, detail.into()));
        if connection.frames() == 0 {
            self.bytes -= connection.bytes();
            self.connections.pop_back();
        }
    }

    pub(super) fn append(&mut self, new: Appending, now: Moment) {
        let Some(KeptConnection { blocks, .. }) = self.connections.back_mut() else { return };
        let length = new.as_bytes().len();
        if let Some(last) = blocks.back_mut() {
            if now.since(last.first_arrival) < BLOCK_PERIOD && last.entries.as_bytes().len() + length <= MAX_BLOCK_BYTES
            {
                last.entries.extend(&new);
                last.last_arrival = now;
                self.bytes += length as u64;
                return;
            }
            last.entries.shrink();
        }
        let block = Block { entries: new, first_arrival: now, last_arrival: now };
        self.bytes += block.bytes();
        blocks.push_back(block);
    }

    /// Drops the entries that have expired. Call this regularly, so that it notices an invalid session.
    pub(super) fn expire(&mut self, now: Moment) {
        // No flow fails over while the store is unavailable, so the holder may have been dead for all of that time.
        if now >= self.validity.get() {
            self.paused_until = now.after(self.period);
        }
        if now <= self.paused_until {
            return;
        }
        let horizon = now.before(self.period);
        self.horizon = horizon;
        if !self.may_discard {
            return;
        }
        while self.connections.front().and_then(|it| it.end.as_ref()).is_some_and(|(ended, _)| *ended < horizon) {
            self.drop_connection();
        }
        for _ in 0..self.connections.front().map_or(0, |connection| connection.expendable_blocks(horizon)) {
            self.drop_block();
        }
    }

    /// Drops the oldest entries until at most `bytes` remain. Returns the number of frames among them.
    pub(super) fn evict(&mut self, bytes: u64) -> u64 {
        let mut frames = 0;
        while self.bytes > bytes {
            let Some(connection) = self.connections.front() else { break };
            match connection.blocks.front() {
                Some(block) => {
                    self.evicted = Some(block.last_arrival);
                    frames += self.drop_block();
                }
                None => self.drop_connection(),
            }
        }
        frames
    }

    fn drop_connection(&mut self) {
        self.bytes -= self.connections.pop_front().map_or(0, |connection| connection.bytes());
    }

    /// Drops the oldest block, and returns the number of frames that are gone.
    fn drop_block(&mut self) -> u64 {
        let Some(connection) = self.connections.front_mut() else { return 0 };
        let Some(block) = connection.blocks.pop_front() else { return 0 };
        self.bytes -= block.bytes();
        let frames = connection.start.keep_start_of(&block.entries, self.has_header);
        connection.has_trimmed |= frames > 0;
        frames
    }

    /// Empties the window. `coverage` applies to the open connection, and `unix_micros` is the current time.
    pub(super) fn take(&mut self, coverage: Coverage, unix_micros: i64) -> KeptEntries {
        self.connections.retain(|connection| connection.end.is_none() || connection.frames() > 0);
        let lacks_entries = self.evicted.is_some_and(|arrival| !self.may_discard || arrival >= self.horizon);
        let first = self.connections.front();
        let mut kept = KeptEntries {
            entries: Vec::new(),
            since: first.map(|connection| match connection.blocks.front() {
                Some(block) if connection.has_trimmed => block.entries.arrived(),
                _ => connection.started,
            }),
            is_unbroken: self.connections.len() == 1 && self.is_connected() && !lacks_entries,
            has_trimmed: first.is_some_and(|connection| connection.has_trimmed),
        };
        while let Some(KeptConnection { end, start, blocks, .. }) = self.connections.pop_front() {
            kept.entries.extend(Some(start).filter(|start| !start.is_empty()));
            kept.entries.extend(blocks.into_iter().map(|block| block.entries));
            let next = self.connections.front();
            // The time between two connections is no gap if the holder was reading then.
            let is_covered = next.is_some_and(|next| coverage != Coverage::Unknown || next.opened < self.horizon);
            if let Some((_, detail)) = end.filter(|_| !is_covered) {
                let detail = format!("the second connection was interrupted before it took over: {detail}");
                let mut interruption = Appending::default();
                interruption.push(&FeedEntry::Interrupted(&detail), next.map_or(unix_micros, |next| next.started));
                kept.entries.push(interruption);
            }
        }
        self.bytes = 0;
        kept
    }
}

#[cfg(test)]
pub(super) mod tests {
    use tenure_codec::decoder::Frame;

    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment(seconds * 1000)
    }

    pub(in crate::pipeline::reader) fn frame(text: &str) -> Appending {
        let mut new = Appending::default();
        new.push(&FeedEntry::Frame(Frame { bytes: text.as_bytes().into(), defect: None }), 1);
        new
    }

    fn connect(window: &mut Window, seconds: u64) {
        let mut opened = Appending::default();
        opened.push(&FeedEntry::Opened(None), 1);
        window.connected(1, at(seconds));
        window.append(opened, at(seconds));
    }

    /// Returns a window of a minute, whose connection has delivered `a` after 10 seconds and `b` after 20.
    fn window(may_discard: bool) -> Window {
        let mut window = Window::new(false, Validity::until(Moment(u64::MAX)));
        (window.period, window.may_discard) = (Duration::from_secs(60), may_discard);
        connect(&mut window, 0);
        window.append(frame("a"), at(10));
        window.append(frame("b"), at(20));
        window
    }

    /// Returns the entries as text, with `is_unbroken` and `has_trimmed`.
    fn taken(mut window: Window, coverage: Coverage) -> (String, bool, bool) {
        let kept = window.take(coverage, 1);
        let entries = kept.entries.iter().flat_map(|entries| FeedEntry::all(entries.as_bytes()));
        let words = entries.filter_map(|(entry, _)| match entry {
            FeedEntry::Opened(_) => Some("open".to_owned()),
            FeedEntry::Frame(frame) => Some(String::from_utf8_lossy(&frame.bytes).into_owned()),
            FeedEntry::Interrupted(_) => Some("gap".to_owned()),
            _ => None,
        });
        (Vec::from_iter(words).join(" "), kept.is_unbroken, kept.has_trimmed)
    }

    #[test]
    fn old_buffered_frames_are_dropped_only_if_discarding_is_allowed() {
        for (may_discard, now, entries, has_trimmed) in
            [(true, 80, "open a b", false), (true, 81, "open b", true), (false, 9000, "open a b", false)]
        {
            let mut window = window(may_discard);
            window.expire(at(now));
            assert_eq!(taken(window, Coverage::Unknown), (entries.to_owned(), true, has_trimmed));
        }
    }

    #[test]
    fn buffered_frames_do_not_expire_during_or_shortly_after_a_lease_loss() {
        let mut window = window(true);
        window.validity.set(at(30));
        window.expire(at(500));
        window.validity.set(at(9000));
        window.expire(at(560));
        assert_eq!(window.frames(), 2);
        window.expire(at(561));
        assert_eq!(window.frames(), 1);
    }

    #[test]
    fn a_standby_reconnect_is_not_a_gap_if_the_holder_was_still_reading() {
        for (may_discard, now, coverage, entries, is_unbroken) in [
            (true, 50, Coverage::Unknown, "open a b gap open c", false),
            (true, 50, Coverage::Outlived, "open a b open c", false),
            (true, 91, Coverage::Unknown, "open c", true),
            (false, 96, Coverage::Unknown, "open a b open c", false),
        ] {
            let mut window = window(may_discard);
            window.disconnected("closed", at(30));
            connect(&mut window, 32);
            window.disconnected("closed without a frame", at(33));
            connect(&mut window, 35);
            window.append(frame("c"), at(40));
            window.expire(at(now));
            assert_eq!(taken(window, coverage), (entries.to_owned(), is_unbroken, false), "{now} s, {coverage:?}");
        }
    }

    #[test]
    fn the_buffer_of_a_disconnected_reader_ends_with_a_gap_marker() {
        let mut window = window(true);
        window.disconnected("closed", at(30));
        assert_eq!(taken(window, Coverage::Unknown), ("open a b gap".to_owned(), false, false));
    }

    #[test]
    fn evicting_an_unexpired_frame_marks_the_buffer_as_incomplete() {
        for (may_discard, now, is_unbroken) in [(true, 70, false), (true, 71, true), (false, 9000, false)] {
            let mut window = window(may_discard);
            assert_eq!(window.evict(window.bytes() / 2), 1);
            window.expire(at(now));
            assert_eq!(taken(window, Coverage::Unknown), ("open b".to_owned(), is_unbroken, true));
        }
    }
}
