//! Stores a document's [`Document::row_hosts`] beside the document, where a user cannot write them.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tenure_document::{
    flow::{Document, spec::RowHost},
    id::Revision,
    sharing::Shared,
};

use super::{Flow, FormerDocument};

/// The stored form of a [`FormerDocument`].
#[derive(Serialize, Deserialize)]
pub(super) struct StoredFormerDocument {
    document: Shared<Document>,
    until: Revision,
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    row_hosts: Box<[RowHost]>,
}

impl From<FormerDocument> for StoredFormerDocument {
    fn from(FormerDocument { document, until }: FormerDocument) -> StoredFormerDocument {
        StoredFormerDocument { row_hosts: document.row_hosts.clone(), document, until }
    }
}

impl From<StoredFormerDocument> for FormerDocument {
    fn from(StoredFormerDocument { mut document, until, row_hosts }: StoredFormerDocument) -> FormerDocument {
        document.row_hosts = row_hosts;
        FormerDocument { document, until }
    }
}

impl Serialize for Flow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct StoredFlow<'f> {
            #[serde(flatten, serialize_with = "Flow::serialize")]
            flow: &'f Flow,
            #[serde(skip_serializing_if = "<[_]>::is_empty")]
            row_hosts: &'f [RowHost],
        }
        StoredFlow { flow: self, row_hosts: &self.document.row_hosts }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Flow {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Flow, D::Error> {
        let mut flow = Flow::deserialize(deserializer)?;
        if let Some(hosts) = flow.decoded_hosts.take() {
            flow.document.row_hosts = *hosts;
        }
        Ok(flow)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_hosts_of_a_row_are_stored_beside_its_documents_and_cannot_be_written_in_one() {
        let mut document = json!({ "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} } });
        let hosts = json!([{ "field": "source", "host": "h:1", "approved": "private" }]);
        let former = json!({ "document": document, "until": 7, "row_hosts": hosts });
        let stored = json!({ "document": document, "desired": "run", "origin": 0, "restarts": 0, "earlier": [former], "row_hosts": hosts });
        let flow: Flow = serde_json::from_value(stored).unwrap();
        assert_eq!((flow.document.row_hosts.len(), flow.former_documents[0].document.row_hosts.len()), (1, 1));
        let written = serde_json::to_value(&flow).unwrap();
        assert_eq!((&written["row_hosts"], &written["earlier"][0]["row_hosts"]), (&hosts, &hosts));
        assert_eq!(written["document"].get("row_hosts"), None);
        document["row_hosts"] = hosts;
        assert!(serde_json::from_value::<Document>(document).is_err());
    }
}
