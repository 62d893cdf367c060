//! Decides what the records of an adopted reader show about the upstream, and about the gap before the takeover.

use std::time::Duration;

use tenure_document::flow::{
    Document,
    spec::{Column, MetaName, Sink},
};

use crate::continuity::{Coverage, Delivery};

/// How long a writer waits for a connection to deliver the last stored record. This is twice the
/// [`DELIVERY_ALLOWANCE`](crate::continuity::DELIVERY_ALLOWANCE).
pub const POSITION_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it waits while older records keep arriving. A restarted counter's records are rejected only after this time.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);

/// True if the flow's table has a unique key that skips the records which are already stored. A claim checks that key
/// only for a flow with `continuity`, so any other flow must declare it.
pub fn skips_repeats(flow: &Document) -> bool {
    let column = |name: &&str| flow.sink.table().and_then(|table| table.columns.get(*name));
    let is_arrival_time = |column: &Column| matches!(column, Column::Meta(it) if it.meta == MetaName::ReceivedAt);
    // A key that consists of the position would skip the new records of a restarted counter.
    let position = flow.codec.position().filter(|it| it.increases()).map(|it| it.pointer());
    let identifies = |column: &Column| column.param().is_none() && (position.is_none() || column.pointer() != position);
    // A `unique` in a column's type says nothing about a table that already exists.
    let is_checked = !flow.sink.settings().conflicts().key.is_empty() || matches!(flow.sink, Sink::MongoDb(_));
    let declares_key = || {
        flow.declared_keys().pop().filter(|_| is_checked).is_some_and(|key| {
            key.iter().filter_map(column).any(identifies) && !key.iter().filter_map(column).any(is_arrival_time)
        })
    };
    flow.sink.skips_conflicts() && (flow.continuity.is_some() || declares_key())
}

/// How a flow recognises the records that another connection has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RepeatRule {
    /// Every record that may be new is written, and the table skips the repeats.
    UniqueKey,
    /// The writer drops the repeats by their positions.
    Position,
}

impl RepeatRule {
    /// Prefers the key, because a position proves nothing if the upstream splits its records between connections.
    pub fn of(flow: &Document) -> Option<RepeatRule> {
        if flow.sink.skips_conflicts() {
            Some(RepeatRule::UniqueKey)
        } else {
            flow.drops_repeats_by_position().then_some(RepeatRule::Position)
        }
    }
}

/// How the first records of a connection compare with the position that another connection has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PositionSearch {
    /// Whether the connection has delivered the last stored record. If that record's hash is unknown, any record with
    /// the stored position counts.
    pub has_met: bool,
    /// Whether any record has had the stored position, which may be that of a later record that was filtered out.
    pub has_position: bool,
    /// Whether a record that passes the filter has had a lower position.
    pub has_lower: bool,
    /// Whether a record that passes the filter has had a higher position.
    pub has_higher: bool,
    /// Whether records may be missing among these, because the connection broke or the backlog was full.
    pub is_interrupted: bool,
}

impl PositionSearch {
    /// Returns how much longer to wait, if the search has `lasted` this long and has been `idle` since its last entry.
    pub fn time_left(self, lasted: Duration, idle: Duration) -> Duration {
        let left = POSITION_SEARCH_TIMEOUT.saturating_sub(idle).min(REPLAY_TIMEOUT.saturating_sub(lasted));
        if self.has_lower && !self.has_met { left } else { Duration::ZERO }
    }

    /// True if further records would show nothing more.
    pub fn is_over(self) -> bool {
        self.has_met && self.has_position || self.has_higher
    }

    /// True if the connection has left out the last stored record, although it was open before and after its position.
    /// The upstream then splits its records between connections, or numbers each connection separately.
    pub fn has_skipped_position(self) -> bool {
        self.has_lower && self.has_higher && !self.has_met && !self.is_interrupted
    }
}

/// What is known about the entries that a warm reader had kept when it was adopted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TakeoverFacts {
    /// What the node knows about the previous connection.
    pub coverage: Coverage,
    /// Whether the entries are everything that one connection has delivered since the first of them.
    pub is_unbroken: bool,
    /// Whether older entries were discarded.
    pub has_trimmed: bool,
    /// Whether the entries had a record that the sink could have received from the previous connection too.
    pub has_records: bool,
    /// Whether the connection has delivered the last stored record after its
    /// [`SNAPSHOT_PERIOD`](crate::continuity::SNAPSHOT_PERIOD). With a unique key: whether the earliest record after
    /// that period was already stored.
    pub has_proof: bool,
    /// Whether the records after that period have failed the test of `has_proof`.
    pub starts_with_new_record: bool,
    /// Whether the connection has delivered that record, or with a key any stored record, during that period.
    pub has_early_repeat: bool,
    /// Whether the key has skipped a record after the earliest one. The upstream may merely have sent it again.
    pub has_later_repeat: bool,
    /// Whether the connection may have stalled unnoticed, because a key has skipped all that it has delivered.
    pub may_be_stalled: bool,
    /// See [`PositionSearch::has_skipped_position`].
    pub has_skipped_position: bool,
    /// Whether a write of the entries has failed, but may have been stored. Its repeats are then unknown.
    pub has_unconfirmed_write: bool,
}

impl TakeoverFacts {
    /// Returns how the upstream delivers its records, once all the entries are stored.
    pub fn delivery(self) -> Option<Delivery> {
        if self.has_proof {
            return Some(Delivery::Mirrored);
        }
        let lacks_repeat = self.has_skipped_position || self.coverage == Coverage::Trial && self.starts_with_new_record;
        let is_certain = self.is_unbroken && !self.has_unconfirmed_write && !self.has_later_repeat;
        (lacks_repeat && is_certain).then_some(Delivery::Split)
    }

    /// True if there was no time at which neither connection was reading the feed.
    ///
    /// Two open connections prove that only on a quiet feed. If the new one has records and none of them is a repeat, the
    /// old one may have gone silent, or may have been closed while its share of a split feed was on its way.
    pub fn is_covered(self) -> bool {
        self.has_overlapped() && !self.may_be_stalled
    }

    /// True if the takeover is covered, whatever the rest of the comparison shows.
    pub fn is_certainly_covered(self) -> bool {
        self.has_proof && self.is_covered()
    }

    /// True if the takeover is covered as soon as the connection delivers another line or message.
    pub fn awaits_frame(self) -> bool {
        self.has_overlapped() && self.may_be_stalled
    }

    /// True if the connection has delivered no record, so that it may not be subscribed yet.
    pub fn has_no_records(self) -> bool {
        !(self.has_records || self.has_proof || self.has_early_repeat)
    }

    fn has_overlapped(self) -> bool {
        let is_quiet = !self.has_records && !self.has_trimmed;
        let confirms_coverage = match self.coverage {
            Coverage::Unknown => false,
            // A short overlap can end before the old connection has the first record after the snapshot period.
            Coverage::Overlapped => is_quiet || self.has_early_repeat,
            Coverage::Outlived | Coverage::Trial => is_quiet || self.has_early_repeat && !self.starts_with_new_record,
        };
        self.is_unbroken && (self.has_proof || confirms_coverage)
    }
}

#[cfg(test)]
mod tests {
    use super::{Coverage::*, Delivery::*, *};

    fn unbroken(coverage: Coverage) -> TakeoverFacts {
        TakeoverFacts {
            coverage,
            is_unbroken: true,
            has_records: true,
            starts_with_new_record: true,
            ..TakeoverFacts::default()
        }
    }

    #[test]
    fn a_new_connection_that_skips_the_stored_position_is_detected() {
        let skipped = PositionSearch { has_lower: true, has_higher: true, ..PositionSearch::default() };
        for (search, expected) in [
            (skipped, (true, true)),
            (PositionSearch { has_met: true, ..skipped }, (true, false)),
            (PositionSearch { has_met: true, has_higher: false, ..skipped }, (false, false)),
            (PositionSearch { has_lower: false, ..skipped }, (true, false)),
            (PositionSearch { has_higher: false, ..skipped }, (false, false)),
            (PositionSearch { is_interrupted: true, ..skipped }, (true, false)),
        ] {
            assert_eq!((search.is_over(), search.has_skipped_position()), expected, "{search:?}");
        }
    }

    #[test]
    fn an_upstream_that_splits_its_records_between_connections_is_detected() {
        let skipped = TakeoverFacts { has_skipped_position: true, ..unbroken(Unknown) };
        for (facts, expected) in [
            (unbroken(Overlapped), None),
            (unbroken(Trial), Some(Split)),
            (TakeoverFacts { starts_with_new_record: false, has_early_repeat: true, ..unbroken(Trial) }, None),
            (TakeoverFacts { has_early_repeat: true, ..unbroken(Trial) }, Some(Split)),
            (TakeoverFacts { has_later_repeat: true, ..unbroken(Trial) }, None),
            (TakeoverFacts { has_unconfirmed_write: true, ..unbroken(Trial) }, None),
            (TakeoverFacts { has_proof: true, ..unbroken(Trial) }, Some(Mirrored)),
            (skipped, Some(Split)),
            (TakeoverFacts { is_unbroken: false, ..skipped }, None),
            (TakeoverFacts { has_proof: true, ..skipped }, Some(Mirrored)),
        ] {
            assert_eq!(facts.delivery(), expected, "{facts:?}");
        }
    }

    #[test]
    fn a_takeover_counts_as_lossless_only_if_the_old_and_new_connections_overlapped() {
        let covered = |change: fn(&mut TakeoverFacts)| {
            [Unknown, Outlived, Overlapped, Trial].map(|coverage| {
                let mut facts = unbroken(coverage);
                change(&mut facts);
                facts.is_covered()
            })
        };
        assert_eq!(covered(|it| it.has_records = false), [false, true, true, true]);
        assert_eq!(covered(|_| ()), [false; 4]);
        assert_eq!(covered(|it| it.has_later_repeat = true), [false; 4]);
        assert_eq!(covered(|it| it.has_early_repeat = true), [false, false, true, false]);
        let only_early = |it: &mut TakeoverFacts| (it.has_early_repeat, it.starts_with_new_record) = (true, false);
        assert_eq!(covered(only_early), [false, true, true, true]);
        assert_eq!(covered(|it| (it.has_records, it.has_trimmed) = (false, true)), [false; 4]);
        assert_eq!(covered(|it| (it.has_trimmed, it.has_proof) = (true, true)), [true; 4]);
        assert_eq!(covered(|it| (it.is_unbroken, it.has_proof) = (false, true)), [false; 4]);
    }
}
