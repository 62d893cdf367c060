//! `tenure catalog prune`: removes a catalog's flows whose rows are missing, without waiting.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use serde_json::{Value, json};
use tenure_api::views::{PruneView, ReachedView};

use crate::commands::{
    client::Client,
    confirm::Confirm,
    failure::{Failure, Failures, note},
    flow::MAX_CONCURRENT_REQUESTS,
    format::Format,
    show,
};

const SPINNER_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of `tenure catalog prune`.
#[derive(clap::Args)]
pub(in crate::commands) struct Prune {
    /// The name of the catalog.
    name: String,
    /// The IDs of the flows.
    #[arg(value_name = "ID", required_unless_present_any = ["labels", "all"])]
    ids: Vec<String>,
    /// Select the flows with this label, instead of giving IDs. If repeated, a flow must have all of the labels.
    #[arg(long = "label", short = 'l', value_name = "K=V", conflicts_with = "ids")]
    labels: Vec<String>,
    /// Select all flows whose rows are missing.
    #[arg(long, conflicts_with_all = ["ids", "labels"])]
    all: bool,
    /// List the flows that would be removed, without removing them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Prune {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let mut body = match (self.all, self.labels.is_empty()) {
            (true, _) => json!({ "all": true }),
            (false, true) => json!({ "flows": self.ids }),
            (false, false) => json!({ "label": self.labels.join(",") }),
        };
        body["dry_run"] = json!(self.dry_run || self.confirm.will_ask());
        let mut view = self.send(client, &body).await?;
        if view.dry_run && !self.dry_run && !view.flows.is_empty() {
            note(&format!("the rows of these flows are missing: {}", view.flows.join(", ")));
            let flows = show::count(view.flows.len(), "flow");
            self.confirm.ask(&format!("Remove {flows} now? The data stays in the sink."))?;
            // Name the flows, so that no flow is removed that the user has not seen.
            let confirmed = self.send(client, &json!({ "flows": view.flows })).await?;
            view.kept.extend(confirmed.kept);
            view.flows = confirmed.flows;
        }
        view.dry_run = self.dry_run;
        if view.flows.is_empty() && view.kept.is_empty() && !self.all {
            return Err(Failure::NotFound(format!(
                "no flow of {} matches {}; `tenure flow ls --wide` shows the labels of all flows",
                self.name,
                self.labels.join(",")
            )));
        }
        self.finish(client, &view).await
    }

    async fn send(&self, client: &Client, body: &Value) -> Result<PruneView, Failure> {
        let spinner = ProgressBar::new_spinner().with_message(format!("reading {}", show::printable(&self.name)));
        spinner.enable_steady_tick(SPINNER_INTERVAL);
        let result = client.post(&["v1", "catalogs", &self.name, "prune"], Some(body)).await;
        spinner.finish_and_clear();
        result
    }

    /// Prints the result, and waits until the flows have stopped and have been deleted.
    async fn finish(&self, client: &Client, view: &PruneView) -> Result<(), Failure> {
        let (is_table, total) = (client.format == Format::Table, view.flows.len());
        if !is_table {
            show::json(client.format, view)?;
        } else if view.dry_run {
            view.flows.iter().try_for_each(|id| show::line(format!("{id} would be removed")))?;
            show::line(format!("{}: {} to remove (dry run)", view.name, show::count(total, "flow")))?;
        } else {
            show::line(format!("{}: {} to remove", view.name, show::count(total, "flow")))?;
        }
        let mut failures = Failures::new(client.format);
        // Deleting a flow that is already being removed only waits for the removal.
        let mut deletions = stream::iter(view.flows.iter().filter(|_| !view.dry_run))
            .map(|id| async move { (id, client.delete::<ReachedView>(&["v1", "flows", id], &[]).await) })
            .buffer_unordered(MAX_CONCURRENT_REQUESTS)
            .enumerate();
        while let Some((index, (id, result))) = deletions.next().await {
            match result {
                Ok(_) | Err(Failure::NotFound(_)) if is_table => {
                    show::line(format!("[{}/{total}] {id} removed", index + 1))?;
                }
                Ok(_) | Err(Failure::NotFound(_)) => (),
                Err(failure) => failures.note(id, failure)?,
            }
        }
        for kept in &view.kept {
            failures.note(&kept.flow, Failure::Conflict(format!("{} is kept: {}", kept.flow, kept.why)))?;
        }
        if self.all && view.unexamined > 0 {
            let more = show::count(view.unexamined, "more missing row");
            failures.note(&view.name, Failure::Conflict(format!("{more} not examined; repeat the command")))?;
        }
        failures.end()
    }
}
