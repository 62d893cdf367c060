//! `tenure flow tail`: prints a flow's records as they arrive.

use std::time::Duration;

use clap::Args;
use reqwest::{Method, Response};
use tenure_api::views::TailLine;
use tokio::time::{sleep, timeout};

use super::{
    client::Client,
    failure::{Failure, note},
    format::Format,
    show,
};

/// Delay before reconnecting after the stream was interrupted.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Maximum time without any data from the node. A node sends an empty line every few seconds, so a node that is silent
/// for this long is frozen or cut off.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// The arguments of `tenure flow tail`.
#[derive(Args)]
pub(super) struct Tail {
    /// The ID of the flow.
    id: String,
    /// Exit after this many records, including rejected ones. By default the command runs until Ctrl-C, or until the
    /// flow is suspended, terminated or removed.
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    records: Option<u64>,
    /// Print all records as the upstream sent them, with their unmapped fields. Each is marked as accepted, filtered,
    /// repeated or rejected.
    #[arg(long)]
    raw: bool,
}

impl Tail {
    /// Prints records. Once the first connection has succeeded, reconnects whenever the node becomes unavailable.
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let mut response = self.connect(client).await?;
        let mut printed = 0;
        while !self.print(client, response, &mut printed).await? {
            note("lost the connection to the node; reconnecting; records that arrive meanwhile are not shown");
            response = loop {
                sleep(RECONNECT_DELAY).await;
                match self.connect(client).await {
                    Err(Failure::Unavailable(_)) => (),
                    connected => break connected?,
                }
            };
        }
        Ok(())
    }

    async fn connect(&self, client: &Client) -> Result<Response, Failure> {
        let query = Vec::from_iter(self.raw.then(|| ("raw", "true".to_owned())));
        let request = client.request(Method::POST, &["v1", "flows", &self.id, "tail"], &query);
        match timeout(SILENCE_TIMEOUT, client.send(request)).await {
            Ok(sent) => sent,
            Err(_) => Err(Failure::Unavailable(format!(
                "the node did not respond within {SILENCE_TIMEOUT:?}\n  choose another node with --server"
            ))),
        }
    }

    /// Prints the lines of one response. Returns true if the command is complete, and false if the connection was lost.
    async fn print(&self, client: &Client, mut response: Response, printed: &mut u64) -> Result<bool, Failure> {
        let mut text = Vec::new();
        while let Ok(Ok(Some(chunk))) = timeout(SILENCE_TIMEOUT, response.chunk()).await {
            text.extend_from_slice(&chunk);
            let complete = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            for line in text[..complete].split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                let line: TailLine = client
                    .parse(line)
                    .map_err(|error| Failure::failed(format!("cannot parse a line from the node: {error}")))?;
                print_line(client.format, &line, self.raw)?;
                *printed += u64::from(line.record.is_some() && !matches!(line.kind.as_str(), "header" | "message"));
                if line.kind == "ended" || Some(*printed) == self.records {
                    return Ok(true);
                }
            }
            text.drain(..complete);
        }
        Ok(false)
    }
}

fn print_line(format: Format, line: &TailLine, is_raw: bool) -> Result<(), Failure> {
    if format != Format::Table {
        return show::json(Format::Ndjson, line);
    }
    let Some(record) = &line.record else {
        note(line.detail.as_deref().unwrap_or(&line.kind));
        return Ok(());
    };
    let end = if line.truncated { " [truncated]" } else { "" };
    let mark = match (&line.error, line.kind.as_str()) {
        (Some(error), _) => format!("rejected ({error}): "),
        (None, _) if !is_raw => String::new(),
        (None, "record") => "accepted: ".to_owned(),
        (None, kind) => format!("{kind}: "),
    };
    // Escape line feeds too, so that a record cannot look like several.
    show::line(show::printable(&format!("{mark}{record}{end}")))
}
