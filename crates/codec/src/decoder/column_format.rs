//! Converts the values of columns with a `format` or a `time_zone`.

use tenure_document::flow::spec::{FormatColumn, LocalZone, TimeFormat, TimeMismatch};

use super::column_time::IsoTime;
use crate::timestamp::{self, DAY_MICROS, EPOCH_DAYS};

/// Maximum number of bytes of a value that an error quotes.
const MAX_QUOTED_BYTES: usize = 60;

/// A column's `format`, parsed and as it was written, and its `time_zone`.
#[derive(Debug)]
pub(super) struct ColumnFormat {
    /// `None` stands for ISO 8601.
    parsed: Option<TimeFormat>,
    written: Box<str>,
    zone: Option<LocalZone>,
    pub(super) has_time: bool,
}

impl ColumnFormat {
    /// Panics if the format or the zone is invalid. Those of a checked document are valid.
    pub(super) fn new(FormatColumn { format, time_zone, .. }: &FormatColumn) -> ColumnFormat {
        const CHECKED: &str = "the document has been checked";
        let parsed: Option<TimeFormat> = format.as_ref().map(|format| format.parse().expect(CHECKED));
        ColumnFormat {
            has_time: parsed.as_ref().is_none_or(TimeFormat::has_time),
            parsed,
            written: format.as_deref().unwrap_or_default().into(),
            zone: time_zone.as_ref().map(|name| LocalZone::named(name).expect(CHECKED)),
        }
    }

    /// Reads a time, and rounds it to microseconds with ties to even. `arrived` is the record's time of arrival, in
    /// microseconds since 1970. On failure, returns the reason.
    pub(super) fn convert(&self, text: &str, arrived: i64) -> Result<IsoTime, String> {
        let micros = match &self.parsed {
            Some(format) => {
                let read = format.read(text, self.zone.as_ref(), arrived / 1_000_000);
                let (seconds, nanos) = read.map_err(|mismatch| self.describe(mismatch, text))?;
                let (micros, rest) = (i64::from(nanos / 1_000), nanos % 1_000);
                let rounds_up = rest > 500 || rest == 500 && micros % 2 == 1;
                seconds * 1_000_000 + micros + i64::from(rounds_up)
            }
            None => self.read_iso(text).ok_or("it is not in ISO 8601; set the column's `format`")?,
        };
        IsoTime::from_unix_micros(micros).ok_or_else(|| "it is not in the years 1 to 9999".to_owned())
    }

    fn read_iso(&self, text: &str) -> Option<i64> {
        let (_date, time) = text.split_at_checked(10)?;
        let micros = timestamp::timestamp(text, true)?.checked_add(EPOCH_DAYS * DAY_MICROS)?;
        // A date alone stays at midnight UTC, or else a column of the type `date` could get the day before.
        match self.zone.as_ref().filter(|_| !time.is_empty() && !time.contains(['Z', 'z', '+', '-'])) {
            Some(zone) => Some(micros - zone.offset_at(micros.div_euclid(1_000_000), None)? * 1_000_000),
            None => Some(micros),
        }
    }

    fn describe(&self, mismatch: TimeMismatch, text: &str) -> String {
        let format = &self.written;
        match mismatch {
            TimeMismatch::At(at) if at == text.len() => format!("it is too short for the format {format:?}"),
            TimeMismatch::At(at) => {
                format!("it does not match the format {format:?} at {:?}", start(&text[text.floor_char_boundary(at)..]))
            }
            TimeMismatch::UnknownZone if self.zone.is_some() => {
                "its time zone (%Z) is not the abbreviation that the column's `time_zone` has at that time".to_owned()
            }
            TimeMismatch::UnknownZone => {
                "without an offset (%z), the time zone (%Z) must be UTC or GMT; for another one, set `time_zone`".into()
            }
            TimeMismatch::NoSuchDate => format!("with the format {format:?}, it is a date that does not exist"),
        }
    }
}

/// Returns the part of a value that an error quotes.
pub(super) fn start(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)]
}
