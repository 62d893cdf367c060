//! The `bytes` codec, which works with only a few sources, sinks and options.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CodecCapabilities, CodecSettings, RecordForm};
use crate::flow::spec::{ConnectorInfo, Document, HttpSource, ProblemList, SourceSettings};

/// The `bytes` codec, which copies a response body unchanged, or stores each message in Base64. It has no options; write
/// `bytes: {}`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BytesCodec {}

impl BytesCodec {
    pub(super) const INFO: ConnectorInfo =
        ConnectorInfo { key: "bytes", added: &[], secret_fields: &[], row_fields: &[] };
}

impl CodecSettings for BytesCodec {
    fn capabilities(&self) -> CodecCapabilities {
        CodecCapabilities { input: RecordForm::Bytes, records: RecordForm::Bytes }
    }

    fn missing_field(&self, _pointer: &str) -> Option<String> {
        Some("the codec bytes has no fields; use \"\" for the message, or the codec ndjson with `decode`".to_owned())
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if !document.copies_body() {
            return check_single_messages(document, problems);
        }
        let Some(http) = document.source.get::<HttpSource>() else {
            let message = "requires an http source with this sink; for other sources, use ndjson or lines";
            return problems.add("codec.bytes", message);
        };
        if http.events {
            problems.add("source.http.events", "has no effect with the codec bytes, which does not parse the body");
        }
        if http.every.is_some() {
            problems.add("source.http.every", "is not supported with the codec bytes, which copies one response");
        }
        if http.sends_position(&document.codec) {
            problems.add("source.http", "uses {position}, but the codec bytes has no positions; remove it");
        }
    }
}

fn check_single_messages(document: &Document, problems: &mut ProblemList) {
    let (kind, source) = (document.sink.kind(), document.source.capabilities());
    if source.is_byte_stream || document.source.get::<HttpSource>().is_some() {
        let message = format!(
            "with the {kind} sink requires a source of messages: kafka, mqtt, nats, websocket or ingest; for other \
             sources, use the codec ndjson or lines"
        );
        return problems.add("codec.bytes", message);
    }
    let is_binary = |sql_type: &str| ["bytea", "blob", "binary"].iter().any(|it| sql_type.to_lowercase().contains(it));
    for found in document.sink.columns() {
        if found.column.pointer().is_some() && found.column.sql_type().is_some_and(is_binary) {
            let message = format!("stores messages as Base64 text, so the column {} needs a text type", found.label());
            problems.add("codec.bytes", message);
        }
    }
}
