//! `tenure flow history`: shows a flow's gaps, or the availability and the missing records of many flows.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use comfy_table::{Cell, Color};
use tenure_api::views::{AvailabilityView, FlowAvailabilityView, GapView, GapsView};
use tenure_document::flow::{reason::Code, spec::Span};
use tenure_flow_rules::gap::{GapRecords, MAX_GAPS_PER_FLOW, reasons};

use super::backfill;
use crate::commands::{
    client::Client,
    failure::{Failure, note},
    format::Format,
    show,
};

/// Maximum number of flows in the table, unless `--wide` is given.
const MAX_LISTED_FLOWS: usize = 50;
/// Maximum number of explanations for flows whose availability is unknown, unless `--wide` is given.
const MAX_LISTED_CAUSES: usize = 5;
/// Positions in the table are truncated to this many characters.
const MAX_POSITION_CHARS: usize = 40;

/// The arguments of `tenure flow history`.
#[derive(clap::Args)]
pub(in crate::commands) struct History {
    /// The ID of the flow whose gaps to list. Without an ID, the command shows the availability and the missing records
    /// of all flows, worst first.
    #[arg(conflicts_with = "labels")]
    id: Option<String>,
    /// Show only the flows with this label. If repeated, a flow must have all of the labels. Write a comma in a value
    /// as `\,`.
    #[arg(long = "label", short = 'l', value_name = "K=V")]
    labels: Vec<String>,
    /// The length of the period, such as 30m, 12h or 7d.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = Span::period)]
    since: Span,
    /// Also show the details of each gap. Without an ID, list every flow instead of the worst 50.
    #[arg(long)]
    wide: bool,
}

impl History {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        match &self.id {
            Some(id) => self.show_gaps(client, id).await,
            None => self.show_availability(client).await,
        }
    }

    async fn show_gaps(&self, client: &Client, id: &str) -> Result<(), Failure> {
        let view: GapsView = client.get(&["v1", "flows", id, "gaps"], &[("since", self.since.to_string())]).await?;
        if client.format != Format::Table {
            // This format prints only the gaps, so an empty output would look like a flow without any.
            if let Some(why) = view.not_recorded.as_ref().filter(|_| client.format == Format::Ndjson) {
                note(&format!("the gaps of {id} are unknown: {why}"));
            }
            return show::list(client.format, &view, &view.gaps);
        }
        if !view.gaps.is_empty() {
            let header = ["FROM (UTC)", "TO", "LENGTH", "WHY", "POSITIONS", "RECORDS", "DETAIL"];
            let columns = header.len() - usize::from(!self.wide);
            let mut table = show::table(&header[..columns]);
            for gap in &view.gaps {
                let mut cells = gap_row(gap).map(Cell::new);
                if gap.kind == "failure" {
                    let is_delayed = gap.records.as_deref() == Some(GapRecords::Delayed.as_str());
                    cells[3] = cells[3].clone().fg(if is_delayed { Color::Yellow } else { Color::Red });
                }
                table.add_row(cells.into_iter().take(columns).collect::<Vec<_>>());
            }
            show::print(&table)?;
            show::line("")?;
        }
        show::line(gaps_summary(&view, self.since).join("\n"))
    }

    async fn show_availability(&self, client: &Client) -> Result<(), Failure> {
        let labels = self.labels.join(",");
        let mut query = vec![("since", self.since.to_string())];
        query.extend((!self.labels.is_empty()).then(|| ("label", labels.clone())));
        let view: AvailabilityView = client.get(&["v1", "availability"], &query).await?;
        if view.flows.is_empty() && !self.labels.is_empty() {
            return Err(Failure::NotFound(format!(
                "no flow matches {labels}; `tenure flow ls --wide` shows the labels of all flows"
            )));
        }
        if client.format != Format::Table {
            return show::list(client.format, &view, &view.flows);
        }
        if view.flows.is_empty() {
            return show::line("no flows; create some with `tenure apply -f FILE`");
        }
        let listed = if self.wide { view.flows.len() } else { view.flows.len().min(MAX_LISTED_FLOWS) };
        let mut table = show::table(&["ID", "AVAILABILITY", "GAPS", "FAILED", "PLANNED", "MISSING", "NOW", "LABELS"]);
        table.add_rows(worst_first(&view.flows).into_iter().take(listed).map(|flow| flow_row(flow).to_vec()));
        show::print(&table)?;
        if listed < view.flows.len() {
            show::line(format!("and {} more; --wide lists all flows", view.flows.len() - listed))?;
        }
        let subject = if self.labels.is_empty() { "all flows" } else { labels.as_str() };
        let mut lines = availability_summary(&view, subject, self.since);
        lines.extend(unread_flows(&view.flows, self.wide));
        show::line(format!("\n{}", lines.join("\n")))
    }
}

fn gap_row(gap: &GapView) -> [String; 7] {
    let start = show::time(&gap.started_at);
    let end = match gap.ended_at.as_deref().map(show::time) {
        None => "ongoing".to_owned(),
        Some(end) if end.get(..11) == start.get(..11) => end.get(11..).unwrap_or_default().to_owned(),
        Some(end) => end,
    };
    let shown = |position: Option<&String>| show::or_dash(position.map(|it| show::shortened(it, MAX_POSITION_CHARS)));
    let requested = gap.backfill.as_ref().filter(|it| it.request.is_some()).map(|it| (Some(&it.from), Some(&it.to)));
    let positions = match requested.unwrap_or((gap.position_before.as_ref(), gap.position_after.as_ref())) {
        (None, None) => "-".to_owned(),
        (before, after) => format!("{} -> {}", shown(before), shown(after)),
    };
    let why = format!("{} ({})", gap.title, gap.reason);
    let mark = if gap.is_start_exact { "" } else { "~" };
    let records = gap.missing.map_or_else(|| show::or_dash(gap.records.as_ref()), |it| format!("{it} missing"));
    let records = match gap.backfill.as_ref().filter(|it| !it.is_finished || it.shortfall.is_some()) {
        Some(it) => {
            let state = if it.is_finished {
                "backfill incomplete".to_owned()
            } else {
                format!("backfill: {}", backfill::describe(it))
            };
            if gap.records.is_some() { format!("{records}; {state}") } else { state }
        }
        None => records,
    };
    let (end, length) = if is_instant(gap) { ("-".to_owned(), "-".to_owned()) } else { (end, length(gap.duration_ms)) };
    [format!("{start}{mark}"), end, length, why, positions, records, detail(gap)]
}

/// True if the row records messages that a broker has lost, numbers that a feed has skipped, or records that Tenure
/// has lost.
fn is_loss(gap: &GapView) -> bool {
    let reason = gap.reason.as_str();
    [Code::Gap.as_str(), Code::NumbersSkipped.as_str()].contains(&reason)
        || [reasons::BACKLOG_FULL, reasons::BACKLOG_DISCARDED, reasons::SPOOL_DAMAGED].contains(&reason)
        || reason == reasons::REJECTED_DELETED
}

/// True if the row records an event, which has a time but no duration.
fn is_instant(gap: &GapView) -> bool {
    (gap.kind == "failure" || gap.reason == reasons::BACKFILL_REQUESTED)
        && gap.ended_at.is_some()
        && gap.duration_ms == 0
}

fn detail(gap: &GapView) -> String {
    let label = if is_loss(gap) { "latest loss" } else { "last error" };
    let last = gap.last_error.as_ref().filter(|last| **last != gap.detail);
    last.map_or_else(|| gap.detail.clone(), |last| format!("{}; {label}: {last}", gap.detail))
}

fn gaps_summary(view: &GapsView, since: Span) -> Vec<String> {
    let recorded_since = view.recorded_since.as_deref().filter(|_| view.recorded_since_ms > Some(view.from_ms));
    let period =
        recorded_since.map_or_else(|| format!("in the last {since}"), |at| format!("since {} UTC", show::time(at)));
    let gaps = if view.gaps.is_empty() { "no gaps".to_owned() } else { show::count(view.gaps.len(), "gap") };
    let mut lines = vec![match (&view.not_recorded, view.availability) {
        (Some(why), _) => {
            format!("{}: availability unknown, because gaps are not recorded or not readable\n  {why}", view.flow)
        }
        (None, None) => format!("{} was not meant to run {period}", view.flow),
        (None, Some(share)) => {
            let lost = lost(view.failed_ms, view.delayed_ms, view.planned_ms);
            format!("{}: availability {} {period}; {gaps}{lost}", view.flow, percent(share))
        }
    }];
    lines.extend(loss_summary(view.missing(), view.unknown_gaps()));
    if view.is_truncated {
        lines.push(format!("older gaps are not known, because only the newest {MAX_GAPS_PER_FLOW} of a flow are kept"));
    } else if recorded_since.is_some() {
        lines.push(format!("the flow's history does not reach back {since}; nothing is recorded before that time"));
    }
    let shortfall = view.gaps.iter().rev().find_map(|gap| gap.backfill.as_ref()?.shortfall.as_ref());
    lines.extend(shortfall.map(|why| format!("latest incomplete backfill: {why}")));
    let is_repaired = |gap: &GapView| {
        matches!(gap.records.as_deref().map(GapRecords::parse), Some(GapRecords::Replayed | GapRecords::Backfilled))
    };
    let loss = view.gaps.iter().rfind(|gap| is_loss(gap) && !is_repaired(gap));
    lines.extend(loss.map(|gap| format!("latest loss: {}", gap.last_error.as_ref().unwrap_or(&gap.detail))));
    let ongoing = view.gaps.last().filter(|gap| gap.ended_at.is_none());
    lines.extend(ongoing.map(|gap| format!("ongoing: {}", detail(gap))));
    if view.gaps.iter().any(|gap| !gap.is_start_exact) {
        lines.push("~ the start is an estimate, usually the time of the last data or commit before the gap".to_owned());
    }
    lines
}

/// Sorts flows by their missing records. The flows that may have lost some come next, and then those whose gaps cannot
/// be read. Otherwise, the flows keep the API's order, which is by availability.
fn worst_first(flows: &[FlowAvailabilityView]) -> Vec<&FlowAvailabilityView> {
    let mut sorted = Vec::from_iter(flows);
    sorted.sort_by_key(|flow| {
        let is_unread = flow.not_recorded.is_some();
        Reverse((flow.missing, !is_unread && flow.unknown_gaps > 0, is_unread))
    });
    sorted
}

fn flow_row(flow: &FlowAvailabilityView) -> [String; 8] {
    let known = |text: String| if flow.not_recorded.is_some() { "-".to_owned() } else { text };
    let nonzero = |ms: u64| show::or_dash((ms > 0).then(|| length(ms)));
    [
        flow.flow.clone(),
        if flow.not_recorded.is_some() { "unknown".to_owned() } else { show::or_dash(flow.availability.map(percent)) },
        known(format!("{}{}", flow.gaps, if flow.is_truncated { "+" } else { "" })),
        nonzero(flow.failed_ms),
        nonzero(flow.planned_ms),
        known(missing_cell(flow)),
        if flow.is_down { "in a gap" } else { "" }.to_owned(),
        show::labels(&flow.labels),
    ]
}

fn missing_cell(flow: &FlowAvailabilityView) -> String {
    match (flow.missing, flow.unknown_gaps) {
        (missing, 0) => missing.to_string(),
        (0, gaps) => show::count(gaps, "unknown gap"),
        (missing, gaps) => format!("{missing} + {}", show::count(gaps, "unknown gap")),
    }
}

/// Returns the line about missing records, unless none can be missing.
fn loss_summary(missing: u64, unknown_gaps: usize) -> Option<String> {
    let (records, gaps) = (show::count(missing as usize, "record"), show::count(unknown_gaps, "gap"));
    match (missing, unknown_gaps) {
        (0, 0) => None,
        (_, 0) => Some(format!("{records} missing")),
        (0, _) => Some(format!("{gaps} may have lost records")),
        _ => Some(format!("{records} missing, and {gaps} may have lost more")),
    }
}

fn availability_summary(view: &AvailabilityView, subject: &str, since: Span) -> Vec<String> {
    let recorded = show::count(view.flows.len().saturating_sub(view.flows_not_recorded), "flow");
    let mut lines = vec![match view.availability {
        Some(share) => {
            let lost = lost(view.failed_ms, view.delayed_ms, view.planned_ms);
            format!("{subject}: availability {} in the last {since}, over {recorded}{lost}", percent(share))
        }
        None if view.flows_not_recorded > 0 => format!("{subject}: the availability is unknown"),
        None => format!("{subject}: no flow was meant to run in the last {since}"),
    }];
    let missing = view.flows.iter().map(|flow| flow.missing).fold(0, u64::saturating_add);
    lines.extend(loss_summary(missing, view.unknown_gaps));
    let partial = view.flows.iter().filter(|flow| flow.is_partial).count();
    if partial > 0 {
        let flows = show::count(partial, "flow");
        lines.push(format!("the history of {flows} does not reach back {since}; only the recorded time is counted"));
    }
    lines
}

/// Returns the lines that name the flows whose gaps could not be read, grouped by the cause.
fn unread_flows(flows: &[FlowAvailabilityView], lists_all: bool) -> Vec<String> {
    let mut by_cause = BTreeMap::<&str, (&str, usize)>::new();
    for (id, why) in flows.iter().filter_map(|it| Some((it.flow.as_str(), it.not_recorded.as_deref()?))) {
        by_cause.entry(why).or_insert((id, 0)).1 += 1;
    }
    if by_cause.is_empty() {
        return Vec::new();
    }
    let unread = show::count(by_cause.values().map(|(_, flows)| flows).sum(), "flow");
    let mut lines = vec![format!("not included: {unread} whose gaps are not recorded or not readable")];
    let mut causes = Vec::from_iter(by_cause);
    causes.sort_by_key(|(_, (_, flows))| Reverse(*flows));
    let listed = if lists_all { causes.len() } else { causes.len().min(MAX_LISTED_CAUSES) };
    for (why, (first, flows)) in &causes[..listed] {
        let others = if *flows > 1 { format!(" and {} more", flows - 1) } else { String::new() };
        lines.push(format!("  {first}{others}: {why}"));
    }
    if listed < causes.len() {
        lines.push(format!("  and {}; --wide lists all causes", show::count(causes.len() - listed, "other cause")));
    }
    lines
}

fn lost(failed_ms: u64, delayed_ms: u64, planned_ms: u64) -> String {
    let parts = [
        (failed_ms.saturating_sub(delayed_ms), "lost to failures"),
        (delayed_ms, "with records delayed"),
        (planned_ms, "spent on moves and restarts"),
    ];
    parts.iter().filter(|(ms, _)| *ms > 0).map(|(ms, what)| format!(", {} {what}", length(*ms))).collect()
}

/// Formats a share with three decimals. It is rounded down, so that only a period without gaps shows as 100%.
fn percent(share: f64) -> String {
    if share >= 1.0 { "100%".to_owned() } else { format!("{:.3}%", (share * 100_000.0).floor() / 1000.0) }
}

fn length(ms: u64) -> String {
    match ms {
        1_000..60_000 => format!("{}.{}s", ms / 1000, ms % 1000 / 100),
        _ => show::span(Duration::from_millis(ms)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_estimated_start_time_of_a_gap_is_marked_with_a_tilde() {
        let gap = json!({
            "kind": "failure", "reason": "holder_gone", "title": "Previous node was lost", "detail": "holder n1 gone",
            "started_at": "2026-03-01T09:30:00.250Z", "started_at_ms": 0, "is_start_exact": false,
            "ended_at": "2026-03-01T09:30:04.550Z", "duration_ms": 4300,
            "position_before": "63", "position_after": "168", "records": "missing", "missing": 104,
        });
        assert_eq!(
            gap_row(&serde_json::from_value(gap).unwrap()).join("|"),
            "2026-03-01 09:30:00~|09:30:04|4.3s|Previous node was lost (holder_gone)|63 -> 168|104 missing|holder n1 gone"
        );
    }

    #[test]
    fn a_long_position_is_truncated_in_the_gap_table() {
        let gap = json!({
            "kind": "failure", "reason": "gap", "title": "Lost", "detail": "first", "last_error": "second",
            "started_at": "2026-03-01T09:30:00.250Z", "started_at_ms": 0, "is_start_exact": true,
            "ended_at": "2026-03-01T09:30:00.250Z", "duration_ms": 0,
            "position_before": "é".repeat(30_000), "position_after": "9", "records": "missing", "missing": 4,
        });
        let shown = "é".repeat(MAX_POSITION_CHARS);
        assert_eq!(
            gap_row(&serde_json::from_value(gap).unwrap()).join("|"),
            format!("2026-03-01 09:30:00|-|-|Lost (gap)|{shown}.. -> 9|4 missing|first; latest loss: second")
        );
    }

    fn flow(id: &str, missing: u64, unknown_gaps: usize, not_recorded: Option<&str>) -> FlowAvailabilityView {
        let flow = json!({
            "flow": id, "labels": { "customer": "acme" }, "availability": 0.5, "gaps": 3, "expected_ms": 0,
            "failed_ms": 0, "planned_ms": 0, "missing": missing, "unknown_gaps": unknown_gaps, "is_down": false,
            "delayed_ms": 0, "is_partial": false, "is_truncated": false, "not_recorded": not_recorded,
        });
        serde_json::from_value(flow).unwrap()
    }

    #[test]
    fn flows_that_lost_records_are_listed_before_flows_with_unknown_availability() {
        let mut flows = vec![flow("unread", 0, 1, Some("timeout")); 10_000];
        flows.extend([flow("a", 0, 0, None), flow("b", 0, 1, None), flow("c", 43, 2, None), flow("d", 50, 0, None)]);
        let sorted = worst_first(&flows);
        assert_eq!(
            [0, 1, 2, 3, 10_003].map(|at| flow_row(sorted[at]).join("|")),
            [
                "d|50.000%|3|-|-|50||customer=acme",
                "c|50.000%|3|-|-|43 + 2 unknown gaps||customer=acme",
                "b|50.000%|3|-|-|1 unknown gap||customer=acme",
                "unread|unknown|-|-|-|-||customer=acme",
                "a|50.000%|3|-|-|0||customer=acme",
            ]
        );
    }

    #[test]
    fn only_the_most_common_errors_from_reading_gap_ledgers_are_listed_by_default() {
        let causes = ["a", "b", "c", "d", "e", "f", "z", "z"];
        let flows = causes.map(|why| flow(&format!("flow.{why}"), 0, 0, Some(why)));
        let lines = unread_flows(&flows, false);
        assert_eq!(lines[1..3], ["  flow.z and 1 more: z", "  flow.a: a"]);
        assert_eq!(lines[6..], ["  and 2 other causes; --wide lists all causes"]);
        assert_eq!(unread_flows(&flows, true).len(), 8);
    }

    #[test]
    fn the_duration_of_delays_is_reported_separately_from_the_time_lost_to_failures() {
        assert_eq!(lost(30_000, 30_000, 0), ", 30.0s with records delayed");
        assert_eq!(lost(32_000, 30_000, 0), ", 2.0s lost to failures, 30.0s with records delayed");
    }

    #[test]
    fn availability_just_below_100_percent_is_not_rounded_up() {
        assert_eq!([1.0, 0.999_999_9, 0.5].map(percent), ["100%", "99.999%", "50.000%"]);
    }
}
