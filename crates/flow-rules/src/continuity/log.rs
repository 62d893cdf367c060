//! The identities of the records that a flow has committed recently. A holder keeps this log, and sends it to the flow's
//! second connection.

use std::{collections::VecDeque, ops::Range};

use serde::{Deserialize, Serialize};
use tenure_document::token::Token;

use super::{MAX_LAG_MS, WallTime};

/// Maximum number of records in a log. Each takes 32 bytes.
pub const MAX_LOG_RECORDS: usize = 1024 * 1024;

/// A record that a connection has delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Seen {
    /// A hash that is the same on every connection.
    pub identity: u64,
    /// When the record arrived.
    pub arrived: WallTime,
    /// False for a record that another connection need not deliver, such as a heartbeat without a key.
    pub is_expected: bool,
}

/// What two documents must have in common for their connections to be compared. Both values are checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ComparisonBasis {
    /// The codec and the columns.
    pub rows: u64,
    /// The source and its parameters. The connections should deliver the same records only if this is the same.
    pub subscription: u64,
}

impl ComparisonBasis {
    /// False if an edit has changed the identities of a connection's own records. An edit of the source may need another
    /// codec to store the same values, so its new connection is always compared.
    pub(super) fn is_comparable(self, other: ComparisonBasis) -> bool {
        self.rows == other.rows || self.subscription != other.subscription
    }
}

/// The records of one write.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LoggedBatch {
    /// The batch's sequence number in the sink.
    pub seq: u64,
    /// The part of a backlog from which the records come.
    pub origin: BacklogPart,
    /// The records, without those that the log already has.
    pub records: Vec<Seen>,
}

/// Consecutive entries of one reader.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct BacklogPart {
    /// The token under which the reader was started or adopted.
    pub reader: Token,
    /// The offsets of the entries.
    pub bytes: Range<u64>,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
struct Entry {
    identity: u64,
    arrived: WallTime,
    seq: u64,
    kind: EntryKind,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
enum EntryKind {
    Expected,
    Optional,
    /// The record was stored after much newer ones.
    Late,
    /// The record must not be matched. It keeps its place, so that the numbers of the others do not change.
    Void,
}

/// Committed records in the order of their commits. Each has a number, which is the same in every copy of the log.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct CommitLog {
    pub(super) basis: ComparisonBasis,
    /// The number of the first of `entries`.
    first: u64,
    entries: VecDeque<Entry>,
    /// The origins of the entries, each with the number of its first entry.
    parts: VecDeque<(u64, BacklogPart)>,
    /// The sequence number of the sink's last batch.
    seq: u64,
    /// The write whose result is not known yet.
    submitted: Option<LoggedBatch>,
    /// The log may lack the records that arrived before this time.
    complete_since: WallTime,
    /// It may also lack the records that arrived during this time.
    hole: Option<Range<WallTime>>,
    /// The latest holder whose commits the log may lack.
    unlogged_holder: Option<Token>,
    /// The holder has committed everything that it received before this time. It does not advance while the holder has
    /// no connection.
    pub(super) horizon: WallTime,
    /// The latest arrival of an expected record.
    pub(super) newest: WallTime,
}

impl CommitLog {
    /// Returns the numbers of the records.
    pub fn numbers(&self) -> Range<u64> {
        self.first..self.first + self.entries.len() as u64
    }

    /// Returns the record with this number, if it may be matched.
    pub(super) fn get(&self, number: u64) -> Option<Seen> {
        let Entry { identity, arrived, kind, .. } = *self.entries.get(number.checked_sub(self.first)? as usize)?;
        (kind != EntryKind::Void).then_some(Seen { identity, arrived, is_expected: kind == EntryKind::Expected })
    }

    /// True if a record that arrived at this time may be stored although the log lacks it.
    pub(super) fn may_lack(&self, arrived: WallTime) -> bool {
        arrived < self.complete_since || self.hole.as_ref().is_some_and(|hole| hole.contains(&arrived))
    }

    pub(super) fn is_complete_since(&self, time: WallTime) -> bool {
        time >= self.complete_since && self.hole.as_ref().is_none_or(|hole| hole.end <= time)
    }

    /// Assumes that the log may lack the records of any time.
    pub(super) fn distrust_times(&mut self) {
        self.complete_since = WallTime::MAX;
    }

    /// Applies a claim that has found the batch `seq` in the sink. The sink was last written at `last_write`, and
    /// last claimed by `rival`.
    pub fn claimed(&mut self, basis: ComparisonBasis, seq: u64, last_write: WallTime, rival: Option<Token>) {
        self.submitted.take_if(|batch| batch.seq > seq);
        self.committed();
        let unknown_until = if seq == 0 { 0 } else { last_write + MAX_LAG_MS };
        if self.basis == ComparisonBasis::default() || !basis.is_comparable(self.basis) {
            *self = CommitLog { first: self.numbers().end, complete_since: unknown_until, ..CommitLog::default() };
        } else if seq > self.seq {
            let earlier = self.hole.replace(self.horizon - MAX_LAG_MS..unknown_until);
            self.complete_since = self.complete_since.max(earlier.map_or(0, |hole| hole.end));
        }
        if seq > self.seq {
            self.unlogged_holder = self.unlogged_holder.max(rival);
        }
        // The sink has lost these commits.
        self.entries.iter_mut().rev().take_while(|entry| entry.seq > seq).for_each(|it| it.kind = EntryKind::Void);
        (self.basis, self.seq) = (basis, seq);
    }

    /// Notes a write that is about to start.
    pub fn submit(&mut self, batch: LoggedBatch) {
        self.submitted = Some(batch);
    }

    /// Adds the records of the submitted write.
    pub fn committed(&mut self) {
        let Some(LoggedBatch { seq, origin, records }) = self.submitted.take() else { return };
        let number = self.numbers().end;
        match self.parts.back_mut() {
            Some((_, last)) if (last.reader, last.bytes.end) == (origin.reader, origin.bytes.start) => {
                last.bytes.end = origin.bytes.end;
            }
            _ => self.parts.push_back((number, origin)),
        }
        for Seen { identity, arrived, is_expected } in records {
            let kind = match is_expected {
                _ if arrived < self.newest - MAX_LAG_MS => EntryKind::Late,
                true => EntryKind::Expected,
                false => EntryKind::Optional,
            };
            self.newest = self.newest.max(if is_expected { arrived } else { 0 });
            self.entries.push_back(Entry { identity, arrived, seq, kind });
        }
        self.seq = seq;
    }

    /// Notes that everything which arrived before `horizon` is committed. The wall clock may have been set back.
    pub fn set_horizon(&mut self, horizon: WallTime, now: WallTime) {
        (self.horizon, self.newest) = (horizon, self.newest.min(now));
    }

    /// Forgets the records that arrived before `time` and precede the number `needed`, and those beyond the size limit.
    /// The newest record stays, so that a quiet feed still has one to match.
    pub fn prune(&mut self, time: WallTime, needed: u64) {
        while let Some(oldest) = self.entries.front().filter(|_| self.entries.len() > 1)
            && (oldest.arrived < time && self.first < needed || self.entries.len() > MAX_LOG_RECORDS)
        {
            self.complete_since = self.complete_since.max(oldest.arrived + MAX_LAG_MS);
            self.entries.pop_front();
            self.first += 1;
        }
        self.note_omitted_parts();
        while self.parts.get(1).is_some_and(|(first, _)| *first <= self.first) {
            self.parts.pop_front();
        }
        if self.entries.capacity() > 4 * self.entries.len().max(16) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// Notes whose records precede the first one. Their times cannot show which backlogs they concern, because those
    /// have the times of another node's clock.
    pub(super) fn note_omitted_parts(&mut self) {
        let omitted = self.parts.iter().take_while(|(first, _)| *first < self.first);
        self.unlogged_holder = self.unlogged_holder.max(omitted.map(|(_, part)| part.reader).max());
    }

    /// Returns a copy that starts at the number `from`.
    pub fn tail(&self, from: u64) -> CommitLog {
        let omitted = (from.saturating_sub(self.first) as usize).min(self.entries.len());
        let last_omitted = omitted.checked_sub(1).map_or(0, |last| self.entries[last].arrived + MAX_LAG_MS);
        let first = self.first + omitted as u64;
        let first_part = self.parts.partition_point(|(number, _)| *number < first).saturating_sub(1);
        CommitLog {
            first,
            entries: self.entries.range(omitted..).copied().collect(),
            parts: self.parts.range(first_part..).cloned().collect(),
            submitted: self.submitted.clone(),
            complete_since: self.complete_since.max(last_omitted),
            hole: self.hole.clone(),
            ..*self
        }
    }

    /// True if `tail` is a later state of this log, and no records lie between the two.
    pub(super) fn is_continued_by(&self, tail: &CommitLog) -> bool {
        tail.basis.rows == self.basis.rows && tail.first <= self.numbers().end
    }

    /// Adds a tail that [continues](CommitLog::is_continued_by) the log.
    pub(super) fn extend(&mut self, tail: CommitLog) {
        let known = (self.numbers().end - tail.first) as usize;
        let first_part = tail.parts.front().map_or(u64::MAX, |(number, _)| *number);
        let (mut entries, mut parts) = (std::mem::take(&mut self.entries), std::mem::take(&mut self.parts));
        entries.extend(tail.entries.iter().skip(known));
        parts.truncate(parts.partition_point(|(number, _)| *number < first_part));
        parts.extend(tail.parts.iter().cloned());
        let earlier_hole = self.hole.as_ref().filter(|hole| tail.hole.as_ref().is_some_and(|it| it.start > hole.end));
        let complete_since = self.complete_since.max(earlier_hole.map_or(0, |hole| hole.end));
        let unlogged_holder = self.unlogged_holder.max(tail.unlogged_holder);
        *self = CommitLog { first: self.first, entries, parts, complete_since, unlogged_holder, ..tail };
    }

    /// Converts the times to a clock that is `by` milliseconds ahead.
    pub(super) fn shift(&mut self, by: i64) {
        let shift = |time: &mut WallTime| *time = if *time == 0 { 0 } else { time.saturating_add(by) };
        self.entries.iter_mut().for_each(|entry| shift(&mut entry.arrived));
        self.submitted.iter_mut().flat_map(|batch| &mut batch.records).for_each(|seen| shift(&mut seen.arrived));
        self.hole.iter_mut().flat_map(|hole| [&mut hole.start, &mut hole.end]).for_each(shift);
        [&mut self.complete_since, &mut self.horizon, &mut self.newest].into_iter().for_each(shift);
    }

    /// Returns the records that the entries `waiting` may repeat, and the number after the reader's own earlier records.
    /// Late records precede everything that the holder's own reader has yet to deliver.
    pub(super) fn others(&self, waiting: &BacklogPart, is_own: bool) -> (CommitLog, u64) {
        let (mut log, mut after_own) = (CommitLog { submitted: None, ..self.clone() }, 0);
        // A frozen node reads records long after its successor has stored them, so their times prove nothing.
        if self.unlogged_holder.is_some_and(|holder| holder > waiting.reader && !holder.same_owner(waiting.reader)) {
            log.distrust_times();
        }
        let ends = self.parts.iter().skip(1).map(|(number, _)| *number).chain([self.numbers().end]);
        for ((start, BacklogPart { reader, bytes }), end) in self.parts.iter().zip(ends) {
            // The same entries can arrive twice, by way of different nodes.
            let is_copy = bytes.start < waiting.bytes.end && waiting.bytes.start < bytes.end;
            if *reader == waiting.reader && !is_copy {
                let range = start.saturating_sub(self.first) as usize..end.saturating_sub(self.first) as usize;
                log.entries.range_mut(range).for_each(|entry| entry.kind = EntryKind::Void);
                after_own = if bytes.end <= waiting.bytes.start { end } else { after_own };
            }
        }
        log.entries
            .iter_mut()
            .filter(|it| is_own && it.kind == EntryKind::Late)
            .for_each(|it| it.kind = EntryKind::Void);
        while log.entries.back().is_some_and(|entry| entry.kind == EntryKind::Void) {
            log.entries.pop_back();
        }
        (log, after_own)
    }

    /// Frees the records, without assuming that the log lacks them.
    pub(super) fn clear(&mut self) {
        (self.first, self.entries) = (self.numbers().end, VecDeque::new());
    }

    /// Returns the number of about the first record that arrived at `time` or later.
    pub(super) fn first_since(&self, time: WallTime) -> u64 {
        self.first + self.entries.partition_point(|entry| entry.arrived < time) as u64
    }
}
