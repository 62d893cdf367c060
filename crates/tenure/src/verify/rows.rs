//! The rows of one table, counted by flow: holes, repetitions, and what the fence says about them.

mod rejected;
mod end;
mod tally;

use std::collections::BTreeMap;

use super::{
    fence::{Fence, Fences},
    finding::{Finding, first_of},
    target::{CheckedTable, DocumentedFlow},
};

pub use rejected::{RejectedRecords, number_aside};
pub use tally::{Run, Tallies, Tally};

/// A table's rows beside the fence rows.
pub struct CheckedRows<'a> {
    /// The table.
    pub table: &'a CheckedTable,
    /// Its rows.
    pub tallies: &'a Tallies,
    /// All fence rows of the sink, read at the same moment.
    pub fences: &'a Fences,
    /// What was kept aside, by flow.
    pub aside: &'a BTreeMap<String, RejectedRecords>,
    /// What the fences' positions are about, by flow: see [`super::moment::SinkFacts::about`].
    pub about: &'a BTreeMap<String, String>,
    /// Other flows than the table's own have a fence row here and may have written into it, too.
    pub strangers: bool,
}

impl<'a> CheckedRows<'a> {
    /// The flow whose rows a group is: by its id, else by a parameter that only it has. A table of
    /// one flow needs no column that names it, if no other can be writing there.
    pub fn flow_of(&self, group: Option<&str>) -> Option<&'a str> {
        let CheckedRows { table, fences, .. } = self;
        match (&table.per, group) {
            (None, _) => match &table.flows[..] {
                [only] if !self.strangers => Some(only.id.as_str()),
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

    /// The flows whose records kept aside may explain what is missing.
    pub fn wants_aside(&self) -> Vec<&'a str> {
        if self.table.sequence.is_none() {
            return Vec::new();
        }
        let all = self.tallies.iter().filter_map(|(group, tally)| Some((self.flow_of(group.as_deref())?, tally)));
        let missing = all.filter(|(flow, tally)| tally.missing > 0 || self.is_short(flow, tally)).map(|(flow, _)| flow);
        let gone = self.gone().into_iter().map(|known| known.id.as_str());
        missing.chain(gone).filter(|flow| self.aside.get(*flow).is_some_and(|aside| aside.count > 0)).collect()
    }

    /// Everything that is to be said about the rows.
    pub fn judge(&self) -> Vec<Finding> {
        let mut findings: Vec<Finding> =
            self.tallies.iter().flat_map(|(group, tally)| self.judge_group(group.as_deref(), tally)).collect();
        findings.extend(self.without_position());
        findings.extend(self.lost().into_iter().chain(self.not_compared()).chain(self.shared()));
        findings
    }

    fn judge_group(&self, group: Option<&str>, tally: &Tally) -> Vec<Finding> {
        let Some(flow) = self.flow_of(group) else {
            let found = self.numbers(None, None, tally, &RejectedRecords::default());
            let named = |finding: Finding| match group {
                Some(group) => finding.of(group),
                None => finding,
            };
            return found.into_iter().map(named).chain(self.nobodys(group, tally)).collect();
        };
        let none = RejectedRecords::default();
        let aside = self.aside.get(flow).unwrap_or(&none);
        let fence = self.fences.get(flow);
        let mut findings = self.numbers(self.table.known(flow), fence, tally, aside);
        findings.extend(self.unfenced(fence, tally));
        findings.extend(self.beside_fence(flow, tally, aside));
        findings.into_iter().map(|finding| finding.of(flow)).collect()
    }

    /// Rows that belong to no flow.
    fn nobodys(&self, group: Option<&str>, tally: &Tally) -> Option<Finding> {
        let per = self.table.per.as_deref()?;
        let place = format!("{}.{per}", self.table.name);
        Some(match group {
            Some(group) => Finding::note(
                "rows_of_no_flow",
                &place,
                format!("{} of {group:?}, which is no flow here", count(tally.rows, "row")),
                "a flow that was removed, or rows that Tenure did not write",
            ),
            None => Finding::note(
                "rows_of_no_flow",
                &place,
                format!("{} without a name", count(tally.rows, "row")),
                "they were not compared with a fence row",
            ),
        })
    }

    /// One table, several flows, and nothing that tells their rows apart.
    fn shared(&self) -> Option<Finding> {
        let CheckedTable { per, flows, name, .. } = self.table;
        let what = match flows.len() {
            _ if per.is_some() || self.tallies.is_empty() => return None,
            2.. => format!("{} flows share the table, so their rows were only counted together", flows.len()),
            1 if self.strangers => "other flows may have written here, too, so rows were only counted".to_owned(),
            _ => return None,
        };
        Some(Finding::note("shared_table", name, what, "name the column that tells them apart with --per COLUMN"))
    }

    fn unfenced(&self, fence: Option<&Fence>, tally: &Tally) -> Option<Finding> {
        (fence.is_none() && tally.rows > 0).then(|| {
            Finding::violation(
                "no_fence_row",
                super::fence::TABLE,
                format!("there are {} of the flow and no fence row", count(tally.rows, "row")),
                "the row was removed, or the rows came another way; the next holder starts without a position",
            )
        })
    }

    /// Holes, repetitions, rows without a number. What they mean depends on what the flow's document
    /// promises; where there is no document at all, the person's word is that the rows count up by one.
    fn numbers(
        &self,
        known: Option<&DocumentedFlow>,
        fence: Option<&Fence>,
        tally: &Tally,
        aside: &RejectedRecords,
    ) -> Vec<Finding> {
        let CheckedTable { name, sequence: Some(sequence), per, flows } = self.table else { return Vec::new() };
        // Several flows' numbers in one heap say nothing.
        let heap = flows.len() > 1 || self.strangers && !sequence.gapless;
        if per.is_none() && heap {
            return Vec::new();
        }
        let place = format!("{name}.{}", sequence.column);
        let unknown = (known.is_none() && !flows.is_empty())
            .then_some("these may be rows of a flow that no document names for this table");
        let missed = known.filter(|known| !known.resumes).map(|_| {
            "the document does not have the feed go on from a position, so what it sends while nobody reads may be gone"
        });
        let repeated = known.filter(|known| !known.rises).map(
            |_| "what the feed sends again is kept; if its positions rise, say `order: increasing` in the document",
        );
        let mut found = Vec::new();
        // Positions need not be numbers; but if some are, all should be.
        if tally.unnumbered > 0 && (sequence.gapless || tally.span.is_some()) {
            let what = format!("{} without a whole number", count(tally.unnumbered, "row"));
            found.push(
                Finding::violation("unnumbered", &place, what, "is it the right column?").unless(
                    (!sequence.gapless).then_some("they were not compared with the fence's position").or(unknown),
                ),
            );
        }
        found.extend(repetitions(&place, fence, tally, unknown.or(repeated)));
        found.extend(holes(&place, tally, aside, unknown.or(missed)));
        found
    }
}

fn repetitions(place: &str, fence: Option<&Fence>, tally: &Tally, excuse: Option<&str>) -> Option<Finding> {
    let first = tally.first_repeated?;
    let what = format!("{} too many, the first at {first}", count(tally.repeated, "row"));
    let again = fence.is_some_and(|fence| fence.origin > 0);
    let again = again.then_some("the flow began anew (docs/verify.md says when), which may store records again");
    let remedy = "the feed sent a record twice or gave two records one number, a writer went past the fence, or somebody else writes here";
    Some(Finding::violation("duplicate", place, what, remedy).unless(again.or(excuse)))
}

fn holes(place: &str, tally: &Tally, aside: &RejectedRecords, excuse: Option<&str>) -> Vec<Finding> {
    if tally.missing == 0 {
        return Vec::new();
    }
    let left = tally.explained_by(&aside.numbers);
    let mut found = Vec::new();
    if left.missing < tally.missing {
        let what = format!("{} missing here", is_are(tally.missing - left.missing, "number"));
        found.push(Finding::note("kept_aside", place, what, "their records are in tenure_rejected"));
    }
    if left.missing > 0 {
        let first: Vec<String> = left.holes.iter().take(3).map(|hole| span(*hole.start(), *hole.end())).collect();
        let more = left.holes.len() - first.len() + left.more_holes;
        let what = format!("missing: {} ({})", first_of(first, more, "hole"), count(left.missing, "number"));
        let remedy = "ask the feed: it never sent them, or the rows were deleted, or they were lost";
        let unread = aside.may_explain(&[&left]).then_some(
            "as many records of the flow, whose number cannot be read, were kept aside, see tenure_rejected",
        );
        found.push(Finding::violation("hole", place, what, remedy).unless(unread.or(excuse)));
    }
    found
}

/// `17..19`, or `17` alone.
pub fn span(first: i64, last: i64) -> String {
    if first == last { first.to_string() } else { format!("{first}..{last}") }
}

fn count(number: i64, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

fn is_are(number: i64, noun: &str) -> String {
    if number == 1 { format!("1 {noun} is") } else { format!("{number} {noun}s are") }
}

#[cfg(test)]
pub(super) mod tests;
