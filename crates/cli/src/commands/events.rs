//! `tenure events`: prints cluster events as they happen, or those of a recent period.

use std::time::Duration;

use clap::Args;
use futures_util::StreamExt;
use reqwest::{Method, header::ACCEPT};
use tenure_api::views::{EVENTS_AFTER_HEADER, EventView};
use tenure_document::flow::spec::Span;
use tenure_node::calendar::utc;

use super::{
    client::Client,
    failure::{Failure, error},
    format::Format,
    show,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure events                                   print new events until Ctrl-C
  tenure events --since 12h                       print the events of the last 12 hours, and exit
  tenure events --flow acme.trades                print only the events of one flow
  tenure events --label customer=acme             print only the events of the flows with a label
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
    /// Show only the events of the flows with this label. If repeated, a flow must have all of the labels. Write a
    /// comma in a value as `\,`.
    #[arg(long = "label", short = 'l', value_name = "K=V")]
    labels: Vec<String>,
    /// Print the events of this recent period, such as 30m or 12h, and exit. If the server has already discarded some
    /// of these events, the first line of the output says so.
    #[arg(long, value_name = "DURATION", conflicts_with = "after", value_parser = Span::period)]
    since: Option<Span>,
    /// With --since, continue to print new events instead of exiting.
    #[arg(long, short = 'f')]
    follow: bool,
    /// Start with the events after this event ID, if the server still has them. `--output json` shows the IDs.
    #[arg(long, value_name = "ID")]
    after: Option<String>,
}

impl Events {
    /// Prints the requested past events, and new events until standard output is closed.
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let mut query = Vec::new();
        query.extend(self.flow.clone().map(|flow| ("flow", flow)));
        query.extend(self.node.clone().map(|node| ("node", node)));
        query.extend((!self.labels.is_empty()).then(|| ("label", self.labels.join(","))));
        query.extend(self.since.map(|since| ("since", since.to_string())));
        match self.since {
            Some(since) if !self.follow => print_past(client, query, since).await,
            _ => {
                let lost = |why: &str| error(&format!("{why}; reconnecting"));
                follow(client, &query, self.after.clone(), lost, |event| show(client.format, &event)).await
            }
        }
    }
}

async fn print_past(client: &Client, mut query: Vec<(&str, String)>, since: Span) -> Result<(), Failure> {
    query.push(("follow", "false".to_owned()));
    let mut is_empty = true;
    let mut print = |event: EventView| {
        is_empty = false;
        show(client.format, &event)
    };
    listen(client, &query, &mut None, &mut false, &mut print).await?;
    if is_empty && client.format == Format::Table {
        return show::line(format!("no events in the last {since}"));
    }
    Ok(())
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
    let response = client.send(request).await?;
    if after.is_none() {
        *after = response.headers().get(EVENTS_AFTER_HEADER).and_then(|id| id.to_str().ok()).map(str::to_owned);
    }
    let mut stream = response.bytes_stream();
    *has_connected = true;
    let mut text = Vec::new();
    while let Some(part) = stream.next().await {
        let part = part.map_err(|_| Failure::Unavailable("the event stream was interrupted".to_owned()))?;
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
    let time = utc(event.at);
    let revision = event.revision.map_or_else(String::new, |r| format!("r{r}"));
    let detail = show::with_flag(&event.detail, event.condition.as_deref().unwrap_or_default());
    let labels = if event.labels.is_empty() { String::new() } else { format!(" ({})", show::labels(&event.labels)) };
    let about = event.flow.as_deref().or(event.node.as_deref()).unwrap_or("-");
    show::line(format!("{time:<20}  {revision:<10} {:<20} {about:<28} {detail}{labels}", event.kind))
}
