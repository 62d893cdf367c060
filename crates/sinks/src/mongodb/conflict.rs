//! Implements `on_conflict`, which decides how to write a document whose key may already be in the collection.
//!
//! A duplicate key error aborts the whole transaction, so it must be avoided. A document with a key is therefore
//! written by an upsert. This also handles duplicates within one batch, because the statements of a transaction see
//! each other's writes.

use std::sync::Arc;

use mongodb::bson::{RawArrayBuf, RawBsonRef, RawDocument, RawDocumentBuf, rawdoc};
use tenure_codec::record::Cell;
use tenure_document::flow::spec::OnConflict;

use super::{collections::UniqueKey, value::key};
use crate::convert::version::Version;

/// How one document is written.
pub(super) enum DocumentWrite {
    /// The document is inserted as it is.
    Insert(RawDocumentBuf),
    /// The document is written by this statement of an `update` command.
    Upsert(RawDocumentBuf),
    /// The document has a field name that an update would interpret as a path or an operator, so it cannot be upserted.
    /// Instead, the writer first queries for a conflicting document, and then applies `on_conflict` itself.
    AfterQuery { filter: RawDocumentBuf, document: RawDocumentBuf, on_conflict: OnConflict },
    /// The writer first reads the stored document's value at `path`, and skips `write` if `version` is older.
    UnlessOlder { filter: RawDocumentBuf, path: Arc<str>, version: Version, write: Box<DocumentWrite> },
}

impl DocumentWrite {
    /// Returns the size of the write in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            DocumentWrite::Insert(it) | DocumentWrite::Upsert(it) | DocumentWrite::AfterQuery { document: it, .. } => {
                it.as_bytes().len()
            }
            DocumentWrite::UnlessOlder { write, .. } => write.size(),
        }
    }
}

/// A flow's `on_conflict` setting, together with the unique indexes of the collection that the flow writes to.
pub(super) struct ConflictRule<'k> {
    pub(super) on_conflict: OnConflict,
    /// True if each feed record is stored whole as a MongoDB document. False if the flow maps individual fields.
    pub(super) is_whole_record: bool,
    /// The sink's `key`, which may be empty.
    pub(super) declared: &'k UniqueKey,
    pub(super) keys: &'k [UniqueKey],
}

impl ConflictRule<'_> {
    /// Like [`ConflictRule::write`], for a flow whose `newer_by` is `path`.
    ///
    /// # Errors
    /// Fails if the document has no number or time at that path.
    pub(super) fn write_unless_older(
        &self,
        document: RawDocumentBuf,
        path: &Arc<str>,
    ) -> Result<DocumentWrite, String> {
        let version = Version::of(path, version_text(&document, path).as_deref().map_or(Cell::Null, Cell::Text))?;
        Ok(match self.filter(&document) {
            Some(filter) => DocumentWrite::UnlessOlder {
                filter,
                path: Arc::clone(path),
                version,
                write: Box::new(self.write(document)),
            },
            None => self.write(document),
        })
    }

    pub(super) fn write(&self, document: RawDocumentBuf) -> DocumentWrite {
        let Some(filter) = self.filter(&document) else { return DocumentWrite::Insert(document) };
        let is_special = |name: &str| name.is_empty() || name.starts_with('$') || name.contains('.');
        if document.iter().flatten().any(|(name, _)| is_special(name.as_str())) {
            return DocumentWrite::AfterQuery { filter, document, on_conflict: self.on_conflict };
        }
        let update = match self.on_conflict {
            OnConflict::Skip => rawdoc! { "$setOnInsert": document },
            OnConflict::Update if self.is_whole_record => document,
            OnConflict::Update | OnConflict::Merge => set_fields(&document),
        };
        DocumentWrite::Upsert(rawdoc! { "q": filter, "u": update, "upsert": true })
    }

    /// Returns the query for the stored documents that `document` conflicts with, or `None` if `document` has no unique
    /// key.
    ///
    /// The query covers only the sink's `key`, or else the document's `_id`. Without either, it covers every unique key
    /// with `on_conflict: skip`, and otherwise the first, because an update must match a single document. This is the
    /// rule of [`skipped`](crate::conflict_key::skipped), for documents that need not all have the same fields.
    fn filter(&self, document: &RawDocument) -> Option<RawDocumentBuf> {
        if !self.declared.is_empty() {
            return by_key(document, self.declared);
        }
        if let Some(id) = document.get("_id").ok().flatten().filter(|id| !matches!(id, RawBsonRef::Array(_))) {
            return Some(rawdoc! { "_id": equal_to(id) });
        }
        let mut filters = self.keys.iter().filter_map(|paths| by_key(document, paths));
        let first = filters.next()?;
        match filters.next().filter(|_| self.on_conflict == OnConflict::Skip) {
            Some(second) => {
                let all: RawArrayBuf = [first, second].into_iter().chain(filters).collect();
                Some(rawdoc! { "$or": all })
            }
            None => Some(first),
        }
    }
}

/// Returns the query that matches `document` on one unique key, or `None` if any field of the key is missing, null or
/// an array.
///
/// An equality query cannot find conflicts for such values. A query for null also matches documents without the field,
/// and a unique index compares each element of an array separately.
fn by_key(document: &RawDocument, paths: &UniqueKey) -> Option<RawDocumentBuf> {
    let mut filter = RawDocumentBuf::new();
    for path in paths {
        filter.append(key(path).ok()?, equal_to(key_value(document, path)?));
    }
    Some(filter)
}

/// Returns the value at `path`, unless it is missing, null or an array.
pub(super) fn key_value<'d>(document: &'d RawDocument, path: &str) -> Option<RawBsonRef<'d>> {
    let value =
        path.split('.').try_fold(RawBsonRef::Document(document), |it, name| it.as_document()?.get(name).ok()?);
    value.filter(|it| !matches!(it, RawBsonRef::Null | RawBsonRef::Array(_)))
}

/// Returns the value at `path` as text for [`Version`]. A value that cannot be a version becomes the name of its type.
pub(super) fn version_text(document: &RawDocument, path: &str) -> Option<String> {
    Some(match key_value(document, path)? {
        RawBsonRef::String(text) => text.to_owned(),
        RawBsonRef::Int32(number) => number.to_string(),
        RawBsonRef::Int64(number) => number.to_string(),
        RawBsonRef::Double(number) => number.to_string(),
        RawBsonRef::Decimal128(number) => number.to_string(),
        RawBsonRef::DateTime(time) => time.try_to_rfc3339_string().ok()?,
        other => format!("{:?}", other.element_type()),
    })
}

/// Builds an `$eq` comparison. Without `$eq`, a value such as `{"$gt": 0}` would be interpreted as an operator.
fn equal_to(value: RawBsonRef<'_>) -> RawDocumentBuf {
    rawdoc! { "$eq": value }
}

/// Builds the update that sets the document's fields and keeps all others. `_id` cannot be changed, so it is set only
/// on insert.
fn set_fields(document: &RawDocument) -> RawDocumentBuf {
    let part = |is_id: bool| -> RawDocumentBuf {
        document.iter().flatten().filter(|(name, _)| (name.as_str() == "_id") == is_id).collect()
    };
    match (part(true), part(false)) {
        (id, fields) if id.is_empty() => rawdoc! { "$set": fields },
        (id, fields) if fields.is_empty() => rawdoc! { "$setOnInsert": id },
        (id, fields) => rawdoc! { "$setOnInsert": id, "$set": fields },
    }
}
