//! What a holder has committed for one flow, and what it must do if the sink has less. This module is pure.

use std::{collections::VecDeque, time::Duration};

use tenure_codec::record::{Batch, KeptBatch, Position, PositionTag};
use tenure_document::moment::Moment;
use tenure_flow_rules::gap::LostCommits;

/// How long a copy of a batch is kept. Only a later commit or a check of the sink removes it, so it outlasts an outage.
pub(super) const COPY_PERIOD: Duration = Duration::from_secs(30);
/// How long the number of a batch's records is kept, in the same way.
const COUNT_PERIOD: Duration = Duration::from_secs(180);

/// The latest commits of one flow. Without copies, it has only the number of the last one.
#[derive(Default)]
pub(super) struct CommitLog {
    /// The sequence number of the last batch that the sink has confirmed.
    seq: u64,
    /// One entry for each of the latest batches, up to `seq`.
    counts: VecDeque<CommitCount>,
    /// Copies of the latest of those batches.
    copies: VecDeque<KeptBatch>,
    /// The memory that `copies` uses.
    bytes: usize,
    /// The last position of the batches before `copies`.
    position: Option<Position>,
    /// The tag of the last of those batches.
    tag: PositionTag,
    /// The batch after `seq`, while it may or may not be stored.
    unconfirmed: Option<Submitted>,
}

/// A slow feed has one of these for each record, so it is small.
#[derive(Clone, Copy)]
struct CommitCount {
    /// The number of stored and rejected records, or `u32::MAX` if it is unknown.
    records: u32,
    /// When the batch was submitted, in seconds on the node's clock.
    second: u32,
}

struct Submitted {
    at: Moment,
    /// The batch, or only its position if there was no room for it.
    copy: KeptBatch,
    is_complete: bool,
    /// See [`Batch::is_beside_feed`]. If such a batch is lost, its records are still rejected, or are fetched again.
    is_replay: bool,
}

impl CommitCount {
    fn new(records: Option<u64>, at: Moment) -> CommitCount {
        let records = records.and_then(|records| records.try_into().ok()).unwrap_or(u32::MAX);
        CommitCount { records, second: (at.0 / 1_000) as u32 }
    }

    fn records(self) -> Option<u64> {
        (self.records != u32::MAX).then_some(self.records.into())
    }

    /// Returns a time that is not earlier than the batch's submission.
    fn at(self) -> Moment {
        Moment((u64::from(self.second) + 1) * 1_000)
    }
}

impl CommitLog {
    pub(super) fn seq(&self) -> u64 {
        self.seq
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Notes that the batch `seq` is about to be written. It is copied if it needs at most `room` bytes.
    pub(super) fn submit(&mut self, seq: u64, batch: &mut Batch, room: usize, now: Moment) {
        if seq != self.seq + 1 {
            self.restart_at(seq - 1);
        }
        let (is_replay, fits) = (batch.is_beside_feed(), batch.weight() <= room);
        let copy = if fits && !is_replay {
            KeptBatch::of(batch)
        } else {
            KeptBatch::of_position(batch.position.clone(), batch.tag)
        };
        let is_complete = fits || is_replay;
        self.unconfirmed = Some(Submitted { at: now, copy, is_complete, is_replay });
    }

    /// Notes that the sink has stored the batch `seq`, which had this many `records` if that is known. The copies may
    /// then use `room` bytes.
    pub(super) fn confirm(&mut self, seq: u64, records: Option<u64>, room: usize) {
        let Some(Submitted { at, copy, is_complete, is_replay }) = self.unconfirmed.take() else {
            return self.restart_at(seq);
        };
        self.seq = seq;
        self.counts.push_back(CommitCount::new(if is_replay { Some(0) } else { records }, at));
        self.bytes += copy.size();
        self.copies.push_back(copy);
        self.trim(at, if is_complete { room } else { 0 });
    }

    /// Removes the entries that are too old at `now`, and the oldest copies beyond `room` bytes.
    pub(super) fn trim(&mut self, now: Moment, room: usize) {
        while let Some(count) = self.counts.get(self.counts.len() - self.copies.len())
            && (self.bytes > room || now.since(count.at()) >= COPY_PERIOD)
            && let Some(copy) = self.copies.pop_front()
        {
            self.bytes -= copy.size();
            let (position, tag) = copy.position();
            position.into_iter().for_each(|position| self.position.get_or_insert_default().set(position));
            self.tag = tag;
        }
        while self.counts.front().is_some_and(|count| now.since(count.at()) >= COUNT_PERIOD) {
            self.counts.pop_front();
        }
        if self.copies.len() < self.copies.capacity() / 4 {
            self.copies.shrink_to_fit();
            self.counts.shrink_to_fit();
        }
    }

    /// Removes the copies and the positions, because they do not fit the flow's new document. The counts remain.
    pub(super) fn forget_contents(&mut self) {
        (self.copies, self.bytes, self.position) = (VecDeque::new(), 0, None);
        if let Some(submitted) = &mut self.unconfirmed {
            (submitted.copy, submitted.is_complete) = (KeptBatch::of(&mut Batch::default()), false);
        }
    }

    /// Compares the log with a claim that has found the batch `found`. Returns the records that the sink has lost and
    /// that have no copy. [`CommitLog::copy_after`] then returns the batches to write again.
    pub(super) fn compare(&mut self, found: u64, now: Moment) -> Option<LostCommits> {
        if found == self.seq + 1 {
            // The number of rows that the table has skipped is not known.
            self.confirm(found, None, usize::MAX);
        }
        self.unconfirmed = None;
        if found > self.seq {
            self.restart_at(found);
        }
        let lost = self.seq - found;
        let copied = self.copies.len().min(lost.try_into().unwrap_or(usize::MAX));
        // These batches are about to be committed again, and could be lost again.
        let second = CommitCount::new(None, now).second;
        self.counts.iter_mut().rev().take(copied).for_each(|count| count.second = second);
        self.remove_uncopied(lost - copied as u64, now)
    }

    /// Removes the last `batches` before the copies, so that the copies follow the sink's last batch.
    fn remove_uncopied(&mut self, batches: u64, now: Moment) -> Option<LostCommits> {
        let end = self.counts.len() - self.copies.len();
        let start = end.saturating_sub(batches.try_into().unwrap_or(usize::MAX));
        let removed = Vec::from_iter(self.counts.drain(start..end));
        let records = removed.iter().map(|count| count.records()).sum::<Option<u64>>();
        let records = records.filter(|_| removed.len() as u64 == batches);
        self.seq -= batches;
        // Without their position, the jump to the next record would be counted as a second loss.
        if let Some(position) = self.position.take_if(|_| batches > 0) {
            let copy = KeptBatch::of_position(Some(position), self.tag);
            self.counts.insert(start, CommitCount::new(Some(0), now));
            self.bytes += copy.size();
            self.copies.push_front(copy);
            self.seq += 1;
        }
        let until = removed.last().map_or(now, |count| count.at().min(now));
        (records != Some(0)).then_some(LostCommits { records, until })
    }

    /// Returns the batch that follows the sink's batch `seq`, unless the sink has all of them.
    pub(super) fn copy_after(&self, seq: u64) -> Option<Batch> {
        let behind = usize::try_from(self.seq.checked_sub(seq)?).ok()?;
        self.copies.get(self.copies.len().checked_sub(behind)?).map(KeptBatch::to_batch)
    }

    pub(super) fn restart_at(&mut self, seq: u64) {
        *self = CommitLog { seq, ..CommitLog::default() };
    }
}

#[cfg(test)]
mod tests {
    use tenure_codec::record::{Cell, RejectedId};

    use super::*;

    const ROOM: usize = 1 << 20;

    fn second(n: u64) -> Moment {
        Moment(n * 1_000)
    }

    /// Returns a batch with two rows, and the position `n`.
    fn batch(n: u64) -> Batch {
        let rows = [[Cell::Null], [Cell::Null]].into_iter().collect();
        Batch { rows, position: Some(Position(n.to_string().into())), ..Batch::default() }
    }

    /// Returns a log with one batch for each second.
    fn log(batches: u64, room: usize) -> CommitLog {
        let mut log = CommitLog::default();
        for seq in 1..=batches {
            log.submit(seq, &mut batch(seq), room, second(seq));
            log.confirm(seq, Some(2), room);
        }
        log
    }

    /// Returns the position and the number of rows of each batch that follows the batch `found`.
    fn repair(log: &CommitLog, found: u64) -> Vec<(u64, usize)> {
        let summary = |copy: Batch| (copy.position.as_ref().map_or(0, |it| it.0.parse().unwrap()), copy.rows.len());
        (found..).map_while(|seq| log.copy_after(seq)).map(summary).collect()
    }

    #[test]
    fn recent_commits_are_written_again_however_long_the_outage_was() {
        let mut log = log(100, ROOM);
        assert_eq!(log.compare(97, second(5_000)), None);
        assert_eq!(repair(&log, 97), [(98, 2), (99, 2), (100, 2)]);
        // The repair is interrupted, and continues after the next claim.
        assert_eq!(log.compare(98, second(5_010)), None);
        assert_eq!(repair(&log, 98), [(99, 2), (100, 2)]);
    }

    #[test]
    fn commits_without_a_copy_are_counted_once_and_leave_their_position() {
        let mut log = log(200, ROOM);
        assert_eq!(log.compare(80, second(210)), Some(LostCommits { records: Some(178), until: second(170) }));
        let expected = Vec::from_iter([(169, 0)].into_iter().chain((170..=200).map(|n| (n, 2))));
        assert_eq!(repair(&log, 80), expected);
        assert_eq!(log.compare(80, second(220)), None);
        assert_eq!(repair(&log, 80), expected);
    }

    #[test]
    fn a_loss_that_is_older_than_the_counts_has_no_number() {
        assert_eq!(log(1_000, ROOM).compare(500, second(1_001)).map(|lost| lost.records), Some(None));
    }

    #[test]
    fn the_copies_never_exceed_their_room() {
        let room = 3 * KeptBatch::of(&mut batch(10)).size();
        let mut log = log(10, room);
        assert_eq!(log.copies.len(), 3);
        log.submit(11, &mut batch(11), 10, second(11));
        log.confirm(11, Some(2), room);
        assert_eq!((log.bytes(), log.compare(9, second(12)).and_then(|lost| lost.records)), (0, Some(4)));
        assert_eq!(repair(&log, 9), [(11, 0)]);
    }

    #[test]
    fn an_unconfirmed_batch_is_kept_only_if_a_claim_finds_it() {
        for (found, expected) in [(5, vec![(5, 2)]), (6, vec![(5, 2), (6, 2)])] {
            let mut log = log(5, ROOM);
            log.submit(6, &mut batch(6), ROOM, second(6));
            assert_eq!([log.compare(found, second(7)), log.compare(4, second(8))], [None, None]);
            assert_eq!(repair(&log, 4), expected);
        }
    }

    #[test]
    fn nothing_is_written_again_if_the_sink_has_the_last_batch_or_a_later_one() {
        for found in [5, 9] {
            let mut log = log(5, ROOM);
            assert_eq!((log.compare(found, second(6)), repair(&log, found)), (None, vec![]));
        }
    }

    #[test]
    fn a_lost_replay_is_neither_repeated_nor_counted() {
        let mut log = log(5, ROOM);
        let mut replay = Batch { replayed: [RejectedId("1".into())].into(), position: None, ..batch(6) };
        log.submit(6, &mut replay, ROOM, second(6));
        log.confirm(6, Some(2), ROOM);
        assert_eq!((log.compare(5, second(7)), repair(&log, 5)), (None, vec![(0, 0)]));
        log.forget_contents();
        assert_eq!(log.compare(4, second(8)).and_then(|lost| lost.records), Some(2));
        assert_eq!(repair(&log, 4), []);
    }
}
