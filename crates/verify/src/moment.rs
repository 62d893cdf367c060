//! Checks the state of a sink at one point in time, using the facts read from one snapshot.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tenure_flow_rules::scope::tables_in;

use crate::{
    broker::PartitionTally,
    fence,
    fence::{Fence, Fences, Rank},
    finding::{Finding, some_of},
    roster,
    roster::KnownCluster,
    rows::{CheckedRows, RecordedGap, RejectedRecords, Tallies, Tally},
    target::{CheckedSink, CheckedTable},
};

/// The name of the table of rejected records.
pub(crate) const REJECTED_TABLE: &str = "tenure_rejected";
/// The explanation for a finding that hidden rows may have caused.
pub(crate) const HIDDEN_ROWS_EXCUSE: &str = "row-level security may hide the rows that explain this";

/// The contents of a sink at one point in time.
#[derive(Clone, Debug, Default)]
pub struct SinkFacts {
    /// The fence rows, or `None` if the fence table does not exist.
    pub fences: Option<Fences>,
    /// For each flow, the table and the record field that its stored position applies to. See
    /// [`tenure_connector::sink::position_scope`] for the format. A flow has no entry until a holder has claimed the table.
    pub about: BTreeMap<String, String>,
    /// Seconds since each fence row was last changed, by the database's clock.
    pub idle: BTreeMap<String, i64>,
    /// The rejected records, by flow.
    pub rejected: BTreeMap<String, RejectedRecords>,
    /// The gaps of the flows that [`gaps_to_read`] returns, oldest first. A flow has no entry if the ledger cannot be
    /// read.
    pub gaps: BTreeMap<String, Vec<RecordedGap>>,
    /// The row statistics for each checked table, in the order of `CheckedSink::tables`. An entry is `None` if that
    /// table does not exist.
    pub tables: Vec<Option<Tallies>>,
    /// The names of the tables, including Tenure's own, in which row-level security may have hidden some rows.
    pub hidden: BTreeSet<String>,
    /// The statistics on offsets, by the name of each table that has [offset columns](CheckedTable::offset_columns).
    pub partitions: BTreeMap<String, Vec<PartitionTally>>,
    /// The flows whose fence changed while the rows were being read, or `None` if everything was read in one snapshot.
    /// The last row of such a flow may not match the position that was read from its fence.
    pub moved: Option<BTreeSet<String>>,
}

/// One line of the report. It describes a flow, or rows that cannot be attributed to any flow.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Line {
    /// The flow ID, or the value of the `--per` column.
    pub flow: Option<String>,
    /// The fencing token in the fence row.
    pub token: Option<Rank>,
    /// The number of the last durable batch.
    pub seq: Option<i64>,
    /// The position at which the feed resumes.
    pub position: Option<String>,
    /// Seconds since the fence row was last changed.
    pub idle_seconds: Option<i64>,
    /// The name of the table that contains the rows.
    pub table: Option<String>,
    /// The number of rows.
    pub rows: Option<i64>,
    /// The lowest sequence number in the rows.
    pub first: Option<i64>,
    /// The highest sequence number in the rows.
    pub last: Option<i64>,
    /// The number of the flow's records in `tenure_rejected`. That table keeps only the newest records of each flow.
    pub kept_aside: i64,
}

/// The result of a check.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Report {
    /// The lines of the report: one for each flow, and one for each group of rows that belongs to no flow.
    pub flows: Vec<Line>,
    /// The violations and notes.
    pub findings: Vec<Finding>,
}

/// Checks the facts read from a sink and builds the report.
pub fn judge(target: &CheckedSink, facts: &SinkFacts, cluster: Option<&KnownCluster>) -> Report {
    let (none, no_rows) = (Fences::new(), Tallies::new());
    let fences = facts.fences.as_ref().unwrap_or(&none);
    let documented: BTreeSet<&str> = target.flows().collect();
    let mut findings: Vec<Finding> = fences.values().flat_map(Fence::check).collect();
    let mut lines = Lines { facts, fences, done: BTreeSet::new(), lines: Vec::new() };
    // Collect the flows that have started writing. Flows that write to unchecked tables are assumed to have started,
    // because their rows were not read.
    let mut begun: BTreeSet<&str> = target.elsewhere.iter().map(String::as_str).collect();
    for (table, tallies) in target.tables.iter().zip(&facts.tables) {
        let first = findings.len();
        if tallies.is_none() {
            let what = "the table does not exist";
            findings.push(Finding::unchecked(
                "no_table",
                &table.name,
                what,
                "it is created the next time a flow claims this sink",
            ));
        }
        let rows = rows(target, facts, fences, table, tallies.as_ref().unwrap_or(&no_rows));
        let partitions = facts.partitions.get(&table.name).map_or(&[][..], Vec::as_slice);
        let is_split = rows.is_split_by_partition(partitions);
        findings.extend(rows.judge().into_iter().filter(|finding| !(is_split && finding.code == "shared_table")));
        findings.extend(rows.judge_offsets(partitions));
        if facts.hidden.contains(&table.name) {
            allow_for_hidden_rows(&["hole", "short_of_the_fence"], &mut findings[first..]);
        }
        begun.extend(rows.tallies.keys().filter_map(|group| rows.flow_of(group.as_deref())));
        lines.of_table(&rows);
    }
    lines.of_fences();
    findings.extend(broker_losses(target, facts));
    if facts.fences.is_none() {
        findings.push(fence::no_table());
    } else if target.documented {
        findings.extend(roster::compare_with_documents(&documented, &begun, fences));
    } else if fences.values().any(|fence| fence.position.is_some()) {
        let what = "rows were not compared with the fences' positions";
        findings.push(Finding::unchecked(
            "not_compared",
            fence::TABLE,
            what,
            "pass the flow or catalog documents with -f to identify the position column",
        ));
    }
    findings.extend(cluster.iter().flat_map(|cluster| roster::compare_with_cluster(cluster, &documented, fences)));
    if facts.hidden.contains(REJECTED_TABLE) {
        allow_for_hidden_rows(&["hole", "short_of_the_fence", "no_position"], &mut findings);
    }
    if facts.hidden.contains(fence::TABLE) {
        allow_for_hidden_rows(&["no_fence_row"], &mut findings);
    }
    findings.extend(facts.hidden.iter().map(|table| rows_hidden(table)));
    if let Some(moved) = &facts.moved {
        allow_for_writes(moved, &mut findings);
    }
    findings.sort_by_key(|finding| (finding.weight, !finding.is_unchecked));
    Report { flows: lines.lines, findings }
}

/// Turns the violations with these codes, which hidden rows could explain, into unchecked items.
fn allow_for_hidden_rows(codes: &[&str], findings: &mut [Finding]) {
    for finding in findings.iter_mut().filter(|finding| finding.is_violation() && codes.contains(&finding.code)) {
        *finding = finding.clone().unless(Some(HIDDEN_ROWS_EXCUSE));
    }
}

/// Returns the finding for a table to which row-level security applies.
pub(crate) fn rows_hidden(table: &str) -> Finding {
    let what = "row-level security may hide rows from this role, so only the visible rows were checked";
    Finding::unchecked("rows_hidden", table, what, "connect as a role that has BYPASSRLS")
}

/// Returns a note for each checked flow whose broker has lost messages.
fn broker_losses(target: &CheckedSink, facts: &SinkFacts) -> impl Iterator<Item = Finding> {
    let is_checked = |flow: &str| !target.documented || target.tables.iter().any(|table| table.known(flow).is_some());
    facts.rejected.iter().filter(move |(flow, it)| it.losses > 0 && is_checked(flow)).map(|(flow, rejected)| {
        let what = format!("the broker lost messages before the flow read them (recorded losses: {})", rejected.losses);
        Finding::note("lost_at_broker", REJECTED_TABLE, what, "`tenure flow rejected` lists what is missing").of(flow)
    })
}

/// Adjusts the findings when the sink was read without a snapshot, and adds a note that says so. A flow that wrote
/// during the check may have a last row that does not match its fence. Findings about such mismatches are discarded.
fn allow_for_writes(moved: &BTreeSet<String>, findings: &mut Vec<Finding>) {
    findings.retain(|finding| {
        let is_about_the_end = matches!(finding.code, "past_the_fence" | "short_of_the_fence");
        !(is_about_the_end && finding.flow.as_ref().is_some_and(|flow| moved.contains(flow)))
    });
    let (what, remedy) = if moved.is_empty() {
        ("no fence changed during the check".to_owned(), "the result is the same as with a snapshot")
    } else {
        let flows = some_of(moved, "flow");
        (
            format!("the last row was not compared with the fence for flows that wrote during the check: {flows}"),
            "suspend a flow to check its last row too",
        )
    };
    let what = format!("the server does not support snapshot reads; {what}");
    findings
        .push(Finding { is_unchecked: !moved.is_empty(), ..Finding::note("no_snapshot", fence::TABLE, what, remedy) });
}

/// Returns the flows whose rejected records the caller must read before calling [`judge`]. Each flow is paired with the
/// table that it writes to.
pub fn rejected_to_read<'t>(target: &'t CheckedSink, facts: &SinkFacts) -> Vec<(&'t CheckedTable, String)> {
    let (none, no_rows) = (Fences::new(), Tallies::new());
    let fences = facts.fences.as_ref().unwrap_or(&none);
    let mut wanted = Vec::new();
    for (table, tallies) in target.tables.iter().zip(&facts.tables) {
        let rows = rows(target, facts, fences, table, tallies.as_ref().unwrap_or(&no_rows));
        wanted.extend(rows.rejected_to_read().into_iter().map(|flow| (table, flow.to_owned())));
    }
    wanted
}

/// Returns the flows whose gaps the caller must read before calling [`judge`].
///
/// A sink works without a gap ledger, so the caller ignores an error in reading it. Whatever a seek may explain is then
/// reported as unchecked.
pub fn gaps_to_read(target: &CheckedSink, facts: &SinkFacts) -> BTreeSet<String> {
    let mut wanted = BTreeSet::new();
    for (table, tallies) in target.tables.iter().zip(&facts.tables) {
        let Some((fences, tallies)) = facts.fences.as_ref().zip(tallies.as_ref()) else { continue };
        wanted.extend(rows(target, facts, fences, table, tallies).gaps_to_read().into_iter().map(str::to_owned));
    }
    wanted
}

fn rows<'a>(
    target: &CheckedSink,
    facts: &'a SinkFacts,
    fences: &'a Fences,
    table: &'a CheckedTable,
    tallies: &'a Tallies,
) -> CheckedRows<'a> {
    let documented: BTreeSet<&str> = target.flows().collect();
    // A flow that has switched to another table may have left rows in this one. Its fence row shows the switch in one
    // of two ways. Until the flow next claims its fence, the row still names this table. After that claim, the row's
    // `origin` (the number of position resets) is above 0.
    let was_here =
        |flow: &str| facts.about.get(flow).is_some_and(|about| tables_in(about).any(|name| name == table.name));
    let may_have_written =
        |fence: &Fence| fence.origin > 0 || was_here(&fence.flow) || !documented.contains(fence.flow.as_str());
    let has_other_writers = fences.values().any(|fence| may_have_written(fence) && table.known(&fence.flow).is_none());
    CheckedRows {
        table,
        tallies,
        fences,
        rejected: &facts.rejected,
        gaps: &facts.gaps,
        about: &facts.about,
        has_other_writers,
    }
}

struct Lines<'a> {
    facts: &'a SinkFacts,
    fences: &'a Fences,
    /// The flows that already have a line in the report.
    done: BTreeSet<String>,
    lines: Vec<Line>,
}

impl Lines<'_> {
    /// Adds the lines for one table: first the flows, then the rows that belong to no flow.
    fn of_table(&mut self, rows: &CheckedRows<'_>) {
        let table = &rows.table.name;
        let mut unattributed = Vec::new();
        for (group, tally) in rows.tallies {
            match rows.flow_of(group.as_deref()) {
                Some(flow) => self.flow(flow, Some((table, tally))),
                None => unattributed.push(self.line(group.as_deref(), None, Some((table, tally)))),
            }
        }
        for flow in &rows.table.flows {
            if !self.done.contains(&flow.id) {
                self.flow(&flow.id, None);
            }
        }
        self.lines.extend(unattributed);
    }

    fn of_fences(&mut self) {
        let left: Vec<&String> = self.fences.keys().filter(|flow| !self.done.contains(*flow)).collect();
        left.into_iter().for_each(|flow| self.flow(flow, None));
    }

    fn flow(&mut self, flow: &str, rows: Option<(&String, &Tally)>) {
        self.done.insert(flow.to_owned());
        self.lines.push(self.line(Some(flow), self.fences.get(flow), rows));
    }

    fn line(&self, flow: Option<&str>, fence: Option<&Fence>, rows: Option<(&String, &Tally)>) -> Line {
        let known = fence.and(flow);
        Line {
            flow: flow.map(str::to_owned),
            token: fence.map(|fence| fence.token),
            seq: fence.map(|fence| fence.seq),
            position: fence.and_then(|fence| fence.position.clone()),
            idle_seconds: known.and_then(|flow| self.facts.idle.get(flow)).copied(),
            table: rows.map(|(table, _)| table.clone()),
            rows: rows.map(|(_, tally)| tally.rows),
            first: rows.and_then(|(_, tally)| tally.span).map(|(first, _)| first),
            last: rows.and_then(|(_, tally)| tally.span).map(|(_, last)| last),
            kept_aside: flow
                .and_then(|flow| self.facts.rejected.get(flow))
                .map_or(0, |rejected| rejected.count + rejected.repeats - rejected.losses),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fence::tests::fence,
        rows::tests::tally,
        target::{Claims, tests::specs},
    };

    /// Checks a sink in which flow `a` writes to table `t1` and flow `b` to `t2`. `flows` has one tuple per flow: (the
    /// sequence numbers in its table, its fence row's `position`, its fence row's `origin`).
    fn judged(claims: &Claims, flows: [(&[i64], i64, i64); 2]) -> Vec<(&'static str, Option<String>, bool)> {
        let document = |id: &str, table: &str| {
            format!(
                "id: {id}\nsource: {{ tcp: {{ address: \"h:1\" }} }}\n\
                 codec: {{ ndjson: {{ position: {{ at: /n, order: increasing }} }} }}\n\
                 sink: {{ sqlite: {{ path: f.db, table: {table}, columns: {{ n: /n }} }} }}\n---\n"
            )
        };
        let target = &CheckedSink::of(&specs(&[document("a", "t1"), document("b", "t2")].concat()), claims)[0];
        let row = |(flow, (_, position, origin)): (&str, (&[i64], i64, i64))| {
            (flow.to_owned(), Fence { position: Some(position.to_string()), origin, ..fence(flow, 1, 3) })
        };
        let of = |table: &CheckedTable| Some([(None, tally(flows[usize::from(table.name == "t2")].0))].into());
        let tables = target.tables.iter().map(of).collect();
        let fences = ["a", "b"].into_iter().zip(flows).map(row).collect();
        let report = judge(target, &SinkFacts { fences: Some(fences), tables, ..SinkFacts::default() }, None);
        report.findings.into_iter().map(|f| (f.code, f.flow.clone(), f.is_violation())).collect()
    }

    #[test]
    fn limiting_the_check_to_one_table_does_not_change_the_findings_for_that_table() {
        let damaged = [(&[1, 2, 3][..], 2, 0), (&[1, 2][..], 2, 0)];
        let expected = [("past_the_fence", Some("a".to_owned()), true)];
        assert_eq!(judged(&Claims::default(), damaged), expected);
        assert_eq!(judged(&Claims { table: Some("t1".into()), ..Claims::default() }, damaged), expected);
    }

    #[test]
    fn rows_may_differ_from_the_fence_position_if_the_flow_wrote_during_the_check() {
        let found = |code, flow| Finding::violation(code, "t", "", "").of(flow);
        let kept = [found("hole", "busy"), found("duplicate", "busy"), found("short_of_the_fence", "idle")];
        let mut findings =
            [&kept[..], &[found("short_of_the_fence", "busy"), found("past_the_fence", "busy")]].concat();
        allow_for_writes(&["busy".to_owned()].into(), &mut findings);
        let note = findings.pop().unwrap();
        assert!(note.code == "no_snapshot" && note.is_unchecked && note.what.ends_with(": busy"), "{note}");
        assert_eq!(findings, kept);
    }

    #[test]
    fn rows_left_in_the_old_table_are_not_a_violation_after_a_flow_changes_tables() {
        let moved = [(&[1, 2, 3, 4, 5][..], 3, 0), (&[1, 2, 3, 4, 5, 6, 7][..], 7, 9)];
        assert_eq!(judged(&Claims::default(), moved), [("shared_table", None, false)]);
    }
}
