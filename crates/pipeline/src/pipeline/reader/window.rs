//! The entries that a warm reader keeps in memory until the holder has committed their records.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tenure_codec::{
    decoder::{Arrival, ConnectionMerge, FrameDecoder},
    record::Batch,
};
use tenure_document::{
    flow::{Spec, spec::DEFAULT_STANDBY_WINDOW},
    moment::Moment,
};
use tenure_flow_rules::{
    continuity::{
        Announcement, Compared, Comparison, Coverage, DELIVERY_ALLOWANCE, Follower, Handover, ReaderEvent, WallTime,
    },
    grant::Validity,
};

use super::events::EventSender;
use crate::{
    backlog::{Appender, Appending},
    entries::FeedEntry,
    pipeline::memory::Share,
};

/// Entries are grouped into blocks, which expire as a unit. A block takes no further entries after this time.
const BLOCK_PERIOD: Duration = Duration::from_secs(1);
/// A block takes no further entries beyond this size, which is also that of a backlog's blocks.
const MAX_BLOCK_BYTES: usize = 64 * 1024;

pub(super) struct Window {
    spec: Arc<Spec>,
    /// Whether the holder is known to receive every record too. This counts only if the holder announces no commits.
    pub(super) may_discard: bool,
    validity: Validity,
    sender: EventSender,
    /// Identifies the records.
    decoder: FrameDecoder,
    follower: Follower,
    /// The next record of this node's own log that the follower needs, if this node is the holder.
    pub(super) needed: Option<u64>,
    reported: Compared,
    /// When [`ReaderEvent::HasRecords`] is due. It is in the far future once that event is sent.
    records_due: Option<Moment>,
    /// Oldest first. Only the last one can be open.
    connections: VecDeque<KeptConnection>,
    /// The size of the blocks.
    memory: Share,
    /// The number of records before the first block.
    discarded: u64,
    /// When the node last had no valid session, or else when the window was created.
    unconfirmed_at: Moment,
    /// The number of records up to the latest one that was dropped for lack of memory, and was not committed then.
    evicted: u64,
}

struct KeptConnection {
    /// When the attempt to connect began, in microseconds since 1970.
    started: i64,
    /// When the connection opened, if its first entry has arrived.
    opened: Option<WallTime>,
    /// Why the connection ended.
    end: Option<Box<str>>,
    /// The entries of dropped blocks that later frames depend on.
    start: Appending,
    blocks: VecDeque<Block>,
    has_trimmed: bool,
}

struct Block {
    entries: Appending,
    /// The number of records up to the end of the block.
    end: u64,
    first_arrival: Moment,
    last_arrival: Moment,
}

/// The contents of a window when its reader is adopted.
pub(super) struct KeptEntries {
    pub(super) entries: Vec<Appending>,
    /// The time from which the entries cover the feed, in microseconds since 1970.
    pub(super) since: Option<i64>,
    /// Whether the reader is connected, and has every record that the holder may not have committed.
    pub(super) is_unbroken: bool,
    pub(super) handover: Handover,
}

/// The result of an announcement.
#[derive(Clone, Copy)]
pub(super) struct Followed {
    /// See [`Follower::follow`].
    pub(super) needed: Option<u64>,
    pub(super) compared: Compared,
    /// Whether the reader must replace its connection.
    pub(super) must_reconnect: bool,
}

impl Block {
    fn bytes(&self) -> usize {
        size_of::<Block>() + self.entries.as_bytes().len()
    }
}

fn identifying_decoder(spec: &Spec) -> FrameDecoder {
    let mut decoder = FrameDecoder::new(spec, None);
    decoder.set_merge(Some(ConnectionMerge::new(spec)));
    decoder
}

impl Window {
    pub(super) fn new(spec: &Arc<Spec>, validity: Validity, sender: EventSender, memory: Share, now: Moment) -> Window {
        Window {
            spec: Arc::clone(spec),
            may_discard: false,
            validity,
            sender,
            decoder: identifying_decoder(spec),
            follower: Follower::new(spec),
            needed: None,
            reported: Compared::default(),
            records_due: None,
            connections: VecDeque::new(),
            memory,
            discarded: 0,
            unconfirmed_at: now,
            evicted: 0,
        }
    }

    pub(super) fn use_document(&mut self, spec: &Arc<Spec>) {
        if !self.spec.same_pipeline(spec) {
            let context = self.decoder.context();
            self.decoder = identifying_decoder(spec);
            self.decoder.resume(&context);
        }
        self.follower.use_document(spec);
        self.spec = Arc::clone(spec);
    }

    pub(super) fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns the number of records that would be lost with the window, as far as that is known.
    pub(super) fn endangered(&self) -> u64 {
        let kept = self.connections.iter().flat_map(|it| &it.blocks).next_back().map_or(0, |block| block.end);
        // Nothing is compared while the holder cannot commit.
        let is_outdated = self.reported.state == Comparison::Unknown && self.follower.since_announcement(0).is_some();
        if !is_outdated && (self.may_discard || self.reported.is_mirrored) {
            self.follower.missed()
        } else {
            kept.saturating_sub(self.follower.committed())
        }
    }

    /// Returns when the oldest entry arrived.
    pub(super) fn since(&self) -> Option<WallTime> {
        self.connections.iter().flat_map(|it| &it.blocks).next().map(|block| block.entries.arrived() / 1000)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connections.back().is_some_and(|connection| connection.end.is_none())
    }

    pub(super) fn connected(&mut self, started: i64) {
        let (start, blocks) = (Appending::default(), VecDeque::new());
        self.connections.push_back(KeptConnection {
            started,
            opened: None,
            end: None,
            start,
            blocks,
            has_trimmed: false,
        });
    }

    pub(super) fn disconnected(&mut self, detail: &str) {
        let Some(connection) = self.connections.back_mut().filter(|it| it.end.is_none()) else { return };
        (connection.end, self.records_due) = (Some(detail.into()), None);
        self.follower.closed();
        if connection.blocks.iter().all(|block| block.entries.records == 0) {
            self.memory.set(self.memory.bytes() - connection.blocks.iter().map(Block::bytes).sum::<usize>());
            self.connections.pop_back();
        }
    }

    /// Ends the open connection, and reports to the next warm reader from now on.
    pub(super) fn pass_to(&mut self, sender: EventSender) {
        self.disconnected("the flow was restarted or edited");
        (self.sender, self.reported) = (sender, Compared::default());
    }

    pub(super) fn append(&mut self, new: Appending, now: Moment) {
        let Some(KeptConnection { blocks, opened, .. }) = self.connections.back_mut().filter(|_| !new.is_empty())
        else {
            return;
        };
        let mut batch = Batch::default();
        self.decoder.arrive(Arrival { unix_micros: new.arrived(), metadata: None });
        for (entry, _) in FeedEntry::all(new.as_bytes()) {
            match entry {
                FeedEntry::Frame(frame) => _ = self.decoder.decode(&frame, &mut batch),
                FeedEntry::Opened(charset) => {
                    self.decoder.reconnect(charset);
                    self.follower.opened(*opened.insert(new.arrived() / 1000));
                }
                _ => (),
            }
        }
        // Monitors would otherwise keep their state for a batch that is never written.
        self.decoder.submit();
        let end = self.follower.receive(self.decoder.merge().map(ConnectionMerge::take_unlogged).unwrap_or_default());
        if self.follower.has_records() {
            self.records_due.get_or_insert(now.after(DELIVERY_ALLOWANCE));
        }
        let length = new.as_bytes().len();
        if let Some(last) = blocks.back_mut() {
            if now.since(last.first_arrival) < BLOCK_PERIOD && last.entries.as_bytes().len() + length <= MAX_BLOCK_BYTES
            {
                last.entries.extend(&new);
                (last.end, last.last_arrival) = (end, now);
                self.memory.set(self.memory.bytes() + length);
                return;
            }
            last.entries.shrink();
        }
        let block = Block { entries: new, end, first_arrival: now, last_arrival: now };
        self.memory.set(self.memory.bytes() + block.bytes());
        blocks.push_back(block);
    }

    /// Compares the records with the holder's latest commits.
    pub(super) fn follow(&mut self, announcement: Announcement, now: WallTime) -> Followed {
        let needed = self.follower.follow(announcement, now);
        self.drop_while(|window, block| {
            block.end <= window.follower.committed() && window.follower.is_unwanted(window.discarded)
        });
        let must_reconnect = self.follower.take_replacement(now);
        self.report(now);
        Followed { needed, compared: self.reported, must_reconnect }
    }

    fn report(&mut self, now: WallTime) {
        let compared = self.follower.compare(now);
        if std::mem::replace(&mut self.reported, compared) != compared {
            self.sender.send(ReaderEvent::Compared(compared));
        }
    }

    /// Drops the entries that have expired, and reports what is due. Call this regularly.
    pub(super) fn expire(&mut self, now: Moment, wall_clock: WallTime) {
        if let Some(due) = self.records_due.as_mut().filter(|due| **due <= now) {
            *due = Moment(u64::MAX);
            self.sender.send(ReaderEvent::HasRecords);
        }
        self.report(wall_clock);
        if now >= self.validity.get() {
            self.unconfirmed_at = now;
        }
        let period = self.spec.continuity.as_ref().and_then(|it| it.standby_window()).unwrap_or(DEFAULT_STANDBY_WINDOW);
        // A holder may be unable to announce its commits. It would have lost the flow by now if it had died, unless the
        // store was unavailable.
        let is_trusted = self.may_discard
            && self.follower.since_announcement(wall_clock).is_none_or(|silence| silence > period)
            && now.since(self.unconfirmed_at) > period;
        self.drop_while(|window, block| {
            now.since(block.last_arrival) > period && (is_trusted || block.end <= window.follower.committed())
        });
    }

    /// Drops the oldest entries until at most `bytes` remain, or only committed ones if `spares_uncommitted`. Returns the
    /// number of records among them that were not committed.
    pub(super) fn evict(&mut self, bytes: usize, spares_uncommitted: bool) -> u64 {
        let committed = self.follower.committed().max(self.discarded);
        self.drop_while(|window, block| window.bytes() > bytes && (block.end <= committed || !spares_uncommitted));
        let lost = self.discarded.saturating_sub(committed);
        self.evicted = if lost > 0 { self.discarded } else { self.evicted };
        lost
    }

    fn drop_while(&mut self, is_expendable: impl Fn(&Window, &Block) -> bool) {
        let has_header = Appender::has_header(&self.spec);
        while let Some(connection) = self.connections.front() {
            let is_dropped = connection.blocks.front().map_or(connection.end.is_some(), |it| is_expendable(self, it));
            let Some(connection) = self.connections.front_mut().filter(|_| is_dropped) else { break };
            let Some(block) = connection.blocks.pop_front() else {
                self.connections.pop_front();
                continue;
            };
            self.memory.set(self.memory.bytes() - block.bytes());
            self.discarded = block.end;
            connection.has_trimmed |= connection.start.keep_start_of(&block.entries, has_header) > 0;
        }
        self.follower.discard(self.discarded, self.since().unwrap_or(WallTime::MAX));
    }

    /// Ends the window. `coverage` applies to the open connection, and `unix_micros` is the current time.
    pub(super) fn take(mut self, coverage: Coverage, unix_micros: i64) -> KeptEntries {
        let (first, was_compared) = (self.connections.front(), self.follower.since_announcement(0).is_some());
        // The holder may have committed evicted records since then, but they can no longer be compared.
        let lacks_entries = self.evicted > 0 && self.follower.committed() <= self.evicted;
        let mut kept = KeptEntries {
            entries: Vec::new(),
            since: first.map(|connection| match connection.blocks.front() {
                _ if !connection.has_trimmed => connection.started,
                block => block.map_or(unix_micros, |block| block.entries.arrived()),
            }),
            is_unbroken: self.is_connected() && !lacks_entries,
            handover: self.follower.hand_over(first.and_then(|it| it.opened), unix_micros / 1000),
        };
        kept.handover.has_overlapped |= coverage == Coverage::Overlapped && !was_compared;
        while let Some(KeptConnection { end, start, blocks, .. }) = self.connections.pop_front() {
            kept.entries.extend(Some(start).filter(|start| !start.is_empty()));
            kept.entries.extend(blocks.into_iter().map(|block| block.entries));
            let next = self.connections.front();
            // The time between two connections is no gap if the holder was reading then.
            if let Some(detail) = end.filter(|_| next.is_none() || !kept.handover.has_overlapped) {
                let detail = format!("the second connection was interrupted before it took over: {detail}");
                let mut interruption = Appending::default();
                interruption.push(&FeedEntry::Interrupted(&detail), next.map_or(unix_micros, |next| next.started));
                kept.entries.push(interruption);
                kept.is_unbroken = false;
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_codec::decoder::Frame;
    use tenure_document::flow::Document;
    use tenure_flow_rules::continuity::ReaderId;

    use super::*;
    use crate::pipeline::memory::MemoryBudget;

    fn at(seconds: u64) -> Moment {
        Moment(seconds * 1000)
    }

    fn append(window: &mut Window, entry: &FeedEntry<'_>, seconds: u64) {
        let mut new = Appending::default();
        new.push(entry, seconds as i64 * 1_000_000);
        window.append(new, at(seconds));
    }

    fn deliver(window: &mut Window, text: &str, seconds: u64) {
        append(window, &FeedEntry::Frame(Frame { bytes: text.as_bytes().into(), defect: None }), seconds);
    }

    fn connect(window: &mut Window, seconds: u64) {
        window.connected(seconds as i64 * 1_000_000);
        append(window, &FeedEntry::Opened(None), seconds);
    }

    fn expire(window: &mut Window, seconds: u64) {
        window.expire(at(seconds), seconds as i64 * 1000);
    }

    /// Returns a window of a minute, whose connection has delivered `a` after 10 seconds and `b` after 20. The holder
    /// announces no commits.
    fn window(may_discard: bool) -> Window {
        let document: Document = serde_json::from_value(json!({
            "id": "f",
            "source": { "tcp": { "address": "feed.example:1" } },
            "codec": { "lines": {} },
            "sink": { "sqlite": { "path": "f.db", "table": "t" } },
            "continuity": { "mode": "standby", "repeats": "sequence", "window": "60s" },
        }))
        .unwrap();
        let sender = EventSender { hook: Arc::default(), flow: document.id.clone(), reader: ReaderId(1) };
        let spec = Arc::new(document.check().unwrap());
        let mut window =
            Window::new(&spec, Validity::until(Moment(u64::MAX)), sender, MemoryBudget::default().share(), at(0));
        window.may_discard = may_discard;
        connect(&mut window, 0);
        deliver(&mut window, "a", 10);
        deliver(&mut window, "b", 20);
        window
    }

    /// Returns the entries as text, and whether they are unbroken.
    fn taken(window: Window, coverage: Coverage) -> (String, bool) {
        let kept = window.take(coverage, 10_000_000_000);
        let entries = kept.entries.iter().flat_map(|entries| FeedEntry::all(entries.as_bytes()));
        let words = entries.filter_map(|(entry, _)| match entry {
            FeedEntry::Opened(_) => Some("open".to_owned()),
            FeedEntry::Frame(frame) => Some(String::from_utf8_lossy(&frame.bytes).into_owned()),
            FeedEntry::Interrupted(_) => Some("gap".to_owned()),
            _ => None,
        });
        (Vec::from_iter(words).join(" "), kept.is_unbroken)
    }

    #[test]
    fn without_announcements_old_records_are_dropped_only_if_the_upstream_mirrors_them() {
        for (may_discard, now, entries) in [(true, 70, "open a b"), (true, 71, "open b"), (false, 9000, "open a b")] {
            let mut window = window(may_discard);
            expire(&mut window, now);
            assert_eq!(taken(window, Coverage::Unknown), (entries.to_owned(), true), "{now} s");
        }
    }

    #[test]
    fn records_do_not_expire_during_or_shortly_after_a_lease_loss() {
        for (now, entries) in [(560, "open a b"), (561, "open")] {
            let mut window = window(true);
            window.validity.set(at(30));
            expire(&mut window, 500);
            window.validity.set(at(9000));
            expire(&mut window, now);
            assert_eq!(taken(window, Coverage::Unknown).0, entries);
        }
    }

    #[test]
    fn a_reconnect_is_a_gap_unless_the_holder_was_still_reading() {
        for (coverage, entries, is_unbroken) in
            [(Coverage::Unknown, "open a b gap open c", false), (Coverage::Overlapped, "open a b open c", true)]
        {
            let mut window = window(true);
            window.disconnected("closed");
            connect(&mut window, 32);
            window.disconnected("closed without a frame");
            connect(&mut window, 35);
            deliver(&mut window, "c", 40);
            assert_eq!(taken(window, coverage), (entries.to_owned(), is_unbroken));
        }
    }

    #[test]
    fn the_entries_of_a_disconnected_reader_end_with_a_gap() {
        let mut window = window(true);
        window.disconnected("closed");
        assert_eq!(taken(window, Coverage::Unknown), ("open a b gap".to_owned(), false));
    }

    #[test]
    fn an_uncommitted_record_is_evicted_only_as_a_last_resort_and_leaves_a_gap() {
        let mut window = window(true);
        let room = window.bytes() / 2;
        assert_eq!((window.evict(room, true), window.evict(room, false)), (0, 1));
        assert_eq!(taken(window, Coverage::Overlapped), ("open b".to_owned(), false));
    }
}
