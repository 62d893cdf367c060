//! `tenure check`: validates flow and catalog documents without a cluster.

use clap::{ArgGroup, Args};
use serde_json::json;
use tenure_system::document_files;

use super::{failure::Failure, files::Files, format::Format, machines, show, wording};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure check feeds.yaml      report every error with its file, line and column
  tenure check feeds/          check every .yaml, .yml, .json, .ndjson and .jsonl file in a directory
  generate | tenure check -    check standard input";

/// The arguments of `tenure check`.
#[derive(Args)]
#[command(group = ArgGroup::new("input").required(true).multiple(true))]
pub(super) struct Check {
    #[command(flatten)]
    files: Files,
}

impl Check {
    pub(super) fn run(&self, format: Format) -> Result<(), Failure> {
        let all = document_files::read(&self.files.all())?;
        if !all.errors.is_empty() {
            return Err(Failure::Documents(all.errors));
        }
        match (all.flows.len() + all.catalogs.len(), format) {
            (0, _) => Err(Failure::no_document(&self.files.all())),
            (n, Format::Json | Format::Ndjson) => show::json(format, &json!({ "documents": n })),
            (n, Format::Table) => {
                show::line(format!("{}, no errors", show::count(n, "document")))?;
                wording::warn(&all.flows);
                machines::warn_of_files(&all.flows);
                Ok(())
            }
        }
    }
}
