//! Tells the records that a feed sends again from new ones, for flows with `order: increasing`.
//!
//! A record above every earlier position is new. Any other record may be a repeat, or it may be late, or share its
//! position with another record. The position cannot tell these apart, so recent records are remembered by their
//! fingerprints. A record that is neither known to be new nor known to be stored is kept as rejected. The one
//! exception is the start of a connection, where feeds replay what a former holder has stored.

use std::cmp::Ordering;

use tenure_core::flow::{
    promise::is_told_position,
    spec::{PositionOrder, Spec},
};

use super::{
    Mark,
    history::{BODY_HISTORY, Fingerprint, History, Match},
};
use crate::record::Position;

/// The records in a generation of the history. Thousands of flows keep two generations, at 16 bytes a record.
const STREAM_HISTORY: usize = 64;
/// The same for `ingest`, whose senders retry after seconds and overtake each other.
const INGEST_HISTORY: usize = 1024;

/// What a record is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Novelty {
    /// Its position is above every earlier one.
    Rising,
    /// Its position is not, but it was not stored before.
    Late,
    /// It was stored before.
    Repeat,
    /// It may have been stored before.
    Unknown,
}

/// What one flow remembers of its records. It outlives a connection.
#[derive(Debug)]
pub struct Repeats {
    /// Among the records that were kept.
    kept: Highest,
    /// Among all records, once one was filtered out. Filtered records may be numbered differently, so only the position
    /// to resume from follows them.
    passed: Option<Highest>,
    /// A filtered position that a new wanted record was below. Filtered records then seem to be numbered differently,
    /// and move no position until the wanted ones have passed this.
    foreign: Option<Position>,
    history: History,
    connection: Connection,
    /// The same before the current message.
    before_message: Connection,
    /// Two different records with one position have arrived one after the other. Until then, positions look like ids.
    shares_positions: bool,
    /// The lowest remembered position of the current and of the previous response to a poll.
    lowest: [Option<Position>; 2],
    is_ingest: bool,
    is_polled: bool,
    /// The upstream is told where to resume, so it has no reason to replay what is far behind that.
    is_told: bool,
}

/// What the current connection or response has sent.
#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    /// A finished message had a position above every earlier one, so the replay is over.
    has_moved_on: bool,
    /// A record had the position that the connection resumed from, and its message is finished.
    has_caught_up: bool,
    /// The same, perhaps in the current message.
    has_met_start: bool,
    latest: Option<Fingerprint>,
    /// The latest record that was byte for byte a stored one. Another record with its position is no changed copy.
    replayed: Option<Fingerprint>,
    /// A record of the current message was taken for a changed copy, because positions looked like ids.
    has_assumed_ids: bool,
    has_positions: bool,
    /// The latest record was below the highest position, after the connection had moved on.
    is_going_back: bool,
}

/// The highest position, as of the last message and within the current one.
#[derive(Debug, Default)]
struct Highest {
    settled: Option<Position>,
    /// Only valid while `has_risen`; it is kept otherwise for its allocation.
    next: Position,
    has_risen: bool,
}

impl Highest {
    fn at(settled: Option<Position>) -> Highest {
        Highest { settled, ..Highest::default() }
    }

    fn compare(&self, mark: &Mark<'_>) -> Ordering {
        self.settled.as_ref().and_then(|settled| mark.compare(settled)).unwrap_or(Ordering::Greater)
    }

    /// Takes a position above the settled one. The records of a message may come in any order.
    fn rise(&mut self, mark: &Mark<'_>) {
        if !self.has_risen || mark.is_above(&self.next) {
            self.next.set(&mark.text);
            self.has_risen = true;
        }
    }

    fn settle(&mut self) -> bool {
        if self.has_risen {
            std::mem::swap(self.settled.get_or_insert_default(), &mut self.next);
        }
        std::mem::take(&mut self.has_risen)
    }
}

impl Repeats {
    /// Starts above `stored`, the position that the sink holds. None for a flow whose positions have no order.
    pub(super) fn above(spec: &Spec, stored: Option<Position>) -> Option<Box<Repeats>> {
        spec.codec.position().filter(|position| position.order() == PositionOrder::Increasing)?;
        Some(Box::new(Repeats {
            history: History::above(stored.clone()),
            kept: Highest::at(stored),
            passed: None,
            foreign: None,
            connection: Connection::default(),
            before_message: Connection::default(),
            shares_positions: false,
            lowest: [None, None],
            is_ingest: spec.source.ingest.is_some(),
            is_polled: spec.source.http.as_ref().is_some_and(|http| http.every.is_some()),
            is_told: is_told_position(spec),
        }))
    }

    /// A new connection or response begins, which may replay earlier records.
    pub(super) fn reconnect(&mut self) {
        self.end_body();
        (self.connection, self.before_message) = Default::default();
        if let Some(lowest) = self.lowest[0].take() {
            self.lowest[1] = Some(lowest);
        }
    }

    /// Judges a record that the flow wants, and remembers it.
    pub(super) fn judge(&mut self, mark: &Mark<'_>, print: Fingerprint) -> Novelty {
        let order = self.kept.compare(mark);
        let is_live = self.connection.has_moved_on || self.is_ingest;
        self.connection.has_positions = true;
        self.connection.is_going_back = is_live && order == Ordering::Less;
        let before = self.connection.latest.replace(print);
        self.shares_positions |= before.is_some_and(|before| before.has_position_of(print) && before != print);
        if self.is_polled && self.lowest[0].as_ref().is_none_or(|lowest| !mark.is_above(lowest)) {
            self.lowest[0].get_or_insert_default().set(&mark.text);
        }
        if order == Ordering::Greater {
            self.foreign.take_if(|foreign| mark.is_above(foreign));
            if let Some(passed) = self.passed.take_if(|passed| passed.compare(mark) == Ordering::Less) {
                self.foreign = passed.settled;
            }
        }
        if self.passed.is_some() {
            self.pass(mark);
        }
        if order == Ordering::Greater {
            self.history.add(print, false);
            self.kept.rise(mark);
            return Novelty::Rising;
        }
        let (found, is_highest) = (self.history.find(print), order == Ordering::Equal);
        // A poll repeats the same records many times, and that must not push the others out.
        self.history.add(print, self.is_polled && found == Match::Record);
        let novelty = match found {
            Match::Record => Novelty::Repeat,
            Match::Position => self.judge_known_position(mark, print, is_highest, is_live),
            Match::None => self.judge_unknown_position(mark, is_highest, is_live),
        };
        self.connection.has_met_start |= is_highest;
        if found == Match::Record {
            self.connection.replayed = Some(print);
        }
        novelty
    }

    /// Another record had this position. This one is a further record, or a copy in which a field has changed.
    fn judge_known_position(
        &mut self,
        mark: &Mark<'_>,
        print: Fingerprint,
        is_highest: bool,
        is_live: bool,
    ) -> Novelty {
        let follows_the_other = self.connection.replayed.is_some_and(|other| other.has_position_of(print));
        // The retry of a webhook may differ from the first try.
        let may_be_retry = self.is_ingest && !self.shares_positions;
        if self.history.covers(mark) && (follows_the_other || is_live && is_highest) && !may_be_retry {
            return Novelty::Late;
        }
        if is_live || self.connection.has_caught_up {
            return Novelty::Unknown;
        }
        // The items of a polled list change, as a count of views does.
        let is_copy = if self.is_polled { !self.shares_positions } else { !is_highest && !self.is_told };
        self.connection.has_assumed_ids |= is_copy && self.is_polled;
        if is_copy { Novelty::Repeat } else { Novelty::Unknown }
    }

    /// No remembered record had this position.
    fn judge_unknown_position(&self, mark: &Mark<'_>, is_highest: bool, is_live: bool) -> Novelty {
        // One record with the stored position was stored for certain. A second one may not have been.
        let is_past_replay = is_live || self.connection.has_caught_up || is_highest && self.connection.has_met_start;
        let was_missing_before = || self.lowest[1].as_ref().is_some_and(|lowest| mark.is_above(lowest));
        if self.history.covers(mark) {
            Novelty::Late
        } else if is_past_replay || was_missing_before() {
            Novelty::Unknown
        } else {
            Novelty::Repeat
        }
    }

    /// True if a later record of the current message has shown that an earlier one was misjudged.
    pub(super) fn must_read_again(&self) -> bool {
        self.connection.has_assumed_ids && self.shares_positions
    }

    /// Takes the position of a record that the flow does not want, or of an event without data.
    pub(super) fn pass(&mut self, mark: &Mark<'_>) {
        if self.foreign.is_some() {
            return;
        }
        let kept = &self.kept;
        let passed = self.passed.get_or_insert_with(|| Highest {
            settled: kept.settled.clone(),
            next: kept.next.clone(),
            has_risen: kept.has_risen,
        });
        self.connection.has_positions = true;
        match passed.compare(mark) {
            Ordering::Greater => passed.rise(mark),
            Ordering::Equal => self.connection.has_met_start = true,
            Ordering::Less => (),
        }
    }

    /// Ends a message. Returns the position to resume from, if that has moved.
    pub(super) fn end_message(&mut self) -> Option<&Position> {
        let kept_rose = self.kept.settle();
        let passed_rose = self.passed.as_mut().map(Highest::settle);
        self.connection.has_moved_on |= kept_rose || passed_rose == Some(true);
        self.connection.has_caught_up = self.connection.has_met_start;
        self.history.end_message();
        let size = if self.is_ingest || self.is_polled { BODY_HISTORY } else { STREAM_HISTORY };
        if self.history.rotate_at(size, self.kept.settled.as_ref()) {
            self.lowest = [None, None];
        }
        self.connection.has_assumed_ids = false;
        self.before_message = self.connection;
        self.passed.as_ref().unwrap_or(&self.kept).settled.as_ref().filter(|_| passed_rose.unwrap_or(kept_rose))
    }

    /// Forgets the current message, none of whose records were taken.
    pub(super) fn cancel_message(&mut self) {
        self.history.cancel_message();
        self.connection = self.before_message;
        self.kept.has_risen = false;
        self.passed.iter_mut().for_each(|passed| passed.has_risen = false);
    }

    /// A request body or a response is over.
    pub(super) fn end_body(&mut self) {
        let size = if self.is_ingest { INGEST_HISTORY } else { STREAM_HISTORY };
        self.history.rotate_at(size, self.kept.settled.as_ref());
        (self.connection.latest, self.connection.replayed) = (None, None);
    }

    /// True if the latest record was below a position that its own connection had passed.
    pub(super) fn is_going_back(&self) -> bool {
        self.connection.is_going_back
    }

    /// True if the connection has sent records, and all were below the stored position.
    pub(super) fn is_behind(&self) -> bool {
        let Connection { has_positions, has_met_start, has_moved_on, .. } = self.connection;
        has_positions && !has_met_start && !has_moved_on
    }
}
