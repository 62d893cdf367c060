//! Matches the records of one connection with those that other connections have stored.
//!
//! Identical records can rightly repeat, so each stored record is matched at most once. Counting is not enough, however.
//! A stored record that this connection never delivers, for example because it had not subscribed yet, would later be
//! taken for a new record with the same contents. The matcher therefore follows the order of the log. A stored record
//! that the connection has passed can be matched for only a few more seconds.
//!
//! If a connection begins with such a record, it could have begun at any of the copies. The matcher takes the one that
//! arrived at the nearest time, and corrects that choice when a later record contradicts it.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::{BacklogPart, CommitLog, MAX_LAG_MS, RepeatRule, SUBSCRIPTION_MS, Seen, WallTime};

/// How far a connection may skip ahead in the log, even if the times of arrival say that it is not there yet.
const MAX_SKIP_MS: i64 = 1_500;
/// How long a passed record is remembered as one that the connection has missed.
const PASSED_PERIOD_MS: i64 = 10_000;
/// How many of a connection's latest records must agree with the log, for it to have started at another place.
const MAX_COMPARED_RECORDS: u64 = 64;
/// How long a holder's connection may still deliver the records that another has stored.
const MAX_CATCH_UP_MS: i64 = 60_000;

/// What is known about a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sameness {
    /// Another connection has stored it.
    Stored,
    /// No other connection has stored it.
    New,
    /// It has no match, but neither has a record that another connection stored at the same time. The two may be one
    /// record that differs by connection.
    Ambiguous,
    /// It has no match, but the log is incomplete for its time.
    Unlogged,
}

/// How far a connection has got in a log.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Alignment {
    /// The number after the furthest match.
    pub(super) cursor: u64,
    /// The recent numbers below `cursor` that have no match, in ascending order.
    pub(super) passed: VecDeque<u64>,
    /// When the connection opened, if its start is known.
    pub(super) opened: Option<WallTime>,
    /// The number of the connection's first match.
    pub(super) first_match: Option<u64>,
    /// The lowest number that `first_match` could be. It is present while the matches are consecutive.
    pub(super) earliest_start: Option<u64>,
    /// When the connection delivered its furthest match.
    pub(super) matched_at: WallTime,
    /// Whether it has delivered a record that the other connection received after this one had opened.
    pub(super) has_overlapped: bool,
    /// Whether some records are known to have no match on either side, so that a match says little about the next record.
    pub(super) is_disjoint: bool,
}

/// Matches the records of one reader, in their order.
#[derive(Debug)]
pub struct Matcher {
    pub(super) log: CommitLog,
    pub(super) at: Alignment,
    /// Whether identical records are always the same record.
    is_unique: bool,
    /// Identities with their numbers. It is extended only when a record is not the next one in the log.
    index: BTreeSet<(u64, u64)>,
    indexed_until: u64,
    /// The arrival of the latest record without a match, among those that have been [released](Matcher::release).
    released_lack: Option<WallTime>,
}

impl Matcher {
    pub(super) fn new(log: CommitLog, at: Alignment, rule: RepeatRule) -> Matcher {
        let is_unique = rule != RepeatRule::Sequence;
        Matcher { log, at, is_unique, index: BTreeSet::new(), indexed_until: 0, released_lack: None }
    }

    /// Prepares to match the entries `waiting`, of this holder's reader if `is_own`. `at` is the alignment after the
    /// reader's earlier entries, if that is known.
    pub fn of(
        log: &CommitLog,
        waiting: &BacklogPart,
        is_own: bool,
        at: Option<Alignment>,
        rule: RepeatRule,
    ) -> Matcher {
        let (log, cursor) = log.others(waiting, is_own);
        Matcher::new(log, at.unwrap_or(Alignment { cursor, ..Alignment::default() }), rule)
    }

    /// Treats every record without a match as possibly stored, whenever it has arrived.
    pub fn distrust_times(&mut self) {
        self.log.distrust_times();
    }

    /// Returns the number of the connection's furthest match.
    pub fn furthest_match(&self) -> Option<u64> {
        self.at.first_match.and(self.at.cursor.checked_sub(1))
    }

    /// True if the next record that was stored after the one with this number arrived later than `time`.
    pub fn is_next_later(&self, number: u64, time: WallTime) -> bool {
        let pair = self.log.get(number).zip(self.log.get(number + 1));
        pair.is_some_and(|(stored, next)| self.log.is_complete_since(stored.arrived) && next.arrived > time)
    }

    /// True if the connection was past any snapshot at the time `arrived`, and another one's records began only later.
    pub fn was_alone(&self, arrived: WallTime, settle: Duration) -> bool {
        self.at.opened.is_some_and(|opened| {
            let next = || self.log.get(self.log.first_since(opened + SUBSCRIPTION_MS));
            arrived > opened + settle.as_millis() as i64
                && self.log.is_complete_since(opened)
                && next().is_some_and(|stored| stored.arrived > arrived)
        })
    }

    /// Returns the state that lets another matcher continue.
    pub fn alignment(&self) -> &Alignment {
        &self.at
    }

    /// Starts a connection that opened at this time.
    pub fn reconnect(&mut self, opened: WallTime) {
        if self.at.opened != Some(opened) {
            let Alignment { cursor, is_disjoint, .. } = self.at;
            self.at = Alignment { cursor, is_disjoint, opened: Some(opened), ..Alignment::default() };
        }
    }

    /// Classifies the connection's next record.
    pub fn classify(&mut self, seen: Seen) -> Sameness {
        if self.take(seen, true).is_some() {
            Sameness::Stored
        } else if self.log.may_lack(seen.arrived) {
            Sameness::Unlogged
        } else if self.has_unmatched_near(seen.arrived) {
            Sameness::Ambiguous
        } else {
            Sameness::New
        }
    }

    /// Frees the log once a connection that is being read can no longer deliver its records. Returns true if it is empty.
    pub fn release(&mut self, arrived: WallTime) -> bool {
        let numbers = self.log.numbers();
        let Some(last) = self.log.get(numbers.end.wrapping_sub(1)) else { return true };
        let limit = if self.at.cursor >= numbers.end { PASSED_PERIOD_MS } else { MAX_CATCH_UP_MS };
        if arrived > last.arrived.max(self.at.matched_at) + limit {
            self.released_lack = self.lacks_since(0).max();
            self.log.clear();
            self.index.clear();
        }
        self.log.numbers().is_empty()
    }

    /// True if the connection has delivered a record that another connection received while both were open.
    pub fn has_overlapped(&self) -> bool {
        self.at.has_overlapped
    }

    /// Returns the arrivals of the records that another connection has received since `time`, and this one has not.
    pub fn lacks_since(&self, time: WallTime) -> impl Iterator<Item = WallTime> {
        let lacks = self.passed().chain(self.ahead(time)).filter(|stored| stored.is_expected);
        lacks.map(|stored| stored.arrived).chain(self.released_lack).filter(move |arrived| *arrived >= time)
    }

    /// Matches a record, and returns the number of its match. A record that is not `is_due` may still get a match that
    /// is not in the log yet, so it is not matched with a passed one.
    pub(super) fn take(&mut self, seen: Seen, is_due: bool) -> Option<u64> {
        let next = self.skip_to_next(seen.arrived);
        let is_next = next.is_some_and(|next| next.identity == seen.identity);
        let is_start_uncertain = self.at.first_match.is_none() || !is_next && self.at.earliest_start.is_some();
        if is_start_uncertain && next.is_some() && !self.is_unique {
            match self.nearest_place(seen) {
                // A nearer copy may still be committed until the horizon has passed it.
                Some((distance, number)) if is_due || self.log.horizon >= seen.arrived + distance => {
                    return self.move_start(number, seen);
                }
                _ if !is_due => return None,
                _ => self.at.earliest_start = None,
            }
        }
        let ahead = if is_next { Some(self.at.cursor) } else { self.twins(seen, self.at.cursor..u64::MAX).next() };
        // A backlog that continues in the middle of a connection may precede the entire log.
        let is_placed = self.at.first_match.is_some() || self.at.opened.is_some();
        let skip_limit = next.filter(|_| is_placed).map_or(0, |next| next.arrived + MAX_SKIP_MS);
        let limit = if self.is_unique { WallTime::MAX } else { skip_limit.max(seen.arrived + MAX_LAG_MS) };
        if let Some((number, stored)) = ahead.and_then(|number| Some((number, self.log.get(number)?)))
            && stored.arrived <= limit
        {
            self.advance(number, stored, seen);
            return Some(number);
        }
        if !self.is_unique && (!is_due || seen.arrived > self.at.matched_at + MAX_LAG_MS) {
            return None;
        }
        let furthest = self.log.get(self.at.cursor.wrapping_sub(1)).map_or(0, |stored| stored.arrived);
        // The connection has probably never been sent the records before its first match.
        let before_start = self.log.first_since(furthest - MAX_SKIP_MS).min(self.at.first_match.unwrap_or(0));
        let recent = self.log.first_since(furthest - MAX_LAG_MS).max(before_start);
        let from = if self.is_unique { 0 } else { recent.min(self.at.cursor) };
        let earlier = Vec::from_iter(self.twins(seen, from..self.at.cursor).rev().take(64));
        let passed = earlier.iter().find_map(|number| self.at.passed.binary_search(number).ok());
        passed.and_then(|index| self.at.passed.remove(index)).or(earlier.first().copied().filter(|_| self.is_unique))
    }

    /// True if the record with this number has no match.
    pub(super) fn is_unmatched(&self, number: u64) -> bool {
        number >= self.at.cursor || self.at.passed.binary_search(&number).is_ok()
    }

    /// Forgets the records that arrived before `time`.
    pub(super) fn prune(&mut self, time: WallTime) {
        self.log.prune(time, u64::MAX);
        let numbers = self.log.numbers();
        if self.index.len() as u64 > 2 * (numbers.end - numbers.start) {
            (self.index, self.indexed_until) = (BTreeSet::new(), 0);
        }
    }

    /// Moves the cursor to the next record that the connection could deliver at the time `arrived`, and returns it.
    fn skip_to_next(&mut self, arrived: WallTime) -> Option<Seen> {
        let numbers = self.log.numbers();
        // A record from before the subscription arrives at once, or never.
        let earliest = |opened: WallTime| (arrived - MAX_LAG_MS).clamp(opened - MAX_LAG_MS, opened + SUBSCRIPTION_MS);
        let start = self.at.opened.filter(|_| self.at.first_match.is_none()).map_or(0, earliest);
        self.at.cursor = self.at.cursor.max(numbers.start);
        while self.at.cursor < numbers.end {
            match self.log.get(self.at.cursor) {
                Some(next) if next.arrived >= start => return Some(next),
                _ => self.at.cursor += 1,
            }
        }
        None
    }

    /// Returns the place at which the log has the connection's consecutive matches and then `seen`, with its distance in
    /// time. The number is that of `seen`.
    fn nearest_place(&mut self, seen: Seen) -> Option<(i64, u64)> {
        let Alignment { cursor, opened, first_match, earliest_start, .. } = self.at;
        let matched = first_match.map_or(Some(0), |first| Some(cursor - first).filter(|matched| *matched > 0))?;
        let twins = Vec::from_iter(self.twins(seen, earliest_start.unwrap_or(cursor) + matched..u64::MAX));
        let identity = |number: u64| self.log.get(number).map(|stored| stored.identity);
        let place = |number: u64| {
            let arrived = self.log.get(number)?.arrived;
            let mut earlier = 1..=matched.min(MAX_COMPARED_RECORDS);
            let fits = arrived <= seen.arrived + MAX_LAG_MS
                && earlier.all(|back| identity(number - back) == identity(cursor - back));
            // A backlog that continues in the middle of a connection may have been read much too late.
            fits.then_some((opened.map_or(0, |_| (arrived - seen.arrived).abs()), number))
        };
        twins.into_iter().filter_map(place).min()
    }

    /// Matches `seen` with the record `number`, and the connection's earlier records with those right before it.
    fn move_start(&mut self, number: u64, seen: Seen) -> Option<u64> {
        let Matcher { log, at, .. } = self;
        let start = number - at.first_match.map_or(0, |first| at.cursor - first);
        let earliest = *at.earliest_start.get_or_insert(at.cursor);
        // The first record may have overtaken others, but not its own copies.
        let first = log.get(start).map(|stored| stored.identity);
        let may_follow = |number: &u64| log.get(*number).is_some_and(|stored| Some(stored.identity) != first);
        at.passed = (earliest.max(log.numbers().start)..start).filter(may_follow).collect();
        (at.first_match, at.cursor) = (Some(start), number);
        let stored = log.get(number)?;
        self.advance(number, stored, seen);
        Some(number)
    }

    /// Returns those of `numbers` whose records have the identity of `seen`.
    fn twins(&mut self, seen: Seen, numbers: std::ops::Range<u64>) -> impl DoubleEndedIterator<Item = u64> {
        let (log, known) = (&self.log, self.log.numbers());
        let new = self.indexed_until.max(known.start)..known.end;
        self.index.extend(new.filter_map(|number| Some((log.get(number)?.identity, number))));
        self.indexed_until = known.end;
        let found = self.index.range((seen.identity, numbers.start)..(seen.identity, numbers.end));
        found.map(|(_, number)| *number).filter(move |number| *number >= known.start)
    }

    fn advance(&mut self, number: u64, stored: Seen, seen: Seen) {
        let Matcher { log, at, .. } = self;
        at.passed.extend((at.cursor..number).filter(|passed| log.get(*passed).is_some()));
        let is_old = |number: &u64| log.get(*number).is_none_or(|it| it.arrived < stored.arrived - PASSED_PERIOD_MS);
        while at.passed.front().is_some_and(is_old) {
            at.passed.pop_front();
        }
        at.first_match.get_or_insert(number);
        at.has_overlapped |= stored.is_expected && at.opened.is_some_and(|opened| stored.arrived >= opened);
        (at.cursor, at.matched_at) = (number + 1, seen.arrived);
    }

    /// Returns the records that the connection has passed since its first match, newest first.
    fn passed(&self) -> impl Iterator<Item = Seen> {
        let numbers = self.at.passed.iter().rev().take_while(|number| Some(**number) > self.at.first_match);
        numbers.filter_map(|number| self.log.get(*number))
    }

    /// Returns the records after the cursor, from about the first that arrived at `time`.
    fn ahead(&self, time: WallTime) -> impl Iterator<Item = Seen> {
        (self.at.cursor.max(self.log.first_since(time))..self.log.numbers().end).filter_map(|it| self.log.get(it))
    }

    fn has_unmatched_near(&self, arrived: WallTime) -> bool {
        let Alignment { opened, first_match, is_disjoint, .. } = self.at;
        // A frozen node reads its records long after the other connection has delivered them.
        if first_match.is_none() && opened.is_none() {
            return self.ahead(0).find(|stored| stored.is_expected).is_some_and(|stored| stored.arrived <= arrived);
        }
        let near = (arrived - MAX_LAG_MS).max(opened.unwrap_or(0))..=arrived + MAX_LAG_MS;
        let passed = self.passed().take_while(|stored| stored.arrived >= *near.start());
        // A connection that matches is about to deliver the records after the cursor.
        let is_unaligned = first_match.is_none() || is_disjoint;
        let ahead = self.ahead(*near.start()).take_while(|stored| is_unaligned && stored.arrived <= *near.end());
        passed.chain(ahead).any(|stored| stored.is_expected && near.contains(&stored.arrived))
    }
}
