//! `tenure flow rejected`: lists a flow's rejected records, or the flows that have any.

use clap::ArgGroup;
use tenure_api::views::{RejectedFlowsView, RejectedPage, RejectedView, UnreadSinkView};

use super::replay;
use crate::commands::{
    client::Client,
    confirm::Confirm,
    failure::{Failure, Failures},
    format::Format,
    note::Note,
    show,
};

/// Maximum number of characters of a record in the text output.
const MAX_SHOWN_CHARS: usize = 2_000;
/// Maximum number of unreadable sinks that the error describes.
const MAX_SHOWN_SINKS: usize = 10;

/// The arguments of `tenure flow rejected`.
#[derive(clap::Args)]
#[command(group = ArgGroup::new("flows").args(["id", "labels"]))]
pub(in crate::commands) struct Rejections {
    /// The ID of the flow. Without it, the command lists the flows whose rejected records await a replay.
    id: Option<String>,
    /// List or replay the flows with this label. If repeated, a flow must have all of the labels. Write a comma in a value
    /// as `\,`.
    #[arg(long = "label", short = 'l', value_name = "K=V")]
    labels: Vec<String>,
    /// The maximum number of records or flows to list, up to 1000.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1000))]
    limit: u64,
    /// Show only records that are older than the record with this ID.
    #[arg(long, value_name = "RECORD", requires = "id", conflicts_with = "labels")]
    before: Option<String>,
    /// Pass all of the flow's rejected records through its current document again, and wait for the result. Records
    /// that still fail stay rejected. With --label, the flows are replayed one after another. On a terminal, the command
    /// asks for confirmation.
    #[arg(long, requires = "flows", conflicts_with_all = ["limit", "before"])]
    replay: bool,
    #[command(flatten)]
    note: Note,
    #[command(flatten)]
    confirm: Confirm,
}

impl Rejections {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        if self.note.is_given() && !self.replay {
            return Err(Failure::Usage("--note describes a replay; add --replay".to_owned()));
        }
        let client = &self.note.attach(client);
        let Some(id) = &self.id else { return self.run_for_flows(client).await };
        if self.replay { replay::run(client, id, &self.confirm).await } else { self.list(client, id).await }
    }

    async fn run_for_flows(&self, client: &Client) -> Result<(), Failure> {
        let labels = self.labels.join(",");
        let query = Vec::from_iter((!labels.is_empty()).then(|| ("label", labels.clone())));
        let view: RejectedFlowsView = client.get(&["v1", "rejected"], &query).await?;
        if view.flows_selected == 0 && !labels.is_empty() {
            return Err(Failure::NotFound(format!(
                "no flow matches {labels}; `tenure flow ls --wide` shows the labels of all flows"
            )));
        }
        let mut failures = Failures::new(client.format);
        if self.replay && !view.flows.is_empty() {
            replay::run_for_flows(client, &view, &self.confirm, &mut failures).await?;
        } else if client.format == Format::Table {
            self.print_flows(&view)?;
        } else {
            show::list(client.format, &view, &view.flows)?;
        }
        if !view.unread.is_empty() {
            failures.note("the result is incomplete", Failure::Unavailable(unread_sinks(&view.unread)))?;
        }
        failures.end()
    }

    fn print_flows(&self, view: &RejectedFlowsView) -> Result<(), Failure> {
        let mut lines = Vec::new();
        if view.flows.is_empty() {
            let scope = if view.unread.is_empty() { "" } else { " in the sinks that could be read" };
            lines.push(format!("no rejected records await a replay{scope}"));
        } else {
            let mut table = show::table(&["FLOW", "RECORDS", "LABELS"]);
            for flow in view.flows.iter().take(self.limit as usize) {
                table.add_row(vec![flow.flow.clone(), flow.records.to_string(), show::labels(&flow.labels)]);
            }
            show::print(&table)?;
            let (records, flows) =
                (show::count(view.records as usize, "rejected record"), show::count(view.flows.len(), "flow"));
            lines.push(format!("\n{records} in {flows}; `tenure flow rejected ID` shows a flow's records"));
        }
        if view.flows.len() as u64 > self.limit {
            lines
                .push(format!("the table has the {} flows with the most records; --output json lists all", self.limit));
        }
        if view.flows_without_database > 0 {
            lines
                .push(format!("not included: {} without a database", show::count(view.flows_without_database, "flow")));
        }
        show::line(lines.join("\n"))
    }

    async fn list(&self, client: &Client, id: &str) -> Result<(), Failure> {
        let mut query = vec![("limit", self.limit.to_string())];
        query.extend(self.before.clone().map(|before| ("before", before)));
        let page: RejectedPage = client.get(&["v1", "flows", id, "rejected"], &query).await?;
        if client.format != Format::Table {
            return show::list(client.format, &page, &page.records);
        }
        let id = &page.flow;
        if page.total == 0 && page.records.is_empty() {
            return show::line(format!("{id} has no rejected records"));
        }
        page.records.iter().try_for_each(|record| show::line(entry(record)))?;
        let total = show::count(page.total as usize, "rejected record");
        let mut lines = vec![format!("\n{id} has {total}; {} shown, newest first", page.records.len())];
        lines.extend(page.next.map(|next| format!("for older records, add --before {next}")));
        lines.push(match page.replay {
            Some(replay) => format!("a replay is in progress, with {} to go", replay.remaining),
            None => format!("after fixing the document or the table, run `tenure flow rejected {id} --replay`"),
        });
        show::line(lines.join("\n"))
    }
}

fn unread_sinks(unread: &[UnreadSinkView]) -> String {
    let flows = unread.iter().map(|sink| sink.flows.len()).sum();
    let mut lines = vec![format!("cannot read the rejected records of {}", show::count(flows, "flow"))];
    for UnreadSinkView { sink, flows, error } in unread.iter().take(MAX_SHOWN_SINKS) {
        let others = if flows.len() > 1 { format!(" and {} more", flows.len() - 1) } else { String::new() };
        lines.push(format!("  the {sink} sink of {}{others}: {error}", show::or_dash(flows.first())));
    }
    if unread.len() > MAX_SHOWN_SINKS {
        lines.push("  --output json lists all sinks that could not be read".to_owned());
    }
    lines.join("\n")
}

fn entry(rejected: &RejectedView) -> String {
    let RejectedView { id, at, error, record, length, is_complete, count, stage, original, .. } = rejected;
    let count = count.map(|count| format!("({count} times) ")).unwrap_or_default();
    let stage = stage.as_ref().map(|stage| format!("[{stage}] ")).unwrap_or_default();
    let shown = match is_complete {
        true => excerpt(record, *length),
        false => format!("{} [{length} bytes; the sink kept only the start]", show::printable(start(record))),
    };
    let original = original.as_ref().filter(|original| *original != record);
    let original = original.map(|it| format!("\n  original: {}", excerpt(it, it.len() as u64))).unwrap_or_default();
    format!("{} UTC  #{id}  {count}{stage}{}\n  {shown}{original}", show::time(at), show::printable(error))
}

fn start(record: &str) -> &str {
    record.char_indices().nth(MAX_SHOWN_CHARS).map_or(record, |(end, _)| &record[..end])
}

/// Returns the start of a record. Line feeds are escaped too, so that a record cannot look like several.
fn excerpt(record: &str, length: u64) -> String {
    let shown = start(record);
    let rest =
        if shown.len() < record.len() { format!(" [{length} bytes; --output json shows all]") } else { String::new() };
    format!("{}{rest}", show::printable(shown))
}
