//! The `ndjson` codec.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CodecCapabilities, CodecSettings, Position, RecordForm};
use crate::{
    flow::spec::{ConnectorInfo, Document, ProblemList, RowField, Values},
    version::Release,
};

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

impl Ndjson {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "ndjson",
        added: &[
            ("codec.ndjson.each", Release(0, 2, 0)),
            ("codec.ndjson.position.session", Release(0, 2, 0)),
            ("codec.ndjson.where", Release(0, 2, 0)),
        ],
        row_fields: &[("position.order", RowField::Plain("increasing")), ("**", RowField::TEXT)],
    };
}

impl CodecSettings for Ndjson {
    fn capabilities(&self) -> CodecCapabilities {
        CodecCapabilities { input: RecordForm::Json, records: RecordForm::Json }
    }

    fn check(&self, _document: &Document, _problems: &mut ProblemList) {}

    fn max_line(&self) -> Option<u32> {
        self.max_line
    }

    fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    fn each(&self) -> Option<&str> {
        self.each.as_deref()
    }

    fn conditions(&self) -> Option<&BTreeMap<String, Values>> {
        Some(&self.only)
    }
}
