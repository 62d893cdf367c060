//! Decides which gaps a flow fills from its feed's history, which pages it requests, and what those pages prove.
//!
//! A range is complete only if the history has a record at or beyond each of its ends, and each page overlaps the one
//! before it. An empty or short page proves nothing by itself, because the history may lag or may have been pruned.

mod fill;
mod plan;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use tenure_document::flow::{Document, spec::BackfillSettings};

pub use self::{
    fill::{AfterHistoryPage, Fill, HistoryTraits, PageRequest},
    plan::{BackfillPlan, BackfillSituation, BackfillTask, first_progress, retry_delay},
};
use crate::gap::{ComparePositions, position_distance};

/// The values by which a flow's history is requested. A point is a position, or a time in milliseconds since 1970.
#[derive(Clone, Copy)]
pub struct HistoryScale<'s> {
    /// The flow.
    pub document: &'s Document,
    /// Its `backfill` section.
    pub settings: &'s BackfillSettings,
    /// Compares the flow's positions.
    pub positions: ComparePositions<'s>,
}

impl HistoryScale<'_> {
    /// Compares two points. Returns `None` if they have no order.
    pub fn compare(&self, point: &str, other: &str) -> Option<Ordering> {
        if self.settings.is_timed() {
            return position_distance(other, point).map(|distance| distance.cmp(&0));
        }
        (self.positions)(point, other)
    }
}
