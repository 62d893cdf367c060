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

/// Escapes text twice: for a quoted array element, and then for the `E''` string that contains the array.
struct Escaped<'s>(&'s mut String);

impl Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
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
