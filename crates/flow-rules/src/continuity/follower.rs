//! Compares a second connection with the records that the flow's holder has committed.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_document::{flow::Document, moment::Moment, token::Token};

use super::{
    Alignment, CommitLog, ComparisonBasis, LOG_PERIOD_MS, MAX_LAG_MS, MAX_LOG_RECORDS, Matcher, RepeatRule,
    SUBSCRIPTION_MS, Seen, SettledClock, WallTime, settle,
};

/// Records that arrive this soon after a connection opens may be a greeting or a snapshot.
const GREETING_MS: i64 = 1_000;
/// A connection counts as silent once the other has had records for this long after its last one.
const SILENCE_MS: i64 = 1_500;
/// A comparison is out of date if the holder's commits are further behind than this.
const MAX_HORIZON_AGE_MS: i64 = 6_000;
/// Maximum time that a connection gets to deliver everything, after earlier ones have been replaced.
const MAX_GRACE_MS: i64 = 15 * 60 * 1_000;
/// The connections hardly ever match if each has at least this many unmatched records, and this many for each match.
const MIN_DISJOINT_RECORDS: u64 = 3;
/// Maximum number of the holder's missed records that a late commit can still clear.
const MAX_RECHECKED_RECORDS: usize = 4_096;

/// How a second connection compares with the holder's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Comparison {
    /// Nothing recent is known, for example because the holder cannot commit.
    #[default]
    Unknown,
    /// The second connection has delivered no record yet, although the holder's has.
    Waiting,
    /// It has not yet delivered everything for `continuity.settle`.
    Settling,
    /// It has delivered everything for `continuity.settle`.
    Complete,
    /// It has missed records, and is being replaced.
    Behind,
    /// The holder's connection has missed records, and the second is the better one.
    Ahead,
    /// Each connection has missed records that the other has delivered.
    Mixed,
    /// The connections hardly ever match. The upstream splits its records, or the records differ by connection.
    Disjoint,
    /// The holder cannot send its commits to the second node.
    Unreachable,
}

/// The result of a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Compared {
    /// How the connections compare.
    pub state: Comparison,
    /// Whether the second connection has had a match, and has no record that the holder has missed.
    pub is_mirrored: bool,
}

/// What a holder sends to a second connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Announcement {
    /// The holder's token.
    pub holder: Token,
    /// The time on the holder's boot-time clock, which orders its announcements.
    pub order: Moment,
    /// The time on the holder's wall clock.
    pub sent: WallTime,
    /// True if `log` has the recent history, and false if it continues the previous announcement.
    pub is_start: bool,
    /// The holder's latest commits.
    pub log: CommitLog,
}

/// What a second connection leaves to the writer when it is adopted.
pub struct Handover {
    /// The previous holder's log, if that holder has sent one.
    pub log: Option<CommitLog>,
    /// The alignment before the first record that the second connection has kept.
    pub alignment: Alignment,
    /// Whether the connection was already subscribed while the holder was reading.
    pub has_overlapped: bool,
    /// Whether the holder was already missing records when the connection opened, so that earlier ones may be lost.
    pub is_too_late: bool,
    /// The connection must have delivered the holder's records from this time on, to count as complete.
    pub complete_from: WallTime,
}

enum Delivered {
    Opened(WallTime),
    Record(Seen),
}

/// What is known about the open connection.
#[derive(Default)]
struct Progress {
    opened: WallTime,
    /// The arrival of its latest record after the greeting, and of its latest match.
    last_record: Option<WallTime>,
    last_match: Option<WallTime>,
    /// The arrival of the holder's latest record that this connection lacks.
    last_lack: Option<WallTime>,
    /// The numbers of matches, of records that the holder has missed and of records that this connection lacks. They
    /// leave out the connection's start, and the time before it was last complete.
    tally: [u64; 3],
}

/// The state of one second connection. It numbers the records that it receives from 0.
pub struct Follower {
    basis: ComparisonBasis,
    rule: RepeatRule,
    settle: i64,
    is_standby: bool,
    matcher: Matcher,
    /// The sender and the order of the latest announcement, and the difference between the wall clocks at that time.
    latest: Option<(Token, Moment, i64)>,
    clock: SettledClock,
    /// What has not been compared yet.
    pending: VecDeque<Delivered>,
    /// The numbers of records that have been received and compared.
    received: u64,
    compared: u64,
    /// The records that are still kept and have a match, with the number of that match.
    matches: VecDeque<(u64, u64)>,
    /// The records that the holder has missed.
    missed: VecDeque<(u64, Seen)>,
    /// The records before this one include some that must not be stored, such as a snapshot.
    unwanted_before: u64,
    /// The records up to this time cannot be compared, because an edit has changed how they are identified.
    incomparable_until: WallTime,
    /// The holder's records up to this time may come from another subscription.
    differs_until: WallTime,
    /// The next record of the log to check for a match.
    checked: u64,
    connection: Option<Progress>,
    /// The number of connections in a row that have been replaced.
    replacements: u32,
}

impl Follower {
    /// Creates the state of a reader that has no connection yet.
    pub fn new(flow: &Document) -> Follower {
        let rule = RepeatRule::of(flow);
        Follower {
            basis: ComparisonBasis::of(flow),
            rule,
            settle: settle(flow).as_millis() as i64,
            is_standby: flow.is_standby_mode(),
            matcher: Matcher::new(CommitLog::default(), Alignment::default(), rule),
            latest: None,
            clock: SettledClock::default(),
            pending: VecDeque::new(),
            received: 0,
            compared: 0,
            matches: VecDeque::new(),
            missed: VecDeque::new(),
            unwanted_before: 0,
            incomparable_until: 0,
            differs_until: 0,
            checked: 0,
            connection: None,
            replacements: 0,
        }
    }

    /// Applies an edit that keeps the connection.
    pub fn use_document(&mut self, flow: &Document) {
        let Follower { basis, rule, settle, is_standby, .. } = Follower::new(flow);
        if let Some(Delivered::Record(last)) = self.pending.back().filter(|_| basis.rows != self.basis.rows) {
            self.incomparable_until = last.arrived + MAX_LAG_MS;
        }
        (self.basis, self.rule, self.settle, self.is_standby) = (basis, rule, settle, is_standby);
    }

    /// Notes that a connection has opened.
    pub fn opened(&mut self, opened: WallTime) {
        self.pending.push_back(Delivered::Opened(opened));
        self.connection = Some(Progress { opened, ..Progress::default() });
    }

    /// Notes that the connection has ended.
    pub fn closed(&mut self) {
        self.connection = None;
    }

    /// Adds the connection's next records, and returns the number of all records so far.
    pub fn receive(&mut self, records: impl IntoIterator<Item = Seen>) -> u64 {
        for seen in records {
            if let Some(it) = self.connection.as_mut().filter(|it| seen.arrived >= it.opened + GREETING_MS) {
                it.last_record = seen.is_expected.then_some(seen.arrived).or(it.last_record);
            }
            self.pending.push_back(Delivered::Record(seen));
            self.received += 1;
        }
        self.received
    }

    /// True if the connection has delivered a record after its greeting.
    pub fn has_records(&self) -> bool {
        self.connection.as_ref().is_some_and(|it| it.last_record.is_some())
    }

    /// Returns the number of records, counted from the first, that the holder has committed.
    pub fn committed(&self) -> u64 {
        self.missed.front().map_or(self.compared, |(index, _)| *index)
    }

    /// Returns the number of records that the holder has missed.
    pub fn missed(&self) -> u64 {
        self.missed.len() as u64
    }

    /// True if the records from this one on should be discarded as soon as they are committed.
    pub fn is_unwanted(&self, index: u64) -> bool {
        self.rule != RepeatRule::UniqueKey && index < self.unwanted_before || self.matches.len() > MAX_LOG_RECORDS / 2
    }

    /// Returns the time since the holder's latest announcement, if there has been one.
    pub fn since_announcement(&self, now: WallTime) -> Option<Duration> {
        self.latest.map(|_| Duration::from_millis((now - self.clock.latest()).max(0) as u64))
    }

    /// Notes that the first `count` records are gone, and that the remaining ones arrived from `since` on.
    pub fn discard(&mut self, count: u64, since: WallTime) {
        self.matches.drain(..self.matches.partition_point(|(index, _)| *index < count));
        self.missed.drain(..self.missed.partition_point(|(index, _)| *index < count));
        while self.compared < count {
            match self.pending.pop_front() {
                Some(Delivered::Opened(opened)) => self.matcher.reconnect(opened),
                Some(Delivered::Record(_)) | None => self.compared += 1,
            }
        }
        self.matcher.prune(since.min(self.matcher.log.horizon) - LOG_PERIOD_MS);
    }

    /// Applies an announcement. Returns the number of the next record that the holder must send, or `None` if it must
    /// start again.
    pub fn follow(&mut self, announcement: Announcement, now: WallTime) -> Option<u64> {
        let Announcement { holder, order, sent, is_start, mut log } = announcement;
        let known = self.latest.filter(|(known, ..)| known.same_owner(holder));
        if known.map_or(self.latest.is_some_and(|(known, ..)| known > holder), |(_, latest, _)| latest > order) {
            return known.map(|_| self.matcher.log.numbers().end);
        }
        // A delayed announcement makes the holder's clock seem further behind than it is.
        log.shift(known.map_or(now - sent, |(.., earlier)| earlier.min(now - sent)));
        if known.is_some() && self.matcher.log.is_continued_by(&log) {
            self.matcher.log.extend(log);
        } else if is_start {
            self.restart(log);
        } else {
            return None;
        }
        self.latest = Some((holder, order, now - sent));
        self.clock.tick(now);
        if !self.has_same_subscription() {
            self.differs_until = now + MAX_LAG_MS;
        }
        if self.is_comparable() {
            self.match_pending();
            self.find_lacks();
            self.forgive_start();
        }
        Some(self.matcher.log.numbers().end)
    }

    fn restart(&mut self, mut log: CommitLog) {
        log.note_omitted_parts();
        // A writer could not recognise the records that were matched with the previous log.
        self.unwanted_before = self.committed();
        self.matches.clear();
        self.checked = log.numbers().start;
        let at = Alignment { opened: self.matcher.at.opened, ..Alignment::default() };
        self.matcher = Matcher::new(log, at, self.rule);
    }

    fn is_comparable(&self) -> bool {
        self.latest.is_some() && self.basis.is_comparable(self.matcher.log.basis)
    }

    fn has_same_subscription(&self) -> bool {
        self.is_comparable() && self.matcher.log.basis.subscription == self.basis.subscription
    }

    fn match_pending(&mut self) {
        while let Some(next) = self.pending.front() {
            match *next {
                Delivered::Opened(opened) => self.matcher.reconnect(opened),
                Delivered::Record(seen) => {
                    let is_due = seen.arrived + MAX_LAG_MS <= self.matcher.log.horizon;
                    let start = self.matcher.at.first_match;
                    match self.matcher.take(seen, is_due) {
                        None if !is_due => return,
                        found => self.note_compared(seen, found),
                    }
                    // The matcher may have moved all matches of this connection.
                    if let Some(moved) = self.matcher.at.first_match.filter(|moved| Some(*moved) != start) {
                        let numbers = (moved..self.matcher.at.cursor).rev();
                        self.matches.iter_mut().rev().zip(numbers).for_each(|((_, old), number)| *old = number);
                    }
                }
            }
            self.pending.pop_front();
        }
    }

    fn note_compared(&mut self, seen: Seen, found: Option<u64>) {
        let index = self.compared;
        self.compared += 1;
        match found {
            Some(number) => self.matches.push_back((index, number)),
            None if self.matcher.log.may_lack(seen.arrived) || seen.arrived <= self.incomparable_until => {
                return self.unwanted_before = self.compared;
            }
            None if seen.is_expected => self.missed.push_back((index, seen)),
            None => (),
        }
        if let Some(it) = self.connection.as_mut().filter(|it| seen.is_expected && seen.arrived >= it.opened) {
            it.last_match = found.map(|_| seen.arrived).or(it.last_match);
            it.tally[usize::from(found.is_none())] +=
                u64::from(seen.arrived >= self.differs_until.max(it.opened + self.settle));
        }
    }

    /// Returns the time up to which both connections have had their chance to deliver the holder's records.
    fn checked_until(&self) -> WallTime {
        self.matcher.log.horizon.min(self.clock.settled()) - MAX_LAG_MS
    }

    /// Looks for the holder's records that this connection has not delivered in time.
    fn find_lacks(&mut self) {
        let (until, numbers, mut waiting) = (self.checked_until(), self.matcher.log.numbers(), None);
        for number in self.checked.max(numbers.start)..numbers.end {
            let stored = self.matcher.log.get(number);
            if stored.is_some_and(|stored| stored.arrived > until) {
                return;
            }
            self.checked = number + 1;
            let Some(stored) = stored.filter(|_| self.matcher.is_unmatched(number)) else { continue };
            // A holder that has adopted another connection commits that connection's records late.
            let is_same = |(_, missed): &(u64, Seen)| {
                missed.identity == stored.identity && (missed.arrived - stored.arrived).abs() <= MAX_LAG_MS
            };
            if let Some(at) = self.missed.iter().take(MAX_RECHECKED_RECORDS).position(is_same) {
                self.unwanted_before =
                    self.unwanted_before.max(self.missed.remove(at).map_or(0, |(index, _)| index + 1));
                continue;
            }
            let is_expected = stored.is_expected && stored.arrived > self.incomparable_until;
            let Some(it) = self.connection.as_mut().filter(|it| is_expected && stored.arrived >= it.opened) else {
                continue;
            };
            let identity = |it: &Delivered| if let Delivered::Record(seen) = it { Some(seen.identity) } else { None };
            let waiting = waiting.get_or_insert_with(|| BTreeSet::from_iter(self.pending.iter().filter_map(identity)));
            if !waiting.contains(&stored.identity) {
                it.last_lack = Some(stored.arrived);
                it.tally[2] += u64::from(stored.arrived >= self.differs_until.max(it.opened + self.settle));
            }
        }
    }

    /// A subscription may begin with a snapshot that only this connection receives. Its records do not count as missed
    /// once later records match, and the holder has missed none of those. An edit may subscribe to more, however.
    fn forgive_start(&mut self) {
        let (Some(it), Some((_, first)), Some((index, last))) =
            (&self.connection, self.missed.front(), self.missed.back())
        else {
            return;
        };
        let is_over = self.matcher.log.horizon >= self.start_judged_at(it) && last.arrived < it.opened + self.settle;
        if self.has_same_subscription()
            && first.arrived >= it.opened
            && it.last_match.is_some_and(|matched| matched >= last.arrived)
            && (is_over || last.arrived < it.opened + GREETING_MS)
        {
            self.unwanted_before = index + 1;
            self.missed.clear();
        }
    }

    /// Returns the time at which it is clear whether the holder keeps missing records after the connection's start.
    fn start_judged_at(&self, connection: &Progress) -> WallTime {
        connection.opened + self.settle + 2 * MAX_LAG_MS
    }

    /// Returns true once if the connection misses records and must be replaced. Each replacement in a row gets twice as
    /// long to deliver everything.
    pub fn take_replacement(&mut self, now: WallTime) -> bool {
        let is_complete = self.compare(now).state == Comparison::Complete;
        let (is_same, is_mute) = (self.has_same_subscription(), self.is_mute());
        let Some(it) = &mut self.connection else { return false };
        if is_complete {
            (it.tally, self.replacements) = ([0; 3], 0);
        }
        let deadline = it.opened + (self.settle << self.replacements.min(16)).min(MAX_GRACE_MS);
        let is_silent = it.last_lack.zip(it.last_record).is_some_and(|(lack, record)| lack > record + SILENCE_MS);
        let is_overdue = it.last_lack.is_some_and(|lack| lack >= deadline);
        let is_behind = if self.is_standby {
            is_silent && (is_overdue || self.replacements == 0) || is_overdue && self.missed.is_empty()
        } else {
            is_silent && is_overdue
        };
        let must_replace = is_same && is_behind || is_mute && now >= deadline;
        // Such a connection has delivered only a greeting, which may be the refusal of its subscription.
        if must_replace && is_mute && self.missed.front().is_some_and(|(_, first)| first.arrived >= it.opened) {
            self.unwanted_before = self.compared;
            self.missed.clear();
        }
        if must_replace {
            (self.connection, self.replacements) = (None, self.replacements + 1);
        }
        must_replace
    }

    /// True if the connection has delivered no record, although the holder's has.
    fn is_mute(&self) -> bool {
        let holders_latest = self.matcher.log.newest.min(self.checked_until());
        let is_mute = |it: &Progress| it.last_record.is_none() && holders_latest >= it.opened + SUBSCRIPTION_MS;
        self.connection.as_ref().is_some_and(is_mute)
    }

    /// True if the connection has delivered all of the holder's records for `continuity.settle`.
    fn is_complete(&self, connection: &Progress) -> bool {
        let CommitLog { horizon, newest, .. } = self.matcher.log;
        let is_quiet = newest < connection.opened + SUBSCRIPTION_MS;
        let due = connection.last_lack.unwrap_or(connection.opened) + self.settle;
        if horizon < due || !self.is_comparable() || connection.last_record.is_none() {
            return horizon >= due && is_quiet;
        }
        let is_silent = connection.last_lack > connection.last_record;
        !is_silent && (self.checked_until() >= due || self.matcher.lacks_since(horizon - self.settle).next().is_none())
    }

    /// Returns how the connection compares with the holder's.
    pub fn compare(&self, now: WallTime) -> Compared {
        let has_matched = self.connection.as_ref().is_some_and(|it| it.last_match.is_some());
        let state = self.connection.as_ref().map_or(Comparison::Unknown, |it| self.state_of(it, now));
        let is_unproven = matches!(state, Comparison::Unknown | Comparison::Waiting | Comparison::Settling);
        let is_behind = self.replacements > 0 && is_unproven && !self.has_records();
        Compared {
            state: if is_behind { Comparison::Behind } else { state },
            is_mirrored: has_matched && self.missed.is_empty(),
        }
    }

    fn state_of(&self, connection: &Progress, now: WallTime) -> Comparison {
        let CommitLog { horizon, newest, .. } = self.matcher.log;
        let [matched, missed, lacked] = connection.tally;
        if missed.min(lacked) >= MIN_DISJOINT_RECORDS * matched.max(1) {
            return Comparison::Disjoint;
        }
        let is_complete = self.is_complete(connection);
        if let Some((_, last)) = self.missed.back() {
            let is_start = (connection.opened..connection.opened + self.settle).contains(&last.arrived);
            // A snapshot arrives all at once, whereas a silent holder keeps missing records.
            let silence = if is_start { SUBSCRIPTION_MS } else { 0 };
            let first_unanswered = self.missed.get(self.missed.partition_point(|(_, it)| it.arrived <= newest));
            // The snapshots of several channels can be seconds apart, even if the feed is quiet.
            let is_holder_silent = first_unanswered.is_some_and(|(_, first)| last.arrived - first.arrived >= silence)
                && (!is_start || connection.last_match.is_some());
            if is_holder_silent && last.arrived >= connection.opened || !is_start && is_complete {
                return Comparison::Ahead;
            } else if !is_start && !self.is_mute() {
                return Comparison::Mixed;
            }
        }
        if self.is_mute() {
            Comparison::Waiting
        } else if horizon < now - MAX_HORIZON_AGE_MS {
            // An outage of the sink does not make an incomplete connection any better.
            let is_lacking = connection.last_lack.is_some_and(|lack| lack >= connection.opened + SUBSCRIPTION_MS);
            if is_lacking && !is_complete && self.has_same_subscription() {
                Comparison::Settling
            } else {
                Comparison::Unknown
            }
        } else if is_complete && (self.missed.is_empty() || horizon >= self.start_judged_at(connection)) {
            Comparison::Complete
        } else if self.is_comparable() {
            Comparison::Settling
        } else {
            Comparison::Unknown
        }
    }

    /// Ends the comparison. `opened` is when the connection of the first kept record opened.
    pub fn hand_over(&mut self, opened: Option<WallTime>, now: WallTime) -> Handover {
        // If each side has missed records, some of them may be one record that differs by connection.
        let last_lack = self.connection.as_ref().and_then(|it| it.last_lack);
        let is_mixed =
            self.missed.front().zip(last_lack).is_some_and(|((_, it), lack)| lack >= it.arrived - MAX_LAG_MS);
        let is_disjoint = is_mixed || self.compare(now).state == Comparison::Disjoint;
        let start_ended = self.connection.as_ref().map_or(0, |it| it.opened + self.settle);
        let missed = self.missed.front().zip(self.missed.back()).filter(|_| self.has_same_subscription());
        let is_too_late = missed.is_some_and(|((_, first), (_, last))| {
            first.arrived < start_ended && last.arrived >= start_ended && self.matcher.log.newest > first.arrived
        });
        let Matcher { log, at, .. } = &mut self.matcher;
        let first_kept = self.matches.iter().map(|(_, number)| *number).min();
        let alignment = match first_kept.or(at.first_match.map(|_| at.cursor)) {
            Some(cursor) => {
                let (first_match, earliest_start) = (Some(cursor), at.earliest_start);
                Alignment { cursor, opened, first_match, earliest_start, is_disjoint, ..Alignment::default() }
            }
            None => Alignment { is_disjoint, ..Alignment::default() },
        };
        let has_overlapped = self.connection.as_ref().is_some_and(|it| {
            // The holder may still deliver these records, but until then they do not show a quiet feed either.
            let unmatched = self.pending.iter().filter_map(|delivered| match delivered {
                Delivered::Record(seen) if seen.is_expected && (it.opened..log.horizon).contains(&seen.arrived) => {
                    Some(seen)
                }
                Delivered::Record(_) | Delivered::Opened(_) => None,
            });
            let mut lacked = self.missed.iter().map(|(_, seen)| seen).chain(unmatched);
            let was_quiet = lacked.all(|seen| (it.opened..it.opened + GREETING_MS).contains(&seen.arrived));
            at.has_overlapped && at.opened == Some(it.opened) || was_quiet && log.horizon >= it.opened + SUBSCRIPTION_MS
        });
        let subscribed = self.connection.as_ref().map_or(0, |it| it.opened + SUBSCRIPTION_MS);
        let complete_from = subscribed.max(log.horizon - self.settle);
        Handover {
            log: self.latest.map(|_| std::mem::take(log)),
            alignment,
            has_overlapped,
            is_too_late,
            complete_from,
        }
    }
}
