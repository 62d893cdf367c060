//! Detects duplicate records (repeats) in flows with `order: increasing`.
//!
//! A record is new if its position is higher than all earlier positions. Any other record may be a repeat, may be late,
//! or may share its position with another record. To distinguish these cases, this module remembers the fingerprints of
//! recent records.
//!
//! Sometimes the fingerprints do not show whether a record has been stored. Such a record is normally rejected. At the
//! start of a connection it counts as a repeat instead, because feeds begin by replaying records that a previous holder
//! has stored.

use std::cmp::Ordering;

use tenure_document::flow::{guarantees::sends_position, spec::Spec};

use super::{
    Mark,
    history::{Fingerprint, History, MAX_BODY_HISTORY, Match},
};
use crate::record::Position;

/// Size of one set of record fingerprints in the [`History`] of a streaming source. When the set is full, a new set is
/// started. A history keeps two sets, at 16 bytes per fingerprint. The size is small because a node may run thousands
/// of flows.
const STREAM_HISTORY_SIZE: usize = 64;
/// Size of one set of record fingerprints in the [`History`] of an `ingest` source. When the set is full, a new set is
/// started. The size is larger than for a streaming source, because senders retry after several seconds and their
/// requests can arrive out of order.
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
    /// The record is below the stored position, but nothing shows that another connection has received it too.
    Unproven,
    /// The record is part of a backlog that newer records have overtaken, and another holder may have stored it.
    Doubtful,
}

/// The duplicate-detection state of one flow. It is kept across connections.
#[derive(Debug)]
pub struct Repeats {
    /// The highest position among the records that were kept.
    kept: Highest,
    /// The highest position among all records, including those that were filtered out. It is `None` until a record has
    /// been filtered out. It is used only for resuming. Duplicate detection ignores it, because filtered-out records
    /// may use a different numbering.
    passed: Option<Highest>,
    /// The position of a filtered-out record that seems to use a different numbering from the kept records.
    ///
    /// This field is set when a new record passes the filter although its position is lower than that of an earlier
    /// filtered-out record. While the field is set, filtered-out records do not advance the resume position. The field
    /// is cleared when a record with a higher position passes the filter.
    foreign: Option<Position>,
    history: History,
    connection: Connection,
    /// The value of `connection` before the current message, for rollback.
    before_message: Connection,
    /// Whether two consecutive records have ever had the same position but different contents. While this is false,
    /// each position is assumed to identify one record.
    shares_positions: bool,
    /// For a polled source, the lowest position in the current response and the lowest position in the previous
    /// response. Both are cleared when `history` starts a new set of record fingerprints.
    lowest: [Option<Position>; 2],
    /// The lowest position of the first message that had new records, and whether that message has ended.
    first_new: (Option<Position>, bool),
    is_ingest: bool,
    is_polled: bool,
    /// Whether the flow sends its resume position to the upstream. If so, the upstream is not expected to replay
    /// records from long before that position.
    sends_position: bool,
}

/// A summary of the records received on the current connection or response.
#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    /// Whether a fully decoded message had a position higher than all earlier ones. If so, the upstream has finished
    /// replaying old records.
    has_moved_on: bool,
    /// Whether a fully decoded message contained the position that the connection resumed from.
    has_caught_up: bool,
    /// Whether this connection has delivered the position that it resumed from. Unlike `has_caught_up`, this includes
    /// the message that is still being decoded.
    has_met_start: bool,
    latest: Option<Fingerprint>,
    /// The fingerprint of the latest record that was an exact replay of a stored record. If a different record with the
    /// same position follows, it is treated as a separate record. It cannot be an edited copy, because the original has
    /// just arrived unchanged.
    replayed: Option<Fingerprint>,
    /// Whether any record in the current message was dropped on the assumption that positions are unique. Such a record
    /// has the same position as a stored record, so it was taken for an edited copy.
    has_assumed_ids: bool,
    has_positions: bool,
    /// Whether the latest record's position was lower than the highest one, after the connection had already delivered
    /// new records.
    is_going_back: bool,
}

/// Tracks two values: the highest position in the finished messages, and the highest position in the current message.
#[derive(Debug, Default)]
struct Highest {
    committed: Option<Position>,
    /// The highest position in the current message. It is valid only while `has_risen` is true. Otherwise it holds a
    /// stale value, whose allocation will be reused.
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

    /// Records a position that is higher than those of all finished messages. A message's records may be in any order,
    /// so the `next` field keeps only the highest such position.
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
    /// Creates the duplicate-detection state for a flow. `stored` is the position in the flow's sink. Returns `None`
    /// unless the flow document declares `order: increasing`.
    pub(super) fn above(spec: &Spec, stored: Option<Position>) -> Option<Box<Repeats>> {
        spec.codec.position().filter(|position| position.increases())?;
        Some(Box::new(Repeats {
            history: History::above(stored.clone()),
            kept: Highest::at(stored),
            passed: None,
            foreign: None,
            connection: Connection::default(),
            before_message: Connection::default(),
            shares_positions: false,
            lowest: [None, None],
            first_new: (None, false),
            is_ingest: spec.source.capabilities().is_pushed,
            is_polled: spec.source.capabilities().poll_interval.is_some(),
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

    /// Continues a connection. If it has already delivered new records, an unknown record cannot be part of a replay.
    pub(super) fn resume(&mut self, has_moved_on: bool) {
        (self.connection.has_moved_on, self.before_message.has_moved_on) = (has_moved_on, has_moved_on);
    }

    pub(super) fn has_moved_on(&self) -> bool {
        self.connection.has_moved_on
    }

    /// Returns the fingerprint of the record that was classified last.
    pub(super) fn latest(&self) -> Option<Fingerprint> {
        self.connection.latest
    }

    pub(super) fn first_new(&self) -> Option<&Position> {
        self.first_new.0.as_ref()
    }

    /// Classifies a record whose position is [stray](super::strays) by its contents, and adds it to the history.
    pub(super) fn classify_stray(&mut self, print: Fingerprint) -> Novelty {
        let is_known = self.history.find(print) == Match::Record;
        self.history.add(print, self.is_polled && is_known);
        if is_known { Novelty::Repeat } else { Novelty::Rising }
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
            if let (first, false) = &mut self.first_new
                && first.as_ref().is_none_or(|first| !mark.is_above(first))
            {
                first.get_or_insert_default().set(&mark.text);
            }
            return Novelty::Rising;
        }
        let (found, is_highest) = (self.history.find(print), order == Ordering::Equal);
        // Polling returns the same records many times. Do not count these duplicates towards the history's size limit,
        // or they would evict other records.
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
        // A webhook sender may change the body when it retries, so different contents do not prove that the record is
        // new.
        let may_be_retry = self.is_ingest && !self.shares_positions;
        if self.history.covers(mark) && (follows_the_other || is_live && is_highest) && !may_be_retry {
            return Novelty::Late;
        }
        if is_live || self.connection.has_caught_up {
            return Novelty::Unknown;
        }
        // Decide whether this is an edited copy of a stored record. An item in a polled list can change between polls,
        // for example when its view count increases.
        let is_copy = if self.is_polled { !self.shares_positions } else { !is_highest && !self.sends_position };
        self.connection.has_assumed_ids |= is_copy && self.is_polled;
        if is_copy { Novelty::Repeat } else { Novelty::Unknown }
    }

    /// Classifies a record whose position matches no remembered record.
    fn classify_unknown_position(&self, mark: &Mark<'_>, is_highest: bool, is_live: bool) -> Novelty {
        // The position stored in the sink shows only that one record with that position was stored. A second record
        // with the same position may be new.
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

    /// True if the record that was classified last is an exact copy of a remembered record.
    pub(super) fn is_exact_copy(&self) -> bool {
        self.connection.replayed.is_some() && self.connection.replayed == self.connection.latest
    }

    /// True if the current message must be decoded again. This happens when one of its records shows that an earlier
    /// record was wrongly dropped as a duplicate.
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
        self.first_new.1 |= kept_rose;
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

    /// Updates the duplicate-detection state at the end of an HTTP request or response body.
    pub(super) fn end_body(&mut self) {
        let size = if self.is_ingest { INGEST_HISTORY_SIZE } else { STREAM_HISTORY_SIZE };
        self.history.rotate_at(size, self.kept.committed.as_ref());
        (self.connection.latest, self.connection.replayed) = (None, None);
    }

    /// True if the latest record's position was lower than an earlier position on the same connection.
    pub(super) fn is_going_back(&self) -> bool {
        self.connection.is_going_back
    }

    /// True if the connection has delivered records, and all their positions were lower than the stored position.
    pub(super) fn is_behind(&self) -> bool {
        let Connection { has_positions, has_met_start, has_moved_on, .. } = self.connection;
        has_positions && !has_met_start && !has_moved_on
    }
}
