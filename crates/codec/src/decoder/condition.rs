//! Matches messages against a condition, such as an `expect` step of a handshake.

use std::fmt;

use tenure_document::{
    flow::spec::{Condition, Values},
    sharing::Shared,
};

use super::{
    matcher::Matcher,
    ndjson::{PointerTree, ValueTarget},
    scan,
    scan::{Raw, unquoted},
};

/// The part of a message that matches a condition.
pub struct Found<'m> {
    pub text: &'m str,
    /// Whether the match is the message's only content. False if the message is an array that also has other elements.
    pub is_alone: bool,
}

/// A compiled condition on messages. An array matches if any of its elements does.
pub struct ConditionMatcher {
    place: PointerTree,
    /// The accepted values. `None` accepts any value except `null`.
    values: Option<Values>,
    /// The condition's `match`, which takes the place of `values`.
    pattern: Option<Shared<Matcher>>,
    /// Whether the condition has no `at`, so that its pattern sees a message as it was sent.
    is_on_text: bool,
    /// Whether the condition applies to the entire message rather than to one of its fields.
    targets_root: bool,
    description: String,
}

impl ConditionMatcher {
    /// Compiles a condition.
    pub fn new(condition: &Condition) -> ConditionMatcher {
        ConditionMatcher {
            place: PointerTree::of(condition.pointer(), ValueTarget::Position),
            values: condition.is.clone(),
            pattern: condition.pattern.as_deref().and_then(Matcher::of),
            is_on_text: condition.at.is_none(),
            targets_root: condition.pointer().is_empty(),
            description: condition.to_string(),
        }
    }

    /// Returns the message if it matches, or else its first array element that matches.
    pub fn find<'m>(&mut self, message: &'m [u8]) -> Option<Found<'m>> {
        // Trim NULs and record separators, which may terminate a message. The JSON parser would not skip them as white
        // space.
        let text = std::str::from_utf8(message).ok()?.trim_matches(['\0', '\x1e']);
        // A pattern would also match an array by one of its elements, and the others would be dropped with it.
        let matches_as_whole = self.is_in(text);
        let as_whole = matches_as_whole.then_some(Found { text, is_alone: true });
        if matches_as_whole && self.pattern.is_none() || !text.trim_start().starts_with('[') {
            return as_whole;
        }
        let Some(array) = value(text, &PointerTree::of("", ValueTarget::Position)) else { return as_whole };
        let (mut first, mut number) = (None, 0);
        scan::elements(array, |element| {
            number += 1;
            if first.is_none() && self.is_in(element) {
                first = Some(element);
            }
        });
        first.map(|text| Found { text, is_alone: number == 1 }).or(as_whole)
    }

    fn is_in(&mut self, text: &str) -> bool {
        if let Some(pattern) = self.pattern.as_ref().filter(|_| self.is_on_text) {
            return pattern.is_match_near_start(text.trim());
        }
        let text = match self.place.value(text) {
            Ok(value) => value.and_then(plain),
            // A line that is not JSON has no fields, so it can only be matched as a whole.
            Err(_) if self.targets_root => Some(text.trim().to_owned()),
            Err(_) => return false,
        };
        match (&self.pattern, &self.values) {
            (Some(pattern), _) => text.is_some_and(|text| pattern.is_match_near_start(&text)),
            (None, Some(values)) => values.include(text.as_deref()),
            (None, None) => text.is_some(),
        }
    }
}

impl fmt::Display for ConditionMatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

fn value<'t>(text: &'t str, place: &PointerTree) -> Option<Raw<'t>> {
    place.value(text).ok()?
}

pub(super) fn plain(raw: Raw<'_>) -> Option<String> {
    match raw.text.as_bytes().first()? {
        b'n' => None,
        b'"' => unquoted(raw).map(Into::into),
        _ => Some(raw.text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(condition: &str, message: &str) -> bool {
        ConditionMatcher::new(&serde_json::from_str(condition).unwrap()).find(message.as_bytes()).is_some()
    }

    #[test]
    fn the_matcher_reports_whether_a_message_contains_only_the_matching_element() {
        let mut ping = ConditionMatcher::new(&serde_json::from_str(r#"{"at": "/ping"}"#).unwrap());
        for (message, text, is_alone) in [
            (r#"{"ping": 1}"#, r#"{"ping": 1}"#, true),
            (r#"[{"ping": 1}]"#, r#"{"ping": 1}"#, true),
            (r#"[{"seq": 1}, {"ping": 1}]"#, r#"{"ping": 1}"#, false),
        ] {
            let found = ping.find(message.as_bytes()).unwrap();
            assert_eq!((found.text, found.is_alone), (text, is_alone), "{message}");
        }
    }

    #[test]
    fn a_pattern_applies_to_a_value_or_to_the_text_of_a_message() {
        for (condition, message, is_alone) in [
            (r#"{"match": "^40\\{"}"#, r#"40{"sid":"a"}"#, Some(true)),
            (r#"{"match": "^2$"}"#, "2\r\n", Some(true)),
            (r#"{"match": "^2$"}"#, r#"42["2"]"#, None),
            (r#"{"match": "ping"}"#, r#"[{"n":1},{"ping":1}]"#, Some(false)),
            (r#"{"match": "^\\[\\d+,\"hb\""}"#, r#"[17,"hb"]"#, Some(true)),
            (r#"{"at": "/type", "match": "^error"}"#, r#"{"type":"\u0065rror.auth"}"#, Some(true)),
            (r#"{"at": "/type", "match": "^error"}"#, r#"{"type":"trade","note":"error"}"#, None),
        ] {
            let mut matcher = ConditionMatcher::new(&serde_json::from_str(condition).unwrap());
            assert_eq!(matcher.find(message.as_bytes()).map(|it| it.is_alone), is_alone, "{condition} {message}");
        }
    }

    #[test]
    fn a_condition_matches_a_message_or_any_element_of_an_array() {
        let done = r#"{"at": "/status", "is": ["auth_success", 1]}"#;
        for message in
            [r#"{"status": "auth_success"}"#, r#"[{"ev": "x"}, {"status":"auth_success"}]"#, r#"{"status":1}"#]
        {
            assert!(holds(done, message), "{message}");
        }
        for message in [r#"{"status": "auth_failed"}"#, "[]", "auth_success", r#"{"status": "auth_success""#] {
            assert!(!holds(done, message), "{message}");
        }
        assert!(holds(r#"{"at": "", "is": "+OK"}"#, "+OK\r\n") && !holds(r#"{"at": "", "is": "+OK"}"#, "-ERR\r\n"));
        assert!(holds(r#"{"at": "/ping"}"#, r#"{"ping": 0}"#) && !holds(r#"{"at": "/ping"}"#, r#"{"ping": null}"#));
    }
}
