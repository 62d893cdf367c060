//! `tenure catalog history`: lists who has changed a catalog and its flows.

use tenure_api::views::{CatalogHistoryView, HistoryEntryView};

use crate::commands::{client::Client, diff, failure::Failure, format::Format, show};

/// Maximum number of changed fields that are printed for one version.
const MAX_CHANGES: usize = 10;

/// The arguments of `tenure catalog history`.
#[derive(clap::Args)]
pub(in crate::commands) struct History {
    /// The name of the catalog.
    name: String,
    /// The maximum number of entries to list, besides the versions.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    limit: usize,
}

impl History {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let history: CatalogHistoryView =
            client.get(&["v1", "catalogs", &self.name, "history"], &[("limit", self.limit.to_string())]).await?;
        if client.format != Format::Table {
            return show::list(client.format, &history, &history.entries);
        }
        let mut table = show::table(&["TIME (UTC)", "TOKEN", "CHANGE"]);
        for entry in &history.entries {
            table.add_row(vec![
                show::or_dash(entry.stamp.at.as_deref().map(show::time)),
                show::or_dash(entry.stamp.by.as_ref()),
                describe(entry),
            ]);
        }
        show::print(&table)?;
        let rollback = |to| format!("\n`tenure catalog rollback {}` would restore version {to}", history.name);
        history.rollback_to.map(rollback).into_iter().try_for_each(show::line)
    }
}

fn describe(entry: &HistoryEntryView) -> String {
    let flows = entry.flows.as_ref().map(|flows| format!(": {}", diff::named(flows))).unwrap_or_default();
    let mut lines = vec![format!("{}{flows}", entry.detail)];
    lines.extend(entry.stamp.note.iter().map(|note| format!("  note: {note}")));
    lines.extend(
        entry.changes.iter().take(MAX_CHANGES).map(|it| format!("  {}", show::printable(&diff::field_line(it)))),
    );
    let more = entry.changes.len().saturating_sub(MAX_CHANGES);
    lines.extend((more > 0).then(|| format!("  `--output json` lists {}", show::count(more, "further field"))));
    lines.join("\n")
}
