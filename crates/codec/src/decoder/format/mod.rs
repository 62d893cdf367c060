//! Formats, which extract the values of a row from the text of one record. Each format is a file of its own.

use std::fmt::Debug;

use tenure_document::flow::spec::{Codec, Spec};

use super::{Mark, framing::Framer, ndjson::Syntax};
use crate::record::Rows;

mod csv;
mod fields;
mod json;
mod regex;
mod text;

pub(super) use fields::{Layout, UNREADABLE};

/// Compiles the format of a codec. `columns` has the JSON pointer of each cell that comes from the record.
pub(super) fn compile(codec: &Codec, columns: &[Option<Box<str>>], syntax: &Syntax) -> Box<dyn Format> {
    match codec {
        Codec::Ndjson(codec) => Box::new(json::Json::new(columns, codec, syntax)),
        Codec::Csv(settings) => Box::new(csv::CsvFormat::new(codec, settings, columns)),
        Codec::Regex(settings) => Box::new(regex::RegexFormat::new(codec, settings, columns)),
        Codec::Lines(_) | Codec::Bytes(_) => Box::new(text::PlainText::new(columns)),
    }
}

/// A compiled format. Flows share it, so it has no state of its own.
pub(super) trait Format: Debug + Send + Sync {
    /// Returns the framer that finds the ends of this format's records.
    fn framer(&self, spec: &Spec) -> Framer {
        Framer::of_text(spec.codec.max_message())
    }

    /// True if each connection or body starts with a header, which is not a record.
    fn has_header(&self) -> bool {
        false
    }

    /// Parses the header. `text` is `None` if the line was too long or not valid text. Returns `Ok(None)` if the line
    /// is to be filtered out, and an error if it is not a header. In both cases the next line is tried.
    fn header(&self, _text: Option<&str>) -> Result<Option<Layout>, String> {
        Ok(None)
    }

    /// Parses a line as a header if it is to replace the current one: it has the flow's fields in other places, or,
    /// while the current header may be part of a preamble, it has more of them.
    fn later_header(&self, _text: &str, _current: Option<&Layout>, _is_in_preamble: bool) -> Option<Layout> {
        None
    }

    /// Returns the delimiter that a line seems to use instead of the configured one.
    fn apparent_delimiter(&self, _text: &str) -> Option<char> {
        None
    }

    /// True if a line that was rejected in place of a header can now be read as a record. `delimiter` is the
    /// delimiter that the line seemed to use.
    fn is_record_after_all(&self, _delimiter: Option<char>) -> bool {
        true
    }

    /// True if a line is a comment, which is neither a header nor a record.
    fn ignores(&self, _text: &str) -> bool {
        false
    }

    /// True if a record cannot be read without the header that preceded it.
    fn depends_on_header(&self) -> bool {
        false
    }

    /// Parses a record into the last row of `rows`. Stops adding values once the rows use more than `max_weight` bytes.
    fn read<'t>(
        &self,
        text: &'t str,
        header: Option<&Layout>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String>;
}

/// The result of parsing one record.
pub(super) struct Record<'t> {
    pub(super) mark: Option<Mark<'t>>,
    pub(super) content: Content,
}

impl Record<'_> {
    const FILTERED: Record<'static> = Record { mark: None, content: Content::Filtered };

    fn into_owned(self) -> Record<'static> {
        Record { mark: self.mark.map(Mark::into_owned), content: self.content }
    }
}

pub(super) enum Content {
    Row,
    /// A row in which every column that maps to a field is null.
    NullRow,
    /// The record goes to no table itself, but the tables that have their own `each` may find records in it.
    Enclosing,
    /// The record is filtered out, for example by `where`.
    Filtered,
    /// The record cannot be converted to a row. Contains the error message.
    Invalid(String),
}
