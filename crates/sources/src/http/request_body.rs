//! Fills in the template of a request body, so that no inserted value can change the body's structure.

use tenure_connector::source::secrets::xml_escaped;
use tenure_document::{
    flow::{
        Reason,
        spec::{MessageKind, MessageValue, fill, fill_message},
    },
    percent,
};

/// Fills in `template`, and escapes the values as `content_type` requires.
pub(crate) fn filled(
    template: &str,
    content_type: &str,
    value: impl Fn(&str) -> Option<MessageValue>,
) -> Result<String, Reason> {
    let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if media_type == "application/x-www-form-urlencoded" {
        return Ok(fill(template, |name| value(name).map(|value| percent::component(value.text()))));
    }
    if media_type.ends_with("/xml") || media_type.ends_with("+xml") {
        return Ok(fill(template, |name| value(name).map(|value| xml_escaped(value.text()))));
    }
    fill_message(template, MessageKind::Hello, false, |name| match value(name)? {
        MessageValue::Plain(text) => Some(MessageValue::Opaque(text)),
        other => Some(other),
    })
}

#[cfg(test)]
mod tests {
    use super::{MessageValue::*, *};

    #[test]
    fn a_placeholder_value_cannot_change_the_structure_of_a_request_body() {
        let value = |name: &str| match name {
            "n" => Some(Plain("7".into())),
            "v" => Some(Plain("a\"&<b=\n".into())),
            _ => Some(Upstream("a\"&<b=\n".into())),
        };
        for (template, content_type, expected) in [
            (r#"{"a":"{position}","b":{v},"n":{n}}"#, "application/json", r#"{"a":"a\"&<b=\n","b":"a\"&<b=\n","n":7}"#),
            ("{ }\n[{position}]\n", "application/x-ndjson", "{ }\n[\"a\\\"&<b=\\n\"]\n"),
            ("a={position}&n={n}", "Application/X-WWW-Form-Urlencoded; charset=utf-8", "a=a%22%26%3Cb%3D%0A&n=7"),
            ("<a>{position}</a>", "application/soap+xml", "<a>a&quot;&amp;&lt;b=\n</a>"),
            ("FROM {n}", "text/plain", "FROM 7"),
        ] {
            assert_eq!(filled(template, content_type, value).unwrap(), expected);
        }
        assert!(filled("from: {position}\nlimit: 10\n", "text/plain", value).is_err());
        assert!(filled("ticket: {saved}\nlimit: 10\n", "text/plain", value).is_err());
    }

    #[test]
    fn a_placeholder_default_of_null_becomes_json_null_not_a_string() {
        let body = |at: &str| filled("[{position|null}]", "application/json", |_| Some(Upstream(at.into()))).unwrap();
        assert_eq!([body(""), body("null")], ["[null]", r#"["null"]"#]);
    }
}
