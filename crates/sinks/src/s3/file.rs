//! Writes a Parquet file with a flow's state in its footer, and reads that state back.

use std::sync::Arc;

use bytes::Bytes;
use parquet::{
    basic::Compression,
    errors::Result as ParquetResult,
    file::{
        FOOTER_SIZE,
        metadata::{FooterTail, KeyValue, ParquetMetaDataReader},
        properties::WriterProperties,
        writer::SerializedFileWriter,
    },
    schema::types::Type,
};
use serde_json::Value;
use tenure_codec::record::Rows;
use tenure_connector::committer::RejectedRow;
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{ParquetType, S3Sink},
};
use tenure_flow_rules::files::{FileCommit, FileFormat};

use super::column::{ColumnValues, field, precision};
use crate::convert::round::{Precision, with_rounded};

/// The key of the flow's state in the file's metadata.
const METADATA_KEY: &str = "tenure";
/// The room that is reserved in a file for the metadata of each column.
const COLUMN_METADATA_BYTES: usize = 2048;

/// The columns of a flow's files.
pub(super) struct Schema {
    pub(super) names: Vec<Box<str>>,
    kinds: Vec<ParquetType>,
    /// The precision of each column that has `round: true`. It is empty for a flow without `columns`.
    precisions: Vec<Option<Precision>>,
    empty_as_null: bool,
}

impl Schema {
    pub(super) fn of(sink: &S3Sink) -> Schema {
        let (names, kinds): (_, Vec<ParquetType>) =
            (sink.columns.iter().map(|(name, column)| (&**name, column.sql_type())))
                .chain(sink.columns.is_empty().then_some(("record", None)))
                .map(|(name, kind)| (Box::from(name), ParquetType::named(kind).unwrap_or(ParquetType::Text)))
                .unzip();
        let precisions = kinds.iter().zip(sink.columns.values()).map(|(kind, it)| precision(*kind, it)).collect();
        Schema { names, kinds, precisions, empty_as_null: sink.empty_as_null }
    }

    /// Returns the values of the rows that fit the columns, and the rows that do not. Without any fitting row, the list
    /// of columns is empty.
    pub(super) fn convert(&self, rows: &Rows) -> (Vec<ColumnValues>, Vec<RejectedRow>) {
        let column = |(index, kind): (usize, &ParquetType)| {
            let mut values = ColumnValues::with_capacity(*kind, rows.len());
            values.reserve_text(rows.iter().map(|row| row.cell(index)));
            values
        };
        let (mut columns, mut invalid) = (Vec::from_iter(self.kinds.iter().enumerate().map(column)), Vec::new());
        for (row, cells) in rows.iter().enumerate() {
            for (index, cell) in cells.iter().enumerate() {
                let precision = self.precisions.get(index).copied().flatten();
                if let Err(why) = with_rounded(cell, precision, |cell| columns[index].push(cell, self.empty_as_null)) {
                    columns[..index].iter_mut().for_each(ColumnValues::pop);
                    invalid.push(RejectedRow { row, error: format!("column {}: {why}", self.names[index]).into() });
                    break;
                }
            }
        }
        (if invalid.len() < rows.len() { columns } else { Vec::new() }, invalid)
    }

    /// Returns a file with the given values, or without rows if `columns` is empty.
    pub(super) fn file(&self, columns: Vec<ColumnValues>, commit: &FileCommit) -> Result<Bytes, Reason> {
        let failed = |error| Reason::new(Code::SinkRefuses, format!("cannot encode a Parquet file: {error}"));
        self.write(columns, commit).map(Bytes::from).map_err(failed)
    }

    fn write(&self, columns: Vec<ColumnValues>, commit: &FileCommit) -> ParquetResult<Vec<u8>> {
        let state = KeyValue::new(METADATA_KEY.to_owned(), serde_json::json!(commit).to_string());
        let mut properties =
            WriterProperties::builder().set_compression(Compression::SNAPPY).set_key_value_metadata(Some(vec![state]));
        let mut fields = Vec::new();
        for (name, kind) in self.names.iter().zip(&self.kinds) {
            fields.push(Arc::new(field(name, *kind)?));
            // Numbers and times in a feed rarely repeat, so a dictionary of them would only cost time.
            properties = properties.set_column_dictionary_enabled((&**name).into(), *kind == ParquetType::Text);
        }
        let schema = Type::group_type_builder("schema").with_fields(fields).build()?;
        // A buffer that grows by doubling could hold twice the file's size until its upload has ended.
        let buffer =
            Vec::with_capacity(columns.iter().map(|it| it.size() + it.size() / 64 + COLUMN_METADATA_BYTES).sum());
        let mut file = SerializedFileWriter::new(buffer, Arc::new(schema), Arc::new(properties.build()))?;
        if !columns.is_empty() {
            let mut group = file.next_row_group()?;
            for values in columns {
                let mut column = group.next_column()?.expect("the schema has a field for each column");
                values.write(column.untyped())?;
                column.close()?;
            }
            group.close()?;
        }
        let mut bytes = file.into_inner()?;
        bytes.shrink_to_fit();
        Ok(bytes)
    }
}

/// Returns how many bytes at the end of a file belong to its footer. `tail` is the end of the file.
pub(super) fn footer_length(tail: &[u8]) -> Option<usize> {
    Some(FooterTail::try_new(tail.last_chunk()?).ok()?.metadata_length() + FOOTER_SIZE)
}

/// Reads the flow's state from the end of the file with the given number.
pub(super) fn footer(tail: &[u8], number: u64) -> Result<FileCommit, &'static str> {
    let state = metadata(tail).unwrap_or_default();
    if state["version"].as_u64() > Some(u32::from(FileFormat::FenceInState).into()) {
        return Err("the file was written by a later release of Tenure; upgrade this node");
    }
    let commit = serde_json::from_value::<FileCommit>(state).ok().filter(|commit| commit.file == number);
    commit.ok_or("Tenure did not write this file under this name; restore the original, or rename the file")
}

fn metadata(tail: &[u8]) -> Option<Value> {
    let start = tail.len().checked_sub(footer_length(tail)?)?;
    let metadata = ParquetMetaDataReader::decode_metadata(&tail[start..tail.len() - FOOTER_SIZE]).ok()?;
    let entry = metadata.file_metadata().key_value_metadata()?.iter().find(|entry| entry.key == METADATA_KEY)?;
    serde_json::from_str(entry.value.as_ref()?).ok()
}
