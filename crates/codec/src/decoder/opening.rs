//! Collects the first positions that a feed sends after a gap, which show whether records are missing.

use std::cmp::Ordering;

use tenure_flow_rules::gap::{ResumeEvidence, SAMPLED_POSITIONS};

use super::{Mark, repeats::Repeats};
use crate::record::Position;

#[derive(Debug)]
pub(super) struct Opening {
    resumed_from: Option<Position>,
    /// Whether a position below `resumed_from` belongs to a repeated record.
    is_increasing: bool,
    /// Whether a record that is not known to be stored has had the position `resumed_from`.
    has_unknown_record: bool,
    /// Whether a record below `resumed_from` was dropped, although nothing shows that it is stored.
    has_unproven_drop: bool,
    /// Whether the latest position was appended to the evidence.
    has_appended: bool,
    pub(super) evidence: ResumeEvidence,
}

impl Opening {
    pub(super) fn new(mut evidence: ResumeEvidence, order: Option<&Repeats>) -> Opening {
        evidence.has_fallen_back = order.is_some_and(Repeats::has_fallen_back);
        let is_increasing = order.is_some();
        let resumed_from = evidence.resumed_from.as_deref().map(|position| Position(position.into()));
        Opening {
            resumed_from,
            is_increasing,
            has_unknown_record: false,
            has_unproven_drop: false,
            has_appended: false,
            evidence,
        }
    }

    /// Notes the position of a record, whether it is stored, filtered out or rejected.
    #[cold]
    pub(super) fn note(&mut self, mark: &Mark<'_>) {
        self.has_appended = false;
        self.evidence.read.iter_mut().for_each(|read| read.note(&mark.text));
        let ResumeEvidence { positions, has_same_position, is_declared_consecutive, .. } = &mut self.evidence;
        match self.resumed_from.as_ref().and_then(|from| mark.compare(from)) {
            Some(Ordering::Equal) => {
                *has_same_position = true;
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
            _ if positions.len() < SAMPLED_POSITIONS => {
                positions.push(mark.text.to_string());
                self.has_appended = true;
            }
            _ => (),
        }
    }

    /// Notes that the latest position belongs to a record that has passed the filter, and that `order` has classified.
    #[cold]
    pub(super) fn note_record(&mut self, mark: &Mark<'_>, order: Option<&Repeats>) {
        let (evidence, is_copy) = (&mut self.evidence, order.is_some_and(Repeats::is_exact_copy));
        evidence.has_fallen_back |= evidence.positions.is_empty() && order.is_some_and(Repeats::has_fallen_back);
        evidence.has_fallen_back &= !order.is_some_and(Repeats::has_met_last);
        evidence.read.iter_mut().for_each(|read| read.note_record(&mark.text));
        match self.resumed_from.as_ref().and_then(|from| mark.compare(from)) {
            // After an unknown record, a copy may be that same record in the next response of a polled source.
            Some(Ordering::Equal) if is_copy => evidence.has_earlier_record |= !self.has_unknown_record,
            Some(Ordering::Equal) => {
                evidence.has_shared_position |= std::mem::replace(&mut self.has_unknown_record, true);
            }
            Some(Ordering::Less) if self.is_increasing => {
                evidence.has_earlier_record = true;
                self.has_unproven_drop |= !is_copy && order.is_some_and(Repeats::drops_without_proof);
            }
            _ if is_copy && self.has_appended => _ = evidence.positions.pop(),
            _ => (),
        }
        evidence.has_fallen_back |= self.has_unproven_drop;
    }
}
