//! Compares the values of a `newer_by` column, for the databases whose columns have no fixed type.

use tenure_codec::record::Cell;

use super::{digits, is_not, number::ExactNumber, time::instant};

/// A value that says how new a record is.
#[derive(Clone, Debug)]
pub(crate) enum Version {
    Number(Box<str>),
    /// Microseconds since 2000.
    Time(i64),
}

impl Version {
    /// Reads a number or a time, either of which may be text.
    ///
    /// # Errors
    /// Returns the error with which the record must be rejected.
    pub(crate) fn of(column: &str, cell: Cell<'_>) -> Result<Version, String> {
        match digits(cell).filter(|text| ExactNumber::parse(text).is_some()) {
            Some(number) => Ok(Version::Number(number.into())),
            None => instant(cell, true).map(Version::Time).map_err(|_| {
                format!("column {column}: {}", is_not(cell, &"a number or a time, so `newer_by` cannot compare it"))
            }),
        }
    }

    /// True if a record with this version must not change a row that has the value `stored`. A row whose value is not
    /// of the same kind counts as older than any record.
    pub(crate) fn is_older_than(&self, stored: Cell<'_>) -> bool {
        match (self, Version::of("", stored)) {
            (Version::Number(own), Ok(Version::Number(stored))) => {
                ExactNumber::parse(own) < ExactNumber::parse(&stored)
            }
            (Version::Time(own), Ok(Version::Time(stored))) => *own < stored,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_compared_by_value() {
        let numbers = ["-10", "-9.5", "0", ".05", "9", "+10", "1.1e1", "9007199254740992", "9007199254740993"];
        let times = ["2026-01-31T13:00:00+02:00", "2026-01-31 12:00:00", "2026-01-31T12:00:00.5Z"];
        for ascending in [&numbers[..], &times] {
            for (at, own) in ascending.iter().enumerate() {
                let own = Version::of("c", Cell::Text(own)).unwrap();
                let older = ascending.iter().map(|stored| own.is_older_than(Cell::Text(stored)));
                assert!(older.eq((0..ascending.len()).map(|other| at < other)), "{own:?}");
                assert!(!own.is_older_than(Cell::Null));
            }
        }
        assert!(Version::of("c", Cell::Text("shipped")).unwrap_err().contains("cannot compare"));
    }
}
