//! Decides which records another connection has stored, for a flow whose connections overlap.
//!
//! [`Repeats`] assumes that the sink has every record up to its position. With two connections that can be wrong in two
//! ways: the upstream may split its records between them, and a backlog may arrive after newer records were stored.

use std::cmp::Ordering;

use tenure_flow_rules::backlog::RepeatRule;

use super::{
    FrameDecoder, Mark,
    history::Fingerprint,
    novelty::{Doubt, Novelty},
    repeats::Repeats,
};
use crate::record::Position;

const DOUBTFUL: Novelty = Novelty::Doubtful(Doubt::Backlog);

/// The positions of records that one connection has delivered in a row, and that were all passed to the sink.
#[derive(Clone, Debug)]
pub struct StoredRange {
    /// The lowest position.
    pub first: Position,
    /// The highest position.
    pub last: Position,
    /// The fingerprint of the record at `first`.
    print: Fingerprint,
}

/// What a holder knows about the sink when it stores a backlog after newer records.
#[derive(Debug)]
pub struct LateBounds {
    /// The sink's position. Every higher record is new.
    pub stored: Option<Position>,
    /// It is unknown which records up to this position are stored, except for those in `ranges`.
    pub floor: Option<Position>,
    /// What this holder has stored from other connections.
    pub ranges: Vec<StoredRange>,
    /// Whether the upstream is known to send every record to each connection.
    pub is_mirrored: bool,
    /// Whether another connection has delivered the backlog's next record, even if that record has no position.
    pub is_covered: bool,
}

/// The records that a holder has stored itself.
#[derive(Debug)]
pub struct StoredSinceClaim {
    /// The sink's position before the first of `ranges` was stored.
    pub floor: Option<Position>,
    /// What this holder has stored since then.
    pub ranges: Vec<StoredRange>,
}

impl StoredSinceClaim {
    /// True if the holder has moved the sink's position past this one, although no connection had delivered it.
    fn has_skipped(&self, mark: &Mark<'_>) -> bool {
        let precedes = |range: &StoredRange| mark.compare(&range.first) == Some(Ordering::Less);
        self.floor.as_ref().is_none_or(|floor| mark.is_above(floor))
            && self.ranges.iter().any(precedes)
            && self.ranges.iter().all(|range| precedes(range) || mark.is_above(&range.last))
    }
}

/// The state of a decoder whose records another connection may have delivered too.
#[derive(Debug)]
pub struct ConnectionOverlap {
    rule: RepeatRule,
    /// Present if the records are late, and the flow has no unique key.
    pub late: Option<LateBounds>,
    /// Present if the records are not late, but may fill a hole below the stored position.
    pub since_claim: Option<StoredSinceClaim>,
    /// Whether the latest position lies in such a hole.
    is_in_hole: bool,
    /// Whether a late backlog has risen above the sink's position, so that it is no longer late.
    pub has_caught_up: bool,
    /// The previous record of a late backlog.
    previous: Option<Fingerprint>,
    new_ranges: Vec<StoredRange>,
    /// Whether the next new record continues the last of `new_ranges`.
    is_in_range: bool,
}

impl ConnectionOverlap {
    /// Creates the state for the start of a backlog.
    pub fn new(rule: RepeatRule, late: Option<LateBounds>) -> ConnectionOverlap {
        ConnectionOverlap {
            rule,
            late,
            since_claim: None,
            is_in_hole: false,
            has_caught_up: false,
            previous: None,
            new_ranges: Vec::new(),
            is_in_range: false,
        }
    }

    /// Returns the ranges of the new records. A range that is still growing is returned again by the next call.
    pub fn take_ranges(&mut self) -> Vec<StoredRange> {
        let growing = self.new_ranges.last().filter(|_| self.is_in_range).cloned();
        std::mem::replace(&mut self.new_ranges, Vec::from_iter(growing))
    }

    /// Notes that the next record does not directly follow the previous one.
    pub(super) fn interrupt(&mut self) {
        (self.is_in_range, self.is_in_hole) = (false, false);
        self.late.iter_mut().for_each(|late| late.is_covered = false);
    }

    /// True if another connection has delivered the current frame. `is_stored` is true if the frame is known to precede
    /// or contain the last stored record.
    pub(super) fn is_covered(&self, is_stored: bool) -> bool {
        is_stored && !self.is_in_hole || self.late.as_ref().is_some_and(|late| late.is_covered)
    }

    /// Corrects the `novelty` that `repeats` has just determined for a record.
    pub(super) fn revise(
        &mut self,
        novelty: Novelty,
        mark: Option<&Mark<'_>>,
        repeats: &Repeats,
        is_stored: bool,
    ) -> Novelty {
        let has_key = self.rule == RepeatRule::UniqueKey;
        let Some((mark, print)) = mark.zip(repeats.latest()) else {
            return match novelty {
                _ if self.is_in_hole => DOUBTFUL,
                _ if !has_key && self.is_covered(is_stored) => Novelty::Repeat,
                _ => novelty,
            };
        };
        self.is_in_hole = !matches!(novelty, Novelty::New { .. })
            && !repeats.is_exact_copy()
            && self.since_claim.as_ref().is_some_and(|stored| stored.has_skipped(mark));
        // A record is not out of order merely because the other connection was ahead.
        let written = Novelty::New { is_late: novelty != Novelty::RISING && !is_stored && repeats.has_moved_on() };
        match novelty {
            _ if repeats.is_exact_copy() => novelty,
            _ if has_key => written,
            Novelty::New { .. } => match self.classify_late(mark, print) {
                Some(known) => {
                    self.is_in_range = false;
                    known
                }
                None => {
                    self.note_new(mark, print, novelty);
                    written
                }
            },
            _ if self.is_in_hole => DOUBTFUL,
            Novelty::Repeat | Novelty::Doubtful(_) => novelty,
        }
    }

    /// Compares a record of a late backlog with the sink. Returns `None` if the record is new.
    fn classify_late(&mut self, mark: &Mark<'_>, print: Fingerprint) -> Option<Novelty> {
        let late = self.late.as_mut()?;
        let was_covered = std::mem::take(&mut late.is_covered);
        let shares_position = self.previous.replace(print).is_some_and(|previous| previous.has_position_of(print));
        if late.stored.as_ref().is_none_or(|stored| mark.is_above(stored)) {
            self.has_caught_up = true;
            return None;
        }
        let contains = |range: &&StoredRange| {
            mark.compare(&range.first).is_some_and(Ordering::is_ge) && !mark.is_above(&range.last)
        };
        let Some(range) = late.ranges.iter().find(contains) else {
            return late.floor.as_ref().is_some_and(|floor| !mark.is_above(floor)).then_some(DOUBTFUL);
        };
        // A range may begin or end among records that share a position.
        let (is_first, is_at_end) = (range.print == print, mark.compare(&range.last) == Some(Ordering::Equal));
        late.is_mirrored |= is_first;
        let has_entered = late.is_mirrored && (is_first || was_covered || mark.is_above(&range.first));
        let may_have_left = is_at_end && shares_position;
        late.is_covered = has_entered && !is_at_end;
        Some(if has_entered && !may_have_left { Novelty::Repeat } else { DOUBTFUL })
    }

    fn note_new(&mut self, mark: &Mark<'_>, print: Fingerprint, novelty: Novelty) {
        let single = || {
            let position = Position((&*mark.text).into());
            StoredRange { first: position.clone(), last: position, print }
        };
        let is_in_range = std::mem::replace(&mut self.is_in_range, true);
        let Some(range) = self.new_ranges.last_mut().filter(|_| is_in_range) else {
            return self.new_ranges.push(single());
        };
        if mark.is_above(&range.last) {
            range.last.set(&mark.text);
        } else if mark.compare(&range.first) == Some(Ordering::Less) {
            if novelty == Novelty::RISING {
                // The records of one message may be in any order.
                range.first.set(&mark.text);
                range.print = print;
            } else {
                self.new_ranges.insert(0, single());
            }
        }
    }
}

impl FrameDecoder {
    /// Starts or stops to expect records that another connection has delivered too.
    pub fn set_overlap(&mut self, overlap: Option<ConnectionOverlap>) {
        self.records.repeats.overlap = overlap.map(Box::new);
    }

    /// Returns the value that was passed to [`FrameDecoder::set_overlap`].
    pub fn overlap(&mut self) -> Option<&mut ConnectionOverlap> {
        self.records.repeats.overlap.as_deref_mut()
    }
}
