//! The `lines` codec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CodecCapabilities, CodecSettings, RecordForm, RecordFraming};
use crate::flow::spec::{ConnectorInfo, Document, ProblemList, RowField};

/// Options of the `lines` codec.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Lines {
    /// Maximum length of a line, in bytes, from 1 to 67108864 (64 MiB). A longer line is rejected. Default: 1048576 (1
    /// MiB).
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

impl Lines {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "lines",
        added: &[],
        secret_fields: &[],
        row_fields: &[
            ("charset", RowField::Plain("utf-8")),
            ("framing.length_prefix.order", RowField::Plain("big")),
            ("**", RowField::TEXT),
        ],
    };
}

impl CodecSettings for Lines {
    fn capabilities(&self) -> CodecCapabilities {
        CodecCapabilities { input: RecordForm::Text, records: RecordForm::Text }
    }

    fn check(&self, _document: &Document, _problems: &mut ProblemList) {}

    fn missing_field(&self, _pointer: &str) -> Option<String> {
        let fix = "use the codec ndjson, or \"\" for the whole line";
        Some(format!("the `lines` codec reads plain text, which has no fields; {fix}"))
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
}
