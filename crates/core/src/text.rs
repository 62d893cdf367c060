//! Text from users and upstreams, made safe for terminals and logs.

use std::borrow::Cow;

/// True for a character that can move the cursor, start an escape sequence, end a line or reverse the text.
pub fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The text with such characters written as escapes, such as `\n` and `\u{1b}`.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_escapes_and_other_text_is_unchanged() {
        assert_eq!(printable("a\x1b[2J\r\n\u{9b}\u{202e}ü"), r"a\u{1b}[2J\r\n\u{9b}\u{202e}ü");
        assert_eq!(printable(r#"Köln "x" \n"#), r#"Köln "x" \n"#);
    }
}
