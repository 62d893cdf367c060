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
    history::{Fingerprint, History, Match},
};
use crate::record::Position;

/// The records in a generation of the history. Thousands of flows keep two generations, at 16 bytes a record.
const STREAM_HISTORY: usize = 64;
/// The same for `ingest`, whose senders retry after seconds and overtake each other.
const INGEST_HISTORY: usize = 1024;
/// A body or a polled response is remembered as a whole up to this many records, because it may be sent again.
const BODY_HISTORY: usize = 65_536;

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
    history: History,
    connection: Connection,
    is_ingest: bool,
    is_polled: bool,
    /// The upstream is told where to resume, so it has no reason to replay what is far behind that.
    is_told: bool,
}

/// What the current connection or response has sent.
#[derive(Debug, Default)]
struct Connection {
    /// A finished message had a position above every earlier one, so the replay is over.
    has_moved_on: bool,
    /// A record had the position that the connection resumed from, and its message is finished.
    has_caught_up: bool,
    /// The same, perhaps in the current message.
    has_met_start: bool,
    /// That record was byte for byte the stored one, so this feed does not change what it replays.
    replays_exactly: bool,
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
            connection: Connection::default(),
            is_ingest: spec.source.ingest.is_some(),
            is_polled: spec.source.http.as_ref().is_some_and(|http| http.every.is_some()),
            is_told: is_told_position(spec),
        }))
    }

    /// A new connection or response begins, which may replay earlier records.
    pub(super) fn reconnect(&mut self) {
        self.end_body();
        self.connection = Connection::default();
    }

    /// Judges a record that the flow wants, and remembers it.
    pub(super) fn judge(&mut self, mark: &Mark<'_>, record: &[u8]) -> Novelty {
        let (print, order) = (Fingerprint::of(mark, record), self.kept.compare(mark));
        let is_live = self.connection.has_moved_on || self.is_ingest;
        self.connection.has_positions = true;
        self.connection.is_going_back = is_live && order == Ordering::Less;
        self.history.add(print);
        if self.passed.is_some() {
            self.pass(mark);
        }
        if order == Ordering::Greater {
            self.kept.rise(mark);
            return Novelty::Rising;
        }
        let (found, is_highest) = (self.history.find(print), order == Ordering::Equal);
        let novelty = match found {
            Match::Record => Novelty::Repeat,
            Match::None if self.history.covers(mark) => Novelty::Late,
            Match::Position
                if is_highest && self.history.covers(mark) && (is_live || self.connection.replays_exactly) =>
            {
                Novelty::Late
            }
            Match::None | Match::Position if is_live || self.connection.has_caught_up => Novelty::Unknown,
            // Some feeds change a field, such as the time of sending, in what they replay.
            Match::Position if is_highest || self.is_told => Novelty::Unknown,
            // One record with the stored position was stored for certain. A second one may not have been.
            Match::None if is_highest && self.connection.has_met_start => Novelty::Unknown,
            Match::None | Match::Position => Novelty::Repeat,
        };
        self.connection.has_met_start |= is_highest;
        self.connection.replays_exactly |= is_highest && found == Match::Record;
        novelty
    }

    /// Takes the position of a record that the flow does not want, or of an event without data.
    pub(super) fn pass(&mut self, mark: &Mark<'_>) {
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
        self.history.rotate_at(size, self.kept.settled.as_ref());
        self.passed.as_ref().unwrap_or(&self.kept).settled.as_ref().filter(|_| passed_rose.unwrap_or(kept_rose))
    }

    /// Forgets the current message, none of whose records were taken.
    pub(super) fn cancel_message(&mut self) {
        self.history.cancel_message();
        self.kept.has_risen = false;
        self.passed.iter_mut().for_each(|passed| passed.has_risen = false);
    }

    /// A request body or a response is over.
    pub(super) fn end_body(&mut self) {
        let size = if self.is_ingest { INGEST_HISTORY } else { STREAM_HISTORY };
        self.history.rotate_at(size, self.kept.settled.as_ref());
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
