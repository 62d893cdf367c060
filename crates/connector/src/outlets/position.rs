//! Validates the position that a reader sends as `Last-Event-ID`.
//!
//! The position is inserted into the flow's requests to its upstream. A stored position comes from the upstream itself,
//! but this one comes from an external caller, who must not be able to change anything else in those requests.

use tenure_codec::{
    decoder::{MAX_POSITION_BYTES, split_session_position},
    record::Position,
};
use tenure_document::flow::spec::{Document, Hello, Text, placeholders};

/// The characters, other than ASCII letters and digits, that a position may contain if it is inserted without escaping.
/// They are enough for numbers, ISO 8601 times and Base64, and include no quote, bracket, space or list separator.
const SAFE_PUNCTUATION: &str = "-_.:+/=";

/// Returns the position at which to open the source, or `None` for the start of the feed. An error continues the
/// sentence "Last-Event-ID ...".
pub(super) fn parse(flow: &Document, header: &[u8]) -> Result<Option<Position>, String> {
    if header.len() > MAX_POSITION_BYTES {
        return Err(format!("is longer than {MAX_POSITION_BYTES} bytes"));
    }
    let text = std::str::from_utf8(header).map_err(|_| "is not valid UTF-8".to_owned())?;
    if text.is_empty() {
        return Ok(None);
    }
    let is_unescaped = is_inserted_unescaped(flow);
    if flow.codec.position().is_some_and(|position| position.session().is_some()) {
        let is_pair = serde_json::from_str::<[serde_json::Value; 2]>(text).is_ok();
        let parts = is_pair.then_some(text).and_then(split_session_position);
        let parts = parts.ok_or_else(|| "must be a JSON array of the feed's session and the position".to_owned())?;
        check(text, false)?;
        parts.iter().try_for_each(|part| check(part, is_unescaped))?;
    } else {
        check(text, is_unescaped)?;
    }
    Ok(Some(Position(text.into())))
}

fn check(text: &str, is_unescaped: bool) -> Result<(), String> {
    if text.contains(char::is_control) {
        return Err("contains a control character".to_owned());
    }
    if text.contains("..") || text == "." {
        return Err("must not be `.` or contain `..`".to_owned());
    }
    if is_unescaped && !text.chars().all(|c| c.is_ascii_alphanumeric() || SAFE_PUNCTUATION.contains(c)) {
        return Err(format!("may contain only letters, digits and the characters {SAFE_PUNCTUATION} for this feed"));
    }
    Ok(())
}

/// Whether the position goes anywhere other than into the URL, where it is percent-encoded, or into a header that holds
/// nothing else.
fn is_inserted_unescaped(flow: &Document) -> bool {
    let messages = flow.source.control_messages();
    let hello = messages.hello.into_iter().flat_map(Hello::texts);
    let keepalive = messages.keepalive.and_then(|keepalive| keepalive.send.as_deref());
    let replies = messages.answers.iter().filter_map(|rule| rule.send.as_deref());
    let headers = flow.source.headers().filter_map(|(_, value)| match value {
        Text::Plain(template) if template != "{position}" => Some(template.as_str()),
        _ => None,
    });
    let others = flow.source.settings().into_iter().flat_map(|source| source.other_templates());
    let templates = hello.chain(keepalive).chain(replies).chain(headers).chain(others);
    templates.flat_map(placeholders).any(|name| matches!(name, "position" | "session"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn accepts(source: &Value, position: &Value, header: &str) -> bool {
        let flow = json!({ "id": "a", "source": source, "codec": { "ndjson": { "position": position } },
                           "sink": { "serve": { "token": { "env": "T" } } } });
        parse(&serde_json::from_value(flow).unwrap(), header.as_bytes()).is_ok()
    }

    #[test]
    fn a_position_cannot_inject_content_into_a_hello_message_or_a_header() {
        for source in [
            json!({ "tcp": { "address": "h:1", "hello": "FROM {position|0}\n" } }),
            json!({ "http": { "url": "http://h/", "headers": { "cookie": "from={position}" } } }),
        ] {
            for good in ["", "17", "-1.5", "2026-01-01T10:00:00+01:00", "YWJj/w=="] {
                assert!(accepts(&source, &json!("/seq"), good), "{good}");
            }
            for bad in ["1 TOPIC other", "1\tx", "1; admin", "1\",\"topic\":\"x", "1,2", "1&all", "{key}"] {
                assert!(!accepts(&source, &json!("/seq"), bad), "{bad}");
            }
        }
    }

    #[test]
    fn an_http_source_rejects_a_position_that_is_unsafe_in_a_request() {
        let source = json!({ "http": { "url": "http://h/{position}", "headers": { "last-event-id": "{position}" } } });
        assert!(accepts(&source, &json!("/seq"), r#"[{"topic": "a b", "offset": 7}]"#));
        for bad in [".", "..", "a/../b", "1\n2", &"9".repeat(MAX_POSITION_BYTES + 1)] {
            assert!(!accepts(&source, &json!("/seq"), bad), "{bad}");
        }
    }

    #[test]
    fn unsafe_characters_are_rejected_in_both_the_feed_session_and_the_position() {
        let source = json!({ "tcp": { "address": "h:1", "hello": "{session} {position}\n" } });
        let position = json!({ "at": "/seq", "session": "/day" });
        assert!(accepts(&source, &position, r#"["2026-01-01",7]"#));
        for bad in ["7", "[", r#"["a\nb",7]"#, r#"["a","7 x"]"#, r#"["\u002e\u002e",7]"#] {
            assert!(!accepts(&source, &position, bad), "{bad}");
        }
    }
}
