//! SQL expressions for the times in Tenure's own tables, which are stored as ISO 8601 text in UTC.

use rusqlite::Connection;
use tenure_flow_rules::gap::SinkTime;

/// The current time, as it is stored.
pub(super) const NOW: &str = "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')";

/// Returns an expression that converts a stored time to Unix milliseconds. Its value is NULL if `text` is not a time.
pub(super) fn to_millis(text: &str) -> String {
    format!("CAST(round(unixepoch({text}, 'subsec') * 1000) AS INTEGER)")
}

/// Returns an expression that converts Unix milliseconds to a stored time.
pub(super) fn to_text(millis: &str) -> String {
    format!("strftime('%Y-%m-%dT%H:%M:%fZ', {millis} / 1000.0, 'unixepoch')")
}

/// Reads the clock that stamps the fence rows.
pub(super) fn now(db: &Connection) -> rusqlite::Result<SinkTime> {
    db.prepare_cached(&format!("SELECT {}", to_millis("'now'")))?.query_row([], |row| row.get(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_millisecond_survives_the_conversion_to_text_and_back() {
        let db = Connection::open_in_memory().unwrap();
        let mut query = db.prepare(&format!("SELECT {}, {}", to_text("?1"), to_millis(&to_text("?1")))).unwrap();
        let mut convert = |millis: i64| -> (String, i64) { query.query_row([millis], |row| row.try_into()).unwrap() };
        assert_eq!(convert(1_767_614_459_999).0, "2026-01-05T12:00:59.999Z");
        (1_767_614_459_000..1_767_614_461_000).for_each(|millis| assert_eq!(convert(millis).1, millis));
    }
}
