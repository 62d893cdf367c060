//! The `exec` source.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Compression, FeedEnd, SourceCapabilities, SourceSettings};
use crate::flow::{
    guarantees::Replay,
    spec::{ConnectorInfo, ControlMessages, Document, Hello, PositionStore, ProblemList, RowField, Secret, Span},
};

/// A source that runs a command and reads its standard output.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Exec {
    /// The name of the command, as configured by `[exec.NAME]` in the `tenure.toml` of every node that may run the
    /// flow.
    pub name: String,
    /// The input that Tenure writes to the command's standard input at startup: a string, or a list of steps. It may
    /// contain `{position}`, `{position|DEFAULT}` and parameters. Default: nothing is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
    /// Timeout for all steps of `hello` once the command has started, from `1s` to `1h`. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello_timeout: Option<Span>,
    /// The format in which the command compresses its standard output: `gzip`, `deflate` or `zstd`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
}

impl Exec {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "exec",
        added: &[],
        secret_fields: &["hello.*.request.headers.*"],
        row_fields: &[
            ("compression", RowField::Plain("gzip")),
            ("hello_timeout", RowField::SPAN),
            ("hello.*.expect.**", RowField::TEXT),
            ("hello.**", RowField::ThroughParam),
        ],
    };
}

impl SourceSettings for Exec {
    fn capabilities(&self) -> SourceCapabilities {
        SourceCapabilities {
            has_placeholders: true,
            is_byte_stream: true,
            end: FeedEnd::CleanClose,
            ..SourceCapabilities::STREAM
        }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if self.name.is_empty() || !self.name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-') {
            problems.add("source.exec.name", format!("{:?} is not the name of an [exec.NAME] table", self.name));
        }
        document.check_control_messages("source.exec", self.control_messages(), problems);
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.hello.iter_mut().for_each(|hello| hello.visit_secrets(visit));
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }

    fn command(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn compression(&self) -> Option<Compression> {
        self.compression
    }

    fn control_messages(&self) -> ControlMessages<'_> {
        ControlMessages { hello: self.hello.as_ref(), hello_timeout: self.hello_timeout, ..ControlMessages::default() }
    }

    fn notes(&self, document: &Document, _replay: Replay) -> Vec<String> {
        let is_served = document.sink.capabilities().position == PositionStore::Reader;
        let started = if is_served { "it is started for each reader" } else { "each holder starts it again" };
        vec![format!("the command must be listed in the tenure.toml of every node that may run the flow; {started}")]
    }
}
