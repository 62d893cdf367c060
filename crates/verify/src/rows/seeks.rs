//! Derives from the gap ledger which numbers a flow has read again or skipped because a user changed its position.
//!
//! The gaps at which the position jumps divide a flow's history into *passes* over the feed. A number has one
//! legitimate row for each pass that covers it. A restart from the start of the feed counts as a seek.

use std::collections::BTreeSet;

use tenure_flow_rules::gap::{GapRecords, reasons};

use super::number_set::NumberSet;
use crate::fence::Fence;

/// The columns of a row of `tenure_gaps` that show how the flow's position moved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordedGap {
    reason: String,
    before: Option<String>,
    after: Option<String>,
    records: Option<GapRecords>,
}

impl RecordedGap {
    /// The columns whose values [`RecordedGap::new`] takes.
    pub const COLUMNS: [&'static str; 4] = ["reason", "position_before", "position_after", "records"];

    /// Creates a gap from the values of [`RecordedGap::COLUMNS`].
    pub fn new([reason, before, after, records]: [Option<String>; 4]) -> RecordedGap {
        let records = records.as_deref().map(GapRecords::parse);
        RecordedGap { reason: reason.unwrap_or_default(), before, after, records }
    }

    fn is_seek(&self) -> bool {
        self.reason == reasons::SEEK
    }
}

/// What one flow's seeks explain.
#[derive(Default)]
pub(super) struct Seeks {
    /// Whether the flow's position was ever discarded, by a user or by a change of its document.
    pub(super) was_reset: bool,
    /// The ranges that were read again. Each range explains one more copy of its numbers.
    repeated: Vec<(i64, i64)>,
    /// Like `repeated`, where the ledger does not prove a seek or does not show where the flow resumed.
    maybe_repeated: Vec<(i64, i64)>,
    /// The numbers up to this one may have been read any number of times, in seeks that the ledger does not show.
    pub(super) unrecorded_through: Option<i64>,
    /// The numbers that a seek skipped, and that the flow has not read since.
    pub(super) skipped: NumberSet,
    /// Like `skipped`, where the ledger does not show where the flow resumed.
    pub(super) maybe_skipped: NumberSet,
    /// The highest position that the flow has reached. `None` if no user has changed the position.
    pub(super) highest: Option<i64>,
    /// The numbers below `highest` that no pass has covered.
    unread: NumberSet,
}

/// The start of a pass over the feed.
#[derive(Clone, Copy)]
struct FeedPass {
    first: i64,
    is_proven: bool,
}

impl Seeks {
    /// `gaps` are the flow's gaps, oldest first. `position` is the position in the fence. It is `None` unless the
    /// flow's positions are its sequence numbers.
    pub(super) fn of(fence: &Fence, gaps: &[RecordedGap], position: Option<i64>) -> Seeks {
        let mut seeks = Seeks { was_reset: fence.origin > 0, ..Seeks::default() };
        if !seeks.was_reset {
            return seeks;
        }
        // The ledger covers the flow's complete history only if its oldest gap began without a position.
        if gaps.first().is_none_or(|oldest| oldest.before.is_some()) {
            let oldest = position.and(gaps.first()).and_then(|gap| number(gap.before.as_deref()));
            seeks.unrecorded_through = Some(oldest.unwrap_or(i64::MAX));
        }
        let is_requested = fence.has_requested_origin() || gaps.iter().any(RecordedGap::is_seek);
        if is_requested && !position.is_some_and(|position| seeks.follow(gaps, position)) {
            seeks.unrecorded_through = Some(i64::MAX);
        }
        seeks
    }

    /// Returns how many extra copies of `number` the seeks explain, and how many more they may explain.
    pub(super) fn extra_copies(&self, number: i64) -> (i64, i64) {
        let covering =
            |ranges: &[(i64, i64)]| ranges.iter().filter(|it| (it.0..=it.1).contains(&number)).count() as i64;
        let is_unrecorded = self.unrecorded_through.is_some_and(|through| number <= through);
        (covering(&self.repeated), if is_unrecorded { i64::MAX } else { covering(&self.maybe_repeated) })
    }

    /// Returns the numbers after which the result of [`Seeks::extra_copies`] can change.
    pub(super) fn boundaries(&self) -> BTreeSet<i64> {
        let ranges = self.repeated.iter().chain(&self.maybe_repeated);
        ranges.flat_map(|&(first, last)| [first.saturating_sub(1), last]).chain(self.unrecorded_through).collect()
    }

    /// Adds all passes up to the current `position`. Returns whether any of the gaps shows a seek.
    fn follow(&mut self, gaps: &[RecordedGap], position: i64) -> bool {
        let mut has_seek = gaps.iter().any(RecordedGap::is_seek);
        let mut pass = FeedPass { first: i64::MIN, is_proven: true };
        for (index, gap) in gaps.iter().enumerate() {
            // The positions of a stall are those around one write, and not around a reconnect.
            let is_stall = gap.reason == reasons::SINK_STALLED;
            let Some(before) = number(gap.before.as_deref()).filter(|_| !is_stall) else { continue };
            let following = gaps.get(index + 1);
            let next = following.map_or(Some(position), |it| number(it.before.as_deref()));
            // A gap that is already open, such as a suspension, keeps its reason during a seek. A rewind in such a gap
            // proves no seek, because a new document may have discarded the position instead.
            let is_jump = gap.is_seek() || gap.reason != reasons::UPDATED && gap.records == Some(GapRecords::Missing);
            match number(gap.after.as_deref()) {
                Some(after) if after <= before => {
                    self.add_pass(pass, before);
                    pass = FeedPass { first: after, is_proven: gap.is_seek() };
                    has_seek = true;
                }
                Some(after) if is_jump => {
                    self.add_pass(pass, before);
                    let jumped = self.above_highest(after - 1);
                    self.unread.insert(&jumped);
                    // In any other gap, the upstream may have lost the records.
                    if gap.is_seek() {
                        self.skipped.insert(&jumped);
                    }
                    pass.first = after;
                }
                // The position has moved, but no record arrived before the gap was closed, or none has arrived yet.
                None if next < Some(before) || gap.is_seek() && (following.is_none() || next != Some(before)) => {
                    self.add_pass(pass, before);
                    let jumped = self.above_highest(next.unwrap_or(before));
                    self.maybe_skipped.insert(&jumped);
                    pass = FeedPass { first: i64::MIN, is_proven: false };
                    has_seek = true;
                }
                Some(_) | None => (),
            }
        }
        self.add_pass(pass, position);
        has_seek
    }

    fn add_pass(&mut self, FeedPass { first, is_proven }: FeedPass, last: i64) {
        let read = NumberSet::range(first, last);
        let mut again: NumberSet = self.highest.map(|highest| (first, last.min(highest))).into_iter().collect();
        again.remove(&self.unread.remove(&read));
        let no_longer_skipped = self.skipped.remove(&read);
        if is_proven {
            self.repeated.extend(again.ranges());
            self.maybe_skipped.remove(&read);
        } else {
            self.maybe_repeated.extend(again.ranges());
            self.maybe_skipped.insert(&no_longer_skipped);
        }
        self.highest = self.highest.max(Some(last));
    }

    /// Returns the numbers up to `last` that the flow has not reached.
    fn above_highest(&self, last: i64) -> NumberSet {
        self.highest.and_then(|highest| highest.checked_add(1)).map(|first| (first, last)).into_iter().collect()
    }
}

fn number(position: Option<&str>) -> Option<i64> {
    position?.parse().ok()
}
