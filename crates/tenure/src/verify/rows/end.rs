//! Where the rows of each flow end, and where the fence's position says that they do: one transaction
//! writes both.

use std::collections::{BTreeMap, BTreeSet};

use tenure_core::flow::symptom::GREETING_RECORDS;

use super::{
    super::{
        finding::{Finding, some_of},
        target::{DocumentedFlow, Sequence},
    },
    CheckedRows, RejectedRecords, Tally,
};

const LOST: &str = "rows were deleted, or the table was restored without its fence row";
const ASIDE: &str = "records of the flow were kept aside, see tenure_rejected";

impl<'a> CheckedRows<'a> {
    /// The fence's position of a flow, unless it is still one in another table or by another field.
    fn position(&self, known: &DocumentedFlow) -> Option<&'a str> {
        let means_this = self.about.get(&known.id).is_none_or(|about| *about == known.about);
        self.fences.get(&known.id)?.position.as_deref().filter(|it| means_this && !it.is_empty())
    }

    /// Flows that have stored rows without ever finding the position that their document names.
    pub(super) fn without_position(&self) -> Vec<Finding> {
        let finding = |known: &DocumentedFlow| {
            let fence = self.fences.get(&known.id)?;
            let means_this = self.about.get(&known.id).is_none_or(|about| *about == known.about);
            let has_rows =
                !self.tallies.is_empty() && !self.aside.get(&known.id).is_some_and(|it| it.may_be_all(fence.seq));
            // A node writes an empty position for such rows. One of release 0.2.0 writes none, as a fresh start does.
            let is_missing = fence
                .position
                .as_deref()
                .map_or(fence.seq > GREETING_RECORDS as i64 && fence.origin == 0 && has_rows, str::is_empty);
            let what = "rows were stored without a position, so each reconnect can store them again";
            let remedy = "check the codec's `position`, and see `tenure flow why`";
            let finding = Finding::violation("no_position", &self.table.name, what, remedy).of(&known.id);
            (known.has_position && means_this && is_missing).then_some(finding)
        };
        self.table.flows.iter().filter_map(finding).collect()
    }

    /// The position as a number that a row of the flow holds; or why it cannot be compared with rows.
    fn end(&self, known: &DocumentedFlow) -> Option<Result<(&'a Sequence, i64), &'static str>> {
        let position = self.position(known)?;
        let sequence = self.table.sequence.as_ref();
        let same = sequence.filter(|sequence| known.position.as_ref() == Some(&sequence.column));
        Some(match (same, position.parse()) {
            (Some(sequence), Ok(end)) => Ok((sequence, end)),
            (Some(_), Err(_)) => Err("only whole numbers are compared"),
            (None, _) if known.position.is_none() => Err("no column holds the position"),
            (None, _) if sequence.is_some() => Err("--sequence names another column; check without it, too"),
            (None, _) => Err("the flows of the table keep it in different columns"),
        })
    }

    /// True if the rows end before the position. Why they may is in the records that were kept aside.
    pub(super) fn is_short(&self, flow: &str, tally: &Tally) -> bool {
        let end = self.table.known(flow).and_then(|known| self.end(known)?.ok());
        end.zip(tally.span).is_some_and(|((_, end), (_, last))| last < end)
    }

    /// The position of the last row is the fence's. The position of a flow that has no document for this
    /// table may be one in another table.
    pub(super) fn beside_fence(&self, flow: &str, tally: &Tally, aside: &RejectedRecords) -> Option<Finding> {
        let known = self.table.known(flow)?;
        let ((sequence, end), (_, last)) = self.end(known)?.ok().zip(tally.span)?;
        let place = format!("{}.{}", self.table.name, sequence.column);
        if last > end {
            let what = format!("rows up to {last} are there, but the fence's position is {end}");
            let remedy = "a writer went past the fence, or the fence row was set back";
            let over = self.fences.get(flow).is_some_and(|fence| fence.origin > 0);
            let over = over.then_some("the flow began anew (docs/verify.md says when), and these are from before");
            let opaque = (!known.rises).then_some(
                "the feed may have gone back; if its positions rise, say `order: increasing` in the document",
            );
            return Some(Finding::violation("past_the_fence", &place, what, remedy).unless(over.or(opaque)));
        }
        if last == end || known.skips {
            return None;
        }
        let mut tail = Tally::default();
        // Where numbers need not follow each other, only that of the position was there for certain.
        tail.hole(if sequence.gapless && known.resumes { last + 1 } else { end }..=end);
        let tail = tail.explained_by(&aside.numbers);
        let what = format!("the rows end at {last}, but the fence's position is {end}");
        let excused = aside.may_hold(end) && aside.may_explain(&[&tail, &tally.explained_by(&aside.numbers)]);
        (tail.missing > 0)
            .then(|| Finding::violation("short_of_the_fence", &place, what, LOST).unless(excused.then_some(ASIDE)))
    }

    /// Flows that have a position in this table and not one row. While rows cannot be told apart, they
    /// may be anybody's.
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

    /// A position comes with a row, so there was one.
    pub(super) fn lost(&self) -> Vec<Finding> {
        let gone = self.gone();
        let of_nobody = self.tallies.keys().any(|group| self.flow_of(group.as_deref()).is_none());
        if of_nobody && !gone.is_empty() {
            let what = format!("no row is there of {}", some_of(gone.iter().map(|known| &known.id), "flow"));
            let remedy = "the rows of no flow may be theirs; does --per name the right column?";
            return vec![Finding::note("short_of_the_fence", &self.table.name, what, remedy)];
        }
        let lost = |known: &DocumentedFlow| {
            let what = format!("no row is there, but the fence's position is {}", self.position(known)?);
            let fence = self.fences.get(&known.id)?;
            let excused = self.aside.get(&known.id).is_some_and(|aside| {
                // Each batch had a record, if not a row; but some may be from before another table.
                let ever_refused = fence.origin > 0 || aside.may_be_all(fence.seq);
                ever_refused && self.end(known).is_none_or(|end| end.map_or(true, |(_, end)| aside.may_hold(end)))
            });
            let finding = Finding::violation("short_of_the_fence", &self.table.name, what, LOST);
            Some(finding.unless(excused.then_some(ASIDE)).of(&known.id))
        };
        gone.into_iter().filter_map(lost).collect()
    }

    /// Flows whose rows were not held against their position, by the reason.
    pub(super) fn not_compared(&self) -> Vec<Finding> {
        let mut flows: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (group, tally) in self.tallies {
            let known = self.flow_of(group.as_deref()).and_then(|flow| self.table.known(flow));
            let why = known.and_then(|known| match self.end(known)? {
                Ok((_, end)) if known.skips && tally.span.is_some_and(|(_, last)| last < end) => {
                    Some("the position is beyond the last row, because records without a row move it, too")
                }
                Ok(_) if tally.span.is_some() => None,
                Ok(_) => Some("only whole numbers are compared"),
                Err(why) => Some(why),
            });
            if let Some((known, why)) = known.zip(why) {
                flows.entry(why).or_default().push(&known.id);
            }
        }
        let note = |(why, flows): (&str, Vec<&str>)| {
            let what = format!("rows were not compared with the fence's position: {}", some_of(flows, "flow"));
            Finding::note("not_compared", &self.table.name, what, why)
        };
        flows.into_iter().map(note).collect()
    }
}
