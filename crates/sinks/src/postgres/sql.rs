//! Quoting, the pieces of SQL that several statements share, and the reading of their results.

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_flow_rules::gap::SinkTime;
use tokio_postgres::Row;

use crate::own_tables::OwnRow;

/// Key of the advisory lock that is held while tables are created, so that nodes do not race each other.
pub(super) const SCHEMA_LOCK: i64 = 0x7465_6e75_7265;

/// Limits how long schema changes wait for a lock, because another session may hold it indefinitely.
pub(super) const SCHEMA_LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = '2500ms';";

/// Quotes `text` as an SQL literal that means the same under every server setting: an `E''` string with backslashes and
/// quotes doubled.
pub(super) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Converts a `timestamptz` to Unix milliseconds. A time before 1970 becomes 0.
pub(super) fn sink_time(time: SystemTime) -> SinkTime {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as SinkTime)
}

impl OwnRow for Row {
    fn bytes_at(&self, column: usize) -> Option<&[u8]> {
        self.try_get(column).or_else(|_| self.try_get(column).map(str::as_bytes)).ok()
    }

    fn integer_at(&self, column: usize) -> Option<i64> {
        self.try_get(column).ok()
    }

    fn time_at(&self, column: usize) -> Option<SinkTime> {
        self.try_get(column).ok().map(sink_time)
    }

    fn flag_at(&self, column: usize) -> Option<bool> {
        self.try_get(column).ok()
    }
}
