//! `tenure catalog rollback`: restores an earlier version of a catalog, and waits until its flows have that version.

use std::time::Instant;

use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::json;
use tenure_api::views::{CatalogLine, RewindView, RollbackView, RolloutState};

use super::{POLL_INTERVAL, READ_TIMEOUT, output};
use crate::commands::{
    apply::positions,
    client::Client,
    confirm::Confirm,
    diff,
    failure::{Failure, note, warning},
    format::Format,
    note::Note,
    show,
};

/// The arguments of `tenure catalog rollback`.
#[derive(clap::Args)]
pub(in crate::commands) struct Rollback {
    /// The name of the catalog.
    name: String,
    /// The version to restore, from `tenure catalog history`. The default is the last version that has reached all flows.
    #[arg(long, value_name = "VERSION")]
    to: Option<u64>,
    /// Show what would change, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Carry the position of each flow over to the restored table. Use this only if you have renamed the table back.
    #[arg(long)]
    keep_positions: bool,
    /// Also rewind each changed flow to the position that it had before the bad version, so that it fetches the missed
    /// records again. Without `on_conflict`, the records that the bad version did store are stored twice.
    #[arg(long, conflicts_with = "keep_positions")]
    rewind: bool,
    #[command(flatten)]
    note: Note,
    #[command(flatten)]
    confirm: Confirm,
}

/// The result of a rollback, as printed with `--output json`.
#[derive(Serialize)]
struct RolledBack {
    #[serde(flatten)]
    view: RollbackView,
    /// The catalog's status afterwards, or `None` in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<CatalogLine>,
}

impl Rollback {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let (client, name) = (&self.note.attach(client), &self.name);
        if !self.dry_run && self.confirm.will_ask() {
            self.ask_about_positions(client).await?;
        }
        let view = self.send(client, self.dry_run).await?;
        if client.format == Format::Table {
            print_plan(&view, self.dry_run)?;
        }
        if view.changes.iter().any(|change| change.field.split('.').any(|part| part == "position")) {
            warning(
                "a flow that returns to an earlier position field stores the records that it has read since then again",
            );
        }
        warn_of_repeats(&view.rewinds);
        if self.rewind && view.restores.is_none() {
            warning(
                "no flow was rewound, because there was nothing to roll back; to read records again, pass a position from \
                 `tenure flow history ID` to `tenure flow seek`",
            );
        }
        let status = if self.dry_run { None } else { Some(wait_for_flows(client, name).await?) };
        if client.format != Format::Table {
            return show::json(client.format, &RolledBack { view, status });
        }
        let Some(status) = status else { return Ok(()) };
        show::line(format!("{name} has version {}: {}", status.version, output::summary(&status)))?;
        if status.paused {
            note(&format!("{name} is still paused; run `tenure catalog resume {name}` to change its flows"));
        }
        if view.restores.is_some() && !self.rewind {
            note(
                "a rollback changes no stored rows; `tenure flow rejected` lists the records that await a replay, and \
                 `tenure flow seek` reads records again",
            );
        }
        Ok(())
    }

    async fn ask_about_positions(&self, client: &Client) -> Result<(), Failure> {
        // The rollback itself reports any error, and must also work while the list cannot be read.
        let RollbackView { positions: changes, rewinds, .. } = self.send(client, true).await.unwrap_or_default();
        if !changes.iter().any(positions::may_start_again) && !rewinds.iter().any(|it| it.may_repeat) {
            return Ok(());
        }
        warn_of_repeats(&rewinds);
        positions::warn(&Vec::from_iter(&changes));
        self.confirm.ask(&format!("Roll {} back?", self.name))
    }

    async fn send(&self, client: &Client, dry_run: bool) -> Result<RollbackView, Failure> {
        let body =
            json!({ "to": self.to, "keep_positions": self.keep_positions, "rewind": self.rewind, "dry_run": dry_run });
        client.post(&["v1", "catalogs", &self.name, "rollback"], Some(&body)).await
    }
}

fn warn_of_repeats(rewinds: &[RewindView]) {
    if let flows @ 1.. = rewinds.iter().filter(|it| it.may_repeat).count() {
        warning(&format!(
            "the rewind of {} without `on_conflict` stores a second row for each record that the bad version has stored",
            show::count(flows, "flow")
        ));
    }
}

fn print_plan(view: &RollbackView, dry_run: bool) -> Result<(), Failure> {
    let name = &view.name;
    let Some(version) = view.restores else {
        return show::line(format!(
            "{name} already has the document that a rollback would restore; choose another version with --to"
        ));
    };
    show::line(format!("{name} {} to version {version}", if dry_run { "would return" } else { "is returning" }))?;
    for RewindView { flow, position, skipped, .. } in &view.rewinds {
        show::line(match position {
            Some(position) => format!("  {flow}: back to position {position}"),
            None => format!("  {flow}: not rewound, because {}", skipped.as_deref().unwrap_or_default()),
        })?;
    }
    let Some(flows) = &view.diff else {
        return view.changes.iter().try_for_each(|change| show::line(format!("  {}", diff::field_line(change))));
    };
    diff::print_settings(&view.changes)?;
    diff::print(flows)?;
    positions::print(&Vec::from_iter(&view.positions))
}

/// Waits until the rollback has changed all flows. A new coordinator continues it, so a failover only delays it.
async fn wait_for_flows(client: &Client, name: &str) -> Result<CatalogLine, Failure> {
    let spinner = ProgressBar::new_spinner();
    let (mut end, mut changed, mut has_warned) = (Instant::now() + READ_TIMEOUT, None, false);
    let waited = loop {
        let line: CatalogLine = match client.get(&["v1", "catalogs", name], &[]).await {
            Ok(line) => line,
            Err(Failure::Unavailable(why)) => break Err(unfinished(name, &why)),
            Err(other) => break Err(other),
        };
        let rollback = line.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::RollingBack);
        // The coordinator reports the catalog's counts only periodically.
        let is_status_late = line.awaits_read || (line.to_change > line.held_changes && line.rollout.is_none());
        if rollback.is_none() && (!is_status_late || spinner.elapsed() > super::CREATE_TIMEOUT) {
            break Ok(line);
        }
        let progress = rollback.and_then(|rollout| rollout.changed.zip(rollout.flows));
        if std::mem::replace(&mut changed, progress) != progress {
            end = Instant::now() + READ_TIMEOUT;
        }
        if Instant::now() > end {
            let why = line.error.as_deref().unwrap_or("check that `tenure cluster status` shows a coordinator");
            break Err(unfinished(name, &format!("timed out waiting for the flows of {name} to change: {why}")));
        }
        if let Some(why) = line.error.filter(|_| !line.awaits_read && !std::mem::replace(&mut has_warned, true)) {
            spinner.suspend(|| {
                note(&format!("the flows cannot change until the list of {name} can be read: {why}; still waiting"))
            });
        }
        spinner.set_message(
            progress
                .map_or(format!("reading {name}"), |(changed, flows)| format!("{changed} of {flows} flows changed")),
        );
        spinner.tick();
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    spinner.finish_and_clear();
    waited
}

fn unfinished(name: &str, why: &str) -> Failure {
    Failure::Unavailable(format!(
        "{why}\n  the rollback stays in effect; `tenure catalog show {name}` shows its progress"
    ))
}
