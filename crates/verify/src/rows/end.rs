//! Checks that each flow's last row matches the position in its fence. The row and the position must agree, because one
//! transaction writes both.

use std::collections::{BTreeMap, BTreeSet};

use tenure_flow_rules::symptom::MAX_GREETING_RECORDS;

use super::{CheckedRows, RejectedRecords, Tally, holes::MissingNumbers, number_set::NumberSet, seeks::Seeks};
use crate::{
    finding::{Finding, some_of},
    target::{DocumentedFlow, Sequence, TableRole},
};

const LOST_ROWS_REMEDY: &str = "rows were deleted, or the table was restored without its fence row";
const ADDED_EXPLANATION: &str = "the table may have been added to the flow's sink after its last record";
const REJECTED_EXPLANATION: &str = "the missing rows may be records that the flow rejected; see tenure_rejected";

impl<'a> CheckedRows<'a> {
    /// Returns the position in a flow's fence. Returns `None` if there is no position, or if the position was stored
    /// for a table or field other than the one in the flow's document.
    pub(super) fn position(&self, known: &DocumentedFlow) -> Option<&'a str> {
        let means_this = self.about.get(&known.id).is_none_or(|about| *about == known.about);
        self.fences.get(&known.id)?.position.as_deref().filter(|it| means_this && !it.is_empty())
    }

    /// Reports flows whose document specifies a position field, but which have stored rows without ever finding that
    /// field in a record.
    pub(super) fn without_position(&self) -> Vec<Finding> {
        let finding = |known: &DocumentedFlow| {
            let fence = self.fences.get(&known.id)?;
            let means_this = self.about.get(&known.id).is_none_or(|about| *about == known.about);
            let has_rows =
                !self.tallies.is_empty() && !self.rejected.get(&known.id).is_some_and(|it| it.may_be_all(fence.seq));
            // If a node stores rows without finding a position in the records, it writes an empty position. Release
            // 0.2.0 writes no position at all in that case. But a flow that has just started has no position either, so
            // report an absent position only after several batches.
            let is_missing = fence
                .position
                .as_deref()
                .map_or(fence.seq > MAX_GREETING_RECORDS as i64 && fence.origin == 0 && has_rows, str::is_empty);
            let what = "rows were stored without a position, so each reconnect can store them again";
            let remedy = "check the codec's `position`, and see `tenure flow why`";
            let finding = Finding::violation("no_position", &self.table.name, what, remedy).of(&known.id);
            (known.has_position && means_this && is_missing).then_some(finding)
        };
        self.table.flows.iter().filter_map(finding).collect()
    }

    /// Returns the flow's position as a number to compare with its rows, or the reason why it cannot be compared.
    pub(super) fn end(&self, known: &DocumentedFlow) -> Option<Result<(&'a Sequence, i64), &'static str>> {
        let position = self.position(known)?;
        let sequence = self.table.sequence.as_ref();
        let same = sequence.filter(|sequence| known.position.as_ref() == Some(&sequence.column));
        Some(match (same, position.parse()) {
            (Some(sequence), Ok(end)) => Ok((sequence, end)),
            (Some(_), Err(_)) => Err("only integer positions can be compared"),
            (None, _) if known.position.is_none() => Err("no column holds the position"),
            (None, _) if sequence.is_some() => {
                Err("--sequence names a different column than the position; also run the check without it")
            }
            (None, _) => Err("the table's flows keep their positions in different columns"),
        })
    }

    /// Returns whether the flow's last row has a lower sequence number than the position in its fence. This is not
    /// always data loss, because the later records may have been rejected.
    pub(super) fn is_short(&self, flow: &str, tally: &Tally) -> bool {
        let end = self.table.known(flow).and_then(|known| self.end(known)?.ok());
        end.zip(tally.span).is_some_and(|((_, end), (_, last))| last < end)
    }

    /// Checks that the sequence number of the flow's last row equals the position in the flow's fence. A flow is
    /// skipped if no flow document shows that it writes to this table, because its position may refer to another table.
    pub(super) fn compare_with_fence(
        &self,
        flow: &str,
        tally: &Tally,
        rejected: &RejectedRecords,
        seeks: &Seeks,
    ) -> Option<Finding> {
        let known = self.table.known(flow)?;
        let ((sequence, end), (_, last)) = self.end(known)?.ok().zip(tally.span)?;
        let place = format!("{}.{}", self.table.name, sequence.column);
        if last > end {
            let what = format!("the rows go up to {last}, but the fence's position is {end}");
            let remedy = "a writer bypassed the fence, or the fence row was rolled back";
            if seeks.highest.is_some_and(|highest| last <= highest) {
                let cause = "the flow was rewound, and these rows are from before that";
                return Some(Finding::note("past_the_fence", &place, what, cause));
            }
            // `highest` is unknown if only a change of the document has discarded the position.
            let is_unknown = seeks.was_reset && seeks.highest.is_none()
                || seeks.unrecorded_through.is_some_and(|through| last <= through);
            let over = is_unknown.then_some(
                "the flow's position was discarded, and these rows may be from before that; see `tenure flow history`",
            );
            let opaque = (!known.rises).then_some(
                "the feed may have gone back to an earlier position; if its positions increase, set `order: \
                 increasing` in the flow document",
            );
            return Some(Finding::violation("past_the_fence", &place, what, remedy).unless(over.or(opaque)));
        }
        if last == end || known.skips {
            return None;
        }
        // If the sequence has no gaps and the flow resumes from its position, count every record after the last row as
        // missing. Otherwise count only the record at the fence's position, because the flow may never have received
        // the others.
        let tail = NumberSet::range(if sequence.gapless && known.resumes { last + 1 } else { end }, end);
        let MissingNumbers { possible, unexplained, .. } = MissingNumbers::of(tail, rejected, seeks);
        let what = format!("the rows end at {last}, but the fence's position is {end}");
        let finding = Finding::violation("short_of_the_fence", &place, what, LOST_ROWS_REMEDY);
        if !unexplained.is_empty() {
            return Some(finding.at(unexplained.ranges()));
        }
        possible.first().map(|(_, cause)| finding.unless(Some(*cause)))
    }

    /// Returns the flows that have a position for this table but no rows in the table. The result is empty if the table
    /// has rows and no `--per` column is given, because those rows could belong to any flow.
    pub(super) fn gone(&self) -> Vec<&'a DocumentedFlow> {
        if self.table.per.is_none() && !self.tallies.is_empty() {
            return Vec::new();
        }
        let there: BTreeSet<&str> = self.tallies.keys().filter_map(|group| self.flow_of(group.as_deref())).collect();
        let gone = |known: &&DocumentedFlow| {
            !there.contains(known.id.as_str()) && self.position(known).is_some() && !known.skips
        };
        self.table.flows.iter().filter(gone).collect()
    }

    /// Reports flows that have a position but no rows. A position is always written together with a row, so these flows
    /// must have lost rows.
    pub(super) fn lost(&self) -> Vec<Finding> {
        let gone = self.gone();
        let has_unattributed_rows = self.tallies.keys().any(|group| self.flow_of(group.as_deref()).is_none());
        if has_unattributed_rows && !gone.is_empty() {
            let what = format!("no rows were found for {}", some_of(gone.iter().map(|known| &known.id), "flow"));
            let remedy = "some rows match no flow and may be the missing ones; check that --per names the right column";
            return vec![Finding::unchecked("short_of_the_fence", &self.table.name, what, remedy)];
        }
        let lost = |known: &DocumentedFlow| {
            let what = format!("the flow has no rows, but the fence's position is {}", self.position(known)?);
            let fence = self.fences.get(&known.id)?;
            let excused = self.rejected.get(&known.id).is_some_and(|rejected| {
                // Having no rows is not data loss if all of the flow's records were rejected. In that case every batch
                // has at least one rejected record, so compare the two counts. Skip the comparison if the flow has been
                // restarted from the start of its feed (`origin` is above 0), because earlier batches may have gone to
                // another table.
                let ever_refused = fence.origin > 0 || rejected.may_be_all(fence.seq);
                ever_refused && self.end(known).is_none_or(|end| end.map_or(true, |(_, end)| rejected.may_hold(end)))
            });
            let finding = Finding::violation("short_of_the_fence", &self.table.name, what, LOST_ROWS_REMEDY);
            let added = (known.role == TableRole::Listed).then_some(ADDED_EXPLANATION);
            Some(finding.unless(excused.then_some(REJECTED_EXPLANATION).or(added)).of(&known.id))
        };
        gone.into_iter().filter_map(lost).collect()
    }

    /// Reports the flows whose rows could not be compared with their position, grouped by reason.
    pub(super) fn not_compared(&self) -> Vec<Finding> {
        let mut flows: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (group, tally) in self.tallies {
            let known = self.flow_of(group.as_deref()).and_then(|flow| self.table.known(flow));
            let why = known.filter(|known| known.broker.is_none()).and_then(|known| match self.end(known)? {
                Ok((_, end)) if known.skips && tally.span.is_some_and(|(_, last)| last < end) => {
                    Some("the position is beyond the last row, because records that produce no row also advance it")
                }
                Ok(_) if tally.span.is_some() => None,
                Ok(_) => Some("only integer positions can be compared"),
                Err(why) => Some(why),
            });
            if let Some((known, why)) = known.zip(why) {
                flows.entry(why).or_default().push(&known.id);
            }
        }
        let note = |(why, flows): (&str, Vec<&str>)| {
            let what = format!("rows were not compared with the fence's position: {}", some_of(flows, "flow"));
            Finding::unchecked("not_compared", &self.table.name, what, why)
        };
        flows.into_iter().map(note).collect()
    }
}
