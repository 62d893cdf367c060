//! `tenure events`: prints cluster events as they happen.

use std::time::Duration;

use clap::Args;
use futures_util::StreamExt;
use reqwest::{Method, header::ACCEPT};

use super::{
    client::Client,
    failure::{Failure, error},
    format::Format,
    show,
};
use crate::api::views::EventView;

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure events                                   print new events until Ctrl-C
  tenure events --flow acme.trades                print only the events of one flow
  tenure events --output ndjson | jq .detail      print one JSON object per event, for scripts";

/// Delay before reconnecting after the event stream was interrupted.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The arguments of `tenure events`.
#[derive(Args)]
pub(super) struct Events {
    /// Show only the events of this flow.
    #[arg(long)]
    flow: Option<String>,
    /// Show only the events of this node.
    #[arg(long)]
    node: Option<String>,
    /// Start with the events after this event ID, if the server still has them. To see all past events that the server
    /// n1 has kept, use n1:0.
    #[arg(long, value_name = "ID")]
    after: Option<String>,
}

impl Events {
    /// Prints events until standard output is closed.
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let mut query = Vec::new();
        query.extend(self.flow.clone().map(|flow| ("flow", flow)));
        query.extend(self.node.clone().map(|node| ("node", node)));
        let lost = |why: &str| error(&format!("{why}; reconnecting"));
        follow(client, &query, self.after.clone(), lost, |event| show(client.format, &event)).await
    }
}

/// Streams events to `on_event` indefinitely. Once the first connection has succeeded, this function reconnects
/// whenever the server becomes unavailable. It passes each such error to `lost`.
pub(super) async fn follow(
    client: &Client,
    query: &[(&str, String)],
    mut after: Option<String>,
    lost: impl Fn(&str),
    mut on_event: impl FnMut(EventView) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut has_connected = false;
    loop {
        match listen(client, query, &mut after, &mut has_connected, &mut on_event).await {
            Ok(()) => (),
            Err(Failure::Unavailable(why)) if has_connected => lost(&why),
            Err(other) => return Err(other),
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn listen(
    client: &Client,
    query: &[(&str, String)],
    after: &mut Option<String>,
    has_connected: &mut bool,
    on_event: &mut impl FnMut(EventView) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let query: Vec<(&str, String)> = query.iter().cloned().chain(after.clone().map(|after| ("after", after))).collect();
    let request = client.request(Method::GET, &["v1", "events"], &query).header(ACCEPT, "text/event-stream");
    let mut stream = client.send(request).await?.bytes_stream();
    *has_connected = true;
    let mut text = Vec::new();
    while let Some(part) = stream.next().await {
        let Ok(part) = part else { return Ok(()) };
        text.extend_from_slice(&part);
        while let Some(end) = text.iter().position(|b| *b == b'\n') {
            let line: Vec<u8> = text.drain(..=end).collect();
            if let Some(event) = event(client, &line) {
                *after = Some(event.id.clone());
                on_event(event)?;
            }
        }
    }
    Ok(())
}

/// Parses one line of the server-sent event stream. Only `data:` lines matter, because each contains a complete event,
/// including its ID and kind.
fn event(client: &Client, line: &[u8]) -> Option<EventView> {
    client.parse(line.strip_prefix(b"data:")?).ok()
}

fn show(format: Format, event: &EventView) -> Result<(), Failure> {
    if format != Format::Table {
        return show::json(Format::Ndjson, event);
    }
    let at = event.revision.map_or_else(String::new, |r| format!("r{r}"));
    let detail = show::with_flag(&event.detail, event.condition.as_deref().unwrap_or_default());
    let about = event.flow.as_deref().or(event.node.as_deref()).unwrap_or("-");
    show::line(format!("{at:<10} {:<20} {about:<28} {detail}", event.kind))
}
