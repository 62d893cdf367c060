//! One flow's batch as documents. They are made in the flow's own task; the writer only sends them.

use std::sync::Arc;

use mongodb::bson::{RawBson, RawDocumentBuf, rawdoc};
use tenure_core::flow::spec::{FieldType, MongoDbSink};

use super::value::{key, value};
use crate::{
    record::{Batch, Cell, Row},
    sink::committer::{Payload, RefusedRow, Target},
};

/// MongoDB's limit, less the `_id` that it adds.
const DOCUMENT_MAX: usize = 16 * 1024 * 1024 - 17;

/// Where a flow's rows go, and how they become documents.
pub(super) struct Shape {
    pub(super) collection: Target,
    pub(super) about: Box<str>,
    /// Empty: the record is the document.
    pub(super) fields: Vec<Box<str>>,
    types: Vec<Option<FieldType>>,
}

impl Shape {
    pub(super) fn of(sink: &MongoDbSink, about: Box<str>) -> Shape {
        let fields = sink.fields.keys().map(|name| name.as_str().into()).collect();
        let types = sink.fields.values().map(|field| field.sql_type().and_then(FieldType::named)).collect();
        Shape { collection: sink.collection.as_str().into(), about, fields, types }
    }

    fn document(&self, row: Row<'_>) -> Result<RawDocumentBuf, String> {
        let document = if self.fields.is_empty() { whole(row) } else { self.chosen(row) }?;
        match document.as_bytes().len() {
            size if size > DOCUMENT_MAX => Err(format!("as a document it has {size} bytes, and MongoDB takes 16 MiB")),
            _ => Ok(document),
        }
    }

    fn chosen(&self, row: Row<'_>) -> Result<RawDocumentBuf, String> {
        let mut document = RawDocumentBuf::new();
        for ((name, wanted), cell) in self.fields.iter().zip(&self.types).zip(row.iter()) {
            if &**name == "_id" && cell == Cell::Null {
                return Err("field _id: the record has nothing there".to_owned());
            }
            document.append(key(name)?, value(cell, *wanted).map_err(|wrong| format!("field {name}: {wrong}"))?);
        }
        Ok(document)
    }
}

/// What is no JSON object still needs a name.
fn whole(row: Row<'_>) -> Result<RawDocumentBuf, String> {
    Ok(match value(row.iter().next().unwrap_or(Cell::Null), None)? {
        RawBson::Document(document) => document,
        other => rawdoc! { "record": other },
    })
}

pub(super) struct Encoded {
    /// As it came, for rows that are kept aside.
    pub(super) batch: Batch,
    pub(super) shape: Arc<Shape>,
    /// One for each row; empty for those that are unfit.
    pub(super) documents: Vec<RawDocumentBuf>,
    unfit: Vec<RefusedRow>,
    weight: usize,
    refused_before: u32,
}

impl Encoded {
    pub(super) fn of(batch: Batch, shape: Arc<Shape>, refused_before: u32) -> Encoded {
        let (mut documents, mut unfit) = (Vec::with_capacity(batch.rows.len()), Vec::new());
        for (row, cells) in batch.rows.iter().enumerate() {
            let document = shape.document(cells).map_err(|error| unfit.push(RefusedRow { row, error: error.into() }));
            documents.push(document.unwrap_or_default());
        }
        let weight = batch.weight().max(documents.iter().map(|document| document.as_bytes().len()).sum());
        Encoded { batch, shape, documents, unfit, weight, refused_before }
    }
}

impl Payload for Encoded {
    fn rows(&self) -> usize {
        self.documents.len()
    }
    fn rejected(&self) -> usize {
        self.batch.rejected.len()
    }
    fn weight(&self) -> usize {
        self.weight
    }
    fn unfit(&self) -> &[RefusedRow] {
        &self.unfit
    }
    fn refused_before(&self) -> u32 {
        self.refused_before
    }
}
