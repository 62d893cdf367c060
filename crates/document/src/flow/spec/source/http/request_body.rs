//! The content type and the checks of a source's request body.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

use super::HttpSource;
use crate::flow::spec::{Document, ProblemList, Text, fill, placeholders};

impl HttpSource {
    /// Returns the `Content-Type` of the request body, or `None` if there is no body. The type decides how inserted
    /// values are escaped. It is derived from the body unless `headers` gives it as fixed text.
    pub fn body_type(&self) -> Option<&str> {
        Some(body_type(self.body.as_ref()?, &self.headers))
    }
}

pub(in crate::flow::spec::source) fn body_type<'h>(body: &str, headers: &'h BTreeMap<String, Text>) -> &'h str {
    let shape = shape(body);
    let is_form = |pair: &str| pair.contains('=') && !pair.contains(|c: char| c.is_whitespace() || c == '"');
    match content_type(headers).and_then(Text::plain).filter(|it| placeholders(it).next().is_none()) {
        Some(declared) => declared,
        None if shape.starts_with(['{', '[']) => "application/json",
        None if shape.starts_with('<') => "application/xml",
        None if shape.split('&').all(is_form) => "application/x-www-form-urlencoded",
        None => "text/plain; charset=utf-8",
    }
}

pub(in crate::flow::spec::source) fn check_body(
    path: &str,
    body: Option<&str>,
    headers: &BTreeMap<String, Text>,
    document: &Document,
    problems: &mut ProblemList,
) {
    let Some(body) = body else { return };
    document.check_template(path, body, problems);
    let shape = shape(body);
    if content_type(headers).is_none()
        && shape.starts_with(['{', '['])
        && serde_json::from_str::<IgnoredAny>(&shape).is_err()
    {
        problems.add(path, "starts like JSON but is not valid JSON; correct it, or set Content-Type in `headers`");
    }
}

fn content_type(headers: &BTreeMap<String, Text>) -> Option<&Text> {
    headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type")).map(|(_, value)| value)
}

/// Returns the template with a value in place of each placeholder that is valid in every format.
fn shape(template: &str) -> String {
    fill(template.trim(), |_| Some("0".to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::flow::guarantees::sends_position;

    fn document(http: &Value) -> Document {
        let flow = json!({ "id": "a", "source": { "http": http }, "codec": { "ndjson": { "position": "/id" } },
                           "sink": { "stdout": {} } });
        serde_json::from_value(flow).unwrap()
    }

    #[test]
    fn the_content_type_is_derived_from_the_body_unless_a_header_sets_it() {
        for (body, headers, expected) in [
            (" {\"after\": {position|0}}\n", json!({}), "application/json"),
            ("after={position}&limit=10\n", json!({}), "application/x-www-form-urlencoded"),
            ("<after>{position}</after>", json!({}), "application/xml"),
            ("{position}", json!({}), "text/plain; charset=utf-8"),
            ("SELECT a WHERE id = {position}", json!({}), "text/plain; charset=utf-8"),
            ("{}\n[{position}]\n", json!({ "CONTENT-type": "application/x-ndjson" }), "application/x-ndjson"),
        ] {
            let flow = document(&json!({ "url": "http://h/", "body": body, "headers": headers }));
            assert_eq!(flow.source.get::<HttpSource>().unwrap().body_type(), Some(expected));
            assert!(sends_position(&flow) && flow.check().is_ok(), "{body}");
        }
    }

    #[test]
    fn an_invalid_request_body_or_pagination_setting_is_rejected() {
        let more = json!({ "at": "/more" });
        for (http, expected) in [
            (json!({ "url": "http://h/", "body": "{\"a\": 1,}" }), "is not valid JSON"),
            (json!({ "url": "http://h/", "body": "a={b}" }), "{b} is neither"),
            (json!({ "url": "http://h/", "every": "1s", "has_more": more }), "the same page again"),
            (json!({ "url": "http://h/{position}", "has_more": more }), "requires `every`"),
            (json!({ "url": "http://h/", "events": true, "has_more": more }), "has no pages"),
            (json!({ "url": "http://h/", "every": "1s", "next": "next" }), "must be `link`, or a JSON pointer"),
            (json!({ "url": "http://h/", "every": "1s", "next": "link" }), "requires the codec ndjson with `each`"),
            (
                json!({ "url": "http://h/{position}", "every": "1s", "has_more": { "at": "more" } }),
                "not a JSON pointer",
            ),
        ] {
            let problems = format!("{:?}", document(&http).check().unwrap_err());
            assert!(problems.contains(expected), "{problems}");
        }
    }
}
