//! Removes duplicate copies of flow documents from memory.
//!
//! A server decodes each document twice, from the flow's record and from the node's inbox. The documents of different
//! flows often have the same columns, which are the largest part of most documents.

use indexmap::IndexMap;
use serde::Serialize;

use super::{Column, Document};
use crate::{
    id::FlowId,
    sharing::{Pool, Shared},
};

/// Finds the documents and the lists of columns that are already in memory.
#[derive(Debug, Default)]
pub struct DocumentPool {
    documents: Pool<FlowId, Document>,
    /// The lists of columns, by their JSON text.
    columns: Pool<String, IndexMap<String, Column>>,
}

impl DocumentPool {
    /// Makes `document` use the memory of an identical document, or else of identical columns, if there is any.
    pub fn share(&mut self, document: &mut Shared<Document>) {
        // Compare JSON texts, because `==` ignores the order of columns, and the key that a secret is sealed with.
        let is_identical = |known: &Shared<Document>| {
            known.row_hosts == document.row_hosts && json(known).is_some_and(|known| Some(known) == json(document))
        };
        if let Some(known) = self.documents.get(&document.id).filter(is_identical) {
            *document = known;
            return;
        }
        let sink = document.sink.settings_mut();
        sink.columns_mut().into_iter().for_each(|columns| self.share_columns(columns));
        let mut index = 0;
        while let Some(columns) = sink.routed_columns_mut(index) {
            self.share_columns(columns);
            index += 1;
        }
        self.documents.insert(document.id.clone(), document);
    }

    fn share_columns(&mut self, columns: &mut Shared<IndexMap<String, Column>>) {
        if let Some(text) = json(columns) {
            *columns = self.columns.get_or_insert_with(text, || columns.clone());
        }
    }
}

fn json(value: &impl Serialize) -> Option<String> {
    serde_json::to_string(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &str = r#"{"a":"/a","b":"/b"}"#;

    /// Decodes a document through the pool, and checks that sharing has not changed it.
    fn decoded(pool: &mut DocumentPool, id: &str, sealed: &str, columns: &str) -> Shared<Document> {
        let text = format!(
            r#"{{"id": "{id}", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {{"ndjson": {{}}}},
                 "sink": {{"postgres": {{"url": {{"sealed": "{sealed}"}}, "table": "{id}", "columns": {columns}}}}}}}"#
        );
        let mut document: Shared<Document> = serde_json::from_str(&text).unwrap();
        let before = json(&document);
        pool.share(&mut document);
        assert_eq!(json(&document), before);
        document
    }

    #[test]
    fn identical_documents_and_columns_share_one_allocation() {
        let mut pool = DocumentPool::default();
        let [first, again, other] = ["f", "f", "g"].map(|id| decoded(&mut pool, id, "key.nonce.text", COLUMNS));
        assert!(Shared::ptr_eq(&first, &again));
        assert!(std::ptr::eq(first.sink.table().unwrap().columns, other.sink.table().unwrap().columns));
    }

    #[test]
    fn documents_do_not_share_memory_if_their_ciphertext_or_column_order_differs() {
        for (sealed, columns) in [("new.nonce.other", COLUMNS), ("key.nonce.text", r#"{"b":"/b","a":"/a"}"#)] {
            let mut pool = DocumentPool::default();
            let first = decoded(&mut pool, "f", "key.nonce.text", COLUMNS);
            let second = decoded(&mut pool, "f", sealed, columns);
            assert!(first == second && !Shared::ptr_eq(&first, &second));
        }
    }
}
