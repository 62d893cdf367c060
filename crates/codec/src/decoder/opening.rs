//! Collects the first positions that a feed sends after a gap, which show whether records are missing.

use std::cmp::Ordering;

use tenure_core::flow::gap::{ResumeEvidence, SAMPLED_POSITIONS};

use super::Mark;
use crate::record::Position;

#[derive(Debug)]
pub(super) struct Opening {
    resumed_from: Option<Position>,
    /// Whether a position below `resumed_from` belongs to a repeated record.
    is_increasing: bool,
    pub(super) evidence: ResumeEvidence,
}

impl Opening {
    pub(super) fn new(evidence: ResumeEvidence, is_increasing: bool) -> Opening {
        let resumed_from = evidence.resumed_from.as_deref().map(|position| Position(position.into()));
        Opening { resumed_from, is_increasing, evidence }
    }

    /// Notes the position of a record, whether it is stored, filtered out or rejected.
    #[cold]
    pub(super) fn note(&mut self, mark: &Mark<'_>) {
        let ResumeEvidence { positions, has_overlap, is_declared_consecutive, .. } = &mut self.evidence;
        match self.resumed_from.as_ref().and_then(|from| mark.compare(from)) {
            Some(Ordering::Equal) => {
                *has_overlap = true;
                if !self.is_increasing {
                    positions.clear();
                }
            }
            Some(Ordering::Less) if self.is_increasing => (),
            // The records of a message may be in any order, so keep the lowest numbers.
            _ if *is_declared_consecutive => {
                let order = |known: &String| mark.compare(&Position(known.as_str().into()));
                let at = positions.iter().take_while(|known| order(known).is_none_or(Ordering::is_gt)).count();
                if positions.get(at).is_none_or(|known| order(known) != Some(Ordering::Equal)) {
                    positions.insert(at, mark.text.to_string());
                    positions.truncate(SAMPLED_POSITIONS);
                }
            }
            _ if positions.len() < SAMPLED_POSITIONS => positions.push(mark.text.to_string()),
            _ => (),
        }
    }
}
