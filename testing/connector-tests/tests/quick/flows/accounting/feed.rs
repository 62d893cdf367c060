//! Generates random flows and random feeds for them.

use std::sync::Arc;

use serde_json::json;
use tenure_document::{flow::Spec, moment::Rng};

use crate::support::spec;

const MAX_LINE: usize = 200;

/// The source, codec, position order and sink of a generated flow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Shape {
    source: &'static str,
    codec: &'static str,
    order: &'static str,
    sink: &'static str,
}

impl Shape {
    pub(super) fn draw(rng: &mut Rng) -> Shape {
        let mut pick = |all: &[&'static str]| all[rng.below(all.len() as u64) as usize];
        let codec = pick(&["ndjson", "ndjson", "each", "each", "lines"]);
        Shape {
            source: pick(&["tcp", "websocket", "http", "ingest"]),
            codec,
            order: if codec == "lines" { "none" } else { pick(&["increasing", "increasing", "opaque", "none"]) },
            sink: pick(&["sqlite", "postgres", "http", "stdout"]),
        }
    }

    pub(super) fn spec(self) -> Arc<Spec> {
        let source = match self.source {
            "tcp" => json!({"address": "feed:1"}),
            "websocket" => json!({"url": "ws://feed/"}),
            "http" => json!({"url": "http://feed/", "every": "1s"}),
            _ => json!({"token": {"env": "TOKEN"}}),
        };
        let mut codec = json!({"ndjson": {"max_line": MAX_LINE, "where": {"/type": "trade"}}});
        if self.order != "none" {
            codec["ndjson"]["position"] = json!({"at": "/seq", "order": self.order});
        }
        match self.codec {
            "each" => codec["ndjson"]["each"] = json!("/data"),
            "lines" => codec = json!({"lines": {"max_line": MAX_LINE}}),
            _ => (),
        }
        let sink = match self.sink {
            "sqlite" => json!({"path": "x", "table": "t", "columns": {"record": ""}}),
            "postgres" => json!({"url": {"env": "PG_URL"}, "table": "t", "columns": {"record": ""}}),
            "http" => json!({"url": "http://receiver/"}),
            _ => json!({}),
        };
        spec(
            &json!({"id": "f", "source": {self.source: source}, "codec": codec, "sink": {self.sink: sink}}).to_string(),
        )
    }

    /// Returns true if the source delivers complete messages, and false if it delivers a byte stream.
    pub(super) fn has_messages(self) -> bool {
        matches!(self.source, "websocket" | "ingest")
    }

    pub(super) fn is_increasing(self) -> bool {
        self.order == "increasing"
    }

    /// Returns true if a replay must never store a row twice.
    pub(super) fn stores_once(self) -> bool {
        self.is_increasing() && matches!(self.sink, "sqlite" | "postgres")
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Good,
    Filtered,
    /// The record's position is neither a string nor a number.
    Unreadable,
    Oversized,
}

#[derive(Debug)]
pub(super) struct Record {
    /// Identifies the record. Unlike the position, it is unique within the feed.
    pub(super) id: u64,
    pub(super) kind: Kind,
    position: String,
}

/// All messages that a simulated upstream can send.
pub(super) struct SimulatedFeed {
    pub(super) shape: Shape,
    pub(super) messages: Vec<Vec<Record>>,
    /// Whether positions are strictly increasing.
    pub(super) is_in_order: bool,
    line_end: &'static str,
}

impl SimulatedFeed {
    pub(super) fn draw(shape: Shape, rng: &mut Rng) -> SimulatedFeed {
        let (is_in_order, spelling) = (rng.below(3) == 0, rng.below(3));
        // Make a few feeds long, so that they overflow the history of record fingerprints that duplicate detection
        // keeps.
        let length = if rng.below(50) == 0 { 200 } else { 1 + rng.below(20) };
        let (mut id, mut highest) = (0, 5);
        let mut record = |rng: &mut Rng| {
            id += 1;
            let number = match rng.below(6) {
                0 if !is_in_order => highest,
                1 if !is_in_order => highest - 1 - rng.below(5),
                _ => {
                    highest += 1 + rng.below(2);
                    highest
                }
            };
            let position = match spelling {
                0 => number.to_string(),
                1 => format!("\"{number}-g1\""),
                _ => format!(
                    "\"2026-01-01T00:{:02}:{:02}{}Z\"",
                    number / 120,
                    number / 2 % 60,
                    ["", ".5"][number as usize % 2]
                ),
            };
            let kind = match rng.below(12) {
                0 => Kind::Oversized,
                1 if shape.order != "none" => Kind::Unreadable,
                2 | 3 if shape.codec != "lines" => Kind::Filtered,
                _ => Kind::Good,
            };
            Record { id, kind, position }
        };
        let mut message = |rng: &mut Rng| {
            let records = if shape.codec == "each" { 1 + rng.below(4) } else { 1 };
            (0..records).map(|_| record(rng)).collect()
        };
        let messages = (0..length).map(|_| message(rng)).collect();
        SimulatedFeed { shape, messages, is_in_order, line_end: ["\n", "\r\n"][rng.below(2) as usize] }
    }

    /// Returns the index of the first message that the feed sends on a new connection. If the feed has positions, this
    /// is the first message with the stored position, or an earlier message. Otherwise it is `confirmed`, the index of
    /// the first message that is not known to be stored.
    pub(super) fn resumes_at(&self, position: Option<&str>, confirmed: usize, rng: &mut Rng) -> usize {
        let has_it = |record: &Record| Some(record.position.trim_matches('"')) == position;
        let start = match self.messages.iter().position(|message| message.iter().any(has_it)) {
            Some(at) if self.shape.source != "ingest" => at,
            _ => confirmed,
        };
        if rng.below(2) == 0 { start } else { rng.below(start as u64 + 1) as usize }
    }

    pub(super) fn text(&self, message: usize) -> String {
        let records = self.messages[message].iter().map(|Record { id, kind, position }| {
            let position = if *kind == Kind::Unreadable { "{}" } else { position };
            let name = if *kind == Kind::Filtered { "heartbeat" } else { "trade" };
            let padding = "x".repeat(if *kind == Kind::Oversized { MAX_LINE } else { 0 });
            format!(r#"{{"id":{id},"seq":{position},"type":"{name}","padding":"{padding}"}}"#)
        });
        let records = records.collect::<Vec<_>>().join(",");
        let text = if self.shape.codec == "each" { format!(r#"{{"data":[{records}]}}"#) } else { records };
        text + self.line_end
    }
}

/// Extracts the record's ID from a stored row or a rejected record.
pub(super) fn id_in(text: &str) -> u64 {
    let id = text.strip_prefix(r#"{"id":"#).and_then(|rest| rest.split(',').next()?.parse().ok());
    id.unwrap_or_else(|| panic!("not a record of the feed: {text}"))
}
