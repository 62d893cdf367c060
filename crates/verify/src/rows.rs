//! Checks the rows of one table for each flow: holes in the sequence, duplicates, and agreement with the fence.

mod duplicates;
mod rejected;
mod end;
mod holes;
mod number_set;
mod offsets;
mod seeks;
mod tally;

use std::collections::BTreeMap;

pub use rejected::RejectedRecords;
pub use seeks::RecordedGap;
use seeks::Seeks;
pub use tally::{Run, Tallies, Tally};

use crate::{
    fence::{Fence, Fences},
    finding::{Finding, some_of},
    target::{CheckedTable, DocumentedFlow, TableRole},
};

/// A table's rows together with the fence rows to check them against.
pub struct CheckedRows<'a> {
    /// The table being checked.
    pub table: &'a CheckedTable,
    /// The table's rows, tallied by flow.
    pub tallies: &'a Tallies,
    /// All fence rows of the sink, read at the same moment.
    pub fences: &'a Fences,
    /// The rejected records, by flow.
    pub rejected: &'a BTreeMap<String, RejectedRecords>,
    /// The gaps of the flows that [`CheckedRows::gaps_to_read`] returns, oldest first.
    pub gaps: &'a BTreeMap<String, Vec<RecordedGap>>,
    /// Maps each flow to the table and the record field that the flow's stored position refers to. See
    /// [`crate::moment::SinkFacts::about`].
    pub about: &'a BTreeMap<String, String>,
    /// Whether unknown flows may have written to the table. A flow is unknown if it has a fence row in this sink, but
    /// none of the user's documents links it to this table.
    pub has_other_writers: bool,
}

impl<'a> CheckedRows<'a> {
    /// Returns the flow that wrote a group of rows.
    ///
    /// `group` is the rows' value in the `--per` column. It may be a flow's ID, or a parameter value that only one flow
    /// has. IDs are tried first. Without a `--per` column, this returns `None` unless exactly one flow can have written
    /// to the table.
    pub fn flow_of(&self, group: Option<&str>) -> Option<&'a str> {
        let CheckedRows { table, fences, .. } = self;
        match (&table.per, group) {
            (None, _) => match &table.flows[..] {
                [only] if !self.has_other_writers => Some(only.id.as_str()),
                _ => None,
            },
            (Some(_), None) => None,
            (Some(_), Some(name)) => {
                let by_id = table.known(name).map(|flow| flow.id.as_str());
                let by_param = || {
                    let mut having = table.flows.iter().filter(|flow| flow.params.iter().any(|p| p == name));
                    having.next().filter(|_| having.next().is_none()).map(|flow| flow.id.as_str())
                };
                let by_fence = || fences.get_key_value(name).map(|(flow, _)| flow.as_str());
                by_id.or_else(by_param).or_else(by_fence)
            }
        }
    }

    /// Returns the flows whose rejected records may explain missing rows.
    pub fn rejected_to_read(&self) -> Vec<&'a str> {
        if self.table.sequence.is_none() {
            return Vec::new();
        }
        let all = self.tallies.iter().filter_map(|(group, tally)| Some((self.flow_of(group.as_deref())?, tally)));
        let missing =
            all.filter(|(flow, tally)| !tally.holes.is_empty() || self.is_short(flow, tally)).map(|(flow, _)| flow);
        let gone = self.gone().into_iter().map(|known| known.id.as_str());
        missing.chain(gone).filter(|flow| self.rejected.get(*flow).is_some_and(|rejected| rejected.count > 0)).collect()
    }

    /// Returns the flows whose seeks may explain holes, duplicates, or a last row that differs from the position.
    pub fn gaps_to_read(&self) -> Vec<&'a str> {
        let wanted = |(group, tally): (&Option<String>, &Tally)| {
            let flow = self.flow_of(group.as_deref())?;
            let (fence, (_, last)) = self.fences.get(flow).zip(tally.span)?;
            let is_intact = tally.holes.is_empty() && tally.repeats.is_empty() && fence.number() == Some(last);
            (fence.origin > 0 && !is_intact).then_some(flow)
        };
        self.tallies.iter().filter_map(wanted).collect()
    }

    /// Runs all checks on the rows and returns the findings.
    pub fn judge(&self) -> Vec<Finding> {
        let mut findings: Vec<Finding> =
            self.tallies.iter().flat_map(|(group, tally)| self.judge_group(group.as_deref(), tally)).collect();
        findings.extend(self.unattributed());
        findings.extend(self.without_position());
        findings.extend(self.lost().into_iter().chain(self.not_compared()).chain(self.shared()));
        findings
    }

    fn judge_group(&self, group: Option<&str>, tally: &Tally) -> Vec<Finding> {
        let Some(flow) = self.flow_of(group) else {
            let found = self.numbers(None, tally, &RejectedRecords::default(), &Seeks::default());
            let named = |finding: Finding| match group {
                Some(group) => finding.of(group),
                None => finding,
            };
            return found.into_iter().map(named).collect();
        };
        let none = RejectedRecords::default();
        let rejected = self.rejected.get(flow).unwrap_or(&none);
        let fence = self.fences.get(flow);
        let seeks = fence.map(|fence| self.seeks(flow, fence, tally)).unwrap_or_default();
        let mut findings = self.numbers(self.table.known(flow), tally, rejected, &seeks);
        findings.extend(self.unfenced(fence, tally));
        findings.extend(self.compare_with_fence(flow, tally, rejected, &seeks));
        findings.into_iter().map(|finding| finding.of(flow)).collect()
    }

    /// Returns what a flow's seeks explain. The ledger records positions, so it explains a number only if the sequence
    /// column holds the position. Without a document, a position within the range of the rows is taken to show that.
    fn seeks(&self, flow: &str, fence: &Fence, tally: &Tally) -> Seeks {
        let is_within_rows = |position: &i64| {
            tally.span.is_some_and(|(first, last)| (first.saturating_sub(1)..=last).contains(position))
        };
        let position = match self.table.known(flow) {
            Some(known) => self.end(known).and_then(Result::ok).map(|(_, position)| position),
            None => fence.number().filter(is_within_rows),
        };
        Seeks::of(fence, self.gaps.get(flow).map_or(&[][..], Vec::as_slice), position)
    }

    /// Reports rows that belong to no known flow: one note for all unknown values of the `--per` column, and one for
    /// rows without a value.
    fn unattributed(&self) -> Vec<Finding> {
        let Some(per) = &self.table.per else { return Vec::new() };
        let place = format!("{}.{per}", self.table.name);
        let note = |what: String, remedy: &str| Finding::unchecked("rows_of_no_flow", &place, what, remedy);
        let named = self.tallies.iter().filter_map(|(group, tally)| Some((group.as_deref()?, tally.rows)));
        let unknown: Vec<(&str, i64)> = named.filter(|(group, _)| self.flow_of(Some(group)).is_none()).collect();
        let mut notes = Vec::new();
        if !unknown.is_empty() {
            let rows = count(unknown.iter().map(|(_, rows)| rows).sum(), "row");
            let values = some_of(unknown.iter().map(|(group, _)| format!("{group:?}")), "value");
            let remedy = match self.table.flows.is_empty() {
                true => {
                    "if the column holds a parameter and not the flow's ID, pass the flow or catalog documents with -f"
                }
                false => {
                    "they belong to a removed flow or were not written by Tenure, or --per must name another column"
                }
            };
            notes.push(note(format!("{rows} could not be matched to a flow: {values}"), remedy));
        }
        notes.extend(self.tallies.get(&None).map(|tally| {
            let what = format!("{} with no value in this column", count(tally.rows, "row"));
            note(what, "they were not compared with a fence row")
        }));
        notes
    }

    /// Returns a note if the table's rows cannot be checked per flow. This happens when several flows may share the
    /// table and the user gave no `--per` column to tell their rows apart.
    fn shared(&self) -> Option<Finding> {
        let CheckedTable { per, flows, name, .. } = self.table;
        let what = match flows.len() {
            _ if per.is_some() || self.tallies.is_empty() => return None,
            2.. => {
                format!("{} flows share the table, so its rows were counted but not checked for each flow", flows.len())
            }
            1 if self.has_other_writers => {
                "this database has flows whose documents were not given with -f, and they may also have written \
                 to this table, so its rows were counted but not checked for each flow"
                    .to_owned()
            }
            _ => return None,
        };
        let remedy = "pass --per COLUMN, where the column holds each flow's ID or the value of one of its params";
        Some(Finding::unchecked("shared_table", name, what, remedy))
    }

    fn unfenced(&self, fence: Option<&Fence>, tally: &Tally) -> Option<Finding> {
        (fence.is_none() && tally.rows > 0).then(|| {
            Finding::violation(
                "no_fence_row",
                crate::fence::TABLE,
                format!("the flow has {} but no fence row", count(tally.rows, "row")),
                "the fence row was deleted, or something else wrote the rows; the next holder will start \
                 without a position",
            )
        })
    }

    /// Reports gaps in the sequence, duplicate rows, and rows without a sequence number. The severity depends on what
    /// the flow document guarantees. If the user gave no documents, the `--sequence` column is expected to increase by
    /// one per row.
    fn numbers(
        &self,
        known: Option<&DocumentedFlow>,
        tally: &Tally,
        rejected: &RejectedRecords,
        seeks: &Seeks,
    ) -> Vec<Finding> {
        let CheckedTable { name, sequence: Some(sequence), per, flows } = self.table else { return Vec::new() };
        // Sequence numbers cannot be checked if the rows of several flows are mixed together.
        let is_mixed = flows.len() > 1 || self.has_other_writers && !sequence.gapless;
        if per.is_none() && is_mixed {
            return Vec::new();
        }
        let place = format!("{name}.{}", sequence.column);
        let unknown = (known.is_none() && !flows.is_empty())
            .then_some("these rows may belong to another flow, for which no document that names this table was given");
        let missed = known.filter(|known| !known.resumes).map(|_| {
            "the flow document does not resume the feed from a position, so records sent while the flow was \
             not reading may be lost"
        });
        let repeated = known.filter(|known| !known.rises).map(|_| {
            "if the feed resends a record, the flow stores it twice; if the feed's positions increase, set \
             `order: increasing` in the flow document"
        });
        let (missed, repeated) = match known.filter(|known| known.broker.is_some()) {
            Some(known) => (
                self.broker_excuse_for_holes(known),
                (!known.resumes).then_some("MQTT delivers each message at least once, so a failure can repeat it"),
            ),
            None => (missed, repeated),
        };
        let is_conditional = known.is_some_and(|known| known.role == TableRole::Conditional);
        let missed = is_conditional.then_some("the table gets only the records that match its `where`").or(missed);
        let mut found = Vec::new();
        // A column may hold non-numeric positions. A row without a sequence number is therefore reported only if other
        // rows have one, or if the sequence is declared gapless.
        if tally.unnumbered > 0 && (sequence.gapless || tally.span.is_some()) {
            let what = format!("{} without an integer value", count(tally.unnumbered, "row"));
            found.push(
                Finding::violation("unnumbered", &place, what, "check that this is the right column").unless(
                    (!sequence.gapless).then_some("they were not compared with the fence's position").or(unknown),
                ),
            );
        }
        found.extend(duplicates::duplicates(&place, tally, seeks, unknown.or(repeated)));
        found.extend(holes::holes(&place, tally, rejected, seeks, unknown.or(missed)));
        found
    }
}

/// Formats a range as `17..19`, or as `17` if it contains a single number.
pub fn span(first: i64, last: i64) -> String {
    if first == last { first.to_string() } else { format!("{first}..{last}") }
}

fn count(number: i64, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

#[cfg(test)]
pub(crate) mod tests;
