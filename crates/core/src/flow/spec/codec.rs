//! The `codec` section of a flow document.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DEFAULT_MAX_LINE_BYTES, DEFAULT_MAX_MESSAGE_BYTES, Values};

/// The codec, which splits the feed's bytes into records. Set exactly one of `ndjson`, `lines` and `bytes`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Codec {
    /// Each line or WebSocket message is one JSON value. Columns can select its fields with JSON pointers.
    Ndjson(Ndjson),
    /// Each line is one record of plain UTF-8 text. Such records have no fields and no position.
    Lines(Lines),
    /// The body of an `http` source's response goes unchanged, with its content type, to an `http` or `serve` sink.
    /// There are no records and no position, so every retry, move or resume starts again from the first byte.
    Bytes(BytesCodec),
}

impl Codec {
    /// Returns the key that selects this codec in a flow document.
    pub fn kind(&self) -> &'static str {
        match self {
            Codec::Ndjson(_) => "ndjson",
            Codec::Lines(_) => "lines",
            Codec::Bytes(_) => "bytes",
        }
    }

    /// Returns the maximum size of a record, in bytes.
    pub fn max_record(&self) -> u32 {
        match self {
            Codec::Ndjson(Ndjson { max_line, .. }) | Codec::Lines(Lines { max_line }) => {
                max_line.unwrap_or(DEFAULT_MAX_LINE_BYTES)
            }
            Codec::Bytes(_) => DEFAULT_MAX_LINE_BYTES,
        }
    }

    /// Returns the maximum size of a line or message, in bytes. With `each`, a message contains many records.
    pub fn max_message(&self) -> u32 {
        match self {
            Codec::Ndjson(Ndjson { each: Some(_), .. }) => self.max_record().max(DEFAULT_MAX_MESSAGE_BYTES),
            Codec::Ndjson(_) | Codec::Lines(_) | Codec::Bytes(_) => self.max_record(),
        }
    }

    /// Returns the `position` setting, if the codec has one.
    pub fn position(&self) -> Option<&Position> {
        match self {
            Codec::Ndjson(codec) => codec.position.as_ref(),
            Codec::Lines(_) | Codec::Bytes(_) => None,
        }
    }
}

/// Options of the `ndjson` codec.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ndjson {
    /// The field of each record that holds its position in the feed: a JSON pointer such as `/seq`, or `{ at: /seq,
    /// order: increasing }`. Tenure stores the position with the data, and sends it as `{position}` when it reconnects.
    /// A position is a string or a number of at most 4,096 bytes. Default: none, so the flow cannot resume where it
    /// left off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// A JSON pointer to an array within each message, for example `/items`. Each element of the array is a separate
    /// record. Use `""` if the message itself is the array. If the pointer finds a value that is not an array, that
    /// value is one record. If it finds nothing, the message has no records. In `where` and in a sink's columns, a
    /// pointer that starts with `^`, such as `^/symbol`, refers to the enclosing message. Default: each message is one
    /// record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    /// Stores only the records that match these conditions. Each condition maps a JSON pointer to a value, as in `{
    /// /type: trade }`, or to a list of accepted values, as in `{ /type: [trade, quote] }`. `null` matches a missing or
    /// null value. A record must meet all conditions, and there can be at most 64. Other records are counted as
    /// filtered, and still advance the position. Default: all records are stored.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Maximum size of a record, in bytes, from 1 to 67108864 (64 MiB). A longer record is rejected. With `each`, the
    /// limit applies to each element, and a message may be up to 16 MiB, or `max_line` if that is higher. Default:
    /// 1048576 (1 MiB).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_line: Option<u32>,
}

/// Options of the `lines` codec.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Lines {
    /// Maximum length of a line, in bytes, from 1 to 67108864 (64 MiB). A longer line is rejected. Default: 1048576 (1
    /// MiB).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_line: Option<u32>,
}

/// The `bytes` codec, which copies a response body unchanged. It has no options; write `bytes: {}`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BytesCodec {}

/// The field of each record that holds its position: a JSON pointer, or `{ at: POINTER, order: increasing }`. If you
/// change the pointer or the sink's table, the stored position no longer applies and the feed is read from the start.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Position {
    /// A JSON pointer, such as `/seq`. The position is opaque: it is stored and sent back, but never used to drop
    /// duplicates.
    At(String),
    /// A JSON pointer with options for ordering and feed sessions.
    Ordered(OrderedPosition),
}

/// A position with options for ordering and feed sessions.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OrderedPosition {
    /// A JSON pointer (RFC 6901) to the position within each record, for example `/seq`.
    pub at: String,
    /// How positions compare. With `increasing`, records that the feed sends again are dropped and counted as repeats.
    /// If you point such a flow at another feed, whose positions may be lower, run `tenure flow restart ID
    /// --from-start`. Default: `opaque`.
    #[serde(default)]
    pub order: PositionOrder,
    /// For feeds that restart their numbering each day or on each start: a JSON pointer to the field that identifies
    /// the feed session, for example `/day`. Positions are then compared within a session. Sessions must increase too,
    /// as dates and counters do. The `{session}` placeholder holds the session of the stored position. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
}

/// How the positions of a feed compare.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Order")]
pub enum PositionOrder {
    /// Positions are not compared, so no record is dropped as a duplicate.
    #[default]
    Opaque,
    /// Positions increase from message to message, so records that are sent again can be dropped. Numbers are compared
    /// by value, also inside strings (`9-a` is before `10-a`), ISO 8601 times chronologically, and other strings byte
    /// by byte. Records within one message may be in any order.
    Increasing,
}

impl Position {
    /// Returns the JSON pointer to the position.
    pub fn pointer(&self) -> &str {
        match self {
            Position::At(at) => at,
            Position::Ordered(p) => &p.at,
        }
    }

    /// Returns the JSON pointer to the feed session, if there is one.
    pub fn session(&self) -> Option<&str> {
        match self {
            Position::At(_) => None,
            Position::Ordered(p) => p.session.as_deref(),
        }
    }

    /// Returns how positions compare.
    pub fn order(&self) -> PositionOrder {
        match self {
            Position::At(_) => PositionOrder::Opaque,
            Position::Ordered(p) => p.order,
        }
    }
}

/// If `place` starts with `^` and so refers to the enclosing message, returns the pointer without that prefix.
pub fn envelope_pointer(place: &str) -> Option<&str> {
    place.strip_prefix('^')
}
