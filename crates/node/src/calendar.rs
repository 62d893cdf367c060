//! Converts monotonic time to wall-clock time, for display only. No decision depends on it, because wall clocks differ
//! between machines and can be changed.

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_document::moment::Moment;
use time::OffsetDateTime;

/// Maps a monotonic `Moment` to wall-clock time.
#[derive(Clone, Copy, Debug)]
pub struct Calendar {
    now: Moment,
    unix_ms: u64,
}

impl Calendar {
    /// Creates a mapping in which `now` corresponds to the current system time.
    pub fn new(now: Moment) -> Calendar {
        let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
        Calendar { now, unix_ms }
    }

    /// Returns the wall-clock time of `at`, in milliseconds since the Unix epoch.
    pub fn unix_ms(&self, at: Moment) -> u64 {
        self.unix_ms.saturating_sub(self.now.since(at).as_millis() as u64)
    }
}

/// Formats a time in Unix milliseconds as in RFC 3339, in UTC and to the second: `2026-03-01T09:30:00Z`.
pub fn utc(unix_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp((unix_ms / 1000) as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let ((year, month, day), (hour, minute, second)) = (time.to_calendar_date(), time.to_hms());
    format!("{year}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z", u8::from(month))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_formatted_in_utc() {
        assert_eq!(utc(1_709_197_445_999), "2024-02-29T09:04:05Z");
    }

    #[test]
    fn converting_monotonic_time_to_unix_time_preserves_intervals() {
        let calendar = Calendar::new(Moment(5000));
        assert_eq!(calendar.unix_ms(Moment(5000)) - calendar.unix_ms(Moment(4000)), 1000);
        assert!(calendar.unix_ms(Moment(5000)) > 1_700_000_000_000);
    }
}
