//! The progress of a backfill, which is kept in the row of its gap.
//!
//! A backfill covers its gap's verdict with its own. The ledger's other rules see only the verdict beneath, so that a late
//! backlog and a backfill never subtract the same records twice.

use std::{borrow::Cow, ops::Range};

use serde::{Deserialize, Serialize};
use tenure_document::{moment::Rng, token::Token};

use super::{Gap, GapRecords, SinkTime, evidence::distance};

/// Precedes the progress in the column `detail`. A column of its own could not be added by every sink's role.
const STORED_PREFIX: &str = "backfill=";
/// Maximum number of runs in [`BackfillProgress::absent`]. The runs that paging has passed first are forgotten.
const MAX_ABSENT_RUNS: usize = 16;

/// A range that a user has asked a flow to fill.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackfillRequest {
    /// The time of the request, which identifies it.
    pub id: SinkTime,
    /// The first position, or the first time in milliseconds since 1970.
    pub from: String,
    /// The last position or time.
    pub to: String,
}

/// How far a range has been filled. Its JSON form is a stored format.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackfillProgress {
    /// The lower end of the range.
    pub from: String,
    /// The upper end of the range.
    pub to: String,
    /// Whether the ends are milliseconds since 1970, rather than positions.
    pub is_timed: bool,
    /// Whether the pages go from the upper end to the lower one.
    pub is_backward: bool,
    /// The furthest record of the pages so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reached: Option<String>,
    /// The number of records that the pages had in the range.
    pub records: u64,
    /// How many numbers within the range no page has had, if the feed numbers its records consecutively.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacking: Option<u64>,
    /// The first and the last number of each run of those numbers that a page may still have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) absent: Vec<(u64, u64)>,
    /// Why the range is not complete, as far as that is known yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<Shortfall>,
    /// Whether a holder is committing pages, of which the last may not be noted here yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_paging: bool,
    /// Whether `lacking` may include records of a page that was not noted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_lack_fewer: bool,
    /// Whether the history will not be asked again.
    pub is_finished: bool,
    /// The [ID](BackfillRequest::id) of the request, if a user has chosen the range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<SinkTime>,
    /// When paging backward: the history's newest record, if that is older than the range's upper end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) newest: Option<String>,
    /// When paging backward: an earlier pass has stored the records up to this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) floor: Option<String>,
    /// A hash of the flow's `backfill` section.
    pub(crate) settings: u32,
    /// A hash of the gap's bounds. The progress is void once they change.
    pub(crate) extent: u32,
    /// The token of the holder that wrote this.
    pub token: Option<Token>,
    /// The sequence number of the last page's batch.
    pub seq: u64,
    /// The gap's verdict and count without the backfill.
    pub(crate) beneath: (Option<GapRecords>, Option<u64>),
}

/// Why a backfill does not prove that its range is complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Shortfall {
    /// The history has no record at or before the lower end.
    StartsTooLate,
    /// The history has no record at or after the upper end. That may change.
    EndsTooEarly,
    /// Records within the range may be missing from the pages.
    Skips,
    /// The gap has no position before it, or its positions do not increase.
    NoRange,
    /// A restart or another request has cancelled the request.
    Cancelled,
}

impl Shortfall {
    /// Returns the cause and the fix.
    pub fn description(self) -> &'static str {
        match self {
            Shortfall::StartsTooLate => {
                "the history starts too late, because it has no record at or before the start of the range; if it does \
                 reach back that far, check `backfill.direction`"
            }
            Shortfall::EndsTooEarly => {
                "the history has no record at or after the end of the range; if it is up to date, check `backfill.by` \
                 and the request"
            }
            Shortfall::Skips => {
                "the pages may have left records out, because numbers are missing, or one time or position fills a \
                 page; request larger pages if the API allows it"
            }
            Shortfall::NoRange => {
                "the gap has no position before it, or its positions do not increase; choose a range with `tenure flow \
                 backfill`"
            }
            Shortfall::Cancelled => "a restart, an edit or another request has cancelled the backfill",
        }
    }
}

impl BackfillProgress {
    /// True if every record of the range is proven to be stored.
    pub fn is_complete(&self) -> bool {
        self.is_finished && self.shortfall.is_none()
    }

    /// Sets the consecutive numbers that the range must have, if they are known.
    pub(crate) fn expect(&mut self, numbers: Option<Range<u64>>) {
        self.lacking = numbers.as_ref().map(|numbers| numbers.end.saturating_sub(numbers.start));
        self.absent = Vec::from_iter(numbers.filter(|it| !it.is_empty()).map(|it| (it.start, it.end - 1)));
    }

    /// Notes that the records with these numbers are stored.
    pub(crate) fn subtract(&mut self, numbers: impl Iterator<Item = u64>) {
        for number in numbers {
            let Some(at) = self.absent.iter().position(|run| (run.0..=run.1).contains(&number)) else { continue };
            let (first, last) = self.absent[at];
            let rest = [(first < number).then(|| (first, number - 1)), (number < last).then(|| (number + 1, last))];
            self.absent.splice(at..=at, rest.into_iter().flatten());
            self.lacking = self.lacking.map(|lacking| lacking.saturating_sub(1));
        }
        let surplus = self.absent.len().saturating_sub(MAX_ABSENT_RUNS);
        self.absent.drain(if self.is_backward { self.absent.len() - surplus..self.absent.len() } else { 0..surplus });
    }

    /// Returns how much of the range is done, if its ends are integers.
    pub fn percent(&self) -> Option<u8> {
        let (start, end) = if self.is_backward { (&self.to, &self.from) } else { (&self.from, &self.to) };
        let (done, all) = (distance(start, self.reached.as_ref().unwrap_or(start))?, distance(start, end)?);
        Some(if self.is_complete() { 100 } else { done.saturating_mul(100).checked_div(all)?.clamp(0, 99) as u8 })
    }
}

impl Gap {
    /// True if the verdict is `missing` or `unknown`, or would be without a backfill.
    pub(crate) fn needs_backfill(&self) -> bool {
        let records = self.backfill.as_ref().map_or(self.records, |progress| progress.beneath.0);
        matches!(records, Some(GapRecords::Missing | GapRecords::Unknown))
    }

    /// Returns the count of missing records without a backfill.
    pub(crate) fn missing_beneath(&self) -> Option<u64> {
        self.backfill.as_ref().map_or(self.missing, |progress| progress.beneath.1)
    }

    /// See [`BackfillProgress::extent`]. A further loss that is merged into the gap changes `last_error`.
    pub(crate) fn extent(&self, is_timed: bool) -> u32 {
        let bounds = match is_timed {
            true => serde_json::json!([self.started_at, self.ended_at, self.last_commit_at, self.last_error.is_some()]),
            false => serde_json::json!([self.position_before, self.position_after, self.last_error.is_some()]),
        };
        Rng::from_seed(1).fork(&bounds.to_string()).next_u64() as u32
    }

    /// Restores the verdict beneath the backfill. Call [`Gap::cover`] afterwards.
    pub(super) fn uncover(&mut self) {
        if let Some(progress) = &self.backfill {
            (self.records, self.missing) = progress.beneath;
        }
    }

    /// Applies the backfill to the verdict, or removes the backfill if it no longer fits the gap.
    pub(super) fn cover(&mut self) {
        let Some(mut progress) = self.backfill.take() else { return };
        if progress.request.is_none() && (!self.needs_backfill() || progress.extent != self.extent(progress.is_timed)) {
            return;
        }
        progress.beneath = (self.records, self.missing);
        match progress.lacking {
            _ if progress.is_complete() => (self.records, self.missing) = (Some(GapRecords::Backfilled), None),
            Some(_) if progress.is_finished && progress.may_lack_fewer => self.missing = None,
            Some(lacking) => self.missing = self.missing.map(|missing| missing.min(lacking)).filter(|it| *it > 0),
            // Some of the missing records may have been among those fetched.
            None => self.missing = self.missing.filter(|_| progress.records == 0),
        }
        self.backfill = Some(progress);
    }

    /// Replaces the progress of the gap's backfill, unless a later holder has written it.
    pub fn note_backfill(&mut self, progress: &BackfillProgress) {
        if self.backfill.as_ref().is_none_or(|known| known.token <= progress.token) {
            self.uncover();
            self.backfill = Some(Box::new(progress.clone()));
            self.cover();
        }
    }

    /// Returns the value of the column `detail`, which starts with the progress of a backfill.
    pub fn stored_detail(&self) -> Cow<'_, str> {
        if self.backfill.is_none() && !self.detail.starts_with(STORED_PREFIX) {
            return self.detail.as_str().into();
        }
        format!("{STORED_PREFIX}{} {}", serde_json::json!(self.backfill), self.detail).into()
    }

    /// Undoes [`Gap::stored_detail`], for a gap whose `detail` has the column's value.
    #[must_use]
    pub fn with_stored_progress(mut self) -> Gap {
        let Some(text) = self.detail.strip_prefix(STORED_PREFIX) else { return self };
        let mut values = serde_json::Deserializer::from_str(text).into_iter();
        if let Some(Ok(backfill)) = values.next() {
            let rest = &text[values.byte_offset()..];
            (self.detail, self.backfill) = (rest.strip_prefix(' ').unwrap_or(rest).to_owned(), backfill);
        }
        self
    }
}
