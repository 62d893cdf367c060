//! The `ingest` source.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{SourceCapabilities, SourceSettings};
use crate::{
    flow::spec::{ConnectorInfo, Document, ProblemList, RowField, Secret},
    version::Release,
};

/// A source that receives records in POST requests to `/data/FLOW`. A request body may be up to 16 MiB.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ingest {
    /// The secret that senders must present as `Authorization: Bearer TOKEN`.
    pub token: Secret,
}

impl Ingest {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "ingest",
        added: &[("source.ingest", Release(0, 2, 0))],
        row_fields: &[("token.value", RowField::Secret)],
    };
}

impl SourceSettings for Ingest {
    fn capabilities(&self) -> SourceCapabilities {
        SourceCapabilities { is_pushed: true, acknowledges: true, ..SourceCapabilities::STREAM }
    }

    fn check(&self, _document: &Document, _problems: &mut ProblemList) {}

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        visit("token", &mut self.token);
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }
}
