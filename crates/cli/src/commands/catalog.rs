//! `tenure catalog`: manages catalogs, the lists of feeds that the cluster reads periodically.

mod compat;
mod history;
mod output;
mod prune;
mod rollback;
mod rollout;
mod trial;

use std::time::{Duration, Instant};

use clap::Subcommand;
use indicatif::ProgressBar;
use reqwest::Method;
use serde::Serialize;
use serde_json::json;
use tenure_api::views::{CatalogLine, CatalogOutcomeView, CatalogPage, CatalogView, PositionChangeView};
use tenure_document::{catalog::CatalogDocument, host::Host, load::SampleFlow};
use tenure_system::document_files;

pub(super) use self::rollout::RolloutOptions;
use super::{
    apply::positions,
    client::Client,
    diff,
    failure::{Failure, error, note},
    format::Format,
    note::Note,
    show,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure catalog check customers.yaml    preview the flows that the rows would create
  tenure apply -f customers.yaml         create the catalog, which runs a flow for each row
  tenure catalog show customers          show the rollout, bad rows and changes that need approval
  tenure catalog history customers       list the versions, and who has changed what
  tenure catalog rollback customers      restore the last version that has reached all flows
  tenure catalog prune customers --all   remove the flows whose rows are missing, without waiting

Run `tenure schema catalog` for the schema of a catalog document.";

/// Maximum time to wait for a catalog read. A read takes at most a minute, and may be queued behind another one.
const READ_TIMEOUT: Duration = Duration::from_secs(150);
/// How long to wait for a catalog to create its next flow before giving up.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The subcommands of `tenure catalog`.
#[derive(Subcommand)]
pub(super) enum Catalog {
    /// List all catalogs and their status.
    #[command(visible_alias = "list")]
    Ls,
    /// Show a catalog's status, its rollout, its bad rows, and any changes that are held for approval.
    Show {
        /// The name of the catalog.
        name: String,
    },
    /// Preview a catalog: a server reads its rows and reports what would change, without changing anything.
    ///
    /// The command fails if the rows cannot be used, if every row is bad, if a PostgreSQL role lacks a privilege, or if a
    /// table lacks columns that the flows would not add.
    Check {
        /// Files or directories with catalog documents, or - for standard input.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<String>,
    },
    /// Test a row before you save it: a server connects to the upstream of each of its flows, and stores nothing.
    ///
    /// `--output json` shows the conversation and the rows. The exit code is 1 if a flow would store nothing useful.
    Try(trial::RowTrial),
    /// Read a catalog's rows now, instead of waiting for the next scheduled read.
    Read {
        /// The name of the catalog.
        name: String,
    },
    /// Approve the removals, changes or hosts that a catalog is holding back.
    Approve {
        /// The name of the catalog.
        name: String,
        /// The digest printed by `tenure catalog show`. It identifies exactly which removals or changes you approve.
        #[arg(required_unless_present = "host", conflicts_with = "host")]
        digest: Option<String>,
        /// Let the rows use this host, even if it is private or gets the template's credentials. Write HOST:PORT, HOST
        /// for all ports, or '*.DOMAIN' for a domain's public hosts. Can be repeated.
        #[arg(long, value_name = "HOST", value_delimiter = ',', conflicts_with = "note")]
        host: Vec<Host>,
        #[command(flatten)]
        note: Note,
    },
    /// List a catalog's versions with their differences, and the suspends, seeks and replays of its flows.
    ///
    /// The history omits requests that changed nothing, and is deleted with its catalog or flow.
    History(history::History),
    /// Stop all changes to a catalog's existing flows. The flows keep running, and are still created and removed.
    Pause(Noted),
    /// Let a paused catalog change its flows again.
    Resume(Noted),
    /// Restore an earlier version of a catalog, change all of its flows without waves, and wait for them.
    ///
    /// The flows keep their positions. The command also ends a pause, and is safe to repeat. A flow whose row has
    /// changed too still waits for a wave.
    Rollback(rollback::Rollback),
    /// Immediately remove flows whose rows are missing, without waiting for the catalog's delay or for an approval.
    ///
    /// The list is read again first. A flow whose row is present is never removed, and no flow is removed if the list
    /// cannot be read, is empty or has a row without an ID. A flow that another catalog lists, or that has a backlog,
    /// is kept too. In these cases, the exit code is 4. It is 3 if no flow has the labels. The flows' data stays in the
    /// sink.
    Prune(prune::Prune),
    /// Remove a catalog. Its flows keep running, unmanaged, unless you pass --with-flows.
    #[command(visible_alias = "remove")]
    Rm {
        /// The name of the catalog.
        name: String,
        /// Also remove the catalog's flows.
        #[arg(long)]
        with_flows: bool,
    },
}

/// The arguments of `tenure catalog pause` and `tenure catalog resume`.
#[derive(clap::Args)]
pub(super) struct Noted {
    /// The name of the catalog.
    name: String,
    #[command(flatten)]
    note: Note,
}

impl Noted {
    async fn send(&self, client: &Client, verb: &str) -> Result<CatalogOutcomeView, Failure> {
        self.note.attach(client).post(&["v1", "catalogs", &self.name, verb], None).await
    }
}

/// The result of applying or reading a catalog.
#[derive(Serialize)]
pub(super) struct Applied {
    #[serde(flatten)]
    outcome: CatalogOutcomeView,
    /// The catalog's status after the read, or `None` in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<CatalogLine>,
    /// The hosts that creating the catalog has approved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    approved_hosts: Vec<String>,
}

impl Catalog {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let is_table = client.format == Format::Table;
        let print_outcome = |outcome: CatalogOutcomeView, words: &str| match is_table {
            true => show::line(format!("{}: {words}", outcome.name)),
            false => show::json(client.format, &outcome),
        };
        match self {
            Catalog::Ls => {
                let page: CatalogPage = client.get(&["v1", "catalogs"], &[]).await?;
                if is_table { output::list(&page.catalogs) } else { show::list(client.format, &page, &page.catalogs) }
            }
            Catalog::Show { name } => {
                let view: CatalogView = client.get(&["v1", "catalogs", name], &[]).await?;
                if is_table { output::one(&view) } else { show::json(client.format, &view) }
            }
            Catalog::Check { files } => check(client, files).await,
            Catalog::Try(trial) => trial.run(client).await,
            Catalog::Read { name } => {
                let response: CatalogOutcomeView = client.post(&["v1", "catalogs", name, "read"], None).await?;
                let outcome = CatalogOutcomeView { outcome: "read".to_owned(), ..response };
                let read =
                    Applied { outcome, status: Some(after_read(client, name).await?), approved_hosts: Vec::new() };
                read.print(client.format)?;
                if read.is_ok() { Ok(()) } else { Err(Failure::Reported(1)) }
            }
            Catalog::Approve { name, digest: None, host, note } => {
                let (client, body) = (note.attach(client), json!({ "hosts": host }));
                let outcome = client.post(&["v1", "catalogs", name, "approve"], Some(&body)).await?;
                Applied { outcome, status: Some(after_read(&client, name).await?), approved_hosts: Vec::new() }
                    .print(client.format)
            }
            Catalog::Approve { name, digest, note, .. } => {
                let (client, body) = (note.attach(client), json!({ "digest": digest }));
                print_outcome(client.post(&["v1", "catalogs", name, "approve"], Some(&body)).await?, "approved")
            }
            Catalog::History(history) => history.run(client).await,
            Catalog::Pause(pause) => {
                print_outcome(pause.send(client, "pause").await?, "paused; its existing flows are no longer changed")
            }
            Catalog::Resume(resume) => print_outcome(resume.send(client, "resume").await?, "resumed"),
            Catalog::Rollback(rollback) => rollback.run(client).await,
            Catalog::Prune(prune) => prune.run(client).await,
            Catalog::Rm { name, with_flows } => {
                let outcome =
                    client.delete(&["v1", "catalogs", name], &[("with_flows", with_flows.to_string())]).await?;
                print_outcome(
                    outcome,
                    if *with_flows { "removing the catalog and its flows" } else { "removed; its flows keep running" },
                )
            }
        }
    }
}

async fn check(client: &Client, files: &[String]) -> Result<(), Failure> {
    let all = document_files::read(files)?;
    if !all.errors.is_empty() {
        return Err(Failure::Documents(all.errors));
    }
    if all.catalogs.is_empty() {
        return Err(Failure::failed(format!(
            "no catalog documents (with the key `catalog`) found in {}",
            files.join(", ")
        )));
    }
    let mut is_ok = true;
    for found in &all.catalogs {
        let checked = apply(client, &found.document, true, false, &RolloutOptions::default()).await?;
        checked.print(client.format)?;
        checked.warn_of_effects();
        checked.outcome.preview.iter().filter(|_| client.format == Format::Table).try_for_each(output::preview)?;
        if client.format == Format::Table {
            checked.print_diff()?;
            positions::print(&Vec::from_iter(checked.positions()))?;
            let samples = SampleFlow::all(&found.document).unwrap_or_default();
            let shared_key = |sample: &SampleFlow| sample.spec.each_table().iter().find_map(|it| it.shared_key_note());
            if let Some(text) = samples.iter().find_map(shared_key) {
                note(&format!("catalog {}: {text}", found.document.catalog.as_str()));
            }
        }
        let preview = checked.outcome.preview.as_ref().filter(|_| checked.is_ok());
        if preview.is_some_and(|it| it.rows > 0 && it.bad.len() >= it.rows) {
            error(&format!("every row of {} is bad; correct the template or the rows", checked.outcome.name));
            is_ok = false;
        }
        is_ok &= checked.is_ok() && !preview.is_some_and(|it| diff::has_unusable_table(&it.diff));
    }
    if is_ok { Ok(()) } else { Err(Failure::Reported(1)) }
}

/// Returns the query of a request that applies flows or a catalog.
pub(super) fn apply_query(dry_run: bool, keep_positions: bool) -> Vec<(&'static str, String)> {
    vec![("dry_run", dry_run.to_string()), ("keep_positions", keep_positions.to_string())]
}

/// Applies a catalog and, unless this is a dry run, waits until its rows have been read.
pub(super) async fn apply(
    client: &Client,
    document: &CatalogDocument,
    dry_run: bool,
    keep_positions: bool,
    rollout: &RolloutOptions,
) -> Result<Applied, Failure> {
    let name = document.catalog.as_str();
    let query = [apply_query(dry_run, keep_positions), rollout.query()].concat();
    let outcome: CatalogOutcomeView =
        client.read(client.request(Method::PUT, &["v1", "catalogs", name], &query).json(document)).await?;
    let status = if dry_run { None } else { Some(after_read(client, name).await?) };
    let approved_hosts = match !dry_run && outcome.outcome == "created" {
        true => client.get::<CatalogView>(&["v1", "catalogs", name], &[]).await?.approved_hosts,
        false => Vec::new(),
    };
    Ok(Applied { outcome, status, approved_hosts })
}

/// Waits until the catalog has been read and its new flows have been created, and returns its status.
async fn after_read(client: &Client, name: &str) -> Result<CatalogLine, Failure> {
    let spinner = ProgressBar::new_spinner();
    let (mut end, mut left) = (Instant::now() + READ_TIMEOUT, None);
    loop {
        let mut line: CatalogLine = client.get(&["v1", "catalogs", name], &[]).await?;
        if !line.awaits_read && left.replace(line.to_create) != Some(line.to_create) {
            end = Instant::now() + CREATE_TIMEOUT;
        }
        if left == Some(0) || Instant::now() > end {
            spinner.finish_and_clear();
            if left.is_none() {
                line.error = Some(
                    "timed out waiting for the read; check that `tenure cluster status` shows a coordinator".to_owned(),
                );
            }
            return Ok(line);
        }
        spinner.set_message(left.map_or(format!("reading {name}"), |left| format!("{left} flows left to create")));
        spinner.tick();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Applied {
    fn error(&self) -> Option<&String> {
        self.status.as_ref().and_then(|it| it.error.as_ref()).or_else(|| self.outcome.preview.as_ref()?.error.as_ref())
    }

    /// Returns what the catalog's changes do to the positions of its flows.
    pub(super) fn positions(&self) -> &[PositionChangeView] {
        &self.outcome.positions
    }

    /// Returns the catalog's name and the cause, if the server could not check the positions of its flows.
    pub(super) fn positions_error(&self) -> Option<(&str, &str)> {
        Some((self.outcome.name.as_str(), self.outcome.positions_error.as_deref()?))
    }

    /// Whether the catalog was read successfully.
    pub(super) fn is_ok(&self) -> bool {
        self.error().is_none()
    }

    pub(super) fn warn_of_effects(&self) {
        rollout::warn_of_effects(&self.outcome.name, &self.outcome.effects);
    }

    /// Prints the differences that a dry run has found.
    pub(super) fn print_diff(&self) -> Result<(), Failure> {
        let Some(preview) = &self.outcome.preview else { return Ok(()) };
        diff::print_settings(&preview.changes)?;
        diff::print(&preview.diff)
    }

    pub(super) fn print(&self, format: Format) -> Result<(), Failure> {
        if format != Format::Table {
            return show::json(format, self);
        }
        let CatalogOutcomeView { name, outcome, preview, .. } = &self.outcome;
        preview.iter().try_for_each(|it| show::line(format!("{name} would be {outcome}: {}", output::forecast(it))))?;
        self.status.iter().try_for_each(|it| show::line(format!("{name} {outcome}: {}", output::summary(it))))?;
        if !self.approved_hosts.is_empty() {
            note(&format!("approved the hosts in the list: {}", output::hosts(&self.approved_hosts)));
        }
        if self.status.as_ref().is_some_and(|it| it.to_change > 0 && it.paused) {
            note(&format!("{name} is paused; run `tenure catalog resume {name}` to change its flows"));
        } else if self.status.as_ref().is_some_and(|it| it.to_change > 0 && it.rollout.is_some()) {
            note(&format!("the flows are changed in waves; `tenure catalog show {name}` shows the progress"));
        }
        if let Some(why) = self.error() {
            error(&format!("{name}: the read failed, so no flows were changed: {}", show::printable(why)));
            if self.status.as_ref().is_some_and(|it| it.bad_rows > 0) {
                note(&format!("`tenure catalog show {name}` says why the rows are bad"));
            }
        }
        Ok(())
    }
}
