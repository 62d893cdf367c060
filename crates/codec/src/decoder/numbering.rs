//! Reads the positions of a flow with `order: consecutive` as integers within feed sessions.

use tenure_document::flow::Spec;
use tenure_flow_rules::vitals::NumberSequence;

use super::Mark;
use crate::record::Position;

/// Numbers of this magnitude or more are not tracked, so that no arithmetic on them overflows.
const MAX_NUMBER: u128 = 1 << 120;

#[derive(Debug)]
pub(super) struct Numbering {
    pub(super) sequence: NumberSequence,
    has_sessions: bool,
    /// A position of the current feed session, and one of the session before it.
    current: Option<Position>,
    previous: Option<Position>,
    /// The numbers of positions that were integers and that were not, without those of filtered records.
    integers: u64,
    others: u64,
}

impl Numbering {
    /// Returns `None` unless the flow declares `order: consecutive`.
    pub(super) fn of(spec: &Spec, stored: Option<&Position>) -> Option<Box<Numbering>> {
        let has_sessions = spec.codec.position().filter(|position| position.is_consecutive())?.session().is_some();
        Some(Box::new(Numbering {
            sequence: NumberSequence::after(stored.and_then(|stored| split(&stored.0, has_sessions).1)),
            has_sessions,
            current: stored.cloned(),
            previous: None,
            integers: 0,
            others: 0,
        }))
    }

    /// Notes the position of a record. `is_kept` is false if the record is filtered out.
    pub(super) fn note(&mut self, mark: &Mark<'_>, is_kept: bool) {
        let (session, Some(number)) = split(&mark.text, self.has_sessions) else {
            self.others += u64::from(is_kept);
            return;
        };
        self.integers += u64::from(is_kept);
        let is_in = |known: &Option<Position>| known.as_ref().is_some_and(|known| split(&known.0, true).0 == session);
        if self.has_sessions && !is_in(&self.current) {
            if is_in(&self.previous) {
                return self.sequence.note_in_previous_session(number);
            }
            if self.current.as_ref().is_some_and(|current| !mark.is_above(current)) {
                return;
            }
            self.previous = self.current.replace(Position((&*mark.text).into()));
            self.sequence.start_session();
        }
        self.sequence.note(number, is_kept);
    }

    /// True if more than a third of the positions were not integers. A few may belong to status messages.
    pub(super) fn has_other_positions(&self) -> bool {
        self.others * 2 > self.integers
    }
}

/// Returns the part of a position that identifies its session, and its number if that is an integer.
fn split(position: &str, has_sessions: bool) -> (&str, Option<i128>) {
    let (session, number) = position.rsplit_once(',').filter(|_| has_sessions).unwrap_or(("", position));
    let number = number.trim_matches([']', '"', ' ']);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let is_tracked = |whole: &i128| whole.unsigned_abs() < MAX_NUMBER && fraction.bytes().all(|digit| digit == b'0');
    (session, whole.parse::<i128>().ok().filter(is_tracked))
}
