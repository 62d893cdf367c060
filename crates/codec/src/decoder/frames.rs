//! The second step of decoding, which turns frames into rows and rejected records.

use std::sync::Arc;

use encoding_rs::Encoding;
use tenure_document::flow::spec::Spec;
use tenure_flow_rules::{gap::ResumeEvidence, symptom::Symptom};

use super::{
    Arrival, Decoded, Frame, FrameDefect, MAX_POSITION_BYTES, Mark, PositionKind, Repeats, charset, ndjson, opening,
    records::Records, replay, sample,
};
use crate::{
    prefetch::prefetch,
    record::{Batch, Position, Rejected, RejectionStage},
};

/// Extracts the sink's column values from the frames of one flow.
#[derive(Debug)]
pub struct FrameDecoder {
    /// Whether the size limit for a message is the same as that for a record.
    is_one_record_a_message: bool,
    /// Whether each message is a complete request or response body.
    has_bodies: bool,
    /// The text encoding that the source declared, if any. It is used for messages that are not valid UTF-8.
    pub(super) charset: Option<&'static Encoding>,
    pub(super) records: Records,
}

impl FrameDecoder {
    /// Creates the decoder for a flow. `committed` is the position stored in the sink, after which decoding resumes.
    pub fn new(spec: &Spec, committed: Option<Position>) -> FrameDecoder {
        FrameDecoder {
            is_one_record_a_message: spec.codec.max_message() == spec.codec.max_record(),
            has_bodies: spec.source.capabilities().has_independent_messages(),
            charset: None,
            records: Records::new(spec, committed),
        }
    }

    /// Prefetches the state that every batch needs.
    #[inline]
    pub fn prefetch(&self) {
        prefetch(&*self.records.repeats);
        prefetch(&*self.records.monitors);
        self.records.positions.as_deref().into_iter().for_each(prefetch);
    }

    /// Prefetches the further state that a record needs. This waits for the result of [`FrameDecoder::prefetch`].
    #[inline]
    pub fn prefetch_for_record(&self) {
        self.records.repeats.order.as_deref().into_iter().for_each(prefetch);
        self.records.monitors.data.drift.as_deref().into_iter().for_each(prefetch);
    }

    /// Starts a new connection or response. `charset` is the encoding that the source declared for it.
    pub fn reconnect(&mut self, charset: Option<&'static Encoding>) {
        self.charset = charset;
        self.records.repeats.order.iter_mut().for_each(|repeats| repeats.reconnect());
        self.records.positions.iter_mut().for_each(|seen| seen.strays.reconnect());
        self.records.observer.reconnect();
        self.merge().into_iter().for_each(|merge| merge.reconnect());
        self.records.rows.forget_header();
        self.records.pages.iter_mut().for_each(|pages| pages.start_response());
    }

    /// True if a column needs the time of arrival or a header, so that [`FrameDecoder::arrive`] must precede each chunk.
    #[inline]
    pub fn wants_arrival(&self) -> bool {
        self.records.rows.arrival().is_some() || self.records.rows.arrived().is_some()
    }

    /// Sets the time of arrival and the metadata of the records that are decoded next.
    pub fn arrive(&mut self, arrival: Arrival<'_>) {
        self.records.rows.set_arrived(arrival.unix_micros);
        self.merge().into_iter().for_each(|merge| merge.arrive(arrival.unix_micros));
        if let Some(columns) = self.records.rows.arrival_mut() {
            columns.arrive(arrival);
        }
    }

    /// Returns whether the last page of this response has a link or met the `has_more` condition. Returns `None` if the
    /// source reads no pages, or if the response had no readable page.
    pub fn has_more(&self) -> Option<bool> {
        self.records.pages.as_ref()?.has_more
    }

    /// Removes and returns the duplicate-detection state, so that it can be reused when the flow restarts. Call this
    /// only when all records decoded so far have been committed.
    pub fn take_repeats(&mut self) -> Option<Box<Repeats>> {
        self.records.repeats.order.take()
    }

    /// Restores the duplicate-detection state that was saved when the flow last stopped.
    pub fn restore_repeats(&mut self, repeats: Box<Repeats>) {
        self.records.repeats.order = Some(repeats);
    }

    /// Starts to add the feed's first positions to `evidence`, or stops doing so if it is `None`.
    pub fn collect_evidence(&mut self, evidence: Option<ResumeEvidence>) {
        let order = self.records.repeats.order.as_deref();
        self.records.monitors.opening = evidence.map(|evidence| Box::new(opening::Opening::new(evidence, order)));
    }

    /// Returns what has been collected since [`FrameDecoder::collect_evidence`].
    #[inline]
    pub fn evidence(&self) -> Option<&ResumeEvidence> {
        self.records.monitors.opening.as_ref().map(|opening| &opening.evidence)
    }

    /// Starts a message of a broker, or a request body.
    pub fn start_message(&mut self) {
        if self.has_bodies {
            self.records.repeats.order.iter_mut().for_each(|repeats| repeats.end_body());
            self.records.rows.forget_header();
        }
    }

    /// Decodes one frame into the batch. Returns `None` for a header that names the fields.
    #[inline]
    pub fn decode(&mut self, frame: &Frame<'_>, batch: &mut Batch) -> Option<Decoded> {
        let mut decoded = self.decode_frame(frame, batch)?;
        if self.records.repeats.end_frame(&frame.bytes, decoded.rejected > 0) {
            batch.rejected.truncate(batch.rejected.len() - decoded.rejected);
            decoded.repeated += std::mem::take(&mut decoded.rejected);
        }
        Some(decoded)
    }

    fn decode_frame(&mut self, Frame { bytes, defect }: &Frame<'_>, batch: &mut Batch) -> Option<Decoded> {
        if let Some(defect) = defect {
            return Some(self.reject(bytes, defect, batch));
        }
        Some(match self.records.rows.plan.charset.with_declared(self.charset).decode(bytes) {
            Ok(text) if self.records.rows.awaits_header() => return self.header(&text, batch),
            // The count is for this line, or for the line that was mistaken for the header.
            Ok(text) if self.records.rows.replace_header(&text) => Decoded::FILTERED,
            Ok(text) => match self.records.rows.plan.without_prefix(&text) {
                Some(text) => self.records.message(text, batch),
                None => self.records.lacks_prefix(&text),
            },
            Err(error) => self.unreadable(Rejected::new(error.to_string(), bytes), batch),
        })
    }

    /// Adds a row for the message that has just arrived, and that has no value.
    pub fn tombstone(&mut self, batch: &mut Batch) -> Decoded {
        let decoded = self.records.tombstone(batch);
        if let Some(rejected) = batch.rejected.last_mut().filter(|_| decoded.rejected > 0) {
            rejected.context_mut().is_tombstone = true;
        }
        decoded
    }

    /// Checks only whether a frame is a header, for a caller that does not need the records. If so, returns the text
    /// that [`FrameDecoder::context`] has for that header.
    pub fn follow_header(&mut self, Frame { bytes, defect }: &Frame<'_>) -> Option<Arc<str>> {
        let rows = &mut self.records.rows;
        let text = rows.plan.charset.with_declared(self.charset).decode(bytes).ok().filter(|_| defect.is_none())?;
        let is_header =
            if rows.awaits_header() { rows.read_header(Some(&text)).is_ok() } else { rows.replace_header(&text) };
        if is_header { rows.header_text() } else { None }
    }

    /// Applies a position that arrived without a record. An empty position clears the feed's position.
    pub fn position(&mut self, text: &[u8], batch: &mut Batch) -> Decoded {
        match std::str::from_utf8(text) {
            Ok(text) if self.records.pages.as_mut().is_some_and(|pages| pages.announce_link(text)) => Decoded::NOTHING,
            Ok(text) if text.len() <= MAX_POSITION_BYTES && !text.contains('\0') => {
                self.records.position(&Mark { kind: PositionKind::Text, text: text.into() }, batch)
            }
            _ => Decoded::NOTHING,
        }
    }

    /// True if this connection has sent records, and all were below the stored position.
    pub fn is_behind(&self) -> bool {
        self.records.repeats.order.as_ref().is_some_and(|repeats| repeats.is_behind())
    }

    /// True during the first few messages of a connection. These may be a greeting or an error from the upstream,
    /// rather than records.
    pub fn is_in_greeting(&self) -> bool {
        self.records.observer.is_in_greeting()
    }

    /// Returns the problem, if any, that was detected in the upstream's messages since the last valid record.
    #[inline]
    pub fn symptom(&self) -> Option<&Symptom> {
        self.records.observer.symptom()
    }

    /// Returns the start of this connection's last message, if it may be an error message rather than a record.
    /// `unfinished` is the start of a frame that has not been completed.
    pub fn last_message(&self, unfinished: &[u8]) -> Option<String> {
        let unfinished = ndjson::trimmed(unfinished);
        let is_cut_record =
            unfinished.starts_with(b"{") || unfinished.starts_with(b"[") || !self.records.rows.is_json();
        if !unfinished.is_empty() && (self.is_in_greeting() || !is_cut_record) {
            return Some(sample(unfinished));
        }
        self.records.observer.last_message()
    }

    /// Returns the name of the message size limit, for use in error messages.
    fn limit(&self) -> &'static str {
        if self.is_one_record_a_message { "max_line" } else { "the message size limit of 16 MiB" }
    }

    #[cold]
    fn reject(&mut self, bytes: &[u8], defect: &FrameDefect, batch: &mut Batch) -> Decoded {
        match defect {
            FrameDefect::Long(length) => self.unreadable(Rejected::too_long(bytes, *length, self.limit()), batch),
            FrameDefect::Utf16 => {
                let mut rejected = Rejected::new([charset::NOT_UTF8, charset::SEEMS_UTF16].concat(), bytes);
                rejected.context_mut().is_utf16 = true;
                self.unreadable(rejected, batch)
            }
            FrameDefect::Oversized(length) => {
                self.records.unreadable(Rejected::too_long(bytes, *length, "the limit for one message"), batch)
            }
            FrameDefect::CutOff => {
                self.records.unreadable(Rejected::valid(replay::CUT_OFF, bytes).at_stage(RejectionStage::CutOff), batch)
            }
            FrameDefect::Unconverted(error) => {
                let mut rejected = Rejected::valid(&**error, bytes);
                rejected.context_mut().is_unconverted = true;
                self.records.unreadable(rejected, batch)
            }
            FrameDefect::Undecodable(error) => {
                self.records.unreadable(Rejected::new(&**error, bytes).at_stage(RejectionStage::Source), batch)
            }
        }
    }

    /// Reads a line in place of the header. Skipped lines bypass the observer, because they are not a symptom.
    pub(super) fn header(&mut self, text: &str, batch: &mut Batch) -> Option<Decoded> {
        if let Err(error) = self.records.rows.read_header(Some(text)) {
            let mut rejected = Rejected::valid(error + replay::IN_PLACE_OF_HEADER, text.as_bytes());
            rejected.context_mut().is_in_place_of_header = true;
            rejected.context_mut().delimiter = self.records.rows.plan.format.apparent_delimiter(text);
            return Some(self.records.unreadable(rejected, batch));
        }
        let rows = &self.records.rows;
        (rows.awaits_header() || !rows.plan.format.depends_on_header()).then_some(Decoded::FILTERED)
    }

    /// Rejects a line that cannot be converted to text. If the line was the header, the next must not take its place.
    fn unreadable(&mut self, mut rejected: Rejected, batch: &mut Batch) -> Decoded {
        if self.records.rows.awaits_header() {
            rejected.error = format!("{}{}", rejected.error, replay::IN_PLACE_OF_HEADER).into();
            rejected.context_mut().is_in_place_of_header = true;
            self.records.rows.read_header(None).unwrap_or_default();
        }
        self.records.unreadable(rejected, batch)
    }
}
