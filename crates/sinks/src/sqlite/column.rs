//! Binds values so that they are stored unchanged, whatever SQLite infers from the column's type.
//!
//! SQLite has *affinities* instead of types, and derives them from substrings of the declared type ("Datatypes In
//! SQLite", 3.1). As expected, `varchar` is text and `bigint` is numeric. But `string`, `uuid` and `timestamptz` are
//! numeric too, so in such a column "0012" becomes 12.

use std::borrow::Cow;

use rusqlite::types::ValueRef;
use tenure_codec::record::Cell;

use crate::convert::{number::ExactNumber, round::Precision};

/// How a column converts the values that are inserted into it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Affinity {
    /// Every value is stored as text, exactly as it was written.
    Text,
    /// The column is meant to be numeric, so text that looks like a number is converted to one.
    Numbers,
    /// Every value is stored as it is.
    Anything,
    /// The column's type name (such as `uuid`) is not numeric, but SQLite still converts numeric-looking text to
    /// numbers.
    NumbersByAccident,
    /// A column that an earlier release of Tenure created, and that SQLite treats as numeric although its type name is
    /// not numeric. Tenure lets SQLite convert text to numbers in this column, because the existing rows were written
    /// that way.
    LegacyNumbers,
}

/// Type names that SQLite does not recognise but that really are numeric.
///
/// SQLite treats every unrecognised type name as numeric. Tenure does so only for the names in this list. It treats the
/// other unrecognised names as text, for example `uuid`, `date` or the name of an enum.
const NUMBERS: [&str; 14] = [
    "numeric",
    "decimal",
    "dec",
    "number",
    "fixed",
    "money",
    "smallmoney",
    "bool",
    "boolean",
    "bit",
    "serial",
    "smallserial",
    "bigserial",
    "oid",
];
/// Type names that SQLite treats as integers only because they contain "int".
const NOT_INTEGERS: [&str; 2] = ["interval", "point"];
/// Keywords that can follow the type in a column definition.
const CONSTRAINTS: [&str; 11] =
    ["constraint", "primary", "not", "null", "unique", "check", "default", "collate", "references", "generated", "as"];

impl Affinity {
    /// Returns the behaviour of a column with this declared type, following SQLite's affinity rules.
    pub(super) fn of(declared: &str) -> Affinity {
        let name = declared.to_ascii_lowercase();
        let has = |letters: &[&str]| letters.iter().any(|letters| name.contains(letters));
        let has_word = |known: &[&str]| words(&name).any(|word| known.contains(&word));
        if has(&["int"]) {
            if has_word(&NOT_INTEGERS) { Affinity::NumbersByAccident } else { Affinity::Numbers }
        } else if has(&["char", "clob", "text"]) {
            Affinity::Text
        } else if name.is_empty() || has(&["blob"]) {
            Affinity::Anything
        } else if has(&["real", "floa", "doub"]) || has_word(&NUMBERS) {
            Affinity::Numbers
        } else {
            Affinity::NumbersByAccident
        }
    }

    /// Returns the behaviour of a column in a `STRICT` table, which allows only a few types and enforces them.
    pub(super) fn of_strict(declared: &str) -> Affinity {
        if declared.eq_ignore_ascii_case("any") { Affinity::Anything } else { Affinity::of(declared) }
    }

    /// Returns whether the column holds numbers, so that an empty string is not a meaningful value in it.
    pub(super) fn takes_numbers(self) -> bool {
        match self {
            Affinity::Numbers | Affinity::LegacyNumbers => true,
            Affinity::Text | Affinity::Anything | Affinity::NumbersByAccident => false,
        }
    }

    /// Converts a cell to the value to bind, so that the column stores it without loss.
    pub(super) fn value(self, cell: Cell<'_>) -> ValueRef<'_> {
        match (cell, self) {
            (Cell::Null, _) => ValueRef::Null,
            (Cell::Text(text) | Cell::Json(text), _) => ValueRef::Text(text.as_bytes()),
            (Cell::Bool(b), Affinity::Text | Affinity::NumbersByAccident) => {
                ValueRef::Text(if b { b"true" } else { b"false" })
            }
            (Cell::Bool(b), _) => ValueRef::Integer(b.into()),
            (Cell::Number(number), Affinity::Text) => ValueRef::Text(number.as_bytes()),
            (Cell::Number(number), Affinity::Anything) => exactly(number),
            // Numbers other than integers are bound as text, so SQLite converts them exactly as it would for any other
            // client.
            (Cell::Number(number), _) => number.parse().map_or(ValueRef::Text(number.as_bytes()), ValueRef::Integer),
        }
    }

    /// Returns whether SQLite would corrupt this value by storing it as a number in a column that is not meant to be
    /// numeric.
    pub(super) fn changes(self, cell: Cell<'_>) -> bool {
        self == Affinity::NumbersByAccident
            && match cell {
                Cell::Null | Cell::Bool(_) => false,
                Cell::Number(number) => matches!(exactly(number), ValueRef::Text(_)),
                Cell::Text(text) | Cell::Json(text) => is_number(text) && !is_plain(text),
            }
    }

    /// Returns a value that has digits, but that this numeric column stores as text, such as `1234,50`. SQL functions
    /// would read only the digits at its start. Words such as `true` and `n/a` are not mistaken for other numbers.
    #[inline]
    pub(super) fn unconverted_number(self, cell: Cell<'_>) -> Option<&str> {
        let (Affinity::Numbers, Cell::Text(text)) = (self, cell) else { return None };
        let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        let is_simple = text.splitn(2, '.').all(is_digits);
        (!is_simple && !is_number(text) && text.contains(char::is_numeric)).then_some(text)
    }
}

/// Returns the type to declare for a new column, which is normally the requested type. SQLite would wrongly treat some
/// text types as numeric, so `text` is added to those. For example, `uuid` becomes `uuid text`, which still shows users
/// the requested name.
pub(super) fn declared(requested: &str) -> Cow<'_, str> {
    let name = type_name(requested);
    if Affinity::of(name) != Affinity::NumbersByAccident {
        return requested.into();
    }
    let (word, rest) = requested.split_at(requested.find(|c: char| !is_word_char(c)).unwrap_or(requested.len()));
    match word.to_ascii_lowercase().as_str() {
        // Add `blob`, because SQLite stores values unchanged only if the type name contains "blob".
        "any" => format!("{word} blob{rest}"),
        // Replace the name instead of adding `text` to it. SQLite treats any type that contains "int" as an integer,
        // even if it also contains "text".
        known if NOT_INTEGERS.contains(&known) => format!("text{rest}"),
        _ => format!("{word} text{rest}"),
    }
    .into()
}

/// Returns the precision that a declared type states. SQLite itself ignores it.
pub(super) fn precision(declared: &str) -> Option<Precision> {
    let name = type_name(declared).to_ascii_lowercase();
    let words = Vec::from_iter(words(&name));
    match (Affinity::of(&name), words.as_slice()) {
        (_, ["date", ..]) => Some(Precision::Day),
        (Affinity::Numbers, ["numeric" | "decimal", _]) => Some(Precision::Places(0)),
        (Affinity::Numbers, [_, _, scale]) if name.contains(',') => scale.parse().ok().map(Precision::Places),
        (Affinity::Numbers, _) if name.contains("int") => Some(Precision::Places(0)),
        _ => None,
    }
}

/// Returns the type name without the constraints that follow it.
fn type_name(requested: &str) -> &str {
    let is_constraint =
        |part: &&str| words(part).next().is_some_and(|word| CONSTRAINTS.iter().any(|c| c.eq_ignore_ascii_case(word)));
    let length =
        requested.split_inclusive(char::is_whitespace).take_while(|part| !is_constraint(part)).map(str::len).sum();
    requested[..length].trim()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c| !is_word_char(c)).filter(|word| !word.is_empty())
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Converts a number for a column that stores values unchanged. Returns an SQLite integer or real if that preserves
/// every digit, and text otherwise.
fn exactly(number: &str) -> ValueRef<'_> {
    let text = ValueRef::Text(number.as_bytes());
    if let Ok(whole) = number.parse() {
        return ValueRef::Integer(whole);
    }
    match number.parse() {
        // Integers are never converted to floats, because a long ID must stay exact.
        Ok(float) if number.contains(['.', 'e', 'E']) && round_trips(float, number) => ValueRef::Real(float),
        _ => text,
    }
}

fn round_trips(float: f64, number: &str) -> bool {
    // A float preserves any 15 significant digits, which covers most numbers.
    let is_short = number.len() <= 16 && !number.contains(['e', 'E']);
    is_short || (float.is_finite() && ExactNumber::parse(&format!("{float:e}")) == ExactNumber::parse(number))
}

/// Returns whether SQLite would convert this text to a number.
fn is_number(text: &str) -> bool {
    let text = text.trim_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r']);
    // Check the characters too, because Rust parses words such as "inf" and SQLite does not.
    text.bytes().all(|b| b.is_ascii_digit() || b"+-.eE".contains(&b)) && text.parse::<f64>().is_ok()
}

/// Returns whether the text is an integer that stays the same when it is parsed and formatted again.
fn is_plain(text: &str) -> bool {
    text.parse::<i64>().is_ok_and(|whole| whole.to_string() == text)
}

#[cfg(test)]
mod tests {
    use rusqlite::{Connection, ToSql, types};

    use super::*;

    /// Inserts `value` into a column of the declared type, and returns the value that SQLite stored.
    fn stored(declared: &str, value: &dyn ToSql) -> types::Value {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(&format!("CREATE TABLE t (v {declared})")).unwrap();
        db.execute("INSERT INTO t VALUES (?)", [value]).unwrap();
        db.query_row("SELECT v FROM t", [], |row| row.get(0)).unwrap()
    }

    fn text(text: &str) -> types::Value {
        types::Value::Text(text.to_owned())
    }

    const SAMPLE_NUMBERS: [&str; 19] = [
        "0",
        "-0",
        "5",
        "-7",
        "1.50",
        "100.0",
        "0.1",
        "1e3",
        "1E-2",
        "-2.5e+10",
        "9007199254740993",
        "9223372036854775807",
        "9223372036854775808",
        "123456789012345678901234567890",
        "12345678901234567.89",
        "0.30000000000000004",
        "99999999999999.99",
        "1e400",
        "1e-400",
    ];

    #[test]
    fn a_number_in_a_text_column_keeps_its_spelling() {
        for declared in ["text", "varchar(20)", "CHARACTER VARYING", "clob"] {
            for number in SAMPLE_NUMBERS {
                assert_eq!(stored(declared, &Affinity::of(declared).value(Cell::Number(number))), text(number));
            }
        }
    }

    #[test]
    fn a_number_in_a_numeric_column_is_stored_as_sqlite_would_convert_its_text() {
        for declared in ["integer", "bigint", "numeric(12,2)", "real", "double precision", "boolean", "decimal"] {
            for number in SAMPLE_NUMBERS {
                let ours = stored(declared, &Affinity::of(declared).value(Cell::Number(number)));
                assert_eq!(ours, stored(declared, &number), "{number} into {declared}");
            }
        }
    }

    #[test]
    fn a_number_in_an_untyped_column_loses_no_digits() {
        use types::Value::{Integer, Real};
        let wanted = [
            ("0", Integer(0)),
            ("-0", Integer(0)),
            ("5", Integer(5)),
            ("-7", Integer(-7)),
            ("1.50", Real(1.5)),
            ("100.0", Real(100.0)),
            ("0.1", Real(0.1)),
            ("1e3", Real(1000.0)),
            ("1E-2", Real(0.01)),
            ("-2.5e+10", Real(-2.5e10)),
            ("9007199254740993", Integer(9_007_199_254_740_993)),
            ("9223372036854775807", Integer(i64::MAX)),
            ("9223372036854775808", text("9223372036854775808")),
            ("123456789012345678901234567890", text("123456789012345678901234567890")),
            ("12345678901234567.89", text("12345678901234567.89")),
            ("0.30000000000000004", Real(0.1 + 0.2)),
            ("99999999999999.99", text("99999999999999.99")),
            ("1e400", text("1e400")),
            ("1e-400", text("1e-400")),
            ("0.000000000000000000000000000000", Real(0.0)),
            ("0.00000000000000000000012300e-5", Real(1.23e-27)),
            ("1e99999999999999999999", text("1e99999999999999999999")),
        ];
        assert!(SAMPLE_NUMBERS.iter().all(|number| wanted.iter().any(|(known, _)| known == number)));
        for declared in ["", "blob"] {
            for (number, wanted) in &wanted {
                assert_eq!(stored(declared, &Affinity::of(declared).value(Cell::Number(number))), *wanted, "{number}");
            }
        }
    }

    #[test]
    fn nulls_strings_json_and_booleans_keep_their_values_in_any_column_type() {
        use types::Value::{Integer, Null};
        for declared in ["text", "integer", "numeric", "", "real"] {
            let put = |cell| stored(declared, &Affinity::of(declared).value(cell));
            let yes = if declared == "text" { text("true") } else { Integer(1) };
            assert_eq!(put(Cell::Null), Null);
            assert_eq!(put(Cell::Text("a b")), text("a b"));
            assert_eq!(put(Cell::Json(r#"{"a": 1.50}"#)), text(r#"{"a": 1.50}"#));
            if declared != "real" {
                assert_eq!(put(Cell::Bool(true)), yes);
            }
        }
        assert_eq!(stored("", &Affinity::of("").value(Cell::Text("0012"))), text("0012"));
    }

    #[test]
    fn a_column_with_a_string_like_type_is_created_with_text_affinity() {
        let wanted = [
            ("string", "string text"),
            ("String not null", "String text not null"),
            ("uuid primary key", "uuid text primary key"),
            ("timestamptz(3)", "timestamptz text(3)"),
            ("timestamp with time zone", "timestamp text with time zone"),
            ("timestamp without time zone not null", "timestamp text without time zone not null"),
            ("date", "date text"),
            ("datetime", "datetime text"),
            ("time", "time text"),
            ("json", "json text"),
            ("jsonb", "jsonb text"),
            ("inet", "inet text"),
            ("bytea", "bytea text"),
            ("mood default 'printed'", "mood text default 'printed'"),
            ("interval", "text"),
        ];
        for (requested, ours) in wanted {
            assert_eq!(declared(requested), ours);
            for value in ["0012", "1e5", "2026", " 7 "] {
                assert_eq!(stored(ours, &Affinity::of(ours).value(Cell::Text(value))), text(value), "{ours}");
            }
        }
        assert_eq!(declared("any"), "any blob");
    }

    #[test]
    fn a_column_is_created_with_its_given_type_if_sqlite_knows_that_type() {
        for known in [
            "",
            "text",
            "varchar(20) not null",
            "character varying(9)",
            "native character(70)",
            "bigint",
            "integer primary key",
            "unsigned big int",
            "numeric(12,2)",
            "decimal(10, 5) default 0",
            "double precision",
            "float8",
            "boolean",
            "blob",
            "not null",
            "primary key",
        ] {
            assert_eq!(declared(known), known);
        }
    }

    #[test]
    fn values_that_sqlite_would_accidentally_convert_to_numbers_are_detected() {
        let by_accident = |value: &str| stored("string", &value);
        let texts = [
            "0012",
            "1e5",
            "1.50",
            "1.5",
            " 12",
            "+5",
            "-0",
            ".5",
            "5.",
            "12",
            "-7",
            "a",
            "",
            "inf",
            "nan",
            "0x10",
            "1e",
            "-",
            "2026-07-01",
            "10.0.0.1",
            "1_000",
            "12345678901234567890",
            "\u{a0}7",
        ];
        for value in texts {
            let kept = match by_accident(value) {
                types::Value::Text(kept) => kept == value,
                types::Value::Integer(number) => number.to_string() == value,
                _ => false,
            };
            assert_eq!(Affinity::NumbersByAccident.changes(Cell::Text(value)), !kept, "{value:?}");
        }
        assert!(!Affinity::Numbers.changes(Cell::Text("0012")), "the column is meant to be numeric");
        assert!(!Affinity::NumbersByAccident.changes(Cell::Number("1.50")));
        assert!(Affinity::NumbersByAccident.changes(Cell::Number("123456789012345678901234567890")));
    }

    #[test]
    fn a_formatted_number_that_sqlite_cannot_convert_is_detected() {
        let unconverted =
            ["1234,50", "1,500", "1.234.567", "(7.25)", "7.25-", "\u{2212}7", "$5", "\u{ff11}", "#DIV/0!"];
        for value in unconverted.into_iter().chain(["12", "1.50", "-7.25", " 7 ", "+1e3", ".5", "5."]) {
            let is_text = stored("real", &value) == text(value);
            assert_eq!(is_text, unconverted.contains(&value), "{value:?}");
            assert_eq!(Affinity::Numbers.unconverted_number(Cell::Text(value)), is_text.then_some(value));
            assert_eq!(Affinity::Text.unconverted_number(Cell::Text(value)), None);
        }
        for word in ["", "true", "n/a"] {
            assert_eq!(Affinity::Numbers.unconverted_number(Cell::Text(word)), None);
        }
    }
}
