//! Identifies the records of a flow with `continuity`, and recognises those that another connection has stored.
//!
//! A record's identity is a hash of its table's key if the document names one, and otherwise of the values that its row
//! takes from it. A counter or a time that differs by connection therefore does no harm, unless it is stored.

use std::time::Duration;

use tenure_document::flow::{Spec, spec::RowColumn};
use tenure_flow_rules::continuity::{Alignment, MAX_LAG_MS, Matcher, RepeatRule, Sameness, Seen, WallTime, settle};

use super::{
    FrameDecoder, Mark,
    recovered::{RecoveredRun, RecoveredRuns},
};
use crate::record::{Batch, Cell, Position, Row, identity::stable_hash};

/// What a later decoder needs to continue with the same reader's frames.
#[derive(Clone, Debug, Default)]
pub struct MergeState {
    /// How far the reader has got in the flow's log.
    pub alignment: Alignment,
    anchor: Anchor,
}

/// The positions at which a record would be in the log, if another connection had stored it.
#[derive(Clone, Debug, Default)]
struct Anchor {
    /// The lowest of them that the current connection has delivered.
    lowest: Option<Position>,
    /// The highest of them that the reader has delivered. A later connection may repeat the records up to here, which
    /// the log lacks if this reader has stored them.
    highest: Option<Position>,
    /// The number of the reader's furthest match.
    last_match: Option<u64>,
}

impl Anchor {
    /// Notes the connection's next record. A connection is anchored by its first match. It is also anchored by passing
    /// its predecessor, unless another connection has stored records meanwhile, which a snapshot may repeat in another
    /// form.
    fn note(&mut self, mark: &Mark<'_>, sameness: Sameness, arrived: WallTime, matcher: &Matcher) {
        let is_highest = self.highest.as_ref().is_none_or(|highest| mark.compare(highest).is_some_and(|it| it.is_gt()));
        if sameness == Sameness::Stored {
            self.last_match = matcher.furthest_match();
        }
        let continues = || is_highest && self.last_match.is_some_and(|last| matcher.is_next_later(last, arrived));
        if self.lowest.is_none() && (sameness == Sameness::Stored || continues()) {
            self.lowest = Some(Position((&*mark.text).into()));
        }
        if self.lowest.is_some() && is_highest {
            self.highest.get_or_insert_default().set(&mark.text);
        }
    }
}

impl From<Alignment> for MergeState {
    fn from(alignment: Alignment) -> MergeState {
        MergeState { alignment, anchor: Anchor::default() }
    }
}

/// What is known about a record of the current frame.
#[derive(Debug)]
struct FrameRecord {
    seen: Seen,
    sameness: Sameness,
    /// Whether it is to be logged.
    is_new: bool,
    /// Its position, if it is [recovered](super::recovered).
    recovered: Option<Position>,
}

/// The state of a decoder whose records another connection may deliver too.
#[derive(Debug)]
pub struct ConnectionMerge {
    pub(super) rule: RepeatRule,
    settle: Duration,
    /// Whether each column is part of a record's identity. Any further cells of a row always are.
    columns: Box<[bool]>,
    /// The hash of what the current record gives to the tables that have their own `each`, if there is anything.
    branches: Option<u64>,
    /// `None` for a second connection, which only needs the identities.
    matcher: Option<Matcher>,
    anchor: Anchor,
    /// The frames that arrive up to this time may also have reached the previous connection.
    overlap_end: WallTime,
    /// The log has every record of those frames that is stored above this position.
    logged_above: Option<Position>,
    /// Whether the frames come from the flow's open connection.
    is_open: bool,
    /// Whether the frames directly follow the stored position, so that a record's position shows whether it is new.
    pub(super) follows_position: bool,
    arrived: WallTime,
    /// A frame can be decoded more than once, but each record must be matched and counted only once.
    frame: Vec<FrameRecord>,
    next: usize,
    unlogged: Vec<Seen>,
    recovered: RecoveredRuns,
}

/// Returns whether each column of a table helps to identify a record.
fn identifying_columns(table: &Spec, rule: RepeatRule, skips_conflicts: bool) -> Vec<bool> {
    let keys = if skips_conflicts { table.declared_keys().concat() } else { Vec::new() };
    let (mut by_key, mut by_field, mut by_record) = (Vec::new(), Vec::new(), Vec::new());
    for RowColumn { name, column, .. } in table.sink.columns() {
        by_key.push(column.pointer().is_some() && keys.contains(&name));
        // The key of an existing table is among the columns that store a field.
        by_field.push(rule == RepeatRule::UniqueKey && column.pointer().is_some_and(|at| !at.is_empty()));
        by_record.push(column.pointer().is_some());
    }
    // A table without columns stores the entire record.
    let fallback = if by_record.is_empty() { vec![true] } else { by_record };
    [by_key, by_field].into_iter().find(|chosen| chosen.contains(&true)).unwrap_or(fallback)
}

fn mix(hash: u64, text: &str) -> u64 {
    (hash.rotate_left(23) ^ stable_hash(text)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl ConnectionMerge {
    /// Creates the state that only identifies records.
    pub fn new(spec: &Spec) -> Box<ConnectionMerge> {
        let (rule, skips_conflicts) = (RepeatRule::of(spec), spec.sink.skips_conflicts());
        Box::new(ConnectionMerge {
            rule,
            settle: settle(spec),
            columns: spec.each_table().iter().flat_map(|it| identifying_columns(it, rule, skips_conflicts)).collect(),
            branches: None,
            matcher: None,
            anchor: Anchor::default(),
            overlap_end: WallTime::MIN,
            logged_above: None,
            is_open: false,
            follows_position: false,
            arrived: 0,
            frame: Vec::new(),
            next: 0,
            unlogged: Vec::new(),
            recovered: RecoveredRuns::default(),
        })
    }

    /// Also matches the records. `is_late` is true if newer records are already stored.
    pub fn match_with(&mut self, matcher: Matcher, earlier: Option<MergeState>, is_open: bool, is_late: bool) {
        (self.matcher, self.anchor) = (Some(matcher), earlier.map(|state| state.anchor).unwrap_or_default());
        (self.is_open, self.follows_position) = (is_open, self.rule == RepeatRule::Position && !is_late);
    }

    /// Notes that the holder adopted the reader at the time `adopted`. `position` is what the sink had then, if known.
    pub fn note_adoption(&mut self, adopted: WallTime, position: Option<Position>) {
        (self.overlap_end, self.logged_above) = (adopted + MAX_LAG_MS, position);
    }

    /// True unless the table recognises the repeats by itself.
    pub fn needs_complete_log(&self) -> bool {
        self.rule != RepeatRule::UniqueKey
    }

    /// Returns the matcher, if there is one.
    pub fn matcher(&self) -> Option<&Matcher> {
        self.matcher.as_ref()
    }

    /// Returns the state after the frames so far.
    pub fn state(&self) -> MergeState {
        let alignment = self.matcher.as_ref().map(|matcher| matcher.alignment().clone()).unwrap_or_default();
        MergeState { alignment, anchor: self.anchor.clone() }
    }

    /// Returns the records since the last call that were neither repeats nor matched.
    pub fn take_unlogged(&mut self) -> Vec<Seen> {
        std::mem::take(&mut self.unlogged)
    }

    /// Notes that the records so far are being written.
    pub fn submit(&mut self) {
        self.recovered.submit();
    }

    /// Returns the recovered records of the batch that was submitted last.
    pub fn take_recovered(&mut self) -> Vec<RecoveredRun> {
        self.recovered.take_submitted()
    }

    pub(super) fn arrive(&mut self, unix_micros: i64) {
        self.arrived = unix_micros / 1000;
        if self.is_open && self.matcher.as_mut().is_some_and(|matcher| matcher.release(self.arrived)) {
            self.anchor = Anchor::default();
        }
    }

    pub(super) fn reconnect(&mut self) {
        self.matcher.iter_mut().for_each(|matcher| matcher.reconnect(self.arrived));
        self.anchor.lowest = None;
        self.recovered.note(None, self.arrived);
    }

    /// Classifies the frame's next record. `row` is absent if the record has no values.
    pub(super) fn classify(&mut self, text: &str, row: Option<Row<'_>>, mark: Option<&Mark<'_>>) -> Sameness {
        if self.next == self.frame.len() {
            let identity = row.and_then(|row| self.identify(row, mark));
            let seen = Seen {
                identity: identity.unwrap_or_else(|| stable_hash(text)),
                arrived: self.arrived,
                is_expected: identity.is_some(),
            };
            let sameness = self.matcher.as_mut().map_or(Sameness::Unlogged, |matcher| matcher.classify(seen));
            self.frame.push(FrameRecord { seen, sameness, is_new: sameness != Sameness::Stored, recovered: None });
        }
        let sameness = self.frame[self.next].sameness;
        self.next += 1;
        if let Some((mark, matcher)) = mark.zip(self.matcher.as_ref()) {
            self.anchor.note(mark, sameness, self.arrived, matcher);
        }
        sameness
    }

    /// Notes the records within the next record, which are part of its identity.
    pub(super) fn note_branches(&mut self, Batch { rows, rejected, .. }: &Batch) {
        let of_rows = rows.iter().fold(0, |hash, row| self.mix_row(hash, row).0);
        let hash = rejected.iter().fold(of_rows, |hash, it| mix(hash, &String::from_utf8_lossy(&it.raw)));
        self.branches = (rows.len() + rejected.len() > 0).then_some(hash);
    }

    /// Returns `None` for a row that lacks its key or its position, such as a heartbeat.
    fn identify(&self, row: Row<'_>, mark: Option<&Mark<'_>>) -> Option<u64> {
        let start = if self.rule == RepeatRule::Position { mix(0, &mark?.text) } else { 0 };
        let (hash, has_value) = self.mix_row(start ^ self.branches.unwrap_or_default(), row);
        (has_value || self.rule == RepeatRule::Position || self.branches.is_some()).then_some(hash)
    }

    /// Adds the identifying cells of a row to `hash`. Also returns whether any of them has a value.
    fn mix_row(&self, mut hash: u64, row: Row<'_>) -> (u64, bool) {
        let mut has_value = false;
        for (index, cell) in row.iter().enumerate().filter(|(index, _)| self.columns.get(*index) != Some(&false)) {
            has_value |= index < self.columns.len() && cell != Cell::Null;
            hash = match cell {
                Cell::Null => mix(!hash, ""),
                Cell::Bool(value) => mix(hash, if value { "true" } else { "false" }),
                Cell::Number(text) | Cell::Text(text) | Cell::Json(text) => mix(hash, text),
            };
        }
        (hash, has_value)
    }

    /// Notes that the record which was classified last repeats one of its own connection.
    pub(super) fn note_repeat(&mut self) {
        self.frame[self.next - 1].is_new = false;
    }

    /// Notes the position of the record that was classified last, if it is [recovered](super::recovered).
    pub(super) fn note_recovery(&mut self, mark: Option<&Mark<'_>>) {
        self.frame[self.next - 1].recovered = mark.map(|mark| Position((&*mark.text).into()));
    }

    /// True if the connection has been [anchored](Anchor::note) at or below this position.
    pub(super) fn is_anchored_below(&self, mark: Option<&Mark<'_>>) -> bool {
        mark.zip(self.anchor.lowest.as_ref())
            .and_then(|(mark, lowest)| mark.compare(lowest))
            .is_some_and(|it| it.is_ge())
    }

    /// See [`Matcher::was_alone`]. Such a frame replays none of the other connection's records.
    pub(super) fn was_read_alone(&self) -> bool {
        self.matcher.as_ref().is_some_and(|matcher| matcher.was_alone(self.arrived, self.settle))
    }

    /// True if a record at this position would be in the log if it were stored.
    pub(super) fn would_be_logged(&self, mark: Option<&Mark<'_>>) -> bool {
        let above = self.logged_above.as_ref().filter(|_| self.is_in_overlap());
        mark.zip(above).is_some_and(|(mark, position)| mark.compare(position).is_some_and(|it| it.is_gt()))
    }

    /// True if the current frame may also have reached the previous connection.
    pub(super) fn is_in_overlap(&self) -> bool {
        self.arrived <= self.overlap_end
    }

    /// Prepares to decode the current frame again.
    pub(super) fn rewind(&mut self) {
        self.next = 0;
    }

    /// Ends the current frame. Returns true if it has no records, but was `rejected`, and another connection has already
    /// had it rejected.
    pub(super) fn end_frame(&mut self, bytes: &[u8], is_rejected: bool) -> bool {
        let is_stored = is_rejected
            && self.frame.is_empty()
            && self.classify(&String::from_utf8_lossy(bytes), None, None) == Sameness::Stored;
        for FrameRecord { seen, is_new, recovered, .. } in self.frame.drain(..) {
            self.unlogged.extend(is_new.then_some(seen));
            self.recovered.note(recovered, seen.arrived);
        }
        self.next = 0;
        is_stored
    }
}

impl FrameDecoder {
    /// Starts or stops to identify records.
    pub fn set_merge(&mut self, merge: Option<Box<ConnectionMerge>>) {
        self.records.repeats.merge = merge;
    }

    /// Returns the value that was passed to [`FrameDecoder::set_merge`].
    pub fn merge(&mut self) -> Option<&mut ConnectionMerge> {
        self.records.repeats.merge.as_deref_mut()
    }
}
