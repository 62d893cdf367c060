//! Reads the first messages of a feed through the real source.

use std::{future::poll_fn, sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tenure_codec::conversion::Converter;
use tenure_connector::source::{Chunk, End, Opener as _, Source, SourceCharset};
use tenure_document::flow::{
    Reason,
    spec::{Compression, DEFAULT_MAX_MESSAGE_BYTES, Span},
};
use tenure_net::{
    transcript,
    transcript::{TranscriptListener, Transmission},
};
use tenure_sources::{exec::ExecList, opener::Sources};
use tokio::time::{Instant, timeout_at};

use super::{
    origin::{Origin, Protocol},
    selection::is_control,
    sniff,
};
use crate::commands::{
    failure::Failure,
    masking::{Masks, shortened},
    trial::MAX_RECORDS,
};

/// Maximum number of bytes that are sampled. A flow accepts no larger message either.
const MAX_SAMPLE_BYTES: usize = DEFAULT_MAX_MESSAGE_BYTES as usize;
/// Upper limit for `--timeout`, which keeps the deadline within the range of the clock.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long sampling continues after the first record, unless `--records` is given.
const SAMPLING_PERIOD: Duration = Duration::from_secs(5);
/// The number of records for which sampling continues beyond that period.
const MIN_SAMPLED_RECORDS: usize = 20;

#[derive(Default)]
pub(super) struct Sample {
    /// The lines or messages, of which there is at least one.
    pub(super) messages: Vec<String>,
    /// Whether the feed is a stream of server-sent events.
    pub(super) is_event_stream: bool,
    /// Whether the feed is an HTTP response that ends, and so has to be polled.
    pub(super) is_polled: bool,
    /// The compression that the response's headers do not declare.
    pub(super) compression: Option<Compression>,
    /// The encoding of a feed that is not in UTF-8, and does not declare its encoding.
    pub(super) charset: Option<&'static SourceCharset>,
    pub(super) masks: Masks,
    /// The status line and the headers of the response, in lower case.
    pub(super) head: String,
    /// Present if the feed is XML. It has converted `originals` to `messages`.
    pub(super) converter: Option<Arc<dyn Converter>>,
    pub(super) originals: Vec<Vec<u8>>,
    pub(super) is_xml: bool,
}

/// The data that has been received.
#[derive(Default)]
struct Received {
    /// Complete WebSocket messages.
    messages: Vec<Vec<u8>>,
    /// The data of any other source.
    stream: Vec<u8>,
    bytes: usize,
    /// The number of lines and messages.
    count: usize,
    /// The number of those that are not heartbeats or confirmations, and when the first of them arrived.
    records: usize,
    first_record: Option<Instant>,
    /// The offset in `stream` of the line that is not complete yet.
    line_start: usize,
    /// The format in which the data seems to be compressed.
    compression: Option<Compression>,
}

impl Sample {
    /// Reads until the sample is large enough, the feed ends or the time is up. `wanted` is the value of `--records`.
    pub(super) async fn take(origin: &Origin, wanted: Option<usize>, timeout: Span) -> Result<Sample, Failure> {
        let deadline = Instant::now() + timeout.0.min(MAX_TIMEOUT);
        let mut sample = Sample::default();
        // Only the feed's data shows which settings its source needs, so the source may have to be opened again.
        while !sample.read(origin, wanted, timeout, deadline).await? {}
        Ok(sample)
    }

    /// Samples one connection. Returns false if it has only changed a setting of the source.
    async fn read(
        &mut self,
        origin: &Origin,
        wanted: Option<usize>,
        timeout: Span,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let opened = timeout_at(deadline, open(origin, self)).await;
        let (source, head, masks) = opened.map_err(|_| failed(&format!("no response within {timeout}")))??;
        if head.content_type() == "text/event-stream" && !std::mem::replace(&mut self.is_event_stream, true) {
            return Ok(false);
        }
        let mut source = source.map_err(|reason| failed(&reason.detail))?;

        let is_json_body = self.is_xml || ["json", "xml"].iter().any(|it| head.content_type().ends_with(it));
        let limit = wanted.unwrap_or(MAX_RECORDS as usize);
        let (mut received, mut end) = (Received::default(), None);
        while end.is_none() && !received.is_enough(limit, is_json_body) {
            let is_timed = wanted.is_none() && received.records >= MIN_SAMPLED_RECORDS;
            let first = received.first_record.filter(|_| is_timed && received.is_line_based(is_json_body));
            let deadline = first.map_or(deadline, |first| deadline.min(first + SAMPLING_PERIOD));
            let mut add = |chunk: Chunk<'_>| received.add(chunk, origin.protocol);
            match timeout_at(deadline, poll_fn(|cx| source.poll_next(cx, &mut add))).await {
                Ok(Ok(())) if Instant::now() < deadline => (),
                Ok(Ok(())) | Err(_) => end = Some(format!("the timeout of {timeout} expired")),
                Ok(Err(reason)) => end = Some(reason.detail),
            }
            if self.compression.is_none() && received.compression.is_some() {
                self.compression = received.compression;
                poll_fn(|cx| source.poll_close(cx)).await;
                return Ok(false);
            }
        }
        let is_complete = source.ending().is_complete;
        poll_fn(|cx| source.poll_close(cx)).await;

        let has_documents =
            origin.protocol == Protocol::WebSocket || origin.protocol == Protocol::Http && !self.is_event_stream;
        if has_documents
            && sniff::is_xml(&received.stream, &received.messages)
            && !std::mem::replace(&mut self.is_xml, true)
        {
            return Ok(false);
        }
        let declared = source.charset();
        self.charset =
            if self.is_xml { None } else { sniff::charset(&received.stream, &received.messages).map_err(failed)? };
        let charset = self.charset.map(|guess| declared.unwrap_or(guess));
        self.charset.take_if(|_| declared.is_some());
        if received.bytes > MAX_SAMPLE_BYTES && !received.is_line_based(is_json_body) {
            return Err(failed("a message is larger than 16 MiB; request a smaller page"));
        }
        self.is_polled = origin.protocol == Protocol::Http
            && !self.is_event_stream
            && (is_complete || head.header("content-length").is_some());
        (self.converter, self.head) = (source.converter(), head.0);
        self.messages = match &self.converter {
            Some(converter) => {
                let all = received.messages.iter().chain([&received.stream]);
                self.originals = all.filter(|bytes| !bytes.is_empty()).take(limit).cloned().collect();
                let converted = self.originals.iter().map(|bytes| converter.convert(bytes, declared));
                converted.collect::<Result<_, _>>().map_err(|why| failed(&masks.text(&why.0)))?
            }
            None => received.messages(limit, is_complete, charset),
        };
        if self.messages.is_empty() {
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
        self.masks = masks;
        Ok(true)
    }
}

pub(super) fn failed(why: &str) -> Failure {
    Failure::failed(format!("cannot sample the feed: {why}"))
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

async fn open(origin: &Origin, sample: &Sample) -> Result<Opened, Failure> {
    let spec = Arc::new(
        origin.sampling_flow(sample.is_event_stream, sample.compression, sample.is_xml).map_err(Failure::Usage)?,
    );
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
            let old = self.stream.len();
            self.stream.extend(bytes);
            self.compression = sniff::stream_compression(&self.stream);
            for (at, _) in bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n') {
                let start = std::mem::replace(&mut self.line_start, old + at + 1);
                self.note(is_control(&self.stream[start..old + at]));
            }
        } else if end == End::Record {
            self.compression = self.compression.or_else(|| sniff::message_compression(bytes));
            self.note(is_control(bytes));
            self.messages.push(bytes.to_vec());
        }
    }

    fn note(&mut self, is_control: bool) {
        self.count += 1;
        if !is_control {
            self.records += 1;
            self.first_record.get_or_insert_with(Instant::now);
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
    fn messages(&self, wanted: usize, is_complete: bool, charset: Option<&'static SourceCharset>) -> Vec<String> {
        let text = |bytes: &[u8]| match charset {
            Some(charset) => charset.decode_without_bom_handling(bytes).0.into_owned(),
            None => String::from_utf8_lossy(bytes).into_owned(),
        };
        let (stream, messages) = (text(&self.stream), Vec::from_iter(self.messages.iter().map(|it| text(it))));
        let stream = stream.trim_start_matches('\u{feff}');
        let (lines, rest) = stream.rsplit_once('\n').unwrap_or(("", stream));
        let mut all: Vec<&str> = Vec::new();
        if is_complete && is_json(stream.as_bytes()) {
            all.push(stream);
        } else {
            all.extend(lines.lines().chain(is_complete.then_some(rest)));
        }
        for message in &messages {
            if is_json(message.as_bytes()) { all.push(message) } else { all.extend(message.lines()) }
        }
        // A tab is kept, because it may precede or follow an empty field.
        let all = all.into_iter().map(|text| text.trim_matches([' ', '\r', '\n']));
        all.filter(|text| !text.trim().is_empty()).take(wanted).map(str::to_owned).collect()
    }
}

fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
}
