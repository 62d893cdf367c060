//! The `lines` codec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CodecCapabilities, CodecSettings, RecordForm};
use crate::flow::spec::{ConnectorInfo, Document, ProblemList, RowField};

/// Options of the `lines` codec.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Lines {
    /// Maximum length of a line, in bytes, from 1 to 67108864 (64 MiB). A longer line is rejected. Default: 1048576 (1
    /// MiB).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_line: Option<u32>,
}

impl Lines {
    pub(super) const INFO: ConnectorInfo =
        ConnectorInfo { key: "lines", added: &[], row_fields: &[("**", RowField::TEXT)] };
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
}
