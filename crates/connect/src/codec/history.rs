//! Fingerprints of the records that a flow kept most recently.

use std::{collections::BTreeSet, hash::BuildHasher};

use foldhash::quality::FixedState;

use super::Mark;
use crate::record::Position;

/// The hashes of a record's position and of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Fingerprint {
    position: u64,
    record: u64,
}

impl Fingerprint {
    pub(super) fn of(mark: &Mark<'_>, record: &[u8]) -> Fingerprint {
        let hash = |bytes: &[u8]| FixedState::default().hash_one(bytes);
        Fingerprint { position: hash(mark.text.as_bytes()), record: hash(record) }
    }
}

/// How a record resembles the remembered ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Match {
    None,
    /// Another record had its position.
    Position,
    /// The same bytes were kept.
    Record,
}

/// Two generations of fingerprints. When the current one is full, the previous one is forgotten.
#[derive(Debug, Default)]
pub(super) struct History {
    current: Generation,
    previous: Generation,
    /// Those of the message that is being read. Its records are not compared with each other.
    message: Vec<Fingerprint>,
}

#[derive(Debug, Default)]
struct Generation {
    /// The highest position that was kept before this generation began.
    floor: Option<Position>,
    /// A feed whose positions only rise is never searched, so it pays for no index.
    unindexed: Vec<Fingerprint>,
    indexed: BTreeSet<Fingerprint>,
}

impl History {
    /// Nothing is known of the records at or below `floor`.
    pub(super) fn above(floor: Option<Position>) -> History {
        let generation = || Generation { floor: floor.clone(), ..Generation::default() };
        History { current: generation(), previous: generation(), message: Vec::new() }
    }

    /// True if every record that was kept with this position is remembered.
    pub(super) fn covers(&self, mark: &Mark<'_>) -> bool {
        self.previous.floor.as_ref().is_none_or(|floor| mark.is_above(floor))
    }

    pub(super) fn find(&mut self, print: Fingerprint) -> Match {
        self.current.find(print).max(self.previous.find(print))
    }

    pub(super) fn add(&mut self, print: Fingerprint) {
        self.message.push(print);
    }

    /// The message was not taken after all.
    pub(super) fn cancel_message(&mut self) {
        self.message = Vec::new();
    }

    pub(super) fn end_message(&mut self) {
        self.current.unindexed.append(&mut self.message);
        self.message.shrink_to(16);
    }

    /// Starts a new generation if the current one has `size` fingerprints. `highest` is the highest kept position.
    pub(super) fn rotate_at(&mut self, size: usize, highest: Option<&Position>) {
        if self.current.unindexed.len() + self.current.indexed.len() >= size {
            let next = Generation { floor: highest.cloned(), ..Generation::default() };
            self.previous = std::mem::replace(&mut self.current, next);
        }
    }
}

impl Generation {
    fn find(&mut self, print: Fingerprint) -> Match {
        self.indexed.extend(std::mem::take(&mut self.unindexed));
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
