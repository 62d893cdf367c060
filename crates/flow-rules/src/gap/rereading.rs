//! Decides whether a flow that was rewound has fetched the records of an earlier gap.
//!
//! Passing a gap's positions is no proof by itself. The upstream may not reach back far enough, or may skip the same
//! numbers again.

use std::{
    cmp::Ordering,
    collections::{BTreeSet, VecDeque},
};

use tenure_document::{flow::reason::Code, id::FlowId};

use super::{Gap, GapRecords, ResumeEvidence, evidence::distance, reasons};

/// Maximum number of runs that a [`ReadPositions`] keeps. They are needed only until the next commit.
const MAX_RUNS: usize = 1_024;

/// Compares two positions of a flow, and returns `None` if they have no order.
pub type ComparePositions<'o> = &'o (dyn Fn(&str, &str) -> Option<Ordering> + Sync);

/// The positions that a flow has read since it connected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadPositions {
    /// The position of the first record that has passed the filter.
    first: Option<String>,
    /// The first position and the length of each of the latest runs of consecutive numbers.
    runs: VecDeque<(String, i128)>,
}

impl ReadPositions {
    /// Notes the position of any record.
    pub fn note(&mut self, position: &str) {
        if let Some((first, length)) = self.runs.back_mut()
            && let Some(offset) = distance(first, position).filter(|offset| (0..=*length).contains(offset))
        {
            *length = (*length).max(offset + 1);
        } else if distance(position, position).is_some() {
            self.runs.drain(..usize::from(self.runs.len() == MAX_RUNS));
            self.runs.push_back((position.to_owned(), 1));
        }
    }

    /// Notes the position of a record that has passed the filter. Other records may have a numbering of their own.
    pub fn note_record(&mut self, position: &str) {
        self.first.get_or_insert_with(|| position.to_owned());
    }

    fn has_numbers_between(&self, before: &str, after: &str) -> bool {
        let covers = |(first, length): &(String, i128)| {
            distance(first, before).zip(distance(first, after)).is_some_and(|(from, to)| from >= -1 && to <= *length)
        };
        distance(before, after) > Some(1) && self.runs.iter().any(covers)
    }
}

/// The gaps that may have lost records, and that a flow is about to read again.
#[derive(Debug, Default)]
pub struct GapsAhead(Vec<Gap>);

impl GapsAhead {
    /// Selects from a flow's gaps, which are ordered by key, those after the position at which the flow has resumed.
    pub fn among(gaps: Vec<Gap>, resumed_from: Option<&str>, order: ComparePositions<'_>) -> GapsAhead {
        // The positions before a restart of the feed's numbering belong to other records.
        let has_same_numbering = |gap: &Gap| {
            gap.reason == reasons::SEEK
                || span(gap).is_none_or(|(before, after)| order(after, before) != Some(Ordering::Less))
        };
        // The records up to `resumed_from` are dropped as repeats, even if the upstream sends them.
        let is_ahead = |gap: &Gap| {
            matches!(gap.records, Some(GapRecords::Missing | GapRecords::Unknown))
                && span(gap).is_some_and(|(before, _)| {
                    resumed_from.is_none_or(|from| order(from, before).is_some_and(Ordering::is_le))
                })
        };
        let mut ahead = Vec::from_iter(gaps.into_iter().rev().take_while(has_same_numbering).filter(is_ahead));
        ahead.reverse();
        GapsAhead(ahead)
    }

    /// True if no gap is left.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the gaps that end at or before the `stored` position, and returns those whose records were fetched.
    pub fn pass(&mut self, stored: &str, evidence: &ResumeEvidence, order: ComparePositions<'_>) -> Vec<Gap> {
        let is_passed = |gap: &mut Gap| {
            let is_stored = |position| order(stored, position).is_none_or(Ordering::is_ge);
            span(gap).is_none_or(|(before, after)| is_stored(before) && is_stored(after))
        };
        let is_fetched = |gap: &Gap| {
            let Some(((before, after), read)) = span(gap).zip(evidence.read.as_deref()) else { return false };
            let has_gone_back = read.first.as_deref().is_some_and(|first| order(first, before) == Some(Ordering::Less));
            // A feed that has restarted its numbering also passes the gap's positions again.
            !evidence.has_fallen_back
                && order(stored, after).is_some()
                && (read.has_numbers_between(before, after) || has_gone_back && !gap.is_loss())
        };
        self.0.extract_if(.., is_passed).filter(is_fetched).collect()
    }
}

/// Removes the skipped numbers that a flow has reported again after a rewind. `gaps` are ordered by flow and by key.
pub fn without_recounts(mut gaps: Vec<Gap>) -> Vec<Gap> {
    // The losses before the latest seek of their flow, and those after it.
    let (mut rewound, mut recent) = (BTreeSet::new(), Vec::new());
    gaps.retain(|gap| {
        if gap.reason == reasons::SEEK {
            rewound.extend(recent.extract_if(.., |(flow, ..): &mut (FlowId, _, _, _)| *flow == gap.flow));
        }
        let Some(((before, after), count)) = span(gap).zip(gap.missing) else { return true };
        let loss = (gap.flow.clone(), before.to_owned(), after.to_owned(), count);
        let is_recount = gap.reason == Code::NumbersSkipped.as_str() && rewound.contains(&loss);
        recent.push(loss);
        !is_recount
    });
    gaps
}

fn span(gap: &Gap) -> Option<(&str, &str)> {
    gap.position_before.as_deref().zip(gap.position_after.as_deref())
}

/// Marks the `fetched` gaps as replayed, except for one that has changed since it was read.
pub(super) fn settle(gaps: &mut Vec<Gap>, fetched: &[Gap]) {
    for gap in fetched {
        if gaps.iter().all(|known| known.key != gap.key || known == gap) {
            let detail = format!("{}; a rewind has since fetched the records", gap.detail);
            Gap { detail, records: Some(GapRecords::Replayed), missing: None, ..gap.clone() }.put_into(gaps);
        }
    }
}
