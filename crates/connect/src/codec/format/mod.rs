//! Formats, which extract the values of a row from the text of one record. Each format is a file of its own.

use std::fmt::Debug;

use tenure_core::flow::spec::{Codec, Spec};

use super::{Mark, lines::Framer};
use crate::record::Rows;

mod json;
mod text;

/// Compiles the format of a codec. `columns` has the JSON pointer of each cell that comes from the record.
pub(super) fn compile(codec: &Codec, columns: &[Option<Box<str>>]) -> Box<dyn Format> {
    match codec {
        Codec::Ndjson(codec) => Box::new(json::Json::new(columns, codec)),
        Codec::Lines(_) | Codec::Bytes(_) => Box::new(text::PlainText::new(columns)),
    }
}

/// A compiled format. Flows share it, so it has no state of its own.
pub(super) trait Format: Debug + Send + Sync {
    /// Returns the framer that finds the ends of this format's records.
    fn framer(&self, spec: &Spec) -> Framer {
        Framer::new(spec.codec.max_message())
    }

    /// Parses a record into the last row of `rows`. Stops adding values once the rows use more than `max_weight` bytes.
    fn read<'t>(&self, text: &'t str, rows: &mut Rows, max_weight: usize) -> Result<Record<'t>, String>;
}

/// The result of parsing one record.
pub(super) struct Record<'t> {
    pub(super) mark: Option<Mark<'t>>,
    pub(super) content: Content,
}

pub(super) enum Content {
    Row,
    /// A row in which every column that maps to a field is null.
    NullRow,
    /// The record is filtered out by `where`.
    Filtered,
    /// The record cannot be converted to a row. Contains the error message.
    Invalid(String),
}
