//! The `bytes` codec, which works with only a few sources, sinks and options.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CodecCapabilities, CodecSettings, RecordForm};
use crate::{
    flow::spec::{ConnectorInfo, Document, HttpSource, ProblemList, SourceSettings},
    version::Release,
};

/// The `bytes` codec, which copies a response body unchanged. It has no options; write `bytes: {}`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BytesCodec {}

impl BytesCodec {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "bytes",
        added: &[("codec.bytes", Release(0, 3, 0))],
        secret_fields: &[],
        row_fields: &[],
    };
}

impl CodecSettings for BytesCodec {
    fn capabilities(&self) -> CodecCapabilities {
        CodecCapabilities { input: RecordForm::Bytes, records: RecordForm::Bytes }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if !document.sink.capabilities().takes_bytes {
            let kind = document.sink.kind();
            let message = format!("requires an http or serve sink; for the {kind} sink, use the codec ndjson or lines");
            problems.add("codec.bytes", message);
        }
        let Some(http) = document.source.get::<HttpSource>() else {
            return problems.add("codec.bytes", "requires an http source; for other sources, use ndjson or lines");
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
