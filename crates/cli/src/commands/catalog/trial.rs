//! `tenure catalog try`: has a server test a row before the row is saved.

use std::io;

use serde_json::{Value, json};
use tenure_api::views::RowTrialView;
use tenure_document::flow::spec::Span;
use tenure_node::backend::MAX_BODY_BYTES;
use tenure_system::{bounded, encoding};

use crate::commands::{
    client::Client,
    failure::{Failure, warning},
    format::Format,
    show,
};

/// The arguments of `tenure catalog try`.
#[derive(clap::Args)]
pub(in crate::commands) struct RowTrial {
    /// The name of the catalog.
    name: String,
    /// A file with the row as a JSON object, or - for standard input.
    #[arg(value_name = "FILE")]
    row: String,
    /// Stop after this many records of each flow. At most 100.
    #[arg(long, default_value_t = 3, value_name = "N")]
    records: u32,
    /// Stop after this time, even if fewer records have arrived. At most 60s.
    #[arg(long, default_value = "15s", value_name = "DURATION")]
    timeout: Span,
    /// Connect even if the source has `readers: one`. The upstream may then disconnect a running flow.
    #[arg(long)]
    force: bool,
}

impl RowTrial {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let row =
            self.read().map_err(|why| Failure::failed(format!("cannot read the row from {}: {why}", self.row)))?;
        let body = json!({ "row": row, "records": self.records, "timeout": self.timeout, "force": self.force });
        let view: RowTrialView = client.post(&["v1", "catalogs", &self.name, "try"], Some(&body)).await?;
        match client.format {
            Format::Table => view.flows.iter().try_for_each(print)?,
            format => show::json(format, &view)?,
        }
        view.error.map_or(Ok(()), |error| Err(Failure::Failed(error)))
    }

    fn read(&self) -> io::Result<Value> {
        let bytes = match self.row.as_str() {
            "-" => bounded::read(io::stdin(), MAX_BODY_BYTES)?,
            path => bounded::read_file(path, MAX_BODY_BYTES)?,
        };
        Ok(serde_json::from_str(&encoding::text_of(&bytes).unwrap_or_default())?)
    }
}

fn print(report: &Value) -> Result<(), Failure> {
    let (flow, rows) = (report["flow"].as_str().unwrap_or_default(), report["counts"]["rows"].as_u64().unwrap_or(0));
    let warnings = report["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
    warnings.for_each(|text| warning(&format!("{flow}: {text}")));
    show::line(match report["error"].as_str() {
        Some(_) => format!("{flow} does not work"),
        None => format!("{flow} works, and would have stored {}", show::count(rows as usize, "row")),
    })
}
