//! Prints the reports of `tenure verify`.

use std::collections::BTreeSet;

use owo_colors::OwoColorize;
use serde::Serialize;
use serde_json::json;
use tenure_verify::{
    finding::Finding,
    moment::{Line, Report},
    rows::span,
};

use super::{
    super::{failure::Failure, format::Format, show},
    FindingCounts, summarise,
};

/// Maximum number of flows to list per sink without `--all`. Flows with findings come first.
const MAX_LISTED_FLOWS: usize = 20;
/// Maximum number of findings to list per sink.
const MAX_LISTED_FINDINGS: usize = 50;
/// Positions are truncated to this many characters.
const MAX_POSITION_CHARS: usize = 24;

/// The report for one sink, with the sink's name.
#[derive(Serialize)]
pub(super) struct SinkReport {
    pub(super) sink: String,
    #[serde(flatten)]
    pub(super) report: Report,
}

pub(super) fn reports(format: Format, reports: &[SinkReport], all: bool) -> Result<(), Failure> {
    match format {
        Format::Json => {
            let FindingCounts { violations, unchecked, notes } =
                FindingCounts::of(reports.iter().flat_map(|output| &output.report.findings));
            // An unchecked finding has the weight `note`, so the field `notes` counts it too.
            let notes = notes + unchecked;
            show::json(
                format,
                &json!({ "sinks": reports, "violations": violations, "notes": notes, "unchecked": unchecked }),
            )
        }
        Format::Ndjson => show::list(format, &(), &of_sinks(reports)),
        Format::Table => reports.iter().try_for_each(|output| report(output, all)),
    }
}

/// A finding with the name of its sink, for NDJSON output.
#[derive(Serialize)]
struct SinkFinding<'t> {
    sink: &'t str,
    #[serde(flatten)]
    finding: &'t Finding,
}

fn of_sinks(reports: &[SinkReport]) -> Vec<SinkFinding<'_>> {
    reports
        .iter()
        .flat_map(|output| output.report.findings.iter().map(|finding| SinkFinding { sink: &output.sink, finding }))
        .collect()
}

fn report(output: &SinkReport, all: bool) -> Result<(), Failure> {
    let Report { flows, findings } = &output.report;
    show::line(&output.sink)?;
    if !flows.is_empty() {
        lines(flows, findings, all)?;
    }
    self::findings(findings)?;
    let rows: i64 = flows.iter().filter_map(|line| line.rows).sum();
    let tables = flows.iter().any(|line| line.rows.is_some());
    let rows = if tables { format!(", {}", show::count(rows as usize, "row")) } else { String::new() };
    let fences = flows.iter().filter(|line| line.token.is_some()).count();
    show::line(format!("{}{rows}: {}", show::count(fences, "fence row"), summarise(findings)))
}

/// Prints one line per finding.
pub(super) fn findings(findings: &[Finding]) -> Result<(), Failure> {
    for finding in findings.iter().take(MAX_LISTED_FINDINGS) {
        let text = match finding.is_violation() {
            true => format!("{} {finding}", "violation:".red().bold()),
            false if finding.is_unchecked => format!("{} {finding}", "unchecked:".yellow().bold()),
            false => format!("{} {finding}", "note:".yellow()),
        };
        show::styled(&text)?;
    }
    if findings.len() > MAX_LISTED_FINDINGS {
        show::line(format!(
            "and {} more; use --output json to see all findings",
            findings.len() - MAX_LISTED_FINDINGS
        ))?;
    }
    Ok(())
}

fn lines(flows: &[Line], findings: &[Finding], all: bool) -> Result<(), Failure> {
    let marked: BTreeSet<&str> = findings.iter().filter_map(|finding| finding.flow.as_deref()).collect();
    let (first, rest): (Vec<&Line>, Vec<&Line>) =
        flows.iter().partition(|line| line.flow.as_deref().is_some_and(|flow| marked.contains(flow)));
    let shown = if all { flows.len() } else { MAX_LISTED_FLOWS };
    let columns = Columns::of(flows);
    let mut table = show::table(&columns.header());
    for line in first.into_iter().chain(rest).take(shown) {
        table.add_row(columns.row(line));
    }
    show::print(&table)?;
    if flows.len() > shown {
        show::line(format!("and {} more; use --all to list every flow", flows.len() - shown))?;
    }
    Ok(())
}

/// The optional columns of the table. A column is left out if it would carry no information.
struct Columns {
    table: bool,
    rows: bool,
    numbers: bool,
    rejected: bool,
}

impl Columns {
    fn of(flows: &[Line]) -> Columns {
        let tables: BTreeSet<&String> = flows.iter().filter_map(|line| line.table.as_ref()).collect();
        Columns {
            table: tables.len() > 1,
            rows: !tables.is_empty(),
            numbers: flows.iter().any(|line| line.first.is_some()),
            rejected: flows.iter().any(|line| line.kept_aside > 0),
        }
    }

    fn header(&self) -> Vec<&'static str> {
        let mut header = vec!["FLOW", "TOKEN", "BATCH", "POSITION", "LAST CHANGE"];
        let more =
            [(self.table, "TABLE"), (self.rows, "ROWS"), (self.numbers, "SEQUENCE"), (self.rejected, "REJECTED")];
        header.extend(more.into_iter().filter(|(is, _)| *is).map(|(_, name)| name));
        header
    }

    fn row(&self, line: &Line) -> Vec<String> {
        let ago = |seconds: i64| {
            let seconds = std::time::Duration::from_secs(seconds.try_into().unwrap_or(0));
            if seconds.is_zero() { "now".to_owned() } else { format!("{} ago", show::span(seconds)) }
        };
        let numbers = line.first.zip(line.last).map(|(first, last)| span(first, last));
        let mut row = vec![
            line.flow.clone().unwrap_or_else(|| "(combined)".to_owned()),
            show::or_dash(line.token),
            show::or_dash(line.seq),
            show::or_dash(line.position.as_deref().map(cut)),
            show::or_dash(line.idle_seconds.map(ago)),
        ];
        let more = [
            (self.table, show::or_dash(line.table.as_ref())),
            (self.rows, show::or_dash(line.rows)),
            (self.numbers, show::or_dash(numbers)),
            (self.rejected, line.kept_aside.to_string()),
        ];
        row.extend(more.into_iter().filter(|(is, _)| *is).map(|(_, cell)| cell));
        row.iter().map(|cell| show::printable(cell)).collect()
    }
}

fn cut(position: &str) -> String {
    show::shortened(position, MAX_POSITION_CHARS)
}
