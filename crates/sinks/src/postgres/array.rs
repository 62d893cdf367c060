//! Array literals, which the server parses much faster than a list of separate literals.

use std::fmt::{Display, Write};

/// Appends the values as one array literal, without a cast.
pub(super) fn push(sql: &mut String, values: impl Iterator<Item = Option<impl Display>>) {
    sql.push_str("E'{");
    for (at, value) in values.enumerate() {
        sql.push_str(if at == 0 { "" } else { "," });
        match value {
            Some(value) => {
                sql.push('"');
                // Writing to a `String` cannot fail.
                let _infallible = write!(Escaped(sql), "{value}");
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
        let _infallible = write!(sql, "{number}");
    }
    sql.push_str("}'");
}

/// Escapes text twice: for a quoted array element, and then for the `E''` string that contains the array.
struct Escaped<'s>(&'s mut String);

impl Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        if !text.bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\'')) {
            return self.0.write_str(text);
        }
        for c in text.chars() {
            match c {
                '\\' => self.0.push_str(r"\\\\"),
                '"' => self.0.push_str(r#"\\""#),
                '\'' => self.0.push_str("''"),
                other => self.0.push(other),
            }
        }
        Ok(())
    }
}
