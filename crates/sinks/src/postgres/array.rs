//! Array literals, which the server parses much faster than a list of separate literals.

use core::fmt::NumBuffer;

/// Appends the values as one array literal, without a cast.
pub(super) fn push(sql: &mut String, values: impl Iterator<Item = Option<impl AsRef<str>>>) {
    sql.push_str("E'{");
    for (at, value) in values.enumerate() {
        sql.push_str(if at == 0 { "" } else { "," });
        match value {
            Some(value) => {
                sql.push('"');
                push_escaped(sql, value.as_ref());
                sql.push('"');
            }
            None => sql.push_str("NULL"),
        }
    }
    sql.push_str("}'");
}

/// Like [`push`], for numbers, which need neither quotes nor escapes.
pub(super) fn push_numbers(sql: &mut String, numbers: impl Iterator<Item = i64>) {
    sql.push_str("'{");
    for (at, number) in numbers.enumerate() {
        sql.push_str(if at == 0 { "" } else { "," });
        sql.push_str(number.format_into(&mut NumBuffer::new()));
    }
    sql.push_str("}'");
}

/// Escapes text twice: for a quoted array element, and then for the `E''` string that contains the array.
fn push_escaped(sql: &mut String, text: &str) {
    if !text.bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\'')) {
        return sql.push_str(text);
    }
    for c in text.chars() {
        match c {
            '\\' => sql.push_str(r"\\\\"),
            '"' => sql.push_str(r#"\\""#),
            '\'' => sql.push_str("''"),
            other => sql.push(other),
        }
    }
}
