//! Quoting, and the pieces of SQL that several statements share.

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_core::flow::gap::SinkTime;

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
