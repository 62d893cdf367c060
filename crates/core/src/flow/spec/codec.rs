//! How bytes become records, as a person writes it.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{LINE_MAX_DEFAULT, MESSAGE_MAX_DEFAULT, Values};

/// How bytes become records.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Codec {
    /// One JSON value per line.
    Ndjson(Ndjson),
    /// One text record per line (UTF-8).
    Lines(Lines),
}

impl Codec {
    /// Its word in a document.
    pub fn kind(&self) -> &'static str {
        match self {
            Codec::Ndjson(_) => "ndjson",
            Codec::Lines(_) => "lines",
        }
    }

    /// The longest record in bytes.
    pub fn max_record(&self) -> u32 {
        let (Codec::Ndjson(Ndjson { max_line, .. }) | Codec::Lines(Lines { max_line })) = self;
        max_line.unwrap_or(LINE_MAX_DEFAULT)
    }

    /// The longest line or message in bytes. With `each` it holds many records.
    pub fn max_message(&self) -> u32 {
        match self {
            Codec::Ndjson(Ndjson { each: Some(_), .. }) => self.max_record().max(MESSAGE_MAX_DEFAULT),
            Codec::Ndjson(_) | Codec::Lines(_) => self.max_record(),
        }
    }

    /// Where its records say the feed's position, if they do.
    pub fn position(&self) -> Option<&Position> {
        match self {
            Codec::Ndjson(codec) => codec.position.as_ref(),
            Codec::Lines(_) => None,
        }
    }
}

/// Options of the `ndjson` codec.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ndjson {
    /// Where the resume position is, if the feed has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// A JSON pointer to an array within each message: each of its elements is a record of its own. `""` is the
    /// message itself. A message that has anything else there is one record; one that has nothing there, none.
    /// In `where` and in a sink's columns, `^/symbol` is a place in the message around the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    /// Only records with these values are stored, by JSON pointer, such as `{ /type: trade }` or
    /// `{ /type: [trade, quote] }`. The others are counted, and advance the position. `null` is for a place with nothing in it.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// The longest record in bytes; a longer one is rejected. Default 1 MiB. With `each` it limits an element, and a
    /// message may have 16 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_line: Option<u32>,
}

/// Options of the `lines` codec.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Lines {
    /// The longest line in bytes; a longer one is kept aside as a bad record. Default 1 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_line: Option<u32>,
}

/// Where the resume position is: a JSON pointer, or `{ at: POINTER, order: increasing }`. With another
/// pointer, as with another table, the stored position means nothing any more: the feed begins anew.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Position {
    /// Opaque: kept as it is, never compared.
    At(String),
    /// With an order.
    Ordered(OrderedPosition),
}

/// A position with an order.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OrderedPosition {
    /// A JSON pointer (RFC 6901).
    pub at: String,
    /// `increasing`: records that the feed sends again are dropped and counted. When the flow is given
    /// another feed, whose positions may be lower, restart it `--from-start`.
    #[serde(default)]
    pub order: PositionOrder,
    /// For feeds whose numbering begins anew each day, or with each start: a JSON pointer to the day, or the
    /// start. A position is then both, and both rise. `{session}` in a template is what the last record had there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
}

/// How positions compare.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Order")]
pub enum PositionOrder {
    /// They do not; every record is kept.
    #[default]
    Opaque,
    /// Each record's position is above the one before: numbers by value, also within texts (`9-a`, `10-a`); times as
    /// times; other texts byte by byte. Those of one message may come in any order.
    Increasing,
}

impl Position {
    /// The JSON pointer.
    pub fn pointer(&self) -> &str {
        match self {
            Position::At(at) => at,
            Position::Ordered(p) => &p.at,
        }
    }

    /// The JSON pointer to what the numbering belongs to.
    pub fn session(&self) -> Option<&str> {
        match self {
            Position::At(_) => None,
            Position::Ordered(p) => p.session.as_deref(),
        }
    }

    /// How it compares.
    pub fn order(&self) -> PositionOrder {
        match self {
            Position::At(_) => PositionOrder::Opaque,
            Position::Ordered(p) => p.order,
        }
    }
}

/// The pointer into the message around a record, if that is where this place is.
pub fn around(place: &str) -> Option<&str> {
    place.strip_prefix('^')
}
