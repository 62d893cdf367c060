//! Reads the body of an HTTP response as a feed.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use encoding_rs::Encoding;
use serde::de::IgnoredAny;
use tenure_codec::compression::{DecompressError, Decompressor};
use tenure_connector::source::{Chunk, End, Ending, ProblemChange, Source, SourceReport};
use tenure_document::flow::{Reason, reason::Code};
use tenure_net::{http::HttpBody, upstreams::ConnectionAttempt};

use super::{
    pages::{LinkedPage, PageEnd},
    sniff::{is_html_page, is_indented_json, is_line_ending},
    unread_pages::BodyCheck,
};
use crate::{events::Events, saved::KeptLogin};

const HTML_PAGE: &str = "responded with an HTML page (text/html) instead of data; the upstream may be under \
    maintenance, or the URL or the credentials may be wrong";

pub(super) struct ResponseBody {
    pub(super) body: HttpBody,
    /// Present if the body is compressed.
    pub(super) decompressor: Option<Box<Decompressor>>,
    pub(super) framing: Framing,
    /// How to treat the last line if the body ends normally but has no final line break.
    pub(super) end: End,
    pub(super) meaning: BodyEnd,
    /// The effect of this response on the flow's problems, until it has been reported.
    pub(super) problem: Option<ProblemChange>,
    /// Present if the body can show that the flow misses pages.
    pub(super) check: Option<Box<BodyCheck>>,
    /// See [`Ending::has_started_over`].
    pub(super) has_started_over: bool,
    /// The URL as shown in messages, without credentials or query.
    pub(super) place: String,
    pub(super) call: ConnectionAttempt,
    /// The login that the request has used, if the flow keeps it for the next request.
    pub(super) login: Option<Arc<KeptLogin>>,
    pub(super) has_ended: bool,
    pub(super) is_unchanged: bool,
    pub(super) etag: Option<Box<str>>,
    /// The encoding that the codec uses to decode each record. `None` unless the body's encoding is compatible with
    /// ASCII.
    pub(super) charset: Option<&'static Encoding>,
    /// A converter to UTF-8 for an encoding that is not ASCII-compatible, such as UTF-16.
    pub(super) transcoder: Option<Box<encoding_rs::Decoder>>,
    /// True until the first bytes have shown whether the body needs a `transcoder` that its headers did not declare.
    pub(super) checks_byte_order_mark: bool,
}

/// What the normal end of a body means for the flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyEnd {
    /// Only this response has ended, because the source is not finite, or because more pages may follow.
    Response,
    /// The finite feed is complete: the declared length or the last chunk has arrived.
    Feed,
    /// The source is finite, but the body ends when the connection closes. That also happens if the upstream is killed.
    Unproven,
}

/// How the body is split into records.
pub(super) enum Framing {
    Lines,
    Events(Events),
    /// The body is buffered, because it may be a single JSON value that spans several lines. A body larger than
    /// `max_bytes` is split into lines instead, and each line must be a JSON value.
    Message {
        gathered: Vec<u8>,
        max_bytes: usize,
    },
    /// The body is buffered, because it must be committed as a whole with its link to the next page.
    Page {
        gathered: Vec<u8>,
        max_bytes: usize,
        page: Box<LinkedPage>,
    },
    /// The body is not labelled as JSON. Its first lines are buffered until they show whether the body is a single JSON
    /// value or has one value in each line.
    MaybeMessage {
        gathered: Vec<u8>,
        max_bytes: usize,
    },
    /// The body is labelled as HTML. Its start is buffered until it shows whether the body is a page or data.
    MaybeHtml {
        start: Vec<u8>,
        wants_json: bool,
        of_data: Box<Framing>,
    },
}

impl Source for ResponseBody {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        let ResponseBody { decompressor, transcoder, checks_byte_order_mark, framing, place, .. } = self;
        let corrupt = |error: DecompressError| Reason::new(Code::SourceFailed, format!("{place}: {error}"));
        let unusable = |why: String| Reason::new(Code::SourceFailed, format!("{place} {why}"));
        let mut read = |bytes: &[u8]| {
            if !bytes.is_empty()
                && std::mem::take(checks_byte_order_mark)
                && let Some((encoding, _)) = Encoding::for_bom(bytes)
                && !encoding.is_ascii_compatible()
            {
                *transcoder = Some(Box::new(encoding.new_decoder()));
            }
            let text = transcoder.as_mut().map(|decoder| transcoded(decoder, bytes));
            let read = framing.read(text.as_ref().map_or(bytes, String::as_bytes), take);
            Poll::Ready(read.map_err(unusable))
        };
        if let Some(decompressor) = decompressor
            && let Some(bytes) = ready!(decompressor.poll_step(cx)).map_err(corrupt)?
        {
            return read(bytes);
        }
        let detail = match ready!(self.body.poll_next(cx)) {
            Ok(Some(bytes)) => {
                self.call.received_data();
                let Some(decompressor) = decompressor else { return read(&bytes) };
                decompressor.push(&bytes);
                return Poll::Ready(Ok(()));
            }
            Ok(None) => {
                if let Some(decompressor) = decompressor {
                    decompressor.finish().map_err(corrupt)?;
                }
                self.framing.accept_as_data(take).map_err(unusable)?;
                if let Framing::Page { gathered, page, .. } = &mut self.framing {
                    let PageEnd { position, warning } = page.finish(gathered).map_err(unusable)?;
                    position.into_iter().for_each(|(link, end)| take(Chunk { bytes: link.as_bytes(), end }));
                    self.problem = Some((Code::NextPageUnread, warning.map(Box::from)));
                } else if let Some(check) = self.check.take() {
                    self.problem = Some((check.code, check.finish(self.framing.gathered()).map(Box::from)));
                }
                self.login.iter().for_each(|login| login.confirm());
                self.has_ended = self.meaning != BodyEnd::Unproven;
                if let (Framing::Events(events), BodyEnd::Feed) = (&mut self.framing, self.meaning) {
                    // The last event counts even without its blank line.
                    events.read(b"\n\n", take);
                }
                take(match &self.framing {
                    Framing::Message { gathered, .. }
                    | Framing::MaybeMessage { gathered, .. }
                    | Framing::Page { gathered, .. } => Chunk { bytes: gathered, end: End::Record },
                    Framing::Lines | Framing::Events(_) | Framing::MaybeHtml { .. } => {
                        Chunk { bytes: &[], end: self.end }
                    }
                });
                match self.meaning {
                    BodyEnd::Response => {
                        format!("{} ended its response; set `every` if this URL is meant to be polled", self.place)
                    }
                    BodyEnd::Feed => {
                        let detail = format!("{} sent its complete response", self.place);
                        return Poll::Ready(Err(Reason::new(Code::SourceEnded, detail).announced()));
                    }
                    BodyEnd::Unproven => format!(
                        "{} closed the connection, but the response may be incomplete; a finite source requires a \
                         response with Content-Length or chunked encoding",
                        self.place
                    ),
                }
            }
            Err(why) => {
                self.call.was_closed();
                if let Framing::MaybeMessage { gathered, .. } = &self.framing {
                    take(Chunk { bytes: gathered, end: End::Open });
                }
                return Poll::Ready(Err(Reason::new(Code::SourceClosed, format!("{}: {why}", self.place))));
            }
        };
        Poll::Ready(Err(Reason::new(Code::SourceClosed, detail).announced()))
    }

    fn take_report(&mut self) -> SourceReport {
        SourceReport { problem: self.problem.take(), ..SourceReport::default() }
    }

    fn ending(&self) -> Ending {
        let retry = if let Framing::Events(events) = &self.framing { events.retry } else { None };
        Ending {
            is_complete: self.has_ended,
            is_unchanged: self.is_unchanged,
            has_started_over: self.has_started_over,
            retry,
            etag: self.etag.clone().filter(|_| self.has_ended),
        }
    }

    fn charset(&self) -> Option<&'static Encoding> {
        self.charset
    }
}

fn transcoded(decoder: &mut encoding_rs::Decoder, bytes: &[u8]) -> String {
    let mut text = String::with_capacity(decoder.max_utf8_buffer_length(bytes.len()).unwrap_or_default());
    let _has_room = decoder.decode_to_string(bytes, &mut text, false);
    text
}

impl Framing {
    /// Returns the body if it is read as one message.
    fn gathered(&self) -> &[u8] {
        match self {
            Framing::Message { gathered, .. } | Framing::MaybeMessage { gathered, .. } => gathered,
            Framing::Lines | Framing::Events(_) | Framing::Page { .. } | Framing::MaybeHtml { .. } => &[],
        }
    }

    fn read(&mut self, bytes: &[u8], take: &mut dyn FnMut(Chunk<'_>)) -> Result<(), String> {
        match self {
            Framing::Lines => take(Chunk { bytes, end: End::Open }),
            Framing::Events(events) => events.read(bytes, take),
            Framing::Message { gathered, max_bytes } => {
                gathered.extend(bytes);
                if gathered.len() > *max_bytes {
                    let first = memchr::memchr(b'\n', &gathered[..*max_bytes]).map(|end| &gathered[..end]);
                    if first.is_none_or(|line| serde_json::from_slice::<IgnoredAny>(line).is_err()) {
                        return Err(format!(
                            "responded with a message of more than {max_bytes} bytes; raise the codec's max_line"
                        ));
                    }
                    take(Chunk { bytes: gathered, end: End::Open });
                    *self = Framing::Lines;
                }
            }
            Framing::Page { gathered, max_bytes, .. } => {
                gathered.extend(bytes);
                if gathered.len() > *max_bytes {
                    return Err(format!(
                        "responded with a page of more than {max_bytes} bytes; raise the codec's max_line"
                    ));
                }
            }
            Framing::MaybeMessage { gathered, max_bytes } => {
                // A stream may send blank lines as heartbeats before its first record.
                let bytes = if gathered.is_empty() { bytes.trim_ascii_start() } else { bytes };
                gathered.extend(bytes);
                let is_message = if bytes.iter().any(is_line_ending) { is_indented_json(gathered) } else { None };
                if is_message == Some(true) {
                    *self = Framing::Message { gathered: std::mem::take(gathered), max_bytes: *max_bytes };
                } else if is_message == Some(false) || gathered.len() > *max_bytes {
                    take(Chunk { bytes: gathered, end: End::Open });
                    *self = Framing::Lines;
                }
            }
            Framing::MaybeHtml { start, wants_json, .. } => {
                start.extend(bytes);
                match is_html_page(start, *wants_json) {
                    Some(true) => return Err(HTML_PAGE.to_owned()),
                    Some(false) => return self.accept_as_data(take),
                    None => (),
                }
            }
        }
        Ok(())
    }

    /// Reads the buffered start of a body that is labelled as HTML, but is not a page.
    fn accept_as_data(&mut self, take: &mut dyn FnMut(Chunk<'_>)) -> Result<(), String> {
        let Framing::MaybeHtml { start, of_data, .. } = self else { return Ok(()) };
        let (start, framing) = (std::mem::take(start), std::mem::replace(&mut **of_data, Framing::Lines));
        *self = framing;
        self.read(&start, take)
    }
}
