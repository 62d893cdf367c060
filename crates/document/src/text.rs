//! Makes text from users and upstreams safe to print to terminals and logs.

use std::borrow::Cow;

/// Returns true for a character that can move the cursor, start an escape sequence, end a line or reverse the text.
pub fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces unprintable characters in `text` with escapes such as `\n` and `\u{1b}`.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unprintable) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_unprintable(c) { escaped.extend(c.escape_default()) } else { escaped.push(c) }
    }
    escaped.into()
}

/// Replaces unprintable characters with escapes, as [`printable`] does, but keeps line feeds and tabs. Use this for
/// multi-line text.
pub fn printable_lines(text: &str) -> String {
    let part = |part: &str| {
        let (line, end) = part.split_at(part.len() - usize::from(part.ends_with(['\n', '\t'])));
        printable(line).into_owned() + end
    };
    text.split_inclusive(['\n', '\t']).map(part).collect()
}

/// Escapes the unprintable characters that JSON does not require to be escaped. The result parses to the same value.
pub fn printable_json(json: &str) -> Cow<'_, str> {
    let is_raw = |c: char| c >= ' ' && is_unprintable(c);
    if !json.contains(is_raw) {
        return json.into();
    }
    json.chars().map(|c| if is_raw(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(printable("a\x1b[2J\r\n\u{9b}\u{202e}ü"), r"a\u{1b}[2J\r\n\u{9b}\u{202e}ü");
        assert_eq!(printable(r#"Köln "x" \n"#), r#"Köln "x" \n"#);
    }

    #[test]
    fn escaping_keeps_the_line_breaks_in_multiline_text_and_json() {
        assert_eq!(printable_lines("a\x1b\n\tb\r\n"), "a\\u{1b}\n\tb\\r\n");
        assert_eq!(printable_json("{\n\"a\": \"\u{9b}\u{7f}ü\"}"), "{\n\"a\": \"\\u009b\\u007fü\"}");
    }
}
