//! Builds SQL text. Every connection uses utf8mb4 and an `sql_mode` in which a backslash starts an escape.

use tenure_document::{id::FlowId, token::Token};
use tenure_flow_rules::gap::SinkTime;

/// The options of every table that Tenure creates. Each server reads one of the comments. Unlike `utf8mb4_bin`, these
/// collations do not ignore trailing spaces in a key.
pub(super) const TABLE_OPTIONS: &str =
    "ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */";
const EPOCH: &str = "TIMESTAMP '1970-01-01 00:00:00'";

/// Quotes any name as an identifier.
pub fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// Quotes the name of a table, which is given as `name` or `database.name`.
pub fn table_name(name: &str) -> String {
    Vec::from_iter(name.split('.').map(identifier)).join(".")
}

/// Quotes any text as a string.
pub fn literal(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    push_literal(text, &mut out);
    out
}

/// Appends `text` as a string. Quotes are doubled, so the string ends in the same place under every `sql_mode`.
pub(super) fn push_literal(mut text: &str, out: &mut String) {
    out.push('\'');
    while let Some(at) = memchr::memchr3(b'\'', b'\\', 0, text.as_bytes()) {
        out.push_str(&text[..at]);
        out.push_str(match text.as_bytes()[at] {
            b'\'' => "''",
            b'\\' => r"\\",
            _ => r"\0",
        });
        text = &text[at + 1..];
    }
    out.push_str(text);
    out.push('\'');
}

pub(super) fn or_null(value: Option<String>) -> String {
    value.unwrap_or_else(|| "NULL".to_owned())
}

/// Returns the condition that the column `flow` holds one of `flows`.
pub(super) fn flow_in(flows: &[FlowId]) -> String {
    let ids = Vec::from_iter(flows.iter().map(|flow| literal(flow.as_str())));
    if ids.is_empty() { "FALSE".to_owned() } else { format!("flow IN ({})", ids.join(",")) }
}

/// Returns the values of the columns `lineage`, `epoch` and `attempt`.
pub(super) fn token(Token { lineage, epoch, attempt }: Token) -> String {
    format!("{},{},{attempt}", lineage as i64, epoch as i64)
}

/// Converts an expression of the type `datetime` to milliseconds since 1970.
pub(super) fn to_millis(expression: &str) -> String {
    format!("TIMESTAMPDIFF(MICROSECOND, {EPOCH}, {expression}) DIV 1000")
}

pub(super) fn from_millis(time: SinkTime) -> String {
    format!("{EPOCH} + INTERVAL {time}000 MICROSECOND")
}

/// Distributes rows over `INSERT` statements of a limited size.
pub(super) struct Inserts<'s> {
    head: &'s str,
    tail: &'s str,
    max_bytes: usize,
    statements: Vec<String>,
}

impl<'s> Inserts<'s> {
    /// `head` precedes the rows of each statement, and `tail` follows them. A single row may exceed `max_bytes`.
    pub(super) fn new(head: &'s str, tail: &'s str, max_bytes: usize) -> Inserts<'s> {
        Inserts { head, tail, max_bytes, statements: Vec::new() }
    }

    /// Adds a row, given as its comma-separated values.
    pub(super) fn push(&mut self, values: &str) {
        match self.statements.last_mut().filter(|it| it.len() + values.len() + self.tail.len() < self.max_bytes) {
            Some(statement) => statement.extend([",(", values, ")"]),
            None => self.statements.push([self.head, " VALUES (", values, ")"].concat()),
        }
    }

    pub(super) fn finish(self) -> Vec<String> {
        self.statements.into_iter().map(|statement| statement + " " + self.tail).collect()
    }
}
