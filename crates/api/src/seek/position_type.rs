//! Detects a seek to a position that cannot belong to the flow's feed, such as a date in place of a sequence number.

use serde_json::Value;
use tenure_codec::{decoder::compare_numbers, timestamp::timestamp};
use tenure_document::flow::Document;

/// Minimum length of a hexadecimal ID. Such an ID may happen to look like a number.
const MIN_HEX_ID_BYTES: usize = 6;

/// Returns an error message if `position` has another type than the flow's `stored` position.
pub(super) fn type_mismatch(document: &Document, position: &str, stored: &str) -> Option<String> {
    // A broker's source checks its own positions.
    if document.source.capabilities().keeps_position || is_start_value(document, position) {
        return None;
    }
    if document.codec.position()?.session().is_none() {
        return describe_mismatch("position", position, stored);
    }
    let parts = |pair: &str| serde_json::from_str::<[Value; 2]>(pair).ok().map(|parts| parts.map(unquoted));
    let ([session, position], [stored_session, stored]) = (parts(position)?, parts(stored)?);
    let describe = |name: &str, new: Option<String>, old: Option<String>| describe_mismatch(name, &new?, &old?);
    describe("session", session, stored_session).or_else(|| describe("position", position, stored))
}

/// Whether the source sends `position` when the flow has none, as with `{position|earliest}`.
fn is_start_value(document: &Document, position: &str) -> bool {
    serde_json::to_string(&document.source).is_ok_and(|source| source.contains(&format!("{{position|{position}}}")))
}

fn unquoted(part: Value) -> Option<String> {
    match part {
        Value::Null => None,
        Value::String(text) => Some(text),
        other => Some(other.to_string()),
    }
}

/// Only a stored number or time has a type. Any other text is an opaque cursor, which any value may replace.
fn describe_mismatch(name: &str, new: &str, stored: &str) -> Option<String> {
    const NUMBER: &str = "a number";
    const TIME: &str = "a date or time";
    let (new, stored) = (new.trim(), stored.trim());
    let is_number = |text: &str| compare_numbers(text, "0").is_some();
    let is_hex_id = |text: &str| text.len() >= MIN_HEX_ID_BYTES && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let stored_type = match stored {
        _ if new.len() == stored.len() && is_hex_id(new) && is_hex_id(stored) => return None,
        _ if is_number(stored) => NUMBER,
        _ if timestamp(stored, true).is_some() => TIME,
        _ => return None,
    };
    let new_type = match new.split_once('-') {
        _ if is_number(new) => NUMBER,
        // An upstream may accept a shortened time, such as `2026-03`.
        Some((year, _)) if year.len() == 4 && is_number(year) => TIME,
        _ => "text",
    };
    (new_type != stored_type)
        .then(|| format!("the {name} {new} is {new_type}, but the flow's stored {name} {stored} is {stored_type}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document(field: &Value) -> Document {
        let source = json!({ "tcp": { "address": "h:1", "hello": "FROM {position|earliest}" } });
        let codec = json!({ "ndjson": { "position": field } });
        serde_json::from_value(json!({ "id": "f", "source": source, "codec": codec, "sink": { "stdout": {} } }))
            .unwrap()
    }

    #[test]
    fn a_seek_position_must_have_the_same_type_as_the_stored_position() {
        let plain = document(&json!("/seq"));
        for (position, stored, is_accepted) in [
            ("-1", "157", true),
            ("1.5", "123456789012345678901234567890", true),
            ("earliest", "157", true),
            ("4fa9c1e", "4109712", true),
            ("2026-03", "2026-03-01T10:00:00Z", true),
            ("0", "evt_1Nq", true),
            ("2026-03-01", "1700000000000-9", true),
            ("2026-03-01", "157", false),
            ("abc", "157", false),
            ("1772359200", "2026-03-01T10:00:00Z", false),
            ("yesterday", "2026-03-01", false),
        ] {
            assert_eq!(type_mismatch(&plain, position, stored).is_none(), is_accepted, "{position} for {stored}");
        }
    }

    #[test]
    fn a_seek_checks_the_types_of_the_feed_session_and_the_position_separately() {
        let with_session = document(&json!({ "at": "/seq", "order": "increasing", "session": "/day" }));
        let mismatch = |position: &str| type_mismatch(&with_session, position, r#"["2026-03-02",9]"#);
        assert_eq!([mismatch(r#"["2026-03-01",100]"#), mismatch("[null,100]")], [None, None]);
        assert_eq!(
            mismatch(r#"[100,"2026-03-01"]"#).unwrap(),
            "the session 100 is a number, but the flow's stored session 2026-03-02 is a date or time"
        );
        assert_eq!(
            mismatch(r#"["2026-03-01","x"]"#).unwrap(),
            "the position x is text, but the flow's stored position 9 is a number"
        );
    }
}
