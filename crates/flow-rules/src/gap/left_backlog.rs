//! Revises a flow's gaps once it is known what became of an earlier holder's backlog.
//!
//! A gap's count has one of two origins. If the gap has a `position_after`, the count is the jump of the positions, which
//! includes every record of a backlog. Otherwise the count is the size of a backlog that has not arrived.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure_document::{flow::reason::Code, token::Token};

use super::{FenceBefore, Gap, GapKind, GapRecords, SinkTime, evidence::distance, reasons};

/// How long a holder waits for an earlier holder's backlog, or for its next part, before it reports the rest as lost.
pub const LEFT_BACKLOG_TIMEOUT: Duration = Duration::from_secs(20);
/// How far a node's wall clock may be ahead of the sink's.
const CLOCK_TOLERANCE_MS: SinkTime = 5_000;

/// The records that a holder has received and not stored. The flow's next holder learns of them from its assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeftBacklog {
    /// The number of lines or messages, including dropped ones that are not in the ledger yet.
    pub records: u64,
    /// How many of them are in a write whose outcome is unknown.
    pub submitted: u64,
    /// When the oldest one arrived, on the wall clock of its node.
    pub since: SinkTime,
    /// The token of the holder's latest claim, or its first token if it has made none.
    pub token: Token,
    /// The sequence number of the sink's last batch, if the holder knows it.
    pub seq: Option<u64>,
}

/// Lines or messages of an earlier holder or of an adopted reader, which have been stored, rejected, or recorded as
/// lost in a gap of their own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LateRecords {
    /// The token under which they were read.
    pub reader: Token,
    /// When one of them arrived, on the wall clock of its node. Gaps that ended earlier are not revised.
    pub arrived: SinkTime,
    /// Their number. It is 0 for records that a second connection has received, because no backlog's count includes
    /// those.
    pub lines: u64,
    /// The number of their records, without repeated and filtered ones.
    pub records: u64,
    /// The number of filtered records, which may or may not have positions.
    pub filtered: u64,
    /// The number of records that were dropped because they are already stored.
    pub repeated: u64,
    /// The position that precedes the records, if it is known.
    pub position_before: Option<String>,
    /// The last position of the records, if they follow newer ones in the sink.
    pub last_position: Option<String>,
}

/// What became of an earlier holder's backlog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BacklogOutcome {
    /// A part of it has arrived.
    Arrived(LateRecords),
    /// It has not arrived in time.
    Lost {
        /// The sequence number of the last batch before the backlog.
        seq: u64,
        /// See [`LeftBacklog::since`].
        since: SinkTime,
        /// The number of lines or messages, if it is known.
        count: Option<u64>,
    },
    /// The sink had lost the earlier holder's last commits, and this holder's connection has delivered their records.
    Repeated {
        /// When the last of those commits was made, or a later time.
        since: SinkTime,
        /// The last position that the sink had kept.
        position: String,
    },
}

impl LeftBacklog {
    /// Returns the number of records that are certainly not stored, given the fence that the next holder has found. A
    /// holder that has died may have stored any number of them after its last report.
    pub fn unstored(&self, fence: Option<&FenceBefore>) -> u64 {
        let (token, found) = (fence.map(|fence| fence.token), fence.map_or(0, |fence| fence.seq));
        match self.seq {
            None if token < Some(self.token) => self.records,
            Some(seq) if found == seq => self.records,
            Some(seq) if found.checked_sub(1) == Some(seq) && self.submitted > 0 && token <= Some(self.token) => {
                self.records.saturating_sub(self.submitted)
            }
            _ => 0,
        }
    }

    /// True if the gap's count may include this backlog, so that the gap is no reason for a warning yet.
    pub fn may_fill(&self, gap: &Gap) -> bool {
        gap.position_after.is_some() && gap.ended_at >= Some(self.since)
    }
}

impl BacklogOutcome {
    /// Returns the time before which no affected gap has ended.
    pub fn since(&self) -> SinkTime {
        let (BacklogOutcome::Arrived(LateRecords { arrived: time, .. })
        | BacklogOutcome::Lost { since: time, .. }
        | BacklogOutcome::Repeated { since: time, .. }) = self;
        time.saturating_sub(CLOCK_TOLERANCE_MS)
    }

    /// Changes at most one of a flow's gaps, which are ordered by key. They must include all that have not ended before
    /// [`BacklogOutcome::since`].
    pub fn apply(&self, gaps: &mut [Gap], now: SinkTime) {
        let first = gaps.iter().position(|gap| gap.ended_at.is_none_or(|end| end >= self.since()));
        let gaps = gaps.split_at_mut(first.unwrap_or(gaps.len())).1;
        match self {
            BacklogOutcome::Arrived(late) => late.subtract_from(gaps),
            BacklogOutcome::Lost { seq, since, count } => count_as_missing(gaps, *seq, *since, *count, now),
            BacklogOutcome::Repeated { position, .. } => {
                let is_loss_after = |gap: &&mut Gap| {
                    gap.reason == reasons::SINK_REWOUND
                        && gap.is_loss()
                        && gap.position_before.as_ref() == Some(position)
                };
                if let Some(gap) = gaps.iter_mut().rfind(is_loss_after) {
                    (gap.records, gap.missing) = (Some(GapRecords::Replayed), None);
                }
            }
        }
    }
}

impl LateRecords {
    /// Describes consecutive records up to the position `last`, which the adopted `reader` has received from `since`
    /// on.
    pub fn recovered(reader: Token, since: SinkTime, records: u64, last: String) -> LateRecords {
        let (position_before, last_position) = (None, Some(last));
        LateRecords {
            reader,
            arrived: since,
            lines: 0,
            records,
            filtered: 0,
            repeated: 0,
            position_before,
            last_position,
        }
    }

    fn subtract_from(&self, gaps: &mut [Gap]) {
        let mut is_after_move = false;
        for gap in gaps {
            if gap.records == Some(GapRecords::Missing) {
                if let Some(found @ 1..) = self.within_jump(gap) {
                    return subtract(gap, found, GapRecords::Delayed);
                }
                if self.lines > 0 && gap.position_after.is_none() && is_interruption(gap) && !is_after_move {
                    // The feed may have sent further records while no node was reading it.
                    return subtract(gap, self.lines, GapRecords::Unknown);
                }
            }
            let is_of_successor = gap.key.token > self.reader && !gap.key.token.same_owner(self.reader);
            is_after_move |= is_of_successor && is_interruption(gap) && gap.records.is_some();
        }
    }

    /// Returns how many of the records lie between the positions of a gap, if all positions are numbers.
    fn within_jump(&self, gap: &Gap) -> Option<u64> {
        let number = |position: &Option<String>| distance(gap.position_before.as_deref()?, position.as_deref()?);
        let (size, last) = (number(&gap.position_after)?.saturating_sub(1), number(&self.last_position)?);
        let before = number(&self.position_before).unwrap_or(last.saturating_sub(self.records.into()));
        // A record that is rejected or lost may not move the position.
        let last = last.max(before.saturating_add(self.records.into()));
        let found = u64::try_from(last.min(size).saturating_sub(before.max(0))).ok()?;
        // The records may start well after `position_before`, and those after the gap do not fill it.
        let all = self.lines.max(self.records.saturating_add(self.filtered).saturating_add(self.repeated));
        Some(found.min(all.saturating_sub(u64::try_from(last.saturating_sub(size)).unwrap_or_default())))
    }
}

/// `complete` is the verdict for a gap that lacks no further record of its count.
fn subtract(gap: &mut Gap, found: u64, complete: GapRecords) {
    gap.missing = gap.missing.and_then(|missing| missing.checked_sub(found)).filter(|rest| *rest > 0);
    if gap.missing.is_none() {
        gap.records = Some(complete);
    }
}

/// Adds a lost backlog to the gap that began after the batch `seq`, unless the ledger already accounts for its records.
fn count_as_missing(gaps: &mut [Gap], seq: u64, since: SinkTime, count: Option<u64>, now: SinkTime) {
    let Some(index) = gaps.iter().rposition(|gap| gap.key.seq <= seq && is_interruption(gap)) else { return };
    let (earlier, later) = gaps.split_at(index);
    let discards = gaps.iter().filter(|gap| gap.reason == reasons::BACKLOG_DISCARDED && gap.ended_at >= Some(since));
    let jumps = later.iter().filter(|gap| gap.position_after.is_some() || gap.reason == Code::NumbersSkipped.as_str());
    let counted = discards.chain(jumps).filter_map(|gap| gap.missing).fold(0, u64::saturating_add);
    let earliest = earlier.last().and_then(|gap| gap.ended_at).unwrap_or(SinkTime::MIN);
    let gap = &mut gaps[index];
    if gap.records != Some(GapRecords::Missing) {
        if is_proven_complete(gap) || counted >= count.unwrap_or(1) {
            return;
        }
        (gap.records, gap.missing) = (Some(GapRecords::Missing), count.map(|count| count - counted));
        (gap.ended_at, gap.position_after) = (gap.ended_at.or(Some(now.max(gap.started_at))), None);
    }
    // The gap of a planned move starts when the old holder stopped reading, which is after the backlog's records. A claim
    // whose response was lost has also replaced the time of the last commit.
    if let Some(start) =
        gap.last_commit_at.map(|at| at.min(since).max(earliest)).filter(|start| *start < gap.started_at)
    {
        (gap.started_at, gap.is_start_exact) = (start, false);
    }
    // Gaps do not overlap, but a backfill must know that the backlog is older than the end of the previous gap.
    if since < earliest {
        gap.last_commit_at = Some(gap.last_commit_at.map_or(since, |at| at.min(since)));
    }
}

/// True if the gap is a time in which the flow had no writer, as opposed to an event within a run.
fn is_interruption(gap: &Gap) -> bool {
    let is_instant = gap.ended_at == Some(gap.started_at) && gap.is_start_exact;
    !is_instant && ![reasons::SINK_STALLED, reasons::SINK_REWOUND].contains(&&*gap.reason)
}

/// True if another connection has delivered the backlog's records too. An overlap in a planned move covers only the time
/// after the backlog.
fn is_proven_complete(gap: &Gap) -> bool {
    let jump = gap.position_before.as_deref().zip(gap.position_after.as_deref()).and_then(|(a, b)| distance(a, b));
    match gap.records {
        Some(GapRecords::Replayed | GapRecords::Backfilled) => true,
        Some(GapRecords::Delayed) => gap.kind != GapKind::Planned || jump.is_some_and(|jump| jump <= 1),
        Some(GapRecords::Missing | GapRecords::Unknown) | None => false,
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::id::FlowId;

    use super::{GapRecords::*, *};
    use crate::gap::GapKey;

    /// Returns the gap in which the holder of `epoch` has taken over after the batch 7. It lasts for 30 seconds.
    fn gap(epoch: u64, records: GapRecords, positions: Option<(u64, u64)>) -> Gap {
        let started_at = epoch as SinkTime * 100_000;
        Gap {
            flow: FlowId::new("f").unwrap(),
            key: GapKey { token: Token::first(1, epoch), seq: 7, part: 0 },
            kind: GapKind::Failure,
            reason: "holder_gone".to_owned(),
            detail: String::new(),
            last_error: None,
            started_at,
            is_start_exact: false,
            ended_at: Some(started_at + 30_000),
            last_commit_at: Some(started_at),
            position_before: positions.map(|(before, _)| before.to_string()),
            position_after: positions.map(|(_, after)| after.to_string()),
            records: Some(records),
            missing: positions.filter(|_| records == Missing).map(|(before, after)| after - before - 1),
            backfill: None,
        }
    }

    fn late(records: u64, positions: Option<(u64, u64)>) -> BacklogOutcome {
        let (position_before, last_position) = positions.map(|(a, b)| (a.to_string(), b.to_string())).unzip();
        let (reader, arrived) = (Token::first(1, 1), 210_000);
        let late = LateRecords {
            reader,
            arrived,
            lines: records,
            records,
            filtered: 0,
            repeated: 0,
            position_before,
            last_position,
        };
        BacklogOutcome::Arrived(late)
    }

    fn lost(count: Option<u64>) -> BacklogOutcome {
        BacklogOutcome::Lost { seq: 7, since: 200_500, count }
    }

    /// Returns the verdict and the count of the last gap after the outcomes.
    fn revised<const N: usize>(mut gaps: [Gap; N], outcomes: &[BacklogOutcome]) -> (GapRecords, Option<u64>) {
        outcomes.iter().for_each(|outcome| outcome.apply(&mut gaps, 400_000));
        (gaps[N - 1].records.unwrap(), gaps[N - 1].missing)
    }

    #[test]
    fn repeats_after_a_gap_do_not_count_as_its_records() {
        // The backlog has the records 17 to 21, and only the first is new.
        let BacklogOutcome::Arrived(late) = late(1, Some((12, 21))) else { unreachable!() };
        for lines in [5, 1] {
            let outcome = BacklogOutcome::Arrived(LateRecords { lines, repeated: 4, ..late.clone() });
            assert_eq!(revised([gap(2, Missing, Some((12, 18)))], &[outcome]), (Missing, Some(4)));
        }
    }

    #[test]
    fn a_standbys_records_are_subtracted_only_from_a_jump_that_contains_them() {
        let recovered = |records, last: &str| {
            [BacklogOutcome::Arrived(LateRecords::recovered(Token::first(1, 3), 210_000, records, last.to_owned()))]
        };
        let jump = || [gap(2, Missing, Some((144, 149)))];
        assert_eq!(revised(jump(), &recovered(3, "148")), (Missing, Some(1)));
        assert_eq!(revised(jump(), &recovered(4, "148")), (Delayed, None));
        assert_eq!(revised(jump(), &recovered(2, "151")), (Missing, Some(4)));
        assert_eq!(revised([gap(2, Missing, None)], &recovered(3, "148")).0, Missing);
    }

    #[test]
    fn new_records_after_a_gap_do_not_count_as_its_records() {
        let jump = || [gap(2, Missing, Some((174, 180)))];
        // The backlogs start at the records 180 and 178.
        assert_eq!(revised(jump(), &[late(9, Some((174, 188)))]), (Missing, Some(5)));
        assert_eq!(revised(jump(), &[late(11, Some((174, 188)))]), (Missing, Some(3)));
    }

    #[test]
    fn lost_commits_are_settled_only_by_a_connection_that_continues_at_their_start() {
        let rewound = Gap { reason: reasons::SINK_REWOUND.to_owned(), ..gap(2, Missing, Some((10, 61))) };
        let repeated = |position: &str| [BacklogOutcome::Repeated { since: 230_000, position: position.to_owned() }];
        assert_eq!(revised([rewound.clone()], &repeated("10")), (Replayed, None));
        assert_eq!(revised([rewound], &repeated("60")), (Missing, Some(50)));
        assert_eq!(revised([gap(2, Missing, Some((10, 61)))], &repeated("10")), (Missing, Some(50)));
    }

    #[test]
    fn only_the_late_records_between_the_positions_of_a_gap_are_subtracted() {
        let jump = || [gap(2, Missing, Some((10, 61)))];
        assert_eq!(revised(jump(), &[late(30, Some((10, 40)))]), (Missing, Some(20)));
        assert_eq!(revised(jump(), &[late(30, Some((40, 70)))]), (Missing, Some(30)));
        assert_eq!(revised(jump(), &[late(30, Some((60, 90))), late(5, Some((5, 10)))]), (Missing, Some(50)));
        assert_eq!(revised(jump(), &[late(30, Some((10, 40))), late(30, Some((40, 70)))]), (Delayed, None));
    }

    #[test]
    fn late_records_that_leave_the_position_unchanged_are_subtracted_once() {
        let (dropped, following) = (late(20, Some((10, 10))), late(5, Some((10, 35))));
        assert_eq!(revised([gap(2, Missing, Some((10, 61)))], &[dropped, following]), (Missing, Some(25)));
    }

    #[test]
    fn a_lost_backlog_is_missing_until_it_arrives() {
        let unknown = || [gap(2, Unknown, None)];
        assert_eq!(revised(unknown(), &[lost(Some(40))]), (Missing, Some(40)));
        assert_eq!(revised(unknown(), &[lost(Some(40)), late(15, None)]), (Missing, Some(25)));
        assert_eq!(revised(unknown(), &[lost(Some(40)), late(45, None)]), (Unknown, None));
        assert_eq!(revised(unknown(), &[lost(None)]), (Missing, None));
        assert_eq!(revised(unknown(), &[lost(None), late(1, None)]), (Unknown, None));
    }

    #[test]
    fn a_lost_backlog_extends_a_gap_that_begins_at_an_earlier_claim() {
        let mut gaps = [Gap { ended_at: Some(300_000), ..gap(3, Unknown, None) }];
        lost(Some(40)).apply(&mut gaps, 400_000);
        assert_eq!((gaps[0].started_at, gaps[0].missing), (200_500, Some(40)));
    }

    #[test]
    fn a_lost_backlog_is_not_added_to_a_gap_whose_positions_account_for_it() {
        assert_eq!(revised([gap(2, Missing, Some((10, 61)))], &[lost(Some(40))]), (Missing, Some(50)));
        assert_eq!(revised([gap(2, Replayed, Some((10, 11)))], &[lost(Some(40))]), (Replayed, None));
        let planned = |after| [Gap { kind: GapKind::Planned, ..gap(2, Delayed, Some((10, after))) }];
        assert_eq!(revised(planned(11), &[lost(None)]), (Delayed, None));
        assert_eq!(revised(planned(900), &[lost(None)]), (Missing, None));
    }

    #[test]
    fn late_records_are_not_subtracted_from_the_lost_backlog_of_a_later_holder() {
        let gaps = [gap(2, Unknown, None), Gap { missing: Some(9), ..gap(3, Missing, None) }];
        assert_eq!(revised(gaps, &[late(5, None)]), (Missing, Some(9)));
    }

    #[test]
    fn a_reported_backlog_counts_only_if_the_fence_shows_that_it_was_not_stored_afterwards() {
        let token = |attempt| Token { lineage: 1, epoch: 2, attempt };
        let unstored = |seq, submitted, (token_found, found)| {
            let left = LeftBacklog { records: 40, submitted, since: 0, token: token(1), seq };
            left.unstored(Some(&FenceBefore { token: token(token_found), seq: found, at: 0, position: None }))
        };
        assert_eq!(
            [(1, 7), (5, 7), (1, 8), (2, 8), (1, 9)].map(|fence| unstored(Some(7), 3, fence)),
            [40, 40, 37, 0, 0]
        );
        assert_eq!(unstored(Some(7), 0, (1, 8)), 0);
        assert_eq!([(0, 7), (1, 7)].map(|fence| unstored(None, 0, fence)), [40, 0]);
    }
}
