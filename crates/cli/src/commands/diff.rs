//! Prints the fields that a change would affect, and the consequences for flows.

use serde_json::Value;
use tenure_api::views::{DiffView, FieldChangeView, FieldDiffView, SomeFlowsView, TableDiffView, ValueDiffView};

use super::{
    failure::{Failure, note},
    show,
    show::{count, shortened},
};

/// Maximum number of pairs of values that are printed for one field. `--output json` shows more.
const MAX_VALUES: usize = 3;
/// Maximum number of flows that one line names.
const MAX_NAMED_FLOWS: usize = 3;
/// Maximum number of tables that are printed.
const MAX_TABLES: usize = 20;
/// Maximum length of a value, in characters.
const MAX_VALUE_CHARS: usize = 200;

/// Prints what would happen to flows.
pub(super) fn print(diff: &DiffView) -> Result<(), Failure> {
    lines(diff).into_iter().try_for_each(show::line)?;
    for unread in &diff.unread {
        let flows = count(unread.flows.len(), "flow");
        note(&format!("cannot check the {} tables of {flows}: {}", unread.sink, unread.error));
    }
    Ok(())
}

/// Returns the line for one field of a catalog's document.
pub(super) fn field_line(change: &FieldChangeView) -> String {
    format!("{}: {}", change.field, values(change.old.as_ref(), change.new.as_ref()))
}

/// Prints the changes of a catalog's own settings. Those of its template appear as the changes of its flows.
pub(super) fn print_settings(changes: &[FieldChangeView]) -> Result<(), Failure> {
    changes
        .iter()
        .filter(|it| !it.field.starts_with("flow."))
        .try_for_each(|it| show::line(format!("  {}", field_line(it))))
}

/// True if a flow would store nothing until a table is fixed.
pub(super) fn has_unusable_table(diff: &DiffView) -> bool {
    diff.tables.iter().any(|table| !table.is_fixed_by_flows)
}

/// Returns a list such as `a, b, c and 7 more`.
pub(super) fn named(flows: &SomeFlowsView) -> String {
    let named = &flows.flows[..flows.flows.len().min(MAX_NAMED_FLOWS)];
    let more = flows.count.saturating_sub(named.len());
    named.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() }
}

fn lines(diff: &DiffView) -> Vec<String> {
    let mut lines = Vec::new();
    for (field, FieldDiffView { count: total, values: all }) in &diff.fields {
        let shown = &all[..all.len().min(MAX_VALUES)];
        let line = |ValueDiffView { old, new, flows }: &ValueDiffView| {
            format!("  {field}: {}  ({})", values(old.as_ref(), new.as_ref()), named(flows))
        };
        lines.extend(shown.iter().map(line));
        let others = total.saturating_sub(shown.iter().map(|it| it.flows.count).sum());
        lines.extend((others > 0).then(|| format!("  {field}: other values in {}", count(others, "flow"))));
    }
    if !diff.fields.is_empty() {
        let losing = match diff.cannot_resume {
            0 => String::new(),
            flows => format!("; {flows} of them cannot resume, and may miss records meanwhile"),
        };
        lines.push(format!("{} would reconnect{losing}", count(diff.reconnects, "flow")));
    }
    lines.extend(diff.tables.iter().take(MAX_TABLES).map(table_line));
    let more = diff.tables.len().saturating_sub(MAX_TABLES);
    lines.extend((more > 0).then(|| format!("`--output json` lists {}", count(more, "further table"))));
    lines
}

fn values(old: Option<&Value>, new: Option<&Value>) -> String {
    let text = |value: Option<&Value>| match value {
        None => "(not set)".to_owned(),
        // The client has already escaped the string's control characters.
        Some(Value::String(text)) => format!("\"{}\"", shortened(text, MAX_VALUE_CHARS)),
        Some(other) => shortened(&other.to_string(), MAX_VALUE_CHARS),
    };
    format!("{} -> {}", text(old), text(new))
}

fn table_line(
    TableDiffView { table, is_absent, missing_columns, is_fixed_by_flows, cause, flows }: &TableDiffView,
) -> String {
    let s = if missing_columns.len() == 1 { "" } else { "s" };
    let lacks = format!("lacks the column{s} {}", missing_columns.join(", "));
    let stopped = format!("so {} would store nothing", count(flows.count, "flow"));
    let fix = cause.as_deref().unwrap_or("alter the table, or set `add_columns: true` in the sink");
    let what = match (is_absent, is_fixed_by_flows) {
        (true, true) => "does not exist, and would be created".to_owned(),
        (true, false) => {
            let fix = cause.as_ref().map(|cause| format!("; {cause}")).unwrap_or_default();
            format!("does not exist, and the sink's role cannot create it, {stopped}{fix}")
        }
        (false, false) if missing_columns.is_empty() => format!("cannot be written, {stopped}; {fix}"),
        (false, true) => format!("{lacks}, which would be added"),
        (false, false) => format!("{lacks}, {stopped}; {fix}"),
    };
    format!("the table {table} {what}  ({})", named(flows))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_diff_shows_the_values_the_reconnects_and_the_missing_columns() {
        let pair = |n: u32| json!({ "old": n, "count": 1, "flows": [format!("f{n}")] });
        let diff = json!({
            "fields": {
                "params.n": { "count": 9, "values": [pair(1), pair(2), pair(3), pair(4)] },
                "sink.sqlite.table": { "count": 9, "values": [{ "old": "a", "new": "b", "count": 9, "flows": ["f1", "f2", "f3", "f4"] }] },
            },
            "reconnects": 8, "cannot_resume": 2, "unread": [],
            "tables": [
                { "table": "b", "is_absent": false, "missing_columns": ["x"], "is_fixed_by_flows": false, "count": 1, "flows": ["f1"] },
                { "table": "c", "is_absent": false, "missing_columns": ["x"], "is_fixed_by_flows": false, "cause": "it is a view", "count": 1, "flows": ["f2"] },
            ],
        });
        let wanted = [
            "  params.n: 1 -> (not set)  (f1)",
            "  params.n: 2 -> (not set)  (f2)",
            "  params.n: 3 -> (not set)  (f3)",
            "  params.n: other values in 6 flows",
            "  sink.sqlite.table: \"a\" -> \"b\"  (f1, f2, f3 and 6 more)",
            "8 flows would reconnect; 2 of them cannot resume, and may miss records meanwhile",
            "the table b lacks the column x, so 1 flow would store nothing; alter the table, or set `add_columns: true` in \
             the sink  (f1)",
            "the table c lacks the column x, so 1 flow would store nothing; it is a view  (f2)",
        ];
        assert_eq!(lines(&serde_json::from_value(diff).unwrap()), wanted);
    }
}
