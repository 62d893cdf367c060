//! `tenure catalog`: lists of feeds that the cluster reads by itself.

mod told;

use std::time::{Duration, Instant};

use clap::Subcommand;
use indicatif::ProgressBar;
use reqwest::Method;
use serde::Serialize;
use serde_json::json;
use tenure_core::catalog::CatalogDocument;

use super::{
    client::Client,
    failure::{Failure, error},
    format::Format,
    show,
};
use crate::{
    api::views::{CatalogLine, CatalogOutcomeView, CatalogPage, CatalogView},
    documents::Gathered,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure catalog check customers.yaml    what its rows would do
  tenure apply -f customers.yaml         from now on each row is a flow
  tenure catalog show customers          bad rows, and what waits for you

`tenure schema catalog` prints the schema of the document.";

/// A read takes a minute at most, and another one may be under way before it.
const READ_PATIENCE: Duration = Duration::from_secs(150);
/// Flows are waited for while some are created within this.
const CREATE_PATIENCE: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// What to look at or to do.
#[derive(Subcommand)]
pub(super) enum Catalog {
    /// All catalogs, and how they are doing.
    #[command(visible_alias = "list")]
    Ls,
    /// One catalog: its bad rows, and what waits for a person.
    Show {
        /// Its name.
        name: String,
    },
    /// Have a server read the list and say what it would do; changes nothing.
    Check {
        /// Files, directories, or - for standard input.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<String>,
    },
    /// Read the list now.
    Read {
        /// Its name.
        name: String,
    },
    /// Let held removals happen, or changes go on.
    Approve {
        /// Its name.
        name: String,
        /// Names exactly what `show` has shown.
        digest: String,
    },
    /// Remove a catalog; its flows go on, as nobody's.
    #[command(visible_alias = "remove")]
    Rm {
        /// Its name.
        name: String,
        /// Remove its flows, too.
        #[arg(long)]
        with_flows: bool,
    },
}

/// What became of a catalog that was applied or read.
#[derive(Serialize)]
pub(super) struct Applied {
    #[serde(flatten)]
    outcome: CatalogOutcomeView,
    /// How it was doing after the read; none in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<CatalogLine>,
}

impl Catalog {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let is_table = client.format == Format::Table;
        let say = |outcome: CatalogOutcomeView, words: &str| match is_table {
            true => show::line(format!("{}: {words}", outcome.name)),
            false => show::json(client.format, &outcome),
        };
        match self {
            Catalog::Ls => {
                let page: CatalogPage = client.get(&["v1", "catalogs"], &[]).await?;
                if is_table { told::list(&page.catalogs) } else { show::list(client.format, &page, &page.catalogs) }
            }
            Catalog::Show { name } => {
                let view: CatalogView = client.get(&["v1", "catalogs", name], &[]).await?;
                if is_table { told::one(&view) } else { show::json(client.format, &view) }
            }
            Catalog::Check { files } => check(client, files).await,
            Catalog::Read { name } => {
                let asked: CatalogOutcomeView = client.post(&["v1", "catalogs", name, "read"], None).await?;
                let outcome = CatalogOutcomeView { outcome: "read".to_owned(), ..asked };
                let read = Applied { outcome, status: Some(after_read(client, name).await?) };
                read.tell(client.format)?;
                if read.is_well() { Ok(()) } else { Err(Failure::Said(1)) }
            }
            Catalog::Approve { name, digest } => {
                let body = json!({ "digest": digest });
                say(client.post(&["v1", "catalogs", name, "approve"], Some(&body)).await?, "approved")
            }
            Catalog::Rm { name, with_flows } => {
                let outcome =
                    client.delete(&["v1", "catalogs", name], &[("with_flows", with_flows.to_string())]).await?;
                say(
                    outcome,
                    if *with_flows { "it is being removed with its flows" } else { "removed; its flows go on" },
                )
            }
        }
    }
}

async fn check(client: &Client, files: &[String]) -> Result<(), Failure> {
    let all = Gathered::from_paths(files)?;
    if !all.mistakes.is_empty() {
        return Err(Failure::Documents(all.mistakes));
    }
    if all.catalogs.is_empty() {
        return Err(Failure::failed(format!("there is no document with the key `catalog` in {}", files.join(", "))));
    }
    let mut is_well = true;
    for found in &all.catalogs {
        let checked = apply(client, &found.document, true).await?;
        checked.tell(client.format)?;
        checked.outcome.preview.iter().filter(|_| client.format == Format::Table).try_for_each(told::preview)?;
        is_well &= checked.is_well();
    }
    if is_well { Ok(()) } else { Err(Failure::Said(1)) }
}

/// Applies a catalog, and waits for its read.
pub(super) async fn apply(client: &Client, document: &CatalogDocument, dry_run: bool) -> Result<Applied, Failure> {
    let name = document.catalog.as_str();
    let request = client.request(Method::PUT, &["v1", "catalogs", name], &[("dry_run", dry_run.to_string())]);
    let outcome = client.read(request.json(document)).await?;
    let status = if dry_run { None } else { Some(after_read(client, name).await?) };
    Ok(Applied { outcome, status })
}

/// How the catalog is doing once it is read and its new flows are created.
async fn after_read(client: &Client, name: &str) -> Result<CatalogLine, Failure> {
    let spinner = ProgressBar::new_spinner();
    let (mut end, mut left) = (Instant::now() + READ_PATIENCE, None);
    loop {
        let mut line: CatalogLine = client.get(&["v1", "catalogs", name], &[]).await?;
        if !line.awaits_read && left.replace(line.to_create) != Some(line.to_create) {
            end = Instant::now() + CREATE_PATIENCE;
        }
        if left == Some(0) || Instant::now() > end {
            spinner.finish_and_clear();
            if left.is_none() {
                line.error = Some("no read has ended yet; is there a coordinator?".to_owned());
            }
            return Ok(line);
        }
        spinner.set_message(left.map_or(format!("{name} is read"), |left| format!("{left} flows are to be created")));
        spinner.tick();
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

impl Applied {
    fn error(&self) -> Option<&String> {
        self.status.as_ref().and_then(|it| it.error.as_ref()).or_else(|| self.outcome.preview.as_ref()?.error.as_ref())
    }

    /// True if the read counted.
    pub(super) fn is_well(&self) -> bool {
        self.error().is_none()
    }

    pub(super) fn tell(&self, format: Format) -> Result<(), Failure> {
        if format != Format::Table {
            return show::json(format, self);
        }
        let CatalogOutcomeView { name, outcome, preview, .. } = &self.outcome;
        preview.iter().try_for_each(|it| show::line(format!("{name} would be {outcome}: {}", told::forecast(it))))?;
        self.status.iter().try_for_each(|it| show::line(format!("{name} {outcome}: {}", told::summary(it))))?;
        if let Some(why) = self.error() {
            error(&format!("{name}: the read does not count, and changes no flow: {}", show::printable(why)));
        }
        Ok(())
    }
}
