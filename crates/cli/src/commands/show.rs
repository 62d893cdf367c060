//! Output helpers for commands: tables for people and JSON for programs. Colour is used only on a terminal. A closed
//! pipe (`| head`) is not an error.

use std::{
    fmt::Display,
    io::{self, Write as _},
    time::Duration,
};

use comfy_table::{Attribute, Cell, Color, ContentArrangement, Table, presets};
use serde::Serialize;
use tenure_api::views::StateView;
use tenure_control::flow_status::FlowCondition;
use tenure_document::text::{self, printable_json, printable_lines};

use super::{failure::Failure, format::Format};

/// Prints one or more lines, with control characters escaped.
pub(super) fn line(text: impl AsRef<str>) -> Result<(), Failure> {
    styled(&printable_lines(text.as_ref()))
}

/// Prints text that contains colour codes. The caller must have made the rest of the text [`printable`].
pub(super) fn styled(text: &str) -> Result<(), Failure> {
    let mut out = anstream::stdout().lock();
    writeln!(out, "{text}")?;
    Ok(out.flush()?)
}

/// Prints one JSON document: on a single line for [`Format::Ndjson`], and pretty-printed otherwise.
pub(super) fn json<T: Serialize>(format: Format, value: &T) -> Result<(), Failure> {
    let text = match format {
        Format::Ndjson => serde_json::to_string(value),
        Format::Json | Format::Table => serde_json::to_string_pretty(value),
    };
    styled(&printable_json(&text.map_err(io::Error::from)?))
}

/// Prints `items` one per line for NDJSON, and otherwise `document` as a single JSON value.
pub(super) fn list<T: Serialize, L: Serialize>(format: Format, document: &L, items: &[T]) -> Result<(), Failure> {
    if format != Format::Ndjson {
        return json(format, document);
    }
    let mut out = io::BufWriter::new(io::stdout().lock());
    for item in items {
        writeln!(out, "{}", printable_json(&serde_json::to_string(item).map_err(io::Error::from)?))?;
    }
    Ok(out.flush()?)
}

/// Returns an empty, borderless table with the given header.
pub(super) fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(header.iter().map(|name| Cell::new(name).add_attribute(Attribute::Bold)).collect::<Vec<_>>());
    table
}

/// Prints a table without trailing spaces. The cells must already have been escaped with [`printable`]. The API client
/// does that for all text that it parses.
pub(super) fn print(table: &Table) -> Result<(), Failure> {
    let text: Vec<String> = table.trim_fmt().lines().map(|l| l.strip_prefix(' ').unwrap_or(l).to_owned()).collect();
    styled(&text.join("\n"))
}

/// Prints name and value pairs in two aligned columns.
pub(super) fn facts(facts: &[(&str, String)]) -> Result<(), Failure> {
    let width = facts.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let indent = format!("\n{}", " ".repeat(width + 2));
    let lines: Vec<String> =
        facts.iter().map(|(name, value)| format!("{name:width$}  {}", value.replace('\n', &indent))).collect();
    line(lines.join("\n"))
}

/// Returns a table cell with the state in its colour.
pub(super) fn state(state: StateView) -> Cell {
    let colour = match state {
        StateView::Running => Color::Green,
        StateView::Starting | StateView::Pending | StateView::Suspending | StateView::Terminating => Color::Yellow,
        StateView::Waiting | StateView::Unknown => Color::Red,
        StateView::Suspended | StateView::Terminated => Color::DarkGrey,
    };
    Cell::new(state).fg(colour)
}

/// Returns the flag to display for a flow's `condition`, as reported by the API: `needs attention`, `warning`, or
/// `None`.
pub(super) fn flag(condition: &str) -> Option<&'static str> {
    FlowCondition::named(condition)?.flag()
}

/// Appends a flag such as `warning` to `text`, if the flow's `condition` calls for one. For example, `waiting` becomes
/// `waiting [needs attention]`.
pub(super) fn with_flag(text: impl Display, condition: &str) -> String {
    flag(condition).map_or_else(|| text.to_string(), |flag| format!("{text} [{flag}]"))
}

/// Formats a value, or returns a dash if there is none.
pub(super) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Shortens a time in RFC 3339 to `2026-03-01 09:30:00`.
pub(super) fn time(timestamp: &str) -> String {
    timestamp.get(..19).unwrap_or(timestamp).replace('T', " ")
}

/// Formats labels as `k=v` pairs on one line.
pub(super) fn labels(labels: &std::collections::BTreeMap<String, String>) -> String {
    let all: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    if all.is_empty() { "-".to_owned() } else { all.join(" ") }
}

/// Formats a duration for display: `350ms`, `12s`, `3m 05s`, `2h 10m`, `5d 3h`.
pub(super) fn span(span: Duration) -> String {
    let s = span.as_secs();
    match s {
        0 => format!("{}ms", span.as_millis()),
        1..60 => format!("{s}s"),
        60..3600 => format!("{}m {:02}s", s / 60, s % 60),
        3600..86_400 => format!("{}h {:02}m", s / 3600, s % 3600 / 60),
        _ => format!("{}d {:02}h", s / 86_400, s % 86_400 / 3600),
    }
}

/// Formats a number of bytes with a decimal unit, such as `1.5 MB`.
pub(super) fn bytes(number: f64) -> String {
    let mut number = number;
    for unit in ["B", "kB", "MB", "GB"] {
        if number < 1000.0 {
            return if unit == "B" { format!("{number:.0} {unit}") } else { format!("{number:.1} {unit}") };
        }
        number /= 1000.0;
    }
    format!("{number:.1} TB")
}

/// Formats a number with its noun in the singular or plural: `1 flow`, `2 flows`.
pub(super) fn count(number: usize, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

/// Keeps the first `max_chars` characters of a text, and appends `..` if there were more.
pub(super) fn shortened(text: &str, max_chars: usize) -> String {
    text.char_indices().nth(max_chars).map_or_else(|| text.to_owned(), |(end, _)| format!("{}..", &text[..end]))
}

/// Escapes control characters, so that text from users and upstreams cannot control the terminal.
pub(super) fn printable(text: &str) -> String {
    text::printable(text).into_owned()
}

/// Returns the options for lines that break only at spaces, so that a name or a command's option stays whole.
pub(crate) fn wrapping(width: usize) -> textwrap::Options<'static> {
    textwrap::Options::new(width)
        .break_words(false)
        .word_separator(textwrap::WordSeparator::AsciiSpace)
        .word_splitter(textwrap::WordSplitter::NoHyphenation)
}
