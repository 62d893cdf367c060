//! `tenure cluster export`, `import` and `acknowledge`.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::Method;
use serde_json::{error::Category, json};
use tenure_api::views::{AcknowledgedView, ExportHeader, ExportView, ImportCounts, ImportRequest, ImportView};
use tenure_document::text::printable_json;
use tenure_identity::secret::SecretSource;

use super::{
    client::Client,
    failure::{Failure, note},
    format::Format,
    show,
};

/// The arguments of `tenure cluster export`.
#[derive(Args)]
pub(super) struct Export {
    /// Write the export to this file, with permissions for its owner only [default: standard output].
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// The arguments of `tenure cluster import`.
#[derive(Args)]
pub(super) struct Import {
    /// A file from `tenure cluster export`, or - for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// A file that contains the exporting cluster's TENURE_SECRET. Required if this cluster has a different secret.
    #[arg(long, value_name = "FILE")]
    old_secret_file: Option<PathBuf>,
}

impl Export {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let response = client.send(client.request(Method::POST, &["v1", "cluster", "export"], &[])).await?;
        let bytes = response.bytes().await.map_err(|error| {
            Failure::Unavailable(format!("the export was interrupted, and nothing was written: {error}; try again"))
        })?;
        let export = parse(&bytes).map_err(|why| Failure::failed(format!("cannot read the server's export: {why}")))?;
        let keys_in_clear = export.sealing.as_ref().is_some_and(|keys| keys.clear.is_some());
        if keys_in_clear {
            note(
                "this cluster has no TENURE_SECRET, so the encryption keys in the export are unprotected: \
                 anyone who can read the export can read the flows' secrets",
            );
        }
        let rotates = |record: serde_json::Value| record["refresh_tokens"].is_array() && record["desired"] == "run";
        let rotating = export.flows.iter().filter(|flow| serde_json::from_str(flow.record.get()).is_ok_and(rotates));
        if let count @ 1.. = rotating.count() {
            note(&format!(
                "the export has the refresh tokens of {}, which become invalid at the next refresh; to move a \
                 flow to another cluster, suspend it before the export",
                show::count(count, "running flow")
            ));
        }
        let Some(file) = self.file.as_deref().filter(|file| *file != Path::new("-")) else {
            let mut out = io::stdout().lock();
            // Treat a closed pipe as an error here, although other commands ignore it, because a partly written export
            // is not a usable backup.
            let written =
                writeln!(out, "{}", printable_json(&String::from_utf8_lossy(&bytes))).and_then(|()| out.flush());
            return written.map_err(|error| Failure::failed(format!("cannot write the export: {error}")));
        };
        write_atomically(file, &bytes)
            .map_err(|error| Failure::failed(format!("cannot write {}: {error}", file.display())))?;
        let (flows, catalogs, file) = (export.flows.len(), export.catalogs.len(), file.display().to_string());
        if client.format != Format::Table {
            let summary = json!({
                "file": file, "flows": flows, "catalogs": catalogs, "revision": export.revision, "keys_in_clear": keys_in_clear,
            });
            return show::json(client.format, &summary);
        }
        show::line(format!(
            "exported {} and {} to {file}",
            show::count(flows, "flow"),
            show::count(catalogs, "catalog")
        ))
    }
}

impl Import {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let old_keys = self.old_keys()?;
        let export =
            self.read().map_err(|why| Failure::failed(format!("cannot import {}: {why}", self.file.display())))?;
        let records = export.records();
        let request = |export| ImportRequest { export, old_keys: old_keys.clone(), check_only: true };
        let mut requests: Vec<ImportRequest> = export.into_parts().into_iter().map(request).collect();
        // The export is sent in several requests. Validate all of them before writing any, so that a rejected file
        // changes nothing.
        send(client, &requests, progress(records, "checked")).await?;
        requests.iter_mut().for_each(|request| request.check_only = false);
        let imported = send(client, &requests, progress(records, "imported")).await.inspect_err(|_| {
            note("the import is incomplete, and its catalogs are paused; run the same command again to finish it");
        })?;
        report(client.format, &imported)?;
        match imported.conflicts.len() {
            0 => Ok(()),
            count => Err(Failure::Conflict(format!(
                "skipped {} that this cluster already has with different contents; to replace a record, \
                 remove it and import again",
                show::count(count, "record")
            ))),
        }
    }

    fn read(&self) -> Result<ExportView, String> {
        let mut bytes = Vec::new();
        let read = if self.file == Path::new("-") {
            io::stdin().read_to_end(&mut bytes)
        } else {
            File::open(&self.file).and_then(|mut file| file.read_to_end(&mut bytes))
        };
        read.map_err(|error| error.to_string())?;
        parse(&bytes)
    }

    /// Derives the exporting cluster's encryption keys from the secret in `--old-secret-file`. The import sends these
    /// keys instead of the secret, because the secret also grants access to the exporting cluster.
    fn old_keys(&self) -> Result<Vec<String>, Failure> {
        let Some(file) = &self.old_secret_file else { return Ok(Vec::new()) };
        let secrets = SecretSource::File(file.clone()).read();
        let secrets = secrets.map_err(|why| Failure::Usage(format!("--old-secret-file {why}")))?;
        Ok(secrets.sealing_keys().iter().map(hex::encode).collect())
    }
}

pub(super) async fn acknowledge(client: &Client) -> Result<(), Failure> {
    let view: AcknowledgedView = client.delete(&["v1", "cluster", "loss"], &[]).await?;
    if client.format != Format::Table {
        return show::json(client.format, &view);
    }
    show::line(if view.acknowledged { "the data loss is acknowledged" } else { "there is no data loss to acknowledge" })
}

fn parse(bytes: &[u8]) -> Result<ExportView, String> {
    if bytes.trim_ascii().is_empty() {
        return Err("the file is empty".to_owned());
    }
    let header: ExportHeader = serde_json::from_slice(bytes).map_err(|error| match error.classify() {
        Category::Eof => format!("the file is truncated after {} bytes; copy or export it again", bytes.len()),
        Category::Io | Category::Syntax | Category::Data => format!(
            "the file is not from `tenure cluster export` ({error}); use `tenure apply` for flow and catalog \
             documents"
        ),
    })?;
    header.check().map_err(|error| error.to_string())?;
    serde_json::from_slice(bytes).map_err(|error| format!("the file is damaged: {error}"))
}

/// Replaces the file in one step, so that a failure leaves the previous backup intact.
fn write_atomically(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    if fs::metadata(&file).is_ok_and(|it| !it.is_file()) {
        return Err(io::Error::other("it is not a regular file; omit --file to write to standard output"));
    }
    let directory = file.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Temporary files are created with mode 0600.
    let mut new = tempfile::Builder::new().prefix(".tenure-export-").tempfile_in(directory)?;
    new.write_all(bytes)?;
    new.as_file().sync_all()?;
    new.persist(&file)?;
    File::open(directory)?.sync_all()
}

/// A progress bar on standard error, if that is a terminal.
fn progress(records: usize, verb: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} records {msg}, {eta} left");
    ProgressBar::new(records as u64)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_message(verb)
}

async fn send(client: &Client, requests: &[ImportRequest], bar: ProgressBar) -> Result<ImportView, Failure> {
    let mut total = ImportView::default();
    for request in requests {
        let call = client.request(Method::POST, &["v1", "cluster", "import"], &[]).json(request);
        total.add(client.read(call).await.inspect_err(|_| bar.abandon())?);
        bar.inc(request.export.records() as u64);
    }
    bar.finish_and_clear();
    Ok(total)
}

fn report(format: Format, imported: &ImportView) -> Result<(), Failure> {
    if format != Format::Table {
        return show::json(format, imported);
    }
    for it in &imported.conflicts {
        show::line(format!("skipped the {} {}: its {} differs", it.kind, it.name, it.difference))?;
    }
    let counts = |it: ImportCounts| format!("{} created, {} unchanged", it.created, it.unchanged);
    let mut facts = vec![("catalogs", counts(imported.catalogs)), ("flows", counts(imported.flows))];
    if imported.control_planes != ImportCounts::default() {
        facts.push(("control planes", counts(imported.control_planes)));
    }
    show::facts(&facts)
}
