//! Lets a new decoder continue in the middle of a connection.

use std::sync::Arc;

use encoding_rs::Encoding;
use tenure_document::flow::Spec;
use tenure_flow_rules::backlog::PositionSearch;

use super::{FrameDecoder, FrameEvidence, ReplayProof};
use crate::record::{Batch, Position};

/// What a decoder has learned from the earlier frames of a connection.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct ConnectionContext {
    /// The name of the encoding that the source declared.
    charset: Option<Box<str>>,
    /// The header row.
    header: Option<Arc<str>>,
    /// Whether the upstream has finished replaying old records.
    has_moved_on: bool,
}

impl ConnectionContext {
    /// Returns the context before a connection's first frame. `charset` is the encoding that the source declared.
    pub fn at_start(charset: Option<&'static Encoding>) -> ConnectionContext {
        ConnectionContext { charset: charset.map(|charset| charset.name().into()), ..ConnectionContext::default() }
    }

    /// True if the connection has delivered a record above the position that was stored before it.
    pub fn has_moved_on(&self) -> bool {
        self.has_moved_on
    }

    /// Replaces the header with a result of [`FrameDecoder::follow_header`].
    pub fn set_header(&mut self, text: &str) {
        self.header = Some(text.into());
    }
}

impl FrameDecoder {
    /// Returns what another decoder needs to decode the connection's next frame.
    #[inline]
    pub fn context(&self) -> ConnectionContext {
        ConnectionContext {
            charset: self.charset.map(|charset| charset.name().into()),
            header: self.records.rows.header_text(),
            has_moved_on: self.records.repeats.order.as_ref().is_some_and(|repeats| repeats.has_moved_on()),
        }
    }

    /// Continues a connection of which another decoder has decoded the start.
    pub fn resume(&mut self, context: &ConnectionContext) {
        self.reconnect(context.charset.as_ref().and_then(|name| Encoding::for_label(name.as_bytes())));
        if let Some(header) = context.header.as_ref().filter(|_| self.records.rows.awaits_header()) {
            // If the header does not suit this document, each following line is rejected with the cause.
            self.header(header, &mut Batch::default());
        }
        if let Some(header) = &context.header {
            self.records.rows.restore_later_header(header);
        }
        self.records.repeats.order.iter_mut().for_each(|repeats| repeats.resume(context.has_moved_on));
    }

    /// Returns a decoder that can read this connection's next frames, to search them for the last stored record and the
    /// position `stored`.
    pub fn scout(&self, spec: &Spec, stored: Option<Position>) -> FrameDecoder {
        let mut scout = FrameDecoder::new(spec, stored);
        scout.resume(&self.context());
        scout.set_last_record(self.last_record());
        // With this, the last record is recognised even after higher positions that were filtered out.
        scout.set_evidence(FrameEvidence { proof: ReplayProof::Found, is_contested: false });
        scout
    }

    /// Adds what a [scout](FrameDecoder::scout) has found on its current connection.
    pub fn add_findings(&self, found: &mut PositionSearch) {
        self.records.repeats.order.iter().for_each(|order| order.add_findings(found));
    }

    /// Returns the lowest position of the first message that had new records, if the flow has `order: increasing`.
    pub fn first_new_position(&self) -> Option<&Position> {
        self.records.repeats.order.as_ref()?.first_new()
    }
}
