//! Validates a flow with the `bytes` codec, which works with only a few sources, sinks and options.

use super::ProblemList;
use crate::flow::{
    guarantees::sends_position,
    spec::{Document, Sink},
};

impl Document {
    pub(super) fn check_bytes(&self, problems: &mut ProblemList) {
        if !matches!(self.sink, Sink::Http(_) | Sink::Serve(_)) {
            let kind = self.sink.kind();
            let message = format!("requires an http or serve sink; for the {kind} sink, use the codec ndjson or lines");
            problems.add("codec.bytes", message);
        }
        let Some(http) = &self.source.http else {
            return problems.add("codec.bytes", "requires an http source; for other sources, use ndjson or lines");
        };
        if http.events {
            problems.add("source.http.events", "has no effect with the codec bytes, which does not parse the body");
        }
        if http.every.is_some() {
            problems.add("source.http.every", "is not supported with the codec bytes, which copies one response");
        }
        if sends_position(self) {
            problems.add("source.http", "uses {position}, but the codec bytes has no positions; remove it");
        }
    }
}
