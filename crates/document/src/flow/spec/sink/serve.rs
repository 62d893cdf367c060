//! The `serve` sink.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{PositionStore, SinkCapabilities, SinkSettings};
use crate::flow::spec::{ConnectorInfo, Document, ProblemList, Secret};

/// A sink that streams the feed to a reader, in the response to a GET request to `/data/FLOW`. The response has one
/// record per line, or server-sent events if the request accepts `text/event-stream`. A new reader replaces the previous
/// one. With the `bytes` codec, several readers may each fetch the source's response body at once.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Serve {
    /// The secret that readers must present as `Authorization: Bearer TOKEN`.
    pub token: Secret,
}

impl Serve {
    pub(super) const INFO: ConnectorInfo =
        ConnectorInfo { key: "serve", added: &[], secret_fields: &["token"], row_fields: &[] };
}

impl SinkSettings for Serve {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { position: PositionStore::Reader, takes_bytes: true }
    }

    /// Checks that the source can be opened for a reader, at a position that the reader chooses.
    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if document.source.capabilities().is_pushed {
            problems.add(
                "sink.serve",
                "cannot be used with an ingest source, because this sink keeps no records until a reader asks for \
                 them; use a database or an http sink",
            );
        }
        if document.source.capabilities().keeps_position {
            let kind = document.source.kind();
            let why = "the reader would not receive the broker's position, and could not resume";
            problems.add(
                "sink.serve",
                format!("cannot be used with the {kind} source, because {why}; use a database or an http sink"),
            );
        }
        let is_from_reader =
            |name: &str| name == "position" || name == "session" && !document.params.contains_key(name);
        if document.source.server_placeholders().any(is_from_reader) {
            problems.add(
                format!("source.{}.url", document.source.kind()),
                "with a serve sink the position comes from the reader, so it must not be part of the host; put it \
                 after a `/` or a `?`",
            );
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        visit("token", &mut self.token);
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }

    fn fencing_reason(&self) -> &'static str {
        "a reader does not check the fencing token"
    }

    fn notes(&self, _: &Document) -> Vec<String> {
        vec!["the source is open only while a reader is connected; until then the flow shows `no_reader`".to_owned()]
    }
}
