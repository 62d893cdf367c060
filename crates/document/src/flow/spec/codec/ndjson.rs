//! The `ndjson` codec.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    BinaryFormat, CodecCapabilities, CodecSettings, Each, PatternSummary, Place, Position, RecordForm, RecordFraming,
    Redaction,
};
use crate::flow::spec::{ConnectorInfo, Document, ProblemList, RowField, Values};

/// Maximum number of pointers in `parse_json`. Each costs one more pass over the record.
pub const MAX_PARSE_JSON_POINTERS: usize = 16;

/// Options of the `ndjson` codec.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ndjson {
    /// The field of each record that holds its position in the feed: a JSON pointer such as `/seq`, or
    /// `{ at: /seq, order: increasing }`. Tenure stores the position with the data, and sends it as `{position}` when
    /// it reconnects. A position is a string or a number of at most 4,096 bytes. With `each`, a pointer such as
    /// `^/next` selects a cursor in the enclosing message. Default: none, so the flow cannot resume where it left off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// A JSON pointer to an array within each message, for example `/items`, or a list of steps for nested arrays and
    /// objects. Each element is a separate record. Use `""` if the message itself is the array. If a pointer finds a
    /// value that is not an array, that value is one element. If it finds nothing, there are no records. In `where` and
    /// in a sink's columns, a pointer that starts with `^`, such as `^/symbol`, refers to the enclosing message.
    /// Default: each message is one record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<Each>,
    /// Stores only the records that match these conditions. Each condition maps a JSON pointer to a value, as in `{
    /// /type: trade }`, or to a list of accepted values, as in `{ /type: [trade, quote] }`. `null` matches a missing or
    /// null value. A record must meet all conditions, and there can be at most 64. Other records are counted as
    /// filtered, and still advance the position. Default: all records are stored.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Maximum size of a record, in bytes, from 1 to 67108864 (64 MiB). A longer record is rejected. With `each`, the
    /// limit applies to each array element. The entire message is then limited to 16 MiB or `max_line`, whichever is
    /// higher. Default: 1048576 (1 MiB).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_line: Option<u32>,
    /// JSON pointers to strings that contain JSON, such as `[/payload]`. If such a string holds an object or an array,
    /// it is read as that value, so that `/payload/id` finds a field in it. Any other string stays unchanged. With
    /// `each`, a pointer that starts with `^` refers to the enclosing message. At most 16 pointers. Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub parse_json: Box<[String]>,
    /// The character encoding of the feed, such as `latin1`, `windows-1251` or `shift_jis`. It overrides the charset
    /// that an HTTP message declares. A record that is invalid in this encoding is rejected. UTF-16 is not supported
    /// here. Default: UTF-8, or the charset that an HTTP message declares.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub charset: Option<Box<str>>,
    /// How the feed marks the end of a record: `{ delimiter: TEXT }` or `{ length_prefix: { bytes: 4, order: big } }`.
    /// Default: a record ends with its line or message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub framing: Option<Box<RecordFraming>>,
    /// A regular expression for text that precedes the JSON, such as `42` for Socket.IO. It must match at the start of
    /// a line or message, and the matched text is removed. Other messages are counted as filtered. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Box<str>>,
    /// Converts each message, response or frame from this format to JSON, before the other settings apply. Requires
    /// the cargo feature `decode`. Default: the feed sends JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decode: Option<Box<BinaryFormat>>,
    /// Removes or hashes fields before a message is stored anywhere. Default: messages are kept as they arrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redact: Option<Box<Redaction>>,
}

impl Ndjson {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "ndjson",
        added: &[],
        secret_fields: &["redact.key"],
        row_fields: &[
            ("position.order", RowField::Plain("increasing")),
            ("charset", RowField::Plain("utf-8")),
            ("framing.length_prefix.order", RowField::Plain("big")),
            // A row cannot choose the file with the descriptors.
            ("decode.protobuf.message", RowField::TEXT),
            ("redact.key.value", RowField::Secret),
            ("each.**", RowField::TEXT),
            ("framing.**", RowField::TEXT),
            ("max_line.**", RowField::TEXT),
            ("parse_json.**", RowField::TEXT),
            ("position.**", RowField::TEXT),
            ("prefix.**", RowField::TEXT),
            ("where.**", RowField::TEXT),
        ],
    };
}

impl CodecSettings for Ndjson {
    fn capabilities(&self) -> CodecCapabilities {
        CodecCapabilities { input: RecordForm::Json, records: RecordForm::Json }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        let path = "codec.ndjson.parse_json";
        for place in &self.parse_json {
            if Place::parse(place).is_independent_of_steps() {
                document.codec.check_place(path, place, problems);
            } else {
                problems.add(path, format!("{place:?} must point into the record, or with `^` into the message"));
            }
        }
        if self.parse_json.len() > MAX_PARSE_JSON_POINTERS {
            problems.add(path, format!("has more than {MAX_PARSE_JSON_POINTERS} pointers"));
        }
        if let Some(Err(error)) = self.prefix.as_deref().map(PatternSummary::of) {
            problems.add("codec.ndjson.prefix", error.to_string());
        }
        self.decode.iter().for_each(|format| format.check(document, problems));
        self.redact.iter().for_each(|redaction| redaction.check(document, problems));
    }

    fn other_filter(&self) -> Option<&'static str> {
        self.prefix.as_ref().map(|_| "prefix")
    }

    fn max_line(&self) -> Option<u32> {
        self.max_line
    }

    fn charset(&self) -> Option<&str> {
        self.charset.as_deref()
    }

    fn framing(&self) -> Option<&RecordFraming> {
        self.framing.as_deref()
    }

    fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    fn parse_json(&self) -> &[String] {
        &self.parse_json
    }

    fn each(&self) -> Option<&Each> {
        self.each.as_ref()
    }

    fn conditions(&self) -> Option<&BTreeMap<String, Values>> {
        Some(&self.only)
    }
}
