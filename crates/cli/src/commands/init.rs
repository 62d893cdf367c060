//! `tenure init`: samples a feed, and prints a flow document for it.

mod columns;
mod delimited;
mod document;
mod key;
mod listing;
mod origin;
mod paging;
mod rehearsal;
mod sample;
mod selection;
mod shape;
mod sniff;
mod values;

use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use tenure_document::{flow::spec::Span, id::FlowId, load::LoadedDocuments};

use self::{delimited::Delimited, document::Polling, origin::Origin, sample::Sample, shape::Shape};
use super::{
    failure::{Failure, note},
    format::Format,
    show,
    trial::record_count,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure init https://api.example.com/v1/orders > orders.yaml
  tenure init wss://feed.example.com/trades --hello '{\"subscribe\": \"BTC-USD\"}'
  tenure init tcp://feed.example.com:9001 --hello 'SUBSCRIBE prices FROM {position|0}'

Credentials in the URL and in headers are not printed. The document reads them from environment variables.";

const UNCERTAIN_SHAPE: &str = "the shape of the messages changed near the end of the sample, so `where` may select the \
    wrong one; check it, or take a longer sample with --records and --timeout";

/// The arguments of `tenure init`.
#[derive(Args)]
pub(super) struct Init {
    /// The feed's URL, starting with tcp://, tls://, ws://, wss://, http:// or https://.
    url: String,
    /// The flow's ID [default: the last part of the URL's path, or `feed`].
    #[arg(long)]
    id: Option<String>,
    /// A message to send after connecting to a TCP or WebSocket feed, such as a subscription. May be repeated. The
    /// message is copied into the document as written, and may contain `{position}`.
    #[arg(long, value_name = "TEXT")]
    hello: Vec<String>,
    /// A request header for an HTTP or WebSocket feed. May be repeated.
    #[arg(long, short = 'H', value_name = "NAME: VALUE")]
    header: Vec<String>,
    /// A PEM file with certificate authorities to trust in addition to the system's.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<String>,
    /// Number of messages to sample. At most 10,000 [default: those of five seconds, but at least 20].
    #[arg(long, value_name = "N", value_parser = record_count())]
    records: Option<u32>,
    /// Stop sampling after this time, even if fewer messages have arrived.
    #[arg(long, default_value = "15s", value_name = "DURATION")]
    timeout: Span,
}

impl Init {
    pub(super) async fn run(&self, format: Format) -> Result<(), Failure> {
        let origin = Origin::of(self).map_err(Failure::Usage)?;
        let id = self.id.clone().unwrap_or_else(|| origin.suggested_id());
        let id = FlowId::new(&id).map_err(|error| Failure::Usage(format!("--id: {error}")))?;

        let spinner = ProgressBar::new_spinner().with_message(format!("sampling the feed for up to {}", self.timeout));
        spinner.enable_steady_tick(Duration::from_millis(100));
        let sample = Sample::take(&origin, self.records.map(|count| count as usize), self.timeout).await;
        spinner.finish_and_clear();
        let sample = sample?;

        let delimited = Delimited::of(&sample.messages);
        let mut shape = Shape::of(&sample, delimited.as_ref()).map_err(sample::failed)?;
        let polling = Polling::of(&sample, &shape, paging::detect(&origin, &sample, &shape).await);
        shape.position.take_if(|_| polling.replaces_position(&origin));
        let text = document::yaml(&id, &origin, &sample, &shape, &polling);
        let mut read = LoadedDocuments::from_text("the generated document", &text);
        let Some(flow) = read.flows.pop() else { return Err(Failure::Documents(read.errors)) };
        let unstored = rehearsal::rehearse(&flow.spec, &sample).map_err(Failure::failed)?;
        match format {
            Format::Table => show::line(text.trim_end())?,
            Format::Json | Format::Ndjson => show::json(format, flow.spec.document())?,
        }
        unstored.into_iter().chain(document::order_advice(&origin, &sample, &shape)).for_each(|text| note(&text));
        polling.notes(&origin, &sample, &shape).iter().for_each(|text| note(text));
        if shape.is_uncertain {
            note(UNCERTAIN_SHAPE);
        }
        if !origin.secrets.is_empty() {
            let variables: Vec<String> = origin.secrets.keys().map(|name| origin::variable(name)).collect();
            note(&format!("the document has no credentials; set {} before you run it", variables.join(" and ")));
        }
        Ok(())
    }
}
