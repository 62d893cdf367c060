//! Recognises the message with which an upstream announces the end of a connection.

use tenure_codec::decoder::{Charset, ConditionMatcher};
use tenure_document::flow::spec::{Codec, Condition, Value, Values};

/// Tests messages against `continuity.renew_on`. It sees every record, so it parses only those that could match.
pub(super) struct RenewalMatcher {
    matcher: ConditionMatcher,
    charset: Charset,
    /// See [`keywords`].
    keywords: Option<Vec<String>>,
}

impl RenewalMatcher {
    pub(super) fn new(condition: &Condition, codec: &Codec) -> RenewalMatcher {
        RenewalMatcher {
            matcher: ConditionMatcher::new(condition),
            charset: Charset::of(codec),
            keywords: keywords(condition),
        }
    }

    pub(super) fn matches(&mut self, message: &[u8]) -> bool {
        let Ok(text) = self.charset.decode(message) else { return false };
        let has_keyword = |keywords: &Vec<String>| keywords.iter().any(|keyword| text.contains(keyword.as_str()));
        // JSON can spell any character with an escape.
        let could_match = self.keywords.as_ref().is_none_or(has_keyword) || text.contains("\\u");
        could_match && self.matcher.find(text.as_bytes()).is_some()
    }
}

/// Returns words of which a matching message contains at least one, if such words are known.
fn keywords(condition: &Condition) -> Option<Vec<String>> {
    let values: &[Value] = match &condition.is {
        None => &[],
        Some(Values::One(value)) => std::slice::from_ref(value),
        Some(Values::Any(values)) => values,
    };
    if values.contains(&Value::Null) {
        return None;
    }
    let of_value = |value: &Value| if let Value::Text(text) = value { longest_word(text) } else { None };
    let of_values = values.iter().map(of_value).collect::<Option<Vec<_>>>().filter(|words| !words.is_empty());
    // A number in a pointer may be an array index, and `~` starts an escape.
    let key = condition.pointer().rsplit('/').find(|key| key.contains(char::is_alphabetic) && !key.contains('~'));
    of_values.or_else(|| Some(vec![longest_word(key?)?]))
}

/// Returns the longest run of letters and digits, for which JSON has no short escapes.
fn longest_word(text: &str) -> Option<String> {
    let words = text.split(|character: char| !character.is_alphanumeric()).filter(|word| !word.is_empty());
    words.max_by_key(|word| word.len()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_upstream_disconnect_message_is_recognised_regardless_of_json_formatting() {
        let codec: Codec = serde_json::from_value(json!({ "ndjson": {} })).unwrap();
        for (condition, message, expected) in [
            (json!({ "at": "/type", "is": "disconnect" }), r#"{"type":"disconnect"}"#, true),
            (json!({ "at": "/type", "is": "disconnect" }), r#"[{"n":1},{"type":"d\u0069sconnect"}]"#, true),
            (json!({ "at": "/type", "is": "disconnect" }), r#"{"type":"chat","text":"disconnect"}"#, false),
            (json!({ "at": "/type", "is": "go/away" }), r#"{"type":"go\/away"}"#, true),
            (json!({ "at": "/op", "is": ["bye", 7] }), r#"{"op":7.0}"#, true),
            (json!({ "at": "/close/0" }), r#"{"close":[true]}"#, true),
            (json!({ "at": "/seq", "is": null }), "{}", true),
            (json!({ "at": "", "is": "RECONNECT" }), "RECONNECT\r\n", true),
            (json!({ "at": "", "is": "RECONNECT" }), "PING", false),
            (json!({ "match": "^41" }), "41/trades,", true),
        ] {
            let mut matcher = RenewalMatcher::new(&serde_json::from_value(condition).unwrap(), &codec);
            assert_eq!(matcher.matches(message.as_bytes()), expected, "{message}");
        }
    }
}
