//! The `regex` codec.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CodecCapabilities, CodecSettings, PatternSummary, Position, RecordForm, RecordFraming, fields};
use crate::flow::spec::{ConnectorInfo, Document, ProblemList, RowField, Values};

/// Default for `max_line`, in bytes.
const DEFAULT_LINE_BYTES: u32 = 16 * 1024;
/// Maximum for `max_line`, in bytes.
const MAX_LINE_BYTES: u32 = 64 * 1024;

/// Options of the `regex` codec. The pointer `/NAME` selects a named group, and `""` is the record as a JSON object. A
/// group that is empty or took no part in the match is NULL.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RegexCodec {
    /// A regular expression with named groups, such as `^(?<level>\w+): (?<text>.*)$`. A line that does not match is
    /// rejected. The pattern matches anywhere in the line unless it has `^` and `$`. It can have at most 4,096 bytes
    /// and 64 groups.
    pub pattern: Box<str>,
    /// A regular expression for lines that are not records, such as `^#`. These lines are counted as filtered, even if
    /// they match `pattern` too. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignore: Option<Box<str>>,
    /// The field that holds each record's position in the feed: a pointer such as `/seq`, or `{ at: /seq, order:
    /// increasing }`. Tenure stores the position with the data, and sends it as `{position}` when it reconnects.
    /// Default: none, so the flow cannot resume where it left off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// Stores only the records that match these conditions, as in `{ /type: trade }` or `{ /type: [trade, quote] }`. A
    /// number matches a field that contains that number as text, and `null` matches an empty or missing field. There
    /// can be at most 64 conditions. Other records are counted as filtered, and still advance the position. Default:
    /// all records are stored.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Maximum length of a line, in bytes, from 1 to 65536 (64 KiB). A longer line is rejected. Default: 16384 (16
    /// KiB).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_line: Option<u32>,
    /// The character encoding of the feed, such as `latin1`, `windows-1251` or `shift_jis`. It overrides the charset
    /// that an HTTP message declares. A record that is invalid in this encoding is rejected. UTF-16 is not supported
    /// here. Default: UTF-8, or the charset that an HTTP message declares.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub charset: Option<Box<str>>,
    /// How the feed marks the end of a record: `{ delimiter: TEXT }` or `{ length_prefix: { bytes: 4, order: big } }`.
    /// Default: a record ends with its line or message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub framing: Option<Box<RecordFraming>>,
}

impl RegexCodec {
    // A catalog's row cannot set the patterns, because they determine how much processor time a line takes.
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "regex",
        added: &[],
        secret_fields: &[],
        row_fields: &[
            ("position.order", RowField::Plain("increasing")),
            ("position.**", RowField::TEXT),
            ("where.**", RowField::TEXT),
            ("max_line", RowField::TEXT),
            ("charset", RowField::Plain("utf-8")),
            ("framing.length_prefix.order", RowField::Plain("big")),
            ("framing.**", RowField::TEXT),
        ],
    };

    /// Validates the `ignore` setting of a codec.
    pub(super) fn check_ignore(path: &str, pattern: Option<&str>, problems: &mut ProblemList) {
        if pattern == Some("") {
            problems.add(path, "is empty, so it would match every line; remove it");
        } else if let Some(Err(error)) = pattern.map(PatternSummary::of) {
            problems.add(path, error.to_string());
        }
    }

    /// Returns the maximum length of a line, in bytes.
    pub fn line_limit(&self) -> u32 {
        self.max_line.unwrap_or(DEFAULT_LINE_BYTES)
    }
}

impl CodecSettings for RegexCodec {
    fn capabilities(&self) -> CodecCapabilities {
        CodecCapabilities { input: RecordForm::Text, records: RecordForm::Json }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        match PatternSummary::of(&self.pattern) {
            Ok(pattern) if pattern.names.is_empty() => {
                problems.add("codec.regex.pattern", "has no named group; write (?<name>...) around each field");
            }
            Ok(_) => (),
            Err(error) => problems.add("codec.regex.pattern", error.to_string()),
        }
        RegexCodec::check_ignore("codec.regex.ignore", self.ignore.as_deref(), problems);
        if self.line_limit() > MAX_LINE_BYTES {
            problems.add("codec.regex.max_line", format!("must be at most {MAX_LINE_BYTES} bytes for this codec"));
        }
        fields::check_single_fields(&document.codec, problems);
    }

    fn missing_field(&self, pointer: &str) -> Option<String> {
        fields::missing_field(pointer, &PatternSummary::of(&self.pattern).ok()?.names)
    }

    fn other_filter(&self) -> Option<&'static str> {
        self.ignore.as_ref().map(|_| "ignore")
    }

    fn max_line(&self) -> Option<u32> {
        Some(self.line_limit())
    }

    fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    fn conditions(&self) -> Option<&BTreeMap<String, Values>> {
        Some(&self.only)
    }

    fn charset(&self) -> Option<&str> {
        self.charset.as_deref()
    }

    fn framing(&self) -> Option<&RecordFraming> {
        self.framing.as_deref()
    }
}
