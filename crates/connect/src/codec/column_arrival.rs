//! Columns whose values come from the arrival of a message and not from its contents: `meta` and `header`.
//!
//! A rejected record is stored without its message. So that it can be replayed with the same values, those values are
//! appended to its error as a note.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write as _};

use tenure_core::flow::spec::{Column, MetaName, Sink};

use super::column_time::IsoTime;
use crate::record::{Cell, Rejected, Rows};

/// The start of the note. A JSON object follows, which contains only ASCII and no semicolon.
const NOTE: &str = "; arrived with ";
/// Maximum size of the values in a note, in bytes of JSON. MongoDB sinks keep only the first 4 KiB of an error.
const MAX_NOTE_BYTES: usize = 2048;
/// The reason why a record is not replayed if its note lacks a value.
pub(super) const NOT_STORED: &str = "the document has a `meta` or `header` column whose value was not stored with \
    this record; to replay the record, remove that column from the document";

/// The data that a source provides about a message, apart from the message's bytes.
pub trait MessageMetadata {
    /// Returns the value of a header. `name` is in lower case, and matches in any letter case. The values of a repeated
    /// header are joined with `, `.
    fn header(&self, name: &str) -> Option<Cow<'_, str>>;
}

impl MessageMetadata for hyper::HeaderMap {
    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        let values = self.get_all(name).iter().map(|value| match std::str::from_utf8(value.as_bytes()) {
            Ok(text) => Cow::Borrowed(text),
            // The traditional encoding of HTTP headers is Latin-1.
            Err(_) => Cow::Owned(value.as_bytes().iter().copied().map(char::from).collect()),
        });
        values.reduce(|all, value| format!("{all}, {value}").into())
    }
}

/// When and how a message arrived.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    /// The time of arrival, in microseconds since 1970.
    pub unix_micros: i64,
    /// The message's metadata, if the source has any.
    pub metadata: Option<&'a dyn MessageMetadata>,
}

/// The `meta` and `header` columns of one flow, with their values for the current message.
#[derive(Clone, Debug)]
pub(super) struct ArrivalColumns(Box<[ArrivalColumn]>);

#[derive(Clone, Debug)]
struct ArrivalColumn {
    index: usize,
    origin: Origin,
    value: Option<String>,
}

#[derive(Clone, Debug)]
enum Origin {
    Meta(MetaName),
    /// The name of a header, in lower case.
    Header(Box<str>),
}

impl Origin {
    /// Returns the key in a note. It does not depend on the column's name, which may change before a replay.
    fn key(&self) -> Cow<'static, str> {
        match self {
            Origin::Meta(name) => name.key().into(),
            Origin::Header(name) => format!("header {name}").into(),
        }
    }
}

impl ArrivalColumns {
    /// Returns `None` if the sink has no such columns.
    pub(super) fn of(sink: &Sink) -> Option<Box<ArrivalColumns>> {
        let columns = sink.table()?.columns.values().enumerate().filter_map(|(index, column)| {
            let origin = match column {
                Column::Meta(column) => Origin::Meta(column.meta),
                other => Origin::Header(other.header()?.to_ascii_lowercase().into()),
            };
            Some(ArrivalColumn { index, origin, value: None })
        });
        let columns: Box<[_]> = columns.collect();
        (!columns.is_empty()).then(|| Box::new(ArrivalColumns(columns)))
    }

    /// Returns the index of each column.
    pub(super) fn columns(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|column| column.index)
    }

    /// Takes the values for all records that are decoded until the next call.
    pub(super) fn arrive(&mut self, arrival: Arrival<'_>) {
        for column in &mut self.0 {
            column.value = match &column.origin {
                Origin::Meta(MetaName::ReceivedAt) => {
                    IsoTime::from_unix_micros(arrival.unix_micros).map(|time| time.as_str().to_owned())
                }
                Origin::Header(name) => arrival.metadata.and_then(|it| it.header(name)).map(Cow::into_owned),
            };
        }
    }

    /// Sets the cells of the last row.
    pub(super) fn fill(&self, rows: &mut Rows, max_weight: usize) {
        for column in &self.0 {
            if let Some(value) = column.value.as_ref().filter(|_| rows.weight() <= max_weight) {
                rows.set(column.index, Cell::Text(value));
            }
        }
    }

    /// Appends the current values to the error of a rejected record.
    pub(super) fn annotate(&self, rejected: &mut Rejected) {
        let note = self.note().unwrap_or_else(|| "headers that are too long to keep".to_owned());
        rejected.error = format!("{}{NOTE}{note}", rejected.error).into();
    }

    /// Returns the current values as JSON, or `None` if they are too long.
    fn note(&self) -> Option<String> {
        let values = self.0.iter().map(|column| (column.origin.key(), column.value.as_deref()));
        let values: BTreeMap<_, _> = values.collect();
        if values.values().flatten().any(|value| value.len() > MAX_NOTE_BYTES) {
            return None;
        }
        let mut note = String::new();
        // A semicolon separates the parts of an error, and a database's encoding may lack other characters than ASCII.
        for unit in serde_json::to_string(&values).ok()?.encode_utf16() {
            match u8::try_from(unit) {
                Ok(byte) if byte.is_ascii() && byte != b';' => note.push(byte.into()),
                _ => write!(note, "\\u{unit:04x}").ok()?,
            }
        }
        (note.len() <= MAX_NOTE_BYTES).then_some(note)
    }

    /// Takes the values from the note in the error of a stored record. Fails if any value is not in the note.
    pub(super) fn restore(&mut self, error: &str) -> Result<(), &'static str> {
        let note = error.rsplit_once(NOTE).and_then(|(_, note)| note.split(';').next()).ok_or(NOT_STORED)?;
        let values: BTreeMap<String, Option<String>> = serde_json::from_str(note).map_err(|_| NOT_STORED)?;
        for column in &mut self.0 {
            column.value.clone_from(values.get(&*column.origin.key()).ok_or(NOT_STORED)?);
        }
        Ok(())
    }
}

/// Returns the error of a rejected record without its note.
pub(super) fn without_arrival_note(error: &str) -> &str {
    error.rsplit_once(NOTE).map_or(error, |(error, _)| error)
}
