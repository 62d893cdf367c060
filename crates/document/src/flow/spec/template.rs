//! Templates with placeholders in braces: `{channel}`, `{position|0}`, `{position?FROM $|LIVE}` and, in replies,
//! `{/pointer}`.

use std::{borrow::Cow, ops::Range};

use serde::de::IgnoredAny;

use crate::flow::{Reason, reason::Code};

/// Returns the names of the placeholders, in order. Braces around anything other than a name are literal text, so that
/// a `hello` can be JSON.
pub fn placeholders(template: &str) -> impl Iterator<Item = &str> {
    pieces(template, false).filter_map(|piece| match piece {
        Piece::Name { name, .. } => Some(name),
        Piece::Text(_) => None,
    })
}

/// If the template starts with a placeholder, returns its name and the rest of the template.
pub fn leading(template: &str) -> Option<(&str, &str)> {
    let Piece::Name { name, raw, .. } = name(template, false)? else { return None };
    Some((name, &template[raw.len()..]))
}

/// Returns the part of a URL's template that chooses the server: everything before the path and the query.
pub fn server_part(url: &str) -> &str {
    let host = url.find("://").filter(|at| !url[..*at].contains(['/', '?'])).map_or(0, |at| at + 3);
    &url[..url[host..].find(['/', '?']).map_or(url.len(), |at| host + at)]
}

/// Fills in a template, calling `value` for each placeholder. `{position|0}` becomes 0 while there is no position. A
/// placeholder without a value is left unchanged.
pub fn fill(template: &str, value: impl Fn(&str) -> Option<String>) -> String {
    let template = with_alternatives_chosen(template, &value);
    let put = |piece| match piece {
        Piece::Text(text) => text.to_owned(),
        Piece::Name { raw, .. } => piece.filled(&value).unwrap_or_else(|| raw.to_owned()),
    };
    pieces(&template, false).map(put).collect()
}

/// The start of `{position?WITH|WITHOUT}`, which is one text if there is a position and another if there is none.
const OPTIONAL_POSITION: &str = "{position?";

/// Splits the placeholder `{position?WITH|WITHOUT}` into its alternatives. `WITH` must contain `$`, which stands for
/// the position. `|WITHOUT` is optional.
fn alternatives(placeholder: &str) -> Option<(&str, &str)> {
    let inner = placeholder.strip_prefix(OPTIONAL_POSITION)?.strip_suffix('}').filter(|inner| !inner.contains('{'))?;
    Some(inner.split_once('|').unwrap_or((inner, ""))).filter(|(with, _)| with.contains('$'))
}

/// Replaces each `{position?WITH|WITHOUT}` with the alternative that applies. `$` becomes `{position}`, so that the
/// position is escaped as it is everywhere else.
fn with_alternatives_chosen<'t>(template: &'t str, value: &impl Fn(&str) -> Option<String>) -> Cow<'t, str> {
    let position = template.contains(OPTIONAL_POSITION).then(|| value("position")).flatten();
    let Some(position) = position else { return template.into() };
    let choose = |piece| match piece {
        Piece::Text(text) => Cow::from(text),
        Piece::Name { raw, .. } => match alternatives(raw) {
            Some((_, without)) if position.is_empty() => without.into(),
            Some((with, _)) => with.replacen('$', "{position}", 1).into(),
            None => raw.into(),
        },
    };
    pieces(template, false).map(choose).collect::<String>().into()
}

/// The kind of an outgoing message, which determines how inserted values are escaped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MessageKind {
    /// A greeting to the upstream (`hello`) that is configured as a single string. Values from the flow document are
    /// inserted without escaping.
    Hello,
    /// One step of a multi-step greeting (`hello`), or a keepalive message. If the template is JSON, values are escaped
    /// so that the result is JSON too.
    Step,
    /// An automatic reply to a message from the upstream. If the template is JSON, values are escaped so that the
    /// result is JSON too. Its placeholders may also be JSON pointers.
    Reply,
}

/// The value of a placeholder in an outgoing message. Its origin determines how it is escaped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MessageValue {
    /// Text that the author of the flow controls. It is escaped only if the [`MessageKind`] requires that.
    Plain(String),
    /// Text that may come from an external party. It is escaped inside double quotes and inside JSON.
    Opaque(String),
    /// Text from the upstream, such as a position. It is escaped inside double quotes and inside JSON, and must not end
    /// a line anywhere else.
    Upstream(String),
    /// A JSON value from the upstream. It keeps its type where JSON expects a value, and is text anywhere else.
    Json(String),
    /// A parameter that is a list.
    List {
        /// The items with commas between them. This text is escaped inside double quotes.
        joined: String,
        /// The JSON array, which is inserted where JSON expects a value.
        json: String,
    },
}

impl MessageValue {
    /// Returns the value without any escaping.
    pub fn text(&self) -> &str {
        match self {
            MessageValue::Plain(text)
            | MessageValue::Opaque(text)
            | MessageValue::Upstream(text)
            | MessageValue::Json(text)
            | MessageValue::List { joined: text, .. } => text,
        }
    }
}

/// Fills in the template of an outgoing message, and escapes each value as its origin and `kind` require.
///
/// `is_line_based` is true if the connection separates messages by line breaks. A template that contains a line break
/// or another control character, such as a STOMP frame, is line-based on any connection.
///
/// # Errors
/// Fails if a value from the upstream would put an unescaped control character into a line-based message.
pub fn fill_message(
    template: &str,
    kind: MessageKind,
    is_line_based: bool,
    value: impl Fn(&str) -> Option<MessageValue>,
) -> Result<String, Reason> {
    let text_of = |name: &str| value(name).map(|value| value.text().to_owned());
    let template = &*with_alternatives_chosen(template, &text_of);
    let (pointers, is_line_based) = (kind == MessageKind::Reply, is_line_based || template.contains(is_separator));
    let any = |piece| if let Piece::Text(text) = piece { text } else { "0" };
    let shape: String = pieces(template, pointers).map(any).collect();
    let (makes_json, json) = (kind != MessageKind::Hello && is_json(&shape), json_ranges(&shape));
    let mut at = 0;
    let (mut filled, mut quoted) = (String::with_capacity(template.len()), false);
    for piece in pieces(template, pointers) {
        let is_in_json = json.iter().any(|range| range.contains(&at));
        at += any(piece).len();
        let (name, default, raw) = match piece {
            Piece::Text(text) => {
                quoted = is_quoted_after(text, quoted);
                filled.push_str(text);
                continue;
            }
            Piece::Name { name, default, raw } => (name, default, raw),
        };
        let known = value(name).filter(|value| default.is_none() || !value.text().is_empty());
        let Some(inserted) = known.or_else(|| default.map(default_value)) else {
            filled.push_str(raw);
            continue;
        };
        let is_structured = quoted || is_in_json || makes_json;
        let may_be_refused = is_line_based && matches!(inserted, MessageValue::Upstream(_) | MessageValue::Json(_));
        let (text, is_escaped) = match inserted {
            MessageValue::Plain(text) => (text, makes_json),
            MessageValue::Opaque(text) => (text, quoted || is_in_json),
            MessageValue::Upstream(text) => (text, is_structured),
            MessageValue::List { json, .. } if !quoted && (is_in_json || is_json(&shape)) => (json, false),
            MessageValue::List { joined, .. } => (joined, quoted),
            MessageValue::Json(text) => {
                // JSON has line breaks only between its tokens.
                let text = text.replace(['\r', '\n'], " ");
                if is_structured && !quoted {
                    (text, false)
                } else {
                    (serde_json::from_str::<String>(&text).unwrap_or(text), is_structured)
                }
            }
        };
        if is_escaped && (quoted || !is_number(&text)) {
            let text = serde_json::Value::from(text).to_string();
            filled.push_str(if quoted { &text[1..text.len() - 1] } else { &text });
        } else if may_be_refused && text.contains(is_separator) {
            return Err(unsendable(name));
        } else {
            filled.push_str(&text);
        }
    }
    Ok(filled)
}

/// Returns the value of the default in `{position|DEFAULT}`. A default such as `null` keeps its JSON type.
fn default_value(text: &str) -> MessageValue {
    if is_json(text) { MessageValue::Json(text.to_owned()) } else { MessageValue::Upstream(text.to_owned()) }
}

/// True for the characters with which text protocols end a message or a field.
fn is_separator(character: char) -> bool {
    character < ' ' && character != '\t'
}

fn unsendable(name: &str) -> Reason {
    let remedy =
        if matches!(name, "position" | "session") { ", or set another position with `tenure flow seek`" } else { "" };
    let detail = format!(
        "cannot send {{{name}}}, because the upstream's value contains a line break or another control character, \
         which would split the message; put the placeholder in double quotes to escape the value{remedy}"
    );
    Reason::new(Code::SourceFailed, detail)
}

/// Returns the ranges of the JSON objects and arrays in a text such as `SUB {"feed": 0}`.
fn json_ranges(text: &str) -> Vec<Range<usize>> {
    let (mut found, mut from) = (Vec::new(), 0);
    while let Some(start) = text[from..].find(['{', '[']).map(|at| from + at) {
        let mut values = serde_json::Deserializer::from_str(&text[start..]).into_iter::<IgnoredAny>();
        from = start + if matches!(values.next(), Some(Ok(_))) { values.byte_offset() } else { 1 };
        found.push(start..from);
    }
    found
}

fn is_number(text: &str) -> bool {
    text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) && text.trim_end() == text && is_json(text)
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Returns true if `text` ends inside a JSON string. `before` is true if `text` starts inside a JSON string.
fn is_quoted_after(text: &str, before: bool) -> bool {
    let (mut quoted, mut escaped) = (before, false);
    for byte in text.bytes() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = quoted,
            b'"' => quoted = !quoted,
            _ => {}
        }
    }
    quoted
}

#[derive(Clone, Copy)]
enum Piece<'t> {
    Text(&'t str),
    Name {
        name: &'t str,
        /// The default value, which follows a `|`.
        default: Option<&'t str>,
        /// The complete placeholder, including its braces.
        raw: &'t str,
    },
}

impl Piece<'_> {
    fn filled(self, value: &impl Fn(&str) -> Option<String>) -> Option<String> {
        let Piece::Name { name, default, .. } = self else { return None };
        value(name).filter(|value| default.is_none() || !value.is_empty()).or_else(|| default.map(str::to_owned))
    }
}

fn pieces(template: &str, pointers: bool) -> impl Iterator<Item = Piece<'_>> {
    let mut rest = template;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        if let Some(piece @ Piece::Name { raw, .. }) = name(rest, pointers) {
            rest = &rest[raw.len()..];
            return Some(piece);
        }
        let from = usize::from(rest.starts_with('{'));
        let end = rest[from..].find('{').map_or(rest.len(), |i| i + from);
        let (text, behind) = rest.split_at(end);
        rest = behind;
        Some(Piece::Text(text))
    })
}

/// Parses the placeholder at the start of `text`, if there is one.
fn name(text: &str, pointers: bool) -> Option<Piece<'_>> {
    let inner = &text.strip_prefix('{')?[..text.find('}')? - 1];
    let raw = &text[..inner.len() + 2];
    // Only `position` can have a default, because it is the only value that can be empty on the first connection. Also,
    // if any name could have a default, literal text such as `{A|B}` would be mistaken for a placeholder.
    let (name, default) = match inner.strip_prefix("position|") {
        Some(default) if !default.contains(['{', '"']) => ("position", Some(default)),
        _ if alternatives(raw).is_some() => ("position", None),
        _ => (inner, None),
    };
    let plain = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    let pointer = pointers && name.starts_with('/') && !name.contains(['{', '"']);
    (plain || pointer).then_some(Piece::Name { name, default, raw })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(name: &str) -> Option<String> {
        let known = [("position", ""), ("n", "7"), ("text", "a\"b\n"), ("seven", "\"7\"")];
        known.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
    }

    fn sent(template: &str, kind: MessageKind) -> String {
        let with_origin = |name: &str| match name {
            "seven" => value(name).map(MessageValue::Opaque),
            _ => value(name).map(MessageValue::Plain),
        };
        fill_message(template, kind, true, with_origin).unwrap()
    }

    fn with_position(template: &str, kind: MessageKind, is_line_based: bool, position: &str) -> Option<String> {
        fill_message(template, kind, is_line_based, |_| Some(MessageValue::Upstream(position.to_owned()))).ok()
    }

    #[test]
    fn an_untrusted_value_is_escaped_inside_quotes_or_json() {
        for kind in [MessageKind::Hello, MessageKind::Step, MessageKind::Reply] {
            let filled = sent(r#"SUB "{seven}" {"a": "{seven}", "b": [{seven}]} {seven}"#, kind);
            assert_eq!(filled, r#"SUB "\"7\"" {"a": "\"7\"", "b": ["\"7\""]} "7""#);
        }
        assert_eq!(sent(r#"["{text}"]"#, MessageKind::Hello), "[\"a\"b\n\"]", "as in the first release");
    }

    #[test]
    fn json_braces_in_a_hello_message_are_not_treated_as_placeholders() {
        let value = |name: &str| (name == "position").then(|| "7".to_owned());
        assert_eq!(fill(r#"{"from": {position}, "x": {}}"#, value), r#"{"from": 7, "x": {}}"#);
        assert_eq!(placeholders(r#"{"a b"} {channel} {"#).collect::<Vec<_>>(), ["channel"]);
    }

    #[test]
    fn a_position_placeholder_uses_its_default_if_there_is_no_position() {
        assert_eq!(fill("FROM {position|0} {n|1} {nobody}", value), "FROM 0 {n|1} {nobody}");
        assert_eq!(placeholders("{position|2026-01-01T00:00:00Z}").collect::<Vec<_>>(), ["position"]);
    }

    #[test]
    fn a_conditional_placeholder_chooses_its_text_by_whether_a_position_exists() {
        for (template, first, later) in [
            ("{position?pitr $|live} now", "live now", "pitr a\"b now"),
            ("/filings{position??from=$&$}", "/filings", "/filings?from=a\"b&$"),
            (r#"{"op":1{position?,"from":"$"}}"#, r#"{"op":1}"#, r#"{"op":1,"from":"a\"b"}"#),
        ] {
            let filled = |at: &str| with_position(template, MessageKind::Step, true, at).unwrap();
            assert_eq!([filled(""), filled("a\"b")], [first, later]);
            assert_eq!(fill(template, value), first);
            assert_eq!(fill(template, |_| None), template);
            assert_eq!(placeholders(template).collect::<Vec<_>>(), ["position"]);
        }
        assert_eq!(fill("{position?} {position?a|$}", value), "{position?} {position?a|$}");
    }

    #[test]
    fn values_are_escaped_inside_json_but_not_in_plain_text() {
        let filled = sent(
            r#"{"a": "<{text}>", "b": {text}, "n": {n}, "s": "{n}", "from": {position|0}, "q": "\"{n}"}"#,
            MessageKind::Step,
        );
        let wanted = serde_json::json!({ "a": "<a\"b\n>", "b": "a\"b\n", "n": 7, "s": "7", "from": 0, "q": "\"7" });
        assert_eq!(serde_json::from_str::<serde_json::Value>(&filled).unwrap(), wanted, "{filled}");
        assert_eq!(sent("SAY {text}", MessageKind::Step), "SAY a\"b\n", "not escaped outside JSON");
    }

    #[test]
    fn a_value_copied_into_a_json_reply_keeps_its_json_type() {
        for (template, json, expected) in [
            (r#"{"pong": {/id}}"#, r#""x""#, Some(r#"{"pong": "x"}"#)),
            (r#"{"pong": {/id}}"#, r#""17""#, Some(r#"{"pong": "17"}"#)),
            (r#"{"pong": {/id}}"#, "true", Some(r#"{"pong": true}"#)),
            (r#"{"pong": {/id}}"#, "{\"t\":\n1.50}", Some(r#"{"pong": {"t": 1.50}}"#)),
            ("42[{/id}]", "[null]", Some("42[[null]]")),
            (r#"{"pong": "{/id}"}"#, "17", Some(r#"{"pong": "17"}"#)),
            (r#"PONG "{/id}""#, r#""a\nb""#, Some(r#"PONG "a\nb""#)),
            ("PONG {/id}", r#""x""#, Some("PONG x")),
            ("PONG {/id}", r#""x\nQUIT""#, None),
        ] {
            let reply = fill_message(template, MessageKind::Reply, true, |_| Some(MessageValue::Json(json.to_owned())));
            assert_eq!(reply.ok().as_deref(), expected, "{template} with {json}");
        }
        assert_eq!(sent("{/id}", MessageKind::Step), "{/id}", "only a reply has pointers");
    }

    #[test]
    fn a_position_cannot_inject_commands_into_a_message_to_the_upstream() {
        for kind in [MessageKind::Hello, MessageKind::Step, MessageKind::Reply] {
            for (template, is_line_based, position, expected) in [
                ("FROM {position}", true, "7\nQUIT", None),
                ("FROM {position}", true, "7\r", None),
                ("FROM {position}", true, "a\"b\tc", Some("FROM a\"b\tc")),
                ("FROM {position}", false, "7\n8", Some("FROM 7\n8")),
                ("SUBSCRIBE\nfrom:{position}\n\n\0", false, "7\nack:auto", None),
                (r#"FROM "{position}""#, true, "7\"\n", Some(r#"FROM "7\"\n""#)),
                ("SUB [{position}]", true, "7\n", Some(r#"SUB ["7\n"]"#)),
                ("SUB [{position}]", true, "7", Some("SUB [7]")),
                ("[{position|null}]", true, "", Some("[null]")),
                ("[{position|null}]", true, "null", Some(r#"["null"]"#)),
                ("[{position|latest}]", true, "", Some(r#"["latest"]"#)),
                ("FROM {position|null}", true, "", Some("FROM null")),
            ] {
                let filled = with_position(template, kind, is_line_based, position);
                assert_eq!(filled.as_deref(), expected, "{template:?} with {position:?} in a {kind:?}");
            }
        }
    }
}
