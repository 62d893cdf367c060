//! The `csv` codec.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CodecCapabilities, CodecSettings, Position, RecordForm, RecordFraming, RegexCodec, fields};
use crate::flow::spec::{ConnectorInfo, Document, MAX_COLUMNS, ProblemList, RowField, Values, enabled, is_enabled};

/// Options of the `csv` codec. Set `fields`, `header` or both. The pointer `/NAME` selects a field, and `""` is the
/// record as a JSON object. An empty or missing field is NULL.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CsvCodec {
    /// The names of the fields, in the order in which the feed sends them. If a record has more fields, the extra
    /// fields are ignored. At most 2,000 names. Default: the names in the header row.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub fields: Box<[String]>,
    /// Whether each connection, response or `ingest` body starts with a row of field names. If `fields` is set too,
    /// that row is skipped. Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub header: bool,
    /// The ASCII character between fields, such as `";"` or `"\t"`. Default: a comma.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delimiter: Option<Box<str>>,
    /// Whether a field that starts with a double quote is a quoted field. Set it to `false` for a feed that never
    /// quotes its fields, as is usual for TSV. Quotes are then ordinary characters. Default: `true`.
    #[serde(default = "enabled", skip_serializing_if = "is_enabled")]
    pub quotes: bool,
    /// Whether spaces and tabs around each field are removed, as in `1, "x"`. Spaces and tabs inside quotes are kept.
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trim: bool,
    /// A regular expression for lines that are not records, such as `^#`. These lines are counted as filtered, even if
    /// they come before the header. A line of more than 16 KiB never matches. Default: none.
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
    /// Maximum size of a record, in bytes, from 1 to 67108864 (64 MiB). A longer record is rejected. Default: 1048576
    /// (1 MiB).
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

impl CsvCodec {
    // A catalog's row cannot set `ignore`, because a pattern determines how much processor time a line takes.
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "csv",
        added: &[],
        secret_fields: &[],
        row_fields: &[
            ("fields.**", RowField::TEXT),
            ("header", RowField::Plain("true")),
            ("delimiter", RowField::Plain(",")),
            ("quotes", RowField::Plain("true")),
            ("trim", RowField::Plain("true")),
            ("position.order", RowField::Plain("increasing")),
            ("position.**", RowField::TEXT),
            ("where.**", RowField::TEXT),
            ("max_line", RowField::TEXT),
            ("charset", RowField::Plain("utf-8")),
            ("framing.length_prefix.order", RowField::Plain("big")),
            ("framing.**", RowField::TEXT),
        ],
    };

    /// Returns the byte between fields.
    pub fn delimiter(&self) -> u8 {
        self.delimiter.as_ref().and_then(|text| text.bytes().next()).unwrap_or(b',')
    }
}

impl CodecSettings for CsvCodec {
    fn capabilities(&self) -> CodecCapabilities {
        CodecCapabilities { input: RecordForm::Text, records: RecordForm::Json }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if self.fields.is_empty() && !self.header {
            problems.add("codec.csv", "needs the names of the fields; set `fields: [a, b]` or `header: true`");
        }
        if self.fields.len() > MAX_COLUMNS {
            problems.add("codec.csv.fields", format!("has more than {MAX_COLUMNS} names"));
        }
        let mut seen = BTreeSet::new();
        if let Some(name) = self.fields.iter().find(|name| name.is_empty() || !seen.insert(*name)) {
            problems.add("codec.csv.fields", format!("{name:?} is empty or repeated; give each field its own name"));
        }
        if let Some([b'"' | b'\r' | b'\n'] | [] | [_, _, ..]) = self.delimiter.as_deref().map(str::as_bytes) {
            let fix = r#"for a tab, write "\t" in double quotes"#;
            problems.add(
                "codec.csv.delimiter",
                format!("must be one ASCII character other than a quote or a line break; {fix}"),
            );
        }
        RegexCodec::check_ignore("codec.csv.ignore", self.ignore.as_deref(), problems);
        fields::check_single_fields(&document.codec, problems);
    }

    fn missing_field(&self, pointer: &str) -> Option<String> {
        fields::missing_field(pointer, &self.fields)
    }

    fn other_filter(&self) -> Option<&'static str> {
        self.ignore.as_ref().map(|_| "ignore")
    }

    fn max_line(&self) -> Option<u32> {
        self.max_line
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
