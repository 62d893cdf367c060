//! `tenure apply`: creates or updates flows and catalogs. All documents are validated first, and nothing is sent if any
//! of them has an error.

pub(super) mod positions;

use std::{collections::BTreeSet, path::Path};

use clap::Args;
use futures_util::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::{Method, header::CONTENT_TYPE};
use serde::Serialize;
use tenure_api::views::{ApplyView, CatalogLine, CatalogPage, OutcomeView, PositionChangeView, ReachedView};
use tenure_document::load::{LoadedDocuments, LoadedFlow};
use tenure_system::document_files;

use super::{
    catalog,
    client::Client,
    confirm::Confirm,
    diff,
    failure::{Failure, Failures, error, note, warning},
    flow::holds,
    format::Format,
    machines,
    note::Note,
    show, wording,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure apply -f feeds.yaml                  create or update the flows in a file
  tenure apply -f feeds/ --dry-run            show what would change
  tenure apply -f feeds/ --keep-positions     continue in a table that was renamed
  tenure apply -f customers.yaml --wait       wait for a catalog's rollout, and fail if it stops
  generate-feeds | tenure apply -f - --prune  apply these flows and remove all others

A flow document:
  id: acme.trades
  source: { tcp: { address: \"127.0.0.1:9001\", hello: \"FROM {position}\\n\" } }
  codec: { ndjson: { position: /seq } }
  sink: { sqlite: { path: feeds.db, table: trades } }

Run `tenure schema flow` for the complete schema, and `tenure explain FILE` for a flow's guarantees.";

const KEEP_POSITIONS_HINT: &str =
    "to continue from the current positions, for example in a renamed table, add --keep-positions";

/// Maximum number of flows in one request.
const MAX_FLOWS_PER_REQUEST: usize = 500;
/// Maximum size, in bytes, of a skipped file that `--prune` searches for flow documents. A file is skipped if its
/// extension is unknown.
const MAX_SKIPPED_FILE_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum number of removal requests in flight.
const MAX_CONCURRENT_REMOVALS: usize = 64;

/// The arguments of `tenure apply`.
#[derive(Args)]
pub(super) struct Apply {
    /// Files or directories with flow and catalog documents, or - for standard input. Can be repeated.
    #[arg(short = 'f', long = "file", required = true, num_args = 1.., value_name = "FILE|DIR|-")]
    files: Vec<String>,
    /// Also remove every flow that is not in the files. Flows that belong to a catalog or a transfer are kept, and a
    /// catalog that is not in the files causes a warning.
    #[arg(long)]
    prune: bool,
    /// Show the old and new value of each changed field, and the consequences, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Carry the position of each flow over to its new table or position field, for example after renaming the table.
    /// Without this option, such a flow reads its feed again from the start. The option does not work for a flow that
    /// was removed.
    #[arg(long)]
    keep_positions: bool,
    #[command(flatten)]
    rollout: catalog::RolloutOptions,
    #[command(flatten)]
    note: Note,
    #[command(flatten)]
    confirm: Confirm,
}

/// The result of `tenure apply`, as printed with `--output json`.
#[derive(Serialize, Default)]
struct ApplyResult {
    #[serde(flatten)]
    view: ApplyView,
    removed: Vec<String>,
    /// The catalogs that `--prune` has kept although no file has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    catalogs_without_file: Vec<String>,
    dry_run: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    catalogs: Vec<catalog::Applied>,
}

impl ApplyResult {
    fn positions(&self) -> Vec<&PositionChangeView> {
        let of_flows = self.view.outcomes.iter().filter_map(|outcome| outcome.position.as_ref());
        of_flows.chain(self.catalogs.iter().flat_map(catalog::Applied::positions)).collect()
    }
}

impl Apply {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let all = document_files::read(&self.files)?;
        if !all.errors.is_empty() {
            return Err(Failure::Documents(all.errors));
        }
        let is_empty = all.flows.is_empty() && all.catalogs.is_empty();
        if is_empty && self.prune {
            return Err(Failure::Usage(
                "no documents were found, so --prune would remove every flow; use `tenure flow rm` to remove flows"
                    .to_owned(),
            ));
        }
        if self.prune && all.catalogs.iter().any(|found| found.document.adopt) {
            let why = "--prune could remove flows before a catalog has adopted them; apply without --prune first, \
                then remove `adopt` from the catalog";
            return Err(Failure::Usage(why.to_owned()));
        }
        if is_empty {
            note(&format!("no flow documents found in {}", self.files.join(", ")));
        }
        if self.note.is_given() && all.catalogs.is_empty() {
            note("--note is not recorded, because only catalogs have a history of their documents");
        }
        let has_asked = self.ask_about_positions(client, &all).await?;
        let mut done = ApplyResult { dry_run: self.dry_run, ..ApplyResult::default() };
        let sent = self.send(client, &all, &mut done).await;
        let all_applied = sent.is_ok() && done.view.failed == 0 && done.catalogs.iter().all(catalog::Applied::is_ok);
        let removed = if all_applied && self.prune { self.remove(client, &all, &mut done).await } else { Ok(()) };
        // Report the changes that were made, even if a later step failed.
        if !self.dry_run && !has_asked {
            positions::warn(&done.positions());
            for (name, why) in done.catalogs.iter().filter_map(catalog::Applied::positions_error) {
                positions::warn_unchecked(name, why);
            }
            if positions::can_keep(&done.positions()) {
                note(
                    "to continue from the former positions, for example in a renamed table, apply again with \
                     --keep-positions before you resume the flows; a running flow needs `tenure flow seek`",
                );
            }
        } else if self.dry_run && client.format == Format::Table {
            done.view.diff.iter().try_for_each(diff::print)?;
            done.catalogs.iter().try_for_each(catalog::Applied::print_diff)?;
            positions::print(&done.positions())?;
            if positions::can_keep(&done.positions()) {
                note(KEEP_POSITIONS_HINT);
            }
        }
        let is_checked = all_applied && done.catalogs.iter().all(|applied| applied.positions_error().is_none());
        if self.keep_positions && is_checked && done.positions().is_empty() && client.format == Format::Table {
            note(
                "--keep-positions has found no position to carry over; the option needs an existing flow, so it does \
                 nothing after `tenure flow rm`; if a flow has already run in its new table, set its position with \
                 `tenure flow seek`",
            );
        }
        let mut waited = Ok(());
        for applied in done.catalogs.iter_mut().filter(|applied| self.rollout.wait && applied.is_ok()) {
            waited = waited.and(self.rollout.wait_for(client, applied).await);
        }
        print_result(client.format, &done)?;
        if self.prune && !all_applied {
            error("no flows were pruned, because some documents could not be applied");
        }
        sent.and(removed).and(waited)?;
        if client.format == Format::Table {
            let created = done.view.outcomes.iter().zip(&all.flows).filter(|(it, _)| it.outcome == "created");
            holds::note_held(client, &Vec::from_iter(created.map(|(_, found)| &found.spec))).await;
            wording::warn(&all.flows);
            machines::warn_of_nodes(client, &all.flows).await;
        }
        if all_applied { Ok(()) } else { Err(Failure::Reported(1)) }
    }

    /// On a terminal, makes a dry run, and asks for confirmation if a flow may start again, or if the dry run cannot
    /// tell. Returns whether it has asked.
    async fn ask_about_positions(&self, client: &Client, all: &LoadedDocuments) -> Result<bool, Failure> {
        if self.dry_run || !self.confirm.will_ask() {
            return Ok(false);
        }
        let mut forecast = ApplyResult::default();
        for chunk in all.flows.chunks(MAX_FLOWS_PER_REQUEST) {
            let view: ApplyView = client.read(self.request(client, chunk, true)).await?;
            forecast.view.outcomes.extend(view.outcomes);
        }
        let mut is_unchecked = false;
        for found in &all.catalogs {
            let name = found.document.catalog.as_str();
            match catalog::apply(client, &found.document, true, self.keep_positions, &self.rollout).await {
                Ok(checked) => forecast.catalogs.push(checked),
                // A catalog can be applied although its rows cannot be read. A new one has no positions to lose.
                Err(Failure::Failed(why) | Failure::Unavailable(why)) => {
                    let stored: Result<CatalogLine, Failure> = client.get(&["v1", "catalogs", name], &[]).await;
                    if found.document.adopt || !matches!(stored, Err(Failure::NotFound(_))) {
                        positions::warn_unchecked(name, &why);
                        is_unchecked = true;
                    }
                }
                // Applying the catalog reports this error.
                Err(_) => (),
            }
        }
        let changes = forecast.positions();
        if !is_unchecked && !changes.iter().copied().any(positions::may_start_again) {
            return Ok(false);
        }
        positions::warn(&changes);
        if positions::can_keep(&changes) || is_unchecked && !self.keep_positions {
            note(KEEP_POSITIONS_HINT);
        }
        self.confirm.ask("Apply the documents?").map(|()| true)
    }

    async fn send(&self, client: &Client, all: &LoadedDocuments, done: &mut ApplyResult) -> Result<(), Failure> {
        let bar = bar(all.flows.len(), "applied");
        for chunk in all.flows.chunks(MAX_FLOWS_PER_REQUEST) {
            let view: ApplyView = client.read(self.request(client, chunk, self.dry_run)).await?;
            bar.inc(chunk.len() as u64);
            done.view.applied += view.applied;
            done.view.unchanged += view.unchanged;
            done.view.failed += view.failed;
            done.view.outcomes.extend(view.outcomes);
            view.diff.into_iter().for_each(|diff| done.view.diff.get_or_insert_default().add(diff));
        }
        bar.finish_and_clear();
        let client = &self.note.attach(client);
        for found in &all.catalogs {
            let applied =
                catalog::apply(client, &found.document, self.dry_run, self.keep_positions, &self.rollout).await?;
            applied.warn_of_effects();
            done.catalogs.push(applied);
        }
        Ok(())
    }

    fn request(&self, client: &Client, chunk: &[LoadedFlow], dry_run: bool) -> reqwest::RequestBuilder {
        let query = catalog::apply_query(dry_run, self.keep_positions);
        let mut body = Vec::new();
        for found in chunk {
            // Serialising plain data with string keys into memory cannot fail.
            serde_json::to_writer(&mut body, found.spec.document()).unwrap_or_default();
            body.push(b'\n');
        }
        client.request(Method::POST, &["v1", "flows"], &query).header(CONTENT_TYPE, "application/x-ndjson").body(body)
    }

    /// Removes the flows that are not in the files. A failed removal does not stop the others.
    async fn remove(&self, client: &Client, all: &LoadedDocuments, done: &mut ApplyResult) -> Result<(), Failure> {
        let page: CatalogPage = client.get(&["v1", "catalogs"], &[]).await?;
        let has_file = |name: &str| all.catalogs.iter().any(|found| found.document.catalog.as_str() == name);
        for CatalogLine { name, flows, .. } in
            page.catalogs.into_iter().filter(|it| !it.removing && !has_file(&it.name))
        {
            let flows = show::count(flows, "flow");
            warning(&format!(
                "the catalog {name} is in none of the files, and is kept with its {flows}; to remove them, run `tenure \
                 catalog rm {name} --with-flows`"
            ));
            done.catalogs_without_file.push(name);
        }
        let kept: BTreeSet<&str> = all.flows.iter().map(|f| f.spec.id.as_str()).collect();
        let (_, flows) = client.flows(&[]).await?;
        let unowned =
            flows.into_iter().filter(|flow| flow.catalog.is_none() && flow.transfer.is_none()).map(|flow| flow.id);
        let surplus: Vec<String> = unowned.filter(|id| !kept.contains(id.as_str())).collect();
        for file in &all.skipped {
            let there = read_skipped_file(file);
            let ids: BTreeSet<&str> = there.flows.iter().map(|found| found.spec.id.as_str()).collect();
            if let Some(flow) = surplus.iter().find(|id| ids.contains(id.as_str())) {
                return Err(Failure::Conflict(format!(
                    "no flows were pruned: {flow} is defined in {}, which was skipped because of its \
                     extension; pass the file with -f, or move it out of the directory",
                    file.display()
                )));
            }
        }
        if self.dry_run {
            done.removed = surplus;
            return Ok(());
        }
        let bar = bar(surplus.len(), "removed");
        let removals = surplus.into_iter().map(|id| async move {
            let gone: Result<ReachedView, Failure> = client.delete(&["v1", "flows", &id], &[]).await;
            (id, gone)
        });
        let mut removals = stream::iter(removals).buffer_unordered(MAX_CONCURRENT_REMOVALS);
        let mut failures = Failures::new(client.format);
        while let Some((id, gone)) = removals.next().await {
            bar.inc(1);
            match gone {
                // If another client has already removed the flow, the outcome is the same.
                Ok(_) | Err(Failure::NotFound(_)) => done.removed.push(id),
                Err(failure) => failures.note(&id, failure)?,
            }
        }
        bar.finish_and_clear();
        failures.end()
    }
}

/// Reads a file that was skipped because of its extension, so that `--prune` does not remove flows defined in it. Pipes
/// and very large files are treated as empty.
fn read_skipped_file(file: &Path) -> LoadedDocuments {
    let is_short = std::fs::metadata(file).is_ok_and(|found| found.is_file() && found.len() <= MAX_SKIPPED_FILE_BYTES);
    let text = if is_short { std::fs::read_to_string(file).unwrap_or_default() } else { String::new() };
    LoadedDocuments::from_text(&file.display().to_string(), &text)
}

/// Returns a progress bar on standard error. It is hidden for small jobs, and if standard error is not a terminal.
fn bar(length: usize, verb: &'static str) -> ProgressBar {
    if length <= MAX_FLOWS_PER_REQUEST {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} {msg}  {per_sec}, {eta} left")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(length as u64).with_style(style).with_message(verb)
}

fn print_result(format: Format, done: &ApplyResult) -> Result<(), Failure> {
    done.catalogs.iter().filter(|_| format != Format::Json).try_for_each(|applied| applied.print(format))?;
    match format {
        Format::Table if !done.catalogs.is_empty() && done.view.outcomes.is_empty() && done.removed.is_empty() => {
            return Ok(());
        }
        Format::Json => return show::json(format, done),
        Format::Ndjson => return show::list(format, done, &done.view.outcomes),
        Format::Table => (),
    }
    let view = &done.view;
    for failed in view.outcomes.iter().filter(|o| o.outcome == "failed") {
        let why = failed.error.as_ref().map_or("", |e| e.detail.as_str());
        error(&format!("{}: {why}", failed.id));
    }
    // List flows individually only if there are few. For thousands, the totals are more useful.
    if view.outcomes.len() <= 20 {
        let changed = |o: &&OutcomeView| !matches!(o.outcome.as_str(), "failed" | "unchanged");
        view.outcomes.iter().filter(changed).try_for_each(|o| show::line(format!("{} {}", o.id, o.outcome)))?;
    }
    if done.removed.len() <= 20 {
        done.removed.iter().try_for_each(|id| show::line(format!("{id} removed")))?;
    }
    let of = |outcome: &str| view.outcomes.iter().filter(|o| o.outcome == outcome).count();
    let mut parts = vec![
        format!("{} created", of("created")),
        format!("{} updated", of("updated")),
        format!("{} unchanged", view.unchanged),
    ];
    if !done.removed.is_empty() {
        parts.push(format!("{} removed", done.removed.len()));
    }
    if view.failed > 0 {
        parts.push(format!("{} failed", view.failed));
    }
    let dry = if done.dry_run { " (dry run: nothing was changed)" } else { "" };
    show::line(format!("{}{dry}", parts.join(", ")))
}
