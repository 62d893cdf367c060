//! Selects the records of a backfill's page by their positions or times.

use std::cmp::Ordering;

use tenure_document::flow::Spec;

use super::{FrameDecoder, compare_positions, time_of};

/// The points whose records are kept, and those that the decoder has found. A point is a position, or a time in
/// milliseconds since 1970.
#[derive(Debug)]
pub struct SelectedRange {
    flow: Spec,
    low: String,
    high: String,
    /// The point of each record so far, including those that are filtered out.
    pub found: Vec<String>,
    /// The first value that is not a time, or cannot be compared with the flow's positions.
    pub unreadable: Option<String>,
}

impl SelectedRange {
    /// Keeps the records from `low` to `high`, inclusively. `flow` is the flow that has the `backfill`.
    pub fn new(flow: &Spec, (low, high): (String, String)) -> SelectedRange {
        SelectedRange { flow: flow.clone(), low, high, found: Vec::new(), unreadable: None }
    }

    /// Notes a record's position. Returns true if the record is kept.
    #[cold]
    pub(super) fn admits(&mut self, position: &str) -> bool {
        let Some((point, [low, high])) = self.locate(position) else {
            self.unreadable.get_or_insert_with(|| position.to_owned());
            return false;
        };
        self.found.push(point);
        low.is_ge() && high.is_le()
    }

    fn locate(&self, position: &str) -> Option<(String, [Ordering; 2])> {
        let Some(unit) = self.flow.backfill.as_ref()?.by.unit_millis() else {
            let [low, high] = [&self.low, &self.high].map(|end| compare_positions(&self.flow, position, end));
            return Some((position.to_owned(), [low?, high?]));
        };
        let time = time_of(position).or_else(|| position.parse::<u32>().ok().map(|units| i64::from(units) * unit))?;
        let [low, high] = [&self.low, &self.high].map(|end| end.parse().ok().map(|end| time.cmp(&end)));
        Some((time.to_string(), [low?, high?]))
    }
}

impl FrameDecoder {
    /// Filters out the records whose positions are outside of `range`. Returns the previous range.
    pub fn select_range(&mut self, range: Option<SelectedRange>) -> Option<SelectedRange> {
        std::mem::replace(&mut self.records.positions.as_mut()?.range, range.map(Box::new)).map(|range| *range)
    }
}
