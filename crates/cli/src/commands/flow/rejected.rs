//! `tenure flow rejected`: lists a flow's rejected records.

use tenure_api::views::{RejectedPage, RejectedView};

use super::{history::time, replay};
use crate::commands::{client::Client, confirm::Confirm, failure::Failure, format::Format, show};

/// Maximum number of characters of a record in the text output.
const MAX_SHOWN_CHARS: usize = 2_000;

/// The arguments of `tenure flow rejected`.
#[derive(clap::Args)]
pub(in crate::commands) struct Rejections {
    /// The ID of the flow.
    id: String,
    /// Show at most this many records, up to 1000.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1000))]
    limit: u64,
    /// Show only records that are older than the record with this ID.
    #[arg(long, value_name = "RECORD")]
    before: Option<String>,
    /// Pass all of the flow's rejected records through its current document again, and wait for the result. Records
    /// that still fail stay rejected. On a terminal, the command asks for confirmation.
    #[arg(long, conflicts_with_all = ["limit", "before"])]
    replay: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Rejections {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let done =
            if self.replay { replay::run(client, &self.id, &self.confirm).await } else { self.list(client).await };
        done.map_err(|failure| failure.if_no_route("read rejected records"))
    }

    async fn list(&self, client: &Client) -> Result<(), Failure> {
        let mut query = vec![("limit", self.limit.to_string())];
        query.extend(self.before.clone().map(|before| ("before", before)));
        let page: RejectedPage = client.get(&["v1", "flows", &self.id, "rejected"], &query).await?;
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

fn entry(rejected: &RejectedView) -> String {
    let RejectedView { id, at, error, record, length, is_complete, stage, original, .. } = rejected;
    let stage = stage.as_ref().map(|stage| format!("[{stage}] ")).unwrap_or_default();
    let shown = match is_complete {
        true => excerpt(record, *length),
        false => format!("{} [{length} bytes; the sink kept only the start]", show::printable(start(record))),
    };
    let original = original.as_ref().filter(|original| *original != record);
    let original = original.map(|it| format!("\n  original: {}", excerpt(it, it.len() as u64))).unwrap_or_default();
    format!("{} UTC  #{id}  {stage}{}\n  {shown}{original}", time(at), show::printable(error))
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
