//! Compares a record with the earlier records of a flow with `order: increasing`.
//!
//! A record is new if its position is higher than all earlier positions. Any other record may be a repeat, may be late,
//! or may share its position with another record. To distinguish these cases, this module remembers the fingerprints of
//! recent records, and the hash of the last record, which the sink stores too.
//!
//! A connection may begin with stored records that are older than all of these. A live feed must prove that by
//! delivering the last record too. See [`ReplayProof`]. For any other feed, the declared order is sufficient.

use std::cmp::Ordering;

use tenure_document::flow::{guarantees::sends_position, spec::Spec};
use tenure_flow_rules::backlog::PositionSearch;

use super::{
    Mark,
    history::{Fingerprint, History, MAX_BODY_HISTORY, Match},
    novelty::{Doubt, Novelty, ReplayProof},
};
use crate::record::{Position, RecordHash, identity::stable_hash};

/// Size of one set of record fingerprints in the [`History`] of a streaming source. When the set is full, a new set is
/// started. A history keeps two sets, at 16 bytes per fingerprint. The size is small because a node may run thousands
/// of flows.
const STREAM_HISTORY_SIZE: usize = 64;
/// Size of one set of record fingerprints in the [`History`] of an `ingest` source. When the set is full, a new set is
/// started. The size is larger than for a streaming source, because senders retry after several seconds and their
/// requests can arrive out of order.
const INGEST_HISTORY_SIZE: usize = 1024;

const LATE: Novelty = Novelty::New { is_late: true };
const DOUBTFUL: Novelty = Novelty::Doubtful(Doubt::Position);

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
    /// The position of a stream's latest record that was not a repeat, if that record did not advance the position. A
    /// replay cannot be assumed to contain higher positions, because the feed has not kept its order.
    fallen_to: Option<Position>,
    /// Whether only the declared order has shown that a stream's latest records are repeats.
    has_unproven_drop: bool,
    /// Whether a stream has had several new records at the highest position, and the history has all of them. It must
    /// keep them to recognise the next one as new.
    is_highest_shared: bool,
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
    /// Whether a record that passed the filter had a lower position than the highest one.
    has_lower: bool,
    /// The hash of a stream's last new record at the highest position. It is kept across connections.
    last_record: Option<RecordHash>,
    /// Whether this connection has delivered `last_record` again, or the stored position if that hash is unknown.
    has_met_last: bool,
    latest: Option<Fingerprint>,
    /// The fingerprint of the latest record that was an exact replay of a stored record. If a different record with the
    /// same position follows, it is treated as a separate record. It cannot be an edited copy, because the original has
    /// just arrived unchanged.
    replayed: Option<Fingerprint>,
    /// Whether any record in the current message was dropped on the assumption that positions are unique. Such a record
    /// has the same position as a stored record, so it was taken for an edited copy.
    has_assumed_ids: bool,
    has_positions: bool,
    /// Whether the latest record's position was lower than the highest one, and it was not part of a replay.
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
    /// so the `next` field keeps only the highest such position. Returns true if this is that position.
    fn rise(&mut self, mark: &Mark<'_>) -> bool {
        let is_highest = !self.has_risen || mark.compare(&self.next) != Some(Ordering::Less);
        if is_highest {
            self.next.set(&mark.text);
            self.has_risen = true;
        }
        is_highest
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
            fallen_to: None,
            has_unproven_drop: false,
            is_highest_shared: false,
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
        self.connection = Connection { last_record: self.last_record(), ..Connection::default() };
        self.before_message = self.connection;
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

    /// True if a stream's connection has delivered no new position yet.
    pub(super) fn may_be_replaying(&self) -> bool {
        self.is_stream() && !self.connection.has_moved_on
    }

    fn is_stream(&self) -> bool {
        !self.is_polled && !self.is_ingest
    }

    pub(super) fn highest(&self) -> Option<&Position> {
        self.kept.committed.as_ref()
    }

    /// Returns the hash of the last new record at the highest position of the finished messages.
    pub(super) fn last_record(&self) -> Option<RecordHash> {
        self.before_message.last_record
    }

    pub(super) fn set_last_record(&mut self, record: Option<RecordHash>) {
        let record = record.filter(|_| self.is_stream());
        (self.connection.last_record, self.before_message.last_record) = (record, record);
    }

    /// True if the feed may have fallen back, so that the highest position does not show how far it has got.
    pub(super) fn has_fallen_back(&self) -> bool {
        (self.fallen_to.is_some() || self.has_unproven_drop) && self.last_record().is_some()
    }

    /// True if the flow drops a stream's old records, although it has neither asked for a position nor a hash to compare.
    pub(super) fn drops_without_proof(&self) -> bool {
        self.is_stream() && !self.sends_position && self.last_record().is_none()
    }

    pub(super) fn has_met_last(&self) -> bool {
        self.connection.has_met_last
    }

    /// Adds what the current connection has delivered so far.
    pub(super) fn add_findings(&self, found: &mut PositionSearch) {
        found.has_met |= self.connection.has_met_last;
        found.has_position |= self.connection.has_met_start;
        found.has_lower |= self.connection.has_lower;
        found.has_higher |= self.first_new().is_some();
    }

    pub(super) fn first_new(&self) -> Option<&Position> {
        self.first_new.0.as_ref()
    }

    /// Classifies a record whose position is [stray](super::strays) by its contents, and adds it to the history.
    pub(super) fn classify_stray(&mut self, stray: &Mark<'_>, text: &str, context: u64) -> Novelty {
        let print = Fingerprint::of(stray, stable_hash(text), context);
        let is_known = self.history.find(print) == Match::Record;
        self.history.add(print, self.is_polled && is_known);
        if is_known { Novelty::Repeat } else { Novelty::RISING }
    }

    /// Classifies a record that passed the `where` filter, and adds it to the history.
    pub(super) fn classify(&mut self, mark: &Mark<'_>, text: &str, context: u64, proof: ReplayProof) -> Novelty {
        let (order, hash) = (self.kept.compare(mark), stable_hash(text));
        let (print, record) = (Fingerprint::of(mark, hash, context), RecordHash::truncated(hash));
        (self.connection.has_positions, self.connection.is_going_back) = (true, false);
        let has_position_of_previous = self.note_latest(print);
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
            self.is_highest_shared = false;
            if self.kept.rise(mark) && self.is_stream() {
                (self.connection.last_record, self.fallen_to, self.has_unproven_drop) = (Some(record), None, false);
            }
            if let (first, false) = &mut self.first_new
                && first.as_ref().is_none_or(|first| !mark.is_above(first))
            {
                first.get_or_insert_default().set(&mark.text);
            }
            return Novelty::RISING;
        }
        self.classify_old(mark, (print, record), (order == Ordering::Equal, has_position_of_previous), proof)
    }

    /// True if a stream is past its replay, and no filtered record is ahead of the kept ones.
    pub(super) fn is_steady(&self) -> bool {
        self.is_stream()
            && self.connection.has_moved_on
            && self.first_new.1
            && self.foreign.is_none()
            && self.passed.as_ref().is_none_or(|passed| passed.committed == self.kept.committed)
    }

    /// Adds a record of a [run](super::run) to the history. The run's last record is classified instead.
    #[inline]
    pub(super) fn remember_within_run(&mut self, mark: &Mark<'_>, text: &str) {
        let print = Fingerprint::of(mark, stable_hash(text), 0);
        self.note_latest(print);
        self.history.add(print, false);
        self.history.end_message();
        if self.history.is_full(STREAM_HISTORY_SIZE) {
            self.history.rotate_at(STREAM_HISTORY_SIZE, Some(&Position((&*mark.text).into())));
        }
    }

    /// Sets the highest position to that of the latest record that was remembered within a run.
    pub(super) fn advance_within_run(&mut self, position: &str) {
        for highest in self.passed.iter_mut().chain([&mut self.kept]) {
            highest.committed.get_or_insert_default().set(position);
        }
    }

    /// Returns true if the connection's previous record was another one with the same position.
    #[inline]
    fn note_latest(&mut self, print: Fingerprint) -> bool {
        let before = self.connection.latest.replace(print);
        let is_shared = before.is_some_and(|before| before.has_position_of(print) && before != print);
        self.shares_positions |= is_shared;
        is_shared
    }

    /// Classifies a record whose position is not above the highest one.
    fn classify_old(
        &mut self,
        mark: &Mark<'_>,
        (print, record): (Fingerprint, RecordHash),
        (is_highest, has_position_of_previous): (bool, bool),
        proof: ReplayProof,
    ) -> Novelty {
        let is_live = self.connection.has_moved_on && proof != ReplayProof::Found || self.is_ingest;
        // The message of a snapshot can differ from the original one, so only the record's own text is compared.
        let is_last = !is_live && self.last_record() == Some(record);
        let found = if is_last { Match::Record } else { self.history.find(print) };
        // Polling returns the same records many times. Do not count these duplicates towards the history's size limit,
        // or they would evict other records.
        self.history.add(print, self.is_polled && found == Match::Record);
        let by_order = match found {
            Match::Record => Novelty::Repeat,
            Match::Position => self.classify_known_position(mark, print, is_highest, is_live),
            Match::None => self.classify_unknown_position(mark, is_highest, is_live),
        };
        let novelty = if found == Match::Record { by_order } else { self.weigh(by_order, mark, is_highest, proof) };
        // A record that only shares the position of its predecessor in a replay is no evidence against the order.
        let is_explained = by_order == DOUBTFUL && has_position_of_previous && !is_live && !self.history.covers(mark);
        let has_fallen = self.is_stream() && (novelty == DOUBTFUL && !is_explained || novelty == LATE && !is_highest);
        if has_fallen || is_last {
            self.fallen_to = has_fallen.then(|| Position((&*mark.text).into()));
        }
        self.has_unproven_drop |= novelty == Novelty::Repeat && proof != ReplayProof::Found;
        self.has_unproven_drop &= found != Match::Record;
        if novelty == LATE && is_highest && !self.kept.has_risen && self.is_stream() {
            (self.connection.last_record, self.is_highest_shared) = (Some(record), true);
        }
        self.connection.has_met_last |= is_last || is_highest && self.last_record().is_none();
        self.connection.has_met_start |= is_highest;
        self.connection.has_lower |= !is_highest;
        self.connection.is_going_back = !is_highest && (is_live || has_fallen);
        if found == Match::Record {
            self.connection.replayed = Some(print);
        }
        novelty
    }

    /// Applies the proof of a replay to a record that is not remembered. `by_order` is the result for a feed that keeps
    /// its declared order.
    fn weigh(&self, by_order: Novelty, mark: &Mark<'_>, is_highest: bool, proof: ReplayProof) -> Novelty {
        let Connection { has_lower, has_met_last, .. } = self.connection;
        let has_hash = self.last_record().is_some();
        let is_repeat = match proof {
            // Among the records that share the highest position, only those before the last one are proven. A snapshot
            // that starts at this position may be in reverse order.
            ReplayProof::Found => !is_highest || !has_hash || has_lower && !has_met_last && !self.history.covers(mark),
            ReplayProof::Missing => false,
            ReplayProof::Unsearched if has_hash => false,
            ReplayProof::Unsearched | ReplayProof::Unavailable => {
                by_order == Novelty::Repeat && self.fallen_to.as_ref().is_none_or(|fallen_to| !mark.is_above(fallen_to))
            }
        };
        match by_order {
            Novelty::New { .. } => by_order,
            _ if is_repeat => Novelty::Repeat,
            _ => DOUBTFUL,
        }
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
            return LATE;
        }
        if is_live || self.connection.has_caught_up {
            return DOUBTFUL;
        }
        // Decide whether this is an edited copy of a stored record. An item in a polled list can change between polls,
        // for example when its view count increases.
        let is_copy = if self.is_polled { !self.shares_positions } else { !is_highest && !self.sends_position };
        self.connection.has_assumed_ids |= is_copy && self.is_polled;
        if is_copy { Novelty::Repeat } else { DOUBTFUL }
    }

    /// Classifies a record whose position matches no remembered record.
    fn classify_unknown_position(&self, mark: &Mark<'_>, is_highest: bool, is_live: bool) -> Novelty {
        // The position stored in the sink shows only that one record with that position was stored. A second record
        // with the same position may be new.
        let is_past_replay = is_live || self.connection.has_caught_up || is_highest && self.connection.has_met_start;
        let was_missing_before = || self.lowest[1].as_ref().is_some_and(|lowest| mark.is_above(lowest));
        if self.history.covers(mark) {
            LATE
        } else if is_past_replay || was_missing_before() {
            DOUBTFUL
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
            Ordering::Greater => _ = passed.rise(mark),
            Ordering::Equal => {
                self.connection.has_met_start = true;
                // If earlier records have passed the filter, the last stored record must have been among them.
                self.connection.has_met_last |=
                    self.before_message.last_record.is_none() || self.connection.latest.is_none();
            }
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
        let keeps_all = self.is_ingest || self.is_polled || self.is_highest_shared;
        let size = if keeps_all { MAX_BODY_HISTORY } else { STREAM_HISTORY_SIZE };
        if self.history.rotate_at(size, self.kept.committed.as_ref()) {
            (self.lowest, self.is_highest_shared) = ([None, None], false);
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
        if !self.is_highest_shared {
            self.history.rotate_at(size, self.kept.committed.as_ref());
        }
        (self.connection.latest, self.connection.replayed) = (None, None);
    }

    /// True if the latest record's position was lower than an earlier one, and the record was not part of a replay.
    pub(super) fn is_going_back(&self) -> bool {
        self.connection.is_going_back
    }

    /// True if the connection has delivered records, and all their positions were lower than the stored position.
    pub(super) fn is_behind(&self) -> bool {
        let Connection { has_positions, has_met_start, has_moved_on, .. } = self.connection;
        has_positions && !has_met_start && !has_moved_on
    }
}
