//! The `position` setting of a codec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The field of each record that holds its position: a JSON pointer, or `{ at: POINTER, order: increasing }`. If you
/// change the pointer or the sink's table, the feed is read from the start, unless you apply with `--keep-positions`.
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
    /// How Tenure compares positions. With `increasing`, records that the feed sends again are dropped and counted as
    /// repeats. `consecutive` also reports skipped numbers. If you point such a flow at another feed, whose positions
    /// may be lower, run `tenure flow restart ID --from-start`. Default: `opaque`.
    #[serde(default)]
    pub order: PositionOrder,
    /// A JSON pointer to the field that identifies the feed session, for example `/day`. Set it if the feed restarts
    /// its numbering each day, or whenever the upstream restarts. Positions are then compared within a session.
    /// Sessions must increase too, as dates and counters do. The `{session}` placeholder holds the session of the
    /// stored position. Default: none.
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
    /// by value, even inside strings, so `9-a` comes before `10-a`. ISO 8601 times are compared chronologically, and
    /// other strings byte by byte. Records within one message may be in any order.
    Increasing,
    /// Like `increasing`, for a feed that numbers its records with consecutive integers. If the feed skips numbers, the
    /// flow reports the reason `numbers_skipped`, and its history shows how many records are missing.
    Consecutive,
}

impl Position {
    /// Returns the JSON pointer to the position.
    pub fn pointer(&self) -> &str {
        match self {
            Position::At(at) => at,
            Position::Ordered(p) => &p.at,
        }
    }

    /// True if the position is a cursor in the enclosing message, such as `^/next`, rather than a field of each record.
    pub fn is_cursor(&self) -> bool {
        self.pointer().starts_with("^/")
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

    /// True if positions increase from message to message, which consecutive numbers do too.
    pub fn increases(&self) -> bool {
        self.order() != PositionOrder::Opaque
    }

    /// True if the positions are consecutive integers.
    pub fn is_consecutive(&self) -> bool {
        self.order() == PositionOrder::Consecutive
    }
}

/// If `place` starts with `^` and so refers to the enclosing message, returns the pointer without that prefix.
pub fn envelope_pointer(place: &str) -> Option<&str> {
    place.strip_prefix('^')
}
