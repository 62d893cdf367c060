//! Prints the result of `tenure try` for people.

use comfy_table::ContentArrangement;
use serde_json::value::RawValue;

use super::{
    recorder::{Dropped, Entry, EntryKind, Lists},
    report::TrialReport,
    routes::TableRows,
};
use crate::commands::{failure::Failure, masking::shortened, show};

/// Maximum number of characters shown of a message or a header. `--output json` has more.
const MAX_LINE_CHARS: usize = 300;
/// Maximum number of characters shown of a value in the table of rows.
const MAX_CELL_CHARS: usize = 40;

pub(super) fn print(report: &TrialReport) -> Result<(), Failure> {
    let TrialReport { lists, counts, .. } = report;
    let mut conversation: Vec<String> = lists.conversation.iter().flat_map(entry_lines).collect();
    if lists.omitted_messages > 0 {
        conversation.push(format!("({} not shown)", show::count(lists.omitted_messages as usize, "message")));
    }
    section("Conversation (> sent, < received)", &conversation)?;
    print_rows(&title("Rows", lists.rows.len() as u64, counts.rows), &report.columns, &lists.rows)?;
    for TableRows { table, columns, rows, count } in &lists.tables {
        print_rows(&title(&format!("Rows of {}", show::printable(table)), rows.len() as u64, *count), columns, rows)?;
    }
    let rejected = lists.rejected.iter().flat_map(|it| [line(&it.record), format!("  error: {}", line(&it.error))]);
    section(&title("Rejected", lists.rejected.len() as u64, counts.rejected), &rejected.collect::<Vec<_>>())?;
    dropped("Filtered", &lists.filtered, counts.filtered - counts.answered)?;
    dropped("Repeated", &lists.repeated, counts.repeated)?;

    let mut facts = vec![
        ("flow", format!("{} ({} source, {} codec)", report.flow, report.source, report.codec)),
        ("received", show::bytes(counts.bytes as f64)),
    ];
    if !report.columns.is_empty() {
        let records = format!(
            "{} to store, {} rejected, {} filtered, {} repeated",
            counts.rows, counts.rejected, counts.filtered, counts.repeated
        );
        facts.extend([("records", records), ("position", show::or_dash(report.position.as_deref().map(line)))]);
    }
    if counts.answered > 0 {
        facts.push(("answered", format!("{} (counted as filtered)", show::count(counts.answered as usize, "message"))));
    }
    facts.push(("ended", show::printable(&report.ended_detail)));
    facts.push(("sink", format!("{} (not opened; nothing was written)", report.sink)));
    facts.extend(report.warnings.iter().map(|warning| ("warning", show::printable(warning))));
    show::facts(&facts)
}

/// Prints what the feed's history has returned. It had this number of `rows`.
pub(super) fn print_history(lists: &Lists, columns: &[Box<str>], rows: u64) -> Result<(), Failure> {
    let first_lines = lists.conversation.iter().filter_map(|entry| entry_lines(entry).into_iter().next());
    section("Requests of the history", &first_lines.collect::<Vec<_>>())?;
    print_rows(&title("Rows of the history", lists.rows.len() as u64, rows), columns, &lists.rows)?;
    let rejected = lists.rejected.iter().flat_map(|it| [line(&it.record), format!("  error: {}", line(&it.error))]);
    section("Rejected records of the history", &rejected.collect::<Vec<_>>())
}

fn entry_lines(Entry { kind, text, .. }: &Entry) -> Vec<String> {
    match kind {
        EntryKind::Request => text.lines().map(|text| format!("> {}", line(text))).collect(),
        EntryKind::Response => text.lines().map(|text| format!("< {}", line(text))).collect(),
        // The line ending of a sent message is shown as an escape, because a missing one is a common mistake.
        EntryKind::Sent => vec![format!("> {}", line(text))],
        EntryKind::Received => vec![format!("< {}", line(text))],
    }
}

fn print_rows(title: &str, columns: &[Box<str>], rows: &[Vec<Box<RawValue>>]) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    show::line(title)?;
    let names: Vec<String> = columns.iter().map(|name| show::printable(name)).collect();
    let mut table = show::table(&names.iter().map(String::as_str).collect::<Vec<_>>());
    table.set_content_arrangement(ContentArrangement::Disabled);
    let max_chars = if names.len() == 1 { MAX_LINE_CHARS } else { MAX_CELL_CHARS };
    for row in rows {
        table.add_row(row.iter().map(|value| show::printable(&shortened(&cell(value), max_chars))).collect::<Vec<_>>());
    }
    show::print(&table)?;
    show::line("")
}

fn cell(value: &RawValue) -> String {
    match value.get() {
        "null" => "NULL".to_owned(),
        json => serde_json::from_str(json).unwrap_or_else(|_| json.to_owned()),
    }
}

fn dropped(name: &str, list: &[Dropped], total: u64) -> Result<(), Failure> {
    let describe = |Dropped { message, records }: &Dropped| match records {
        1 => line(message),
        _ => format!("{records} records in {}", line(message)),
    };
    let shown = list.iter().map(|dropped| dropped.records).sum();
    section(&title(name, shown, total), &list.iter().map(describe).collect::<Vec<_>>())
}

fn title(name: &str, shown: u64, total: u64) -> String {
    if shown < total { format!("{name} (the first {shown} of {total})") } else { format!("{name} ({total})") }
}

fn section(title: &str, lines: &[String]) -> Result<(), Failure> {
    if lines.is_empty() { Ok(()) } else { show::line(format!("{title}\n  {}\n", lines.join("\n  "))) }
}

fn line(text: &str) -> String {
    show::printable(&shortened(text, MAX_LINE_CHARS))
}
