//! Converts the values of columns with a `format`.

use tenure_core::flow::spec::{TimeFormat, TimeMismatch};

use super::column_time::IsoTime;

/// Maximum number of bytes of a value that an error quotes.
const MAX_QUOTED_BYTES: usize = 60;

/// A column's `format`, parsed and as it was written.
#[derive(Debug)]
pub(super) struct ColumnFormat {
    parsed: TimeFormat,
    written: Box<str>,
    pub(super) has_time: bool,
}

impl ColumnFormat {
    /// Panics if the format is invalid. The formats of a checked document are valid.
    pub(super) fn new(written: &str) -> ColumnFormat {
        let parsed: TimeFormat = written.parse().expect("the document has been checked");
        ColumnFormat { has_time: parsed.has_time(), parsed, written: written.into() }
    }

    /// Reads a time, and rounds it to microseconds with ties to even. On failure, returns the reason.
    pub(super) fn convert(&self, text: &str) -> Result<IsoTime, String> {
        let (seconds, nanos) = self.parsed.read(text).map_err(|mismatch| self.describe(mismatch, text))?;
        let (micros, rest) = (i64::from(nanos / 1_000), nanos % 1_000);
        let rounds_up = rest > 500 || rest == 500 && micros % 2 == 1;
        IsoTime::from_unix_micros(seconds * 1_000_000 + micros + i64::from(rounds_up))
            .ok_or_else(|| "it is not in the years 1 to 9999".to_owned())
    }

    fn describe(&self, mismatch: TimeMismatch, text: &str) -> String {
        let format = &self.written;
        match mismatch {
            TimeMismatch::At(at) if at == text.len() => format!("it is too short for the format {format:?}"),
            TimeMismatch::At(at) => {
                format!("it does not match the format {format:?} at {:?}", start(&text[text.floor_char_boundary(at)..]))
            }
            TimeMismatch::UnknownZone => "without an offset (%z), the time zone (%Z) must be UTC or GMT".to_owned(),
            TimeMismatch::NoSuchDate => format!("with the format {format:?}, it is a date that does not exist"),
        }
    }
}

/// Returns the part of a value that an error quotes.
pub(super) fn start(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)]
}
