//! The `stdout` sink.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{PositionStore, SinkCapabilities, SinkSettings};
use crate::flow::spec::{ConnectorInfo, Document, ProblemList, Secret};

/// A sink that prints records to the node's standard output. It has no options; write `stdout: {}`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Stdout {}

impl Stdout {
    pub(super) const INFO: ConnectorInfo =
        ConnectorInfo { key: "stdout", added: &[], secret_fields: &[], row_fields: &[] };
}

impl SinkSettings for Stdout {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { position: PositionStore::Nowhere, takes_bytes: false }
    }

    fn check(&self, _document: &Document, _problems: &mut ProblemList) {}

    fn visit_secrets(&mut self, _visit: &mut dyn FnMut(&str, &mut Secret)) {}

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }

    fn fencing_reason(&self) -> &'static str {
        "standard output cannot reject a writer"
    }

    fn notes(&self, _: &Document) -> Vec<String> {
        vec!["the records go to the standard output of the node that runs the flow".to_owned()]
    }
}
