//! Converts cells to the values of one Parquet column.

use bytes::Bytes;
use parquet::{
    basic::{LogicalType, Repetition, TimeUnit, Type as Physical},
    column::writer::{ColumnWriter, ColumnWriterImpl},
    data_type::{ByteArray, DataType},
    errors::Result as ParquetResult,
    schema::types::Type,
};
use tenure_codec::{
    record::{Cell, text::json},
    timestamp::{DAY_MICROS, EPOCH_DAYS},
};
use tenure_document::flow::spec::{Column, ParquetType};

use crate::{
    convert::{self, number, round::Precision, time},
    convert::{boolean, float, is_not, is_null},
};

/// A decimal with up to this many digits is stored as a 64-bit integer, and a longer one as 16 bytes.
const MAX_SHORT_PRECISION: u8 = 18;
/// Maximum number of rows that are passed to the library at a time.
const MAX_CHUNK_ROWS: usize = 1024;
/// The intended size of those rows. The library ends a page or a dictionary only between chunks, and copies both.
const CHUNK_BYTES: usize = 128 * 1024;

pub(super) fn field(name: &str, kind: ParquetType) -> ParquetResult<Type> {
    let plain = |physical| Type::primitive_type_builder(name, physical).with_repetition(Repetition::OPTIONAL);
    let typed = |physical, logical| plain(physical).with_logical_type(Some(logical));
    match kind {
        ParquetType::Text => typed(Physical::BYTE_ARRAY, LogicalType::String),
        ParquetType::Json => typed(Physical::BYTE_ARRAY, LogicalType::Json),
        ParquetType::Boolean => plain(Physical::BOOLEAN),
        ParquetType::Integer => plain(Physical::INT32),
        ParquetType::Bigint => plain(Physical::INT64),
        ParquetType::Double => plain(Physical::DOUBLE),
        ParquetType::Date => typed(Physical::INT32, LogicalType::Date),
        ParquetType::Timestamp => typed(Physical::INT64, LogicalType::timestamp(true, TimeUnit::MICROS)),
        ParquetType::Numeric(precision, scale) => {
            let logical = LogicalType::decimal(scale.into(), precision.into());
            let field = match precision {
                ..=MAX_SHORT_PRECISION => typed(Physical::INT64, logical),
                _ => typed(Physical::FIXED_LEN_BYTE_ARRAY, logical).with_length(16),
            };
            field.with_precision(precision.into()).with_scale(scale.into())
        }
    }
    .build()
}

/// Returns the precision to which the values of a column of type `kind` are rounded, if it has `round: true`.
pub(super) fn precision(kind: ParquetType, column: &Column) -> Option<Precision> {
    match kind {
        _ if !column.rounds() => None,
        ParquetType::Integer | ParquetType::Bigint => Some(Precision::Places(0)),
        ParquetType::Numeric(_, scale) => Some(Precision::Places(scale)),
        ParquetType::Date => Some(Precision::Day),
        _ => None,
    }
}

pub(super) struct ColumnValues {
    kind: ParquetType,
    /// For each row, 1 if it has a value and 0 if it is NULL.
    levels: Vec<i16>,
    /// For each value, its bits, or the offset in `bytes` at which it ends.
    words: Vec<i64>,
    bytes: Vec<u8>,
}

impl ColumnValues {
    pub(super) fn with_capacity(kind: ParquetType, rows: usize) -> ColumnValues {
        ColumnValues { kind, levels: Vec::with_capacity(rows), words: Vec::with_capacity(rows), bytes: Vec::new() }
    }

    /// Makes room for the text of `cells`, if the column stores text.
    pub(super) fn reserve_text<'c>(&mut self, cells: impl Iterator<Item = Cell<'c>>) {
        if matches!(self.kind, ParquetType::Text | ParquetType::Json) {
            self.bytes.reserve_exact(cells.map(|cell| convert::text(cell).len()).sum());
        }
    }

    /// Returns the size of the values without compression.
    pub(super) fn size(&self) -> usize {
        self.bytes.len() + size_of_val(self.words.as_slice())
    }

    /// Adds a row, or returns why the column's type cannot hold the cell.
    #[inline(always)]
    pub(super) fn push(&mut self, cell: Cell<'_>, empty_as_null: bool) -> Result<(), String> {
        let is_text = matches!(self.kind, ParquetType::Text | ParquetType::Json);
        if is_null(cell, empty_as_null && !is_text) {
            self.levels.push(0);
            return Ok(());
        }
        let word = match self.kind {
            ParquetType::Text => self.append(convert::text(cell).as_bytes()),
            ParquetType::Json => self.append(json(cell).as_bytes()),
            ParquetType::Boolean => boolean(cell).ok_or_else(|| is_not(cell, &"a boolean"))?.into(),
            ParquetType::Integer => number::integer(cell, i32::MIN.into(), i32::MAX.into())? as i64,
            ParquetType::Bigint => number::integer(cell, i64::MIN.into(), i64::MAX.into())? as i64,
            ParquetType::Double => {
                float(cell).ok_or_else(|| is_not(cell, &"a number in the range of a double"))?.to_bits() as i64
            }
            ParquetType::Date => time::day(cell)? + EPOCH_DAYS,
            ParquetType::Timestamp => time::instant(cell, true)? + EPOCH_DAYS * DAY_MICROS,
            ParquetType::Numeric(precision, scale) => {
                let units = number::decimal_units(cell, precision, scale)?;
                if precision <= MAX_SHORT_PRECISION { units as i64 } else { self.append(&units.to_be_bytes()) }
            }
        };
        self.levels.push(1);
        self.words.push(word);
        Ok(())
    }

    fn append(&mut self, value: &[u8]) -> i64 {
        self.bytes.extend_from_slice(value);
        self.bytes.len() as i64
    }

    /// Removes the last row.
    pub(super) fn pop(&mut self) {
        if self.levels.pop() == Some(1) {
            self.words.pop();
            // `bytes` is empty unless the words are offsets.
            self.bytes.truncate(self.words.last().map_or(0, |end| *end as usize));
        }
    }

    pub(super) fn write(mut self, writer: &mut ColumnWriter<'_>) -> ParquetResult<()> {
        let chunk_rows = (CHUNK_BYTES * self.levels.len() / self.size().max(1)).clamp(1, MAX_CHUNK_ROWS);
        let (bytes, mut start) = (Bytes::from(std::mem::take(&mut self.bytes)), 0);
        let mut slice =
            |end: i64| ByteArray::from(bytes.slice(std::mem::replace(&mut start, end as usize)..end as usize));
        match writer {
            ColumnWriter::BoolColumnWriter(writer) => self.write_as(writer, chunk_rows, |word| word != 0),
            ColumnWriter::Int32ColumnWriter(writer) => self.write_as(writer, chunk_rows, |word| word as i32),
            ColumnWriter::Int64ColumnWriter(writer) => self.write_as(writer, chunk_rows, |word| word),
            ColumnWriter::DoubleColumnWriter(writer) => {
                self.write_as(writer, chunk_rows, |word| f64::from_bits(word as u64))
            }
            ColumnWriter::ByteArrayColumnWriter(writer) => self.write_as(writer, chunk_rows, slice),
            ColumnWriter::FixedLenByteArrayColumnWriter(writer) => {
                self.write_as(writer, chunk_rows, |end| slice(end).into())
            }
            ColumnWriter::Int96ColumnWriter(_) | ColumnWriter::FloatColumnWriter(_) => {
                unreachable!("no field has this type")
            }
        }
    }

    fn write_as<T: DataType>(
        &self,
        writer: &mut ColumnWriterImpl<'_, T>,
        chunk_rows: usize,
        value: impl FnMut(i64) -> T::T,
    ) -> ParquetResult<()> {
        let mut values = self.words.iter().copied().map(value);
        self.levels.chunks(chunk_rows).try_for_each(|levels| {
            let chunk = Vec::from_iter(values.by_ref().take(levels.iter().filter(|level| **level == 1).count()));
            writer.write_batch(&chunk, Some(levels), None).map(drop)
        })
    }
}
