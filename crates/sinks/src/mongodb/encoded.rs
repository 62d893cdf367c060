//! One flow's batch, encoded as BSON documents. Encoding happens in the flow's own task, so the sink's writer only has
//! to send the documents.

use std::sync::Arc;

use mongodb::bson::{Bson, Document, RawBson, RawDocumentBuf, doc, rawdoc};
use parking_lot::Mutex;
use tenure_codec::record::{Batch, Cell, Row, Rows, routing::TableCells};
use tenure_connector::committer::{RejectedRow, Target};
use tenure_document::flow::spec::{MongoDbSink, OnConflict};

use super::{
    collections::UniqueKey,
    conflict::{ConflictRule, DocumentWrite, key_value},
    value::{FieldRule, key, value},
};
use crate::{
    load::{Load, OwnLoad},
    repeat_key::RepeatKey,
    required::RequiredColumns,
};

/// Maximum size of a document in bytes: MongoDB's limit minus the size of the `_id` that it adds.
const MAX_DOCUMENT_BYTES: usize = 16 * 1024 * 1024 - 17;

/// A flow's target collection, and the mapping from its rows to documents.
pub(super) struct Shape {
    pub(super) collection: Target,
    pub(super) about: Box<str>,
    /// The names of the mapped fields. If empty, the entire record becomes the document.
    pub(super) fields: Vec<Box<str>>,
    rules: Vec<FieldRule>,
    pub(super) on_conflict: Option<OnConflict>,
    /// The sink's `key`.
    key: UniqueKey,
    newer_by: Option<Arc<str>>,
    required: RequiredColumns,
    /// The collection's unique indexes, as read during the latest claim, if the flow [needs](Shape::needs_keys) them.
    keys: Mutex<Arc<[UniqueKey]>>,
    pub(super) repeat_key: Option<Arc<RepeatKey>>,
}

impl Shape {
    pub(super) fn of(sink: &MongoDbSink, about: Box<str>, repeat_key: Option<Arc<RepeatKey>>) -> Shape {
        let fields = sink.fields.keys().map(|name| name.as_str().into()).collect();
        let rules = sink.fields.values().map(FieldRule::of).collect();
        let (collection, on_conflict) = (sink.collection.as_str().into(), sink.on_conflict);
        Shape {
            collection,
            about,
            fields,
            rules,
            on_conflict,
            key: sink.key.to_vec(),
            required: RequiredColumns::of(sink),
            newer_by: sink.newer_by.as_deref().map(Arc::from),
            keys: Mutex::default(),
            repeat_key,
        }
    }

    /// True if the flow needs the collection's unique indexes.
    pub(super) fn needs_keys(&self) -> bool {
        self.on_conflict.is_some() || !self.key.is_empty()
    }

    /// Remembers the collection's keys other than `_id`.
    ///
    /// # Errors
    /// Returns the cause and the fix if the flow cannot identify its documents by any of them.
    pub(super) fn set_keys(&self, keys: &[UniqueKey]) -> Result<(), String> {
        let name = &self.collection;
        let is_mapped = |path: &str| self.fields.iter().any(|field| path.split('.').next() == Some(&**field));
        let is_declared = |key: &UniqueKey| key.len() == self.key.len() && self.key.iter().all(|it| key.contains(it));
        let has_key = is_mapped("_id") || keys.iter().any(|paths| paths.iter().all(|path| is_mapped(path)));
        if !self.key.is_empty() && !self.has_id_as_key() && !keys.iter().any(is_declared) {
            let fields = self.key.join(", ");
            return Err(format!(
                "collection {name} has no unique index on ({fields}); create one, or change the sink's `key`"
            ));
        }
        if self.on_conflict.is_some_and(OnConflict::updates) && !self.fields.is_empty() && !has_key {
            return Err(format!(
                "collection {name} has no unique index on the flow's fields, so `on_conflict` cannot find the \
                 document to update; create one, or add `_id` to `fields`"
            ));
        }
        *self.keys.lock() = keys.into();
        Ok(())
    }

    /// `_id` is unique on its own, so a `key` that includes it needs no index.
    fn has_id_as_key(&self) -> bool {
        self.key.iter().any(|name| name == "_id")
    }

    /// Returns the index that a new collection needs for the sink's `key`.
    pub(super) fn key_index(&self) -> Option<Document> {
        let fields = Document::from_iter(self.key.iter().map(|name| (name.clone(), Bson::Int32(1))));
        (!fields.is_empty() && !self.has_id_as_key())
            .then(|| doc! { "name": "tenure_key", "key": fields, "unique": true })
    }

    fn write(&self, row: Row<'_>, keys: &[UniqueKey]) -> Result<DocumentWrite, String> {
        let is_whole_record = self.fields.is_empty();
        let document = if is_whole_record { record_document(row) } else { self.mapped_document(row) }?;
        if let Some(repeat_key) = &self.repeat_key {
            repeat_key.check_row(|field| key_value(&document, &field.name).is_none())?;
        }
        self.required.check(|field| key_value(&document, &field.name).is_none())?;
        let write = match self.on_conflict {
            Some(on_conflict) => {
                let rule = ConflictRule { on_conflict, is_whole_record, declared: &self.key, keys };
                match &self.newer_by {
                    Some(path) => rule.write_unless_older(document, path)?,
                    None => rule.write(document),
                }
            }
            None => DocumentWrite::Insert(document),
        };
        match write.size() {
            size if size > MAX_DOCUMENT_BYTES => {
                Err(format!("the document has {size} bytes, which exceeds MongoDB's limit of 16 MiB"))
            }
            _ => Ok(write),
        }
    }

    fn mapped_document(&self, row: Row<'_>) -> Result<RawDocumentBuf, String> {
        let mut document = RawDocumentBuf::new();
        for (at, ((name, rule), cell)) in self.fields.iter().zip(&self.rules).zip(row.iter()).enumerate() {
            if &**name == "_id" && cell == Cell::Null {
                return Err("field _id: the value is missing or null in the record".to_owned());
            }
            if self.on_conflict == Some(OnConflict::Merge) && row.is_absent(at) {
                continue;
            }
            document.append(key(name)?, rule.value(cell).map_err(|error| format!("field {name}: {error}"))?);
        }
        Ok(document)
    }
}

/// Converts an entire record to a document. A value that is not a JSON object is wrapped in a field named `record`.
fn record_document(row: Row<'_>) -> Result<RawDocumentBuf, String> {
    Ok(match value(row.iter().next().unwrap_or(Cell::Null), None)? {
        RawBson::Document(document) => document,
        other => rawdoc! { "record": other },
    })
}

pub(super) type Encoded = Load<Documents>;

pub(super) struct Documents {
    pub(super) shape: Arc<Shape>,
    /// One write per row. A row that cannot be encoded, or that is for other collections, has an empty placeholder.
    pub(super) writes: Vec<DocumentWrite>,
    invalid_rows: Vec<RejectedRow>,
    bytes: usize,
}

impl Documents {
    pub(super) fn of(rows: &Rows, cells: TableCells, shape: Arc<Shape>) -> Documents {
        let keys = Arc::clone(&shape.keys.lock());
        let (mut writes, mut invalid_rows) = (Vec::with_capacity(rows.len()), Vec::new());
        for (row, all) in rows.iter().enumerate() {
            let reject = |error: String| invalid_rows.push(RejectedRow { row, error: error.into() });
            let write = cells.includes(all).then(|| shape.write(cells.of(all), &keys).map_err(reject).ok());
            writes.push(write.flatten().unwrap_or_else(|| DocumentWrite::Insert(RawDocumentBuf::new())));
        }
        Documents { shape, bytes: writes.iter().map(DocumentWrite::size).sum(), writes, invalid_rows }
    }
}

impl OwnLoad for Documents {
    fn target(&self) -> &Target {
        &self.shape.collection
    }

    fn columns(&self) -> &[Box<str>] {
        &self.shape.fields
    }

    fn weight(&self, batch: &Batch) -> usize {
        batch.weight().max(self.bytes)
    }

    fn invalid_rows(&self) -> &[RejectedRow] {
        &self.invalid_rows
    }
}
