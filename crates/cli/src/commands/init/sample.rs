//! Reads the first messages of a feed through the real source.

use std::{future::poll_fn, sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tenure_core::flow::{
    Reason,
    spec::{DEFAULT_MAX_MESSAGE_BYTES, Span},
};
use tenure_net::{
    transcript,
    transcript::{TranscriptListener, Transmission},
};
use tenure_pipeline::source::{Chunk, End, Opener as _, Source};
use tenure_sources::{exec::ExecList, opener::Sources};
use tokio::time::{Instant, timeout_at};

use super::origin::{Origin, Protocol};
use crate::commands::{
    failure::Failure,
    masking::{Masks, shortened},
};

/// Maximum number of bytes that are sampled. A flow accepts no larger message either.
const MAX_SAMPLE_BYTES: usize = DEFAULT_MAX_MESSAGE_BYTES as usize;
/// Upper limit for `--timeout`, which keeps the deadline within the range of the clock.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

pub(super) struct Sample {
    /// The lines or messages, of which there is at least one.
    pub(super) messages: Vec<String>,
    /// Whether the feed is a stream of server-sent events.
    pub(super) is_event_stream: bool,
    /// Whether the feed is an HTTP response that ends, and so has to be polled.
    pub(super) is_polled: bool,
    pub(super) masks: Masks,
}

/// The data that has been received.
#[derive(Default)]
struct Received {
    /// Complete WebSocket messages.
    messages: Vec<String>,
    /// The data of any other source.
    stream: Vec<u8>,
    bytes: usize,
    /// The number of lines and messages.
    count: usize,
}

impl Sample {
    /// Reads until `wanted` messages have arrived, the feed ends or the time is up.
    pub(super) async fn take(origin: &Origin, wanted: usize, timeout: Span) -> Result<Sample, Failure> {
        let deadline = Instant::now() + timeout.0.min(MAX_TIMEOUT);
        let failed = |why: &str| Failure::failed(format!("cannot sample the feed: {why}"));
        let opening = async {
            // Only the response shows whether a URL is an event stream, so the request may have to be repeated.
            match open(origin, false).await? {
                (Err(_), head, _) if head.content_type() == "text/event-stream" => open(origin, true).await,
                opened => Ok(opened),
            }
        };
        let opened = timeout_at(deadline, opening).await;
        let (source, head, masks) = opened.map_err(|_| failed(&format!("no response within {timeout}")))??;
        let mut source = source.map_err(|reason| failed(&reason.detail))?;

        let is_json_body = head.content_type().ends_with("json");
        let (mut received, mut end) = (Received::default(), None);
        while end.is_none() && !received.is_enough(wanted, is_json_body) {
            let mut add = |chunk: Chunk<'_>| received.add(chunk, origin.protocol);
            match timeout_at(deadline, poll_fn(|cx| source.poll_next(cx, &mut add))).await {
                Ok(Ok(())) if Instant::now() < deadline => (),
                Ok(Ok(())) | Err(_) => end = Some(format!("the timeout of {timeout} expired")),
                Ok(Err(reason)) => end = Some(reason.detail),
            }
        }
        let is_complete = source.ending().is_complete;
        poll_fn(|cx| source.poll_close(cx)).await;

        if received.bytes > MAX_SAMPLE_BYTES && !received.is_line_based(is_json_body) {
            return Err(failed("a message is larger than 16 MiB; request a smaller page"));
        }
        let is_event_stream = head.content_type() == "text/event-stream";
        let is_polled = origin.protocol == Protocol::Http
            && !is_event_stream
            && (is_complete || head.header("content-length").is_some());
        let messages = received.messages(wanted, is_complete, is_json_body);
        if messages.is_empty() {
            let end = end.filter(|_| !is_complete).unwrap_or_else(|| "the response ended".to_owned());
            let start = shortened(&masks.text(&String::from_utf8_lossy(&received.stream)), 200);
            return Err(failed(&match (received.bytes, origin.protocol) {
                (0, Protocol::Http) => format!("no data arrived, and then {end}"),
                (0, _) => format!(
                    "no data arrived, and then {end}; if the upstream expects a subscription, send it with --hello"
                ),
                (bytes, _) => format!("{bytes} bytes arrived, but no complete line ({start:?}), and then {end}"),
            }));
        }
        Ok(Sample { messages, is_event_stream, is_polled, masks })
    }
}

/// The status line and headers of the last response, in lower case. Empty for TCP.
struct Head(String);

impl Head {
    fn header(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    fn content_type(&self) -> &str {
        self.header("content-type").and_then(|value| value.split(';').next()).unwrap_or_default().trim()
    }
}

type Opened = (Result<Box<dyn Source>, Reason>, Head, Masks);

async fn open(origin: &Origin, is_event_stream: bool) -> Result<Opened, Failure> {
    let spec = Arc::new(origin.sampling_flow(is_event_stream).map_err(Failure::Usage)?);
    let masks = Masks::of(&spec).await.map_err(|reason| Failure::failed(reason.detail))?;
    let head = Arc::new(Mutex::new(String::new()));
    let latest = Arc::clone(&head);
    let listener: TranscriptListener = Arc::new(move |transmission| {
        if let Transmission::Response(text) = transmission {
            *latest.lock() = text.to_ascii_lowercase();
        }
    });
    let source = transcript::listen(listener, Sources::new(ExecList::default()).open(&spec, None)).await;
    let head = Head(head.lock().clone());
    Ok((source, head, masks))
}

impl Received {
    fn add(&mut self, Chunk { bytes, end }: Chunk<'_>, protocol: Protocol) {
        self.bytes += bytes.len();
        if protocol != Protocol::WebSocket {
            self.count += bytes.iter().filter(|byte| **byte == b'\n').count();
            self.stream.extend(bytes);
        } else if end == End::Record {
            self.count += 1;
            self.messages.push(String::from_utf8_lossy(bytes).into_owned());
        }
    }

    /// Whether lines or messages have arrived. The lines of a JSON document that is indented do not count.
    fn is_line_based(&self, is_json_body: bool) -> bool {
        let first_line = self.stream.trim_ascii_start().split(|byte| *byte == b'\n').next().unwrap_or_default();
        self.count > 0 && (!is_json_body || is_json(first_line))
    }

    fn is_enough(&self, wanted: usize, is_json_body: bool) -> bool {
        self.bytes > MAX_SAMPLE_BYTES || self.count >= wanted && self.is_line_based(is_json_body)
    }

    /// Returns up to `wanted` messages, split as the `ndjson` codec splits them.
    fn messages(&self, wanted: usize, is_complete: bool, is_json_body: bool) -> Vec<String> {
        let stream = String::from_utf8_lossy(&self.stream);
        let stream = stream.trim_start_matches('\u{feff}');
        let (lines, rest) = stream.rsplit_once('\n').unwrap_or(("", stream));
        let mut all: Vec<&str> = Vec::new();
        if is_complete && is_json_body && is_json(stream.as_bytes()) {
            all.push(stream);
        } else {
            all.extend(lines.lines().chain(is_complete.then_some(rest)));
        }
        for message in &self.messages {
            if is_json(message.as_bytes()) { all.push(message) } else { all.extend(message.lines()) }
        }
        all.into_iter().map(str::trim).filter(|text| !text.is_empty()).take(wanted).map(str::to_owned).collect()
    }
}

fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
}
