//! Detects duplicate records (repeats) in flows with `order: increasing`.
//!
//! A record whose position is higher than all earlier positions is new. Any other record may be a repeat, may be late,
//! or may share its position with another record. The position alone cannot distinguish these cases, so the
//! fingerprints of recent records are remembered.
//!
//! If the fingerprints do not show whether a record is new or already stored, the record is rejected. The exception is
//! the start of a connection: there such a record counts as a repeat, because feeds replay records that a previous
//! holder has stored.

use std::cmp::Ordering;

use tenure_core::flow::{
    guarantees::sends_position,
    spec::{PositionOrder, Spec},
};

use super::{
    Mark,
    history::{Fingerprint, History, MAX_BODY_HISTORY, Match},
};
use crate::record::Position;

/// The number of fingerprints in one generation of the [`History`] of a streaming source. It is small because thousands
/// of flows each keep two generations, at 16 bytes per record.
const STREAM_HISTORY_SIZE: usize = 64;
/// The number of fingerprints in one generation of the [`History`] of an `ingest` source. It is larger than for a
/// stream, because senders retry after several seconds and their requests can arrive out of order.
const INGEST_HISTORY_SIZE: usize = 1024;

/// Whether a record is new or a duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Novelty {
    /// The record's position is higher than all earlier positions.
    Rising,
    /// The record has not been stored before, although an earlier record had the same or a higher position.
    Late,
    /// The record has been stored before.
    Repeat,
    /// The record may or may not have been stored before.
    Unknown,
}

/// The duplicate-detection state of one flow. It is kept across connections.
#[derive(Debug)]
pub struct Repeats {
    /// The highest position among the records that were kept.
    kept: Highest,
    /// The highest position among all records, including filtered ones. It is `None` until a record has been filtered
    /// out. Filtered records may be numbered separately, so their positions are used only for resuming, and not for
    /// detecting duplicates.
    passed: Option<Highest>,
    /// Set when a new record passes the filter but has a lower position than an earlier filtered record. Holds the
    /// position of the filtered record.
    ///
    /// This suggests that filtered records are numbered separately. They therefore stop advancing the resume position
    /// until a record that passes the filter has a position higher than this one.
    foreign: Option<Position>,
    history: History,
    connection: Connection,
    /// The value of `connection` before the current message, for rollback.
    before_message: Connection,
    /// Whether two different records with the same position have arrived consecutively. Until then, positions are
    /// assumed to be unique IDs.
    shares_positions: bool,
    /// For a polled source, the lowest position in the current response and the lowest in the previous response. Both
    /// are cleared when the history starts a new generation.
    lowest: [Option<Position>; 2],
    is_ingest: bool,
    is_polled: bool,
    /// Whether the resume position is sent to the upstream. If it is, the upstream is not expected to replay much older
    /// records.
    sends_position: bool,
}

/// A summary of the records received on the current connection or response.
#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    /// Whether a fully decoded message had a position higher than all earlier ones, which shows that the upstream is no
    /// longer replaying old records.
    has_moved_on: bool,
    /// Whether a fully decoded message contained the position that the connection resumed from.
    has_caught_up: bool,
    /// Whether any message, including the one being decoded, contained the position that the connection resumed from.
    has_met_start: bool,
    latest: Option<Fingerprint>,
    /// The fingerprint of the latest record that was identical to a stored record. If a different record with the same
    /// position follows, it must be a separate record, because the stored record has just arrived unmodified.
    replayed: Option<Fingerprint>,
    /// Whether a record of the current message was treated as an edited copy of a stored record, because it has the
    /// same position and positions were assumed to be unique.
    has_assumed_ids: bool,
    has_positions: bool,
    /// The latest record was below the highest position, although the connection had already delivered new records.
    is_going_back: bool,
}

/// Tracks the highest position, both as of the last finished message and within the current one.
#[derive(Debug, Default)]
struct Highest {
    committed: Option<Position>,
    /// The highest position in the current message. It is valid only while `has_risen` is true. The old value is kept
    /// at other times so that its allocation can be reused.
    next: Position,
    has_risen: bool,
}

impl Highest {
    fn at(committed: Option<Position>) -> Highest {
        Highest { committed, ..Highest::default() }
    }

    fn compare(&self, mark: &Mark<'_>) -> Ordering {
        self.committed.as_ref().and_then(|committed| mark.compare(committed)).unwrap_or(Ordering::Greater)
    }

    /// Notes a position that is higher than `committed`. Only the highest one is kept, because the records of a message
    /// may be in any order.
    fn rise(&mut self, mark: &Mark<'_>) {
        if !self.has_risen || mark.is_above(&self.next) {
            self.next.set(&mark.text);
            self.has_risen = true;
        }
    }

    fn commit(&mut self) -> bool {
        if self.has_risen {
            std::mem::swap(self.committed.get_or_insert_default(), &mut self.next);
        }
        std::mem::take(&mut self.has_risen)
    }
}

impl Repeats {
    /// Creates the state for a flow whose sink holds the position `stored`. Returns `None` if the flow's positions have
    /// no declared order.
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
            sends_position: sends_position(spec),
        }))
    }

    /// Starts a new connection or response, which may replay earlier records.
    pub(super) fn reconnect(&mut self) {
        self.end_body();
        (self.connection, self.before_message) = Default::default();
        if let Some(lowest) = self.lowest[0].take() {
            self.lowest[1] = Some(lowest);
        }
    }

    /// Classifies a record that passed the `where` filter, and adds it to the history.
    pub(super) fn classify(&mut self, mark: &Mark<'_>, print: Fingerprint) -> Novelty {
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
                self.foreign = passed.committed;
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
        // Polling returns the same records many times. Do not count those repeats as new entries, or they would evict
        // other records from the history.
        self.history.add(print, self.is_polled && found == Match::Record);
        let novelty = match found {
            Match::Record => Novelty::Repeat,
            Match::Position => self.classify_known_position(mark, print, is_highest, is_live),
            Match::None => self.classify_unknown_position(mark, is_highest, is_live),
        };
        self.connection.has_met_start |= is_highest;
        if found == Match::Record {
            self.connection.replayed = Some(print);
        }
        novelty
    }

    /// Classifies a record that has the same position as a remembered record, but different contents. It is either a
    /// separate record that shares the position, or an edited copy of the remembered record.
    fn classify_known_position(
        &mut self,
        mark: &Mark<'_>,
        print: Fingerprint,
        is_highest: bool,
        is_live: bool,
    ) -> Novelty {
        let follows_the_other = self.connection.replayed.is_some_and(|other| other.has_position_of(print));
        // A retried webhook request may differ from the original.
        let may_be_retry = self.is_ingest && !self.shares_positions;
        if self.history.covers(mark) && (follows_the_other || is_live && is_highest) && !may_be_retry {
            return Novelty::Late;
        }
        if is_live || self.connection.has_caught_up {
            return Novelty::Unknown;
        }
        // An item of a polled list can change between polls, for example when its view count increases.
        let is_copy = if self.is_polled { !self.shares_positions } else { !is_highest && !self.sends_position };
        self.connection.has_assumed_ids |= is_copy && self.is_polled;
        if is_copy { Novelty::Repeat } else { Novelty::Unknown }
    }

    /// Classifies a record whose position matches no remembered record.
    fn classify_unknown_position(&self, mark: &Mark<'_>, is_highest: bool, is_live: bool) -> Novelty {
        // The sink's position proves only that one record with that position was stored. If a second record with the
        // same position arrives, it cannot be assumed to be a replay.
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

    /// True if a later record of the current message has shown that an earlier one was misclassified.
    pub(super) fn must_read_again(&self) -> bool {
        self.connection.has_assumed_ids && self.shares_positions
    }

    /// Records the position of a filtered record, or of an event without data.
    pub(super) fn pass(&mut self, mark: &Mark<'_>) {
        if self.foreign.is_some() {
            return;
        }
        let kept = &self.kept;
        let passed = self.passed.get_or_insert_with(|| Highest {
            committed: kept.committed.clone(),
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

    /// Ends a message. Returns the resume position if it has advanced.
    pub(super) fn end_message(&mut self) -> Option<&Position> {
        let kept_rose = self.kept.commit();
        let passed_rose = self.passed.as_mut().map(Highest::commit);
        self.connection.has_moved_on |= kept_rose || passed_rose == Some(true);
        self.connection.has_caught_up = self.connection.has_met_start;
        self.history.end_message();
        let size = if self.is_ingest || self.is_polled { MAX_BODY_HISTORY } else { STREAM_HISTORY_SIZE };
        if self.history.rotate_at(size, self.kept.committed.as_ref()) {
            self.lowest = [None, None];
        }
        self.connection.has_assumed_ids = false;
        self.before_message = self.connection;
        self.passed.as_ref().unwrap_or(&self.kept).committed.as_ref().filter(|_| passed_rose.unwrap_or(kept_rose))
    }

    /// Rolls back the current message, because none of its records were kept.
    pub(super) fn cancel_message(&mut self) {
        self.history.cancel_message();
        self.connection = self.before_message;
        self.kept.has_risen = false;
        self.passed.iter_mut().for_each(|passed| passed.has_risen = false);
    }

    /// Ends a request or response body.
    pub(super) fn end_body(&mut self) {
        let size = if self.is_ingest { INGEST_HISTORY_SIZE } else { STREAM_HISTORY_SIZE };
        self.history.rotate_at(size, self.kept.committed.as_ref());
        (self.connection.latest, self.connection.replayed) = (None, None);
    }

    /// True if the latest record was below a position already seen on the same connection.
    pub(super) fn is_going_back(&self) -> bool {
        self.connection.is_going_back
    }

    /// True if the connection has sent records, and all were below the stored position.
    pub(super) fn is_behind(&self) -> bool {
        let Connection { has_positions, has_met_start, has_moved_on, .. } = self.connection;
        has_positions && !has_met_start && !has_moved_on
    }
}
