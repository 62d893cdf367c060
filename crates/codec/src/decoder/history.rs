//! Fingerprints of the records that a flow kept most recently.

use std::{collections::BTreeSet, hash::BuildHasher};

use foldhash::quality::FixedState;

use super::Mark;
use crate::record::{Cell, Position, Row, Rows};

/// Maximum number of records remembered from one request body or polled response. The limit is high because the entire
/// body may be sent again, and every record in it must then be recognised as a duplicate. It also applies to the records
/// of a stream that share the highest position.
pub(super) const MAX_BODY_HISTORY: usize = 65_536;

/// Maximum capacity that a new generation of fingerprints takes over from an old one.
const MAX_REUSED_FINGERPRINTS: usize = 64;

/// The hashes of a record's position and of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Fingerprint {
    position: u64,
    record: u64,
}

impl Fingerprint {
    /// Creates the fingerprint of a record from the hash of its text. `context` is the result of [`context_of`] for the
    /// record's message.
    #[inline]
    pub(super) fn of(mark: &Mark<'_>, hash: u64, context: u64) -> Fingerprint {
        Fingerprint { position: FixedState::default().hash_one(mark.text.as_bytes()), record: hash ^ context }
    }

    pub(super) fn has_position_of(self, other: Fingerprint) -> bool {
        self.position == other.position
    }
}

/// Hashes the fields that rows inherit from the enclosing message, such as a ticker symbol. Objects and arrays are
/// skipped, because they may contain the message's other records.
pub(super) fn context_of(around: &Rows) -> u64 {
    around.iter().flat_map(Row::iter).fold(0, |hash, cell| match cell {
        Cell::Text(text) | Cell::Number(text) => FixedState::default().hash_one((hash, text)),
        Cell::Bool(value) => FixedState::default().hash_one((hash, value)),
        Cell::Null | Cell::Json(_) => hash,
    })
}

/// How closely a record matches the remembered records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Match {
    None,
    /// An earlier record had the same position but different bytes.
    Position,
    /// An earlier record had the same position and the same bytes.
    Record,
}

/// The fingerprints of recent records, kept in two sets called generations. When the current generation is full, it
/// replaces the previous one and a new generation starts.
#[derive(Debug, Default)]
pub(super) struct History {
    current: Generation,
    previous: Generation,
    /// The number of fingerprints at the end of `current.unindexed` that belong to the message being read. Searches
    /// skip them, so that records of one message are not compared with each other.
    in_message: usize,
}

#[derive(Debug, Default)]
struct Generation {
    /// The highest position of any record kept before this generation of fingerprints was started.
    floor: Option<Position>,
    /// Fingerprints not yet in `indexed`. They are indexed only when the history is searched. A feed whose positions
    /// always increase needs no searches, so it avoids the cost of indexing.
    unindexed: Vec<Fingerprint>,
    indexed: BTreeSet<Fingerprint>,
    /// The number of added fingerprints that were not already in the history.
    unknown: usize,
}

impl History {
    /// Creates an empty history. Records at or below the position `floor` may have been stored earlier, but the history
    /// has no fingerprints for them.
    pub(super) fn above(floor: Option<Position>) -> History {
        let generation = || Generation { floor: floor.clone(), ..Generation::default() };
        History { current: generation(), previous: generation(), in_message: 0 }
    }

    /// True if the history still has the fingerprint of every record that was kept at the position `mark`.
    pub(super) fn covers(&self, mark: &Mark<'_>) -> bool {
        self.previous.floor.as_ref().is_none_or(|floor| mark.is_above(floor))
    }

    pub(super) fn find(&mut self, print: Fingerprint) -> Match {
        self.current.find(print, self.in_message).max(self.previous.find(print, 0))
    }

    #[inline]
    pub(super) fn add(&mut self, print: Fingerprint, was_known: bool) {
        self.current.unknown += usize::from(!was_known);
        self.current.unindexed.push(print);
        self.in_message += 1;
    }

    /// Discards the fingerprints of the current message, because its records were removed from the batch.
    pub(super) fn cancel_message(&mut self) {
        let unindexed = &mut self.current.unindexed;
        unindexed.truncate(unindexed.len() - std::mem::take(&mut self.in_message));
        unindexed.shrink_to_fit();
    }

    pub(super) fn end_message(&mut self) {
        self.in_message = 0;
    }

    /// True if the current generation has no more room, or has received at least `size` previously unseen fingerprints.
    #[inline]
    pub(super) fn is_full(&self, size: usize) -> bool {
        let Generation { unindexed, indexed, unknown, .. } = &self.current;
        *unknown >= size || unindexed.len() + indexed.len() >= MAX_BODY_HISTORY
    }

    /// Starts a new generation (set) of fingerprints if the current one is full, and returns true if it did. `highest`
    /// is the highest position of any record kept so far. Must not be called in the middle of a message.
    pub(super) fn rotate_at(&mut self, size: usize, highest: Option<&Position>) -> bool {
        let is_due = self.is_full(size);
        if is_due {
            // Reuse the memory of the generation that is dropped, unless it has grown for a large message.
            let mut unindexed = std::mem::take(&mut self.previous.unindexed);
            unindexed.clear();
            unindexed.shrink_to(MAX_REUSED_FINGERPRINTS);
            let next = Generation { floor: highest.cloned(), unindexed, ..Generation::default() };
            self.previous = std::mem::replace(&mut self.current, next);
        }
        is_due
    }
}

impl Generation {
    /// Searches all fingerprints except the last `skipped` that were added.
    fn find(&mut self, print: Fingerprint, skipped: usize) -> Match {
        if self.unindexed.len() > skipped {
            let rest = self.unindexed.split_off(self.unindexed.len() - skipped);
            self.indexed.extend(std::mem::replace(&mut self.unindexed, rest));
        }
        let same_position = Fingerprint { record: 0, ..print }..=Fingerprint { record: u64::MAX, ..print };
        if self.indexed.contains(&print) {
            Match::Record
        } else if self.indexed.range(same_position).next().is_some() {
            Match::Position
        } else {
            Match::None
        }
    }
}
