//! Reads the error text of a rejected record as a stored format.
//!
//! The tables of rejected records, as releases up to 0.3.0 created them, have no column for the stage that rejected a
//! record, and a sink's role may not be allowed to add one. The start of the error therefore identifies the stage, and
//! notes at its end carry the other facts that a replay needs. The phrases here are frozen copies: add to them, but
//! never change them. Errors quote values from the feed, so a phrase counts only in its own position.

/// The starts of the codec's errors.
const CODEC_PREFIXES: &[&str] = &[
    "cannot read the record: ",
    "not JSON",
    "not UTF-8: ",
    "not valid text in the charset ",
    "the message has no records",
    "the position at ",
    "the record contains none of the fields",
    "the record has ",
    "the record is an array",
    "the rows of this message",
    "the value of the message's ",
    "unsupported JSON",
];
/// The starts of the errors of entries that do not contain a complete record.
pub const FRAGMENT_PREFIXES: &[&str] =
    &["cannot decompress", "gap: ", "part of a quoted CSV value", "the connection ended in the middle of this record"];
const SECRETS_NOTE: &str = "; secrets are hidden in the stored record";

/// The form in which a rejected record is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StoredForm {
    /// The codec rejected the record, which is stored as the upstream sent it.
    Record,
    /// The table rejected the row, which is stored as a JSON object of its columns.
    Row,
    /// The entry contains part of a record, or stands for lost records.
    Fragment,
}

/// The facts that the error of a rejected record carries.
#[derive(Debug)]
pub struct StoredError<'e> {
    /// The error without the explanation that an earlier replay appended.
    pub(crate) original: &'e str,
    /// The error without the remark that only the start of the record is kept.
    pub cause: &'e str,
    pub(crate) form: StoredForm,
    pub(crate) has_hidden_secrets: bool,
    /// The values of the `meta` and `header` columns, as JSON.
    pub(crate) arrival: Option<&'e str>,
    /// Whether the codec was waiting for a header row.
    pub(crate) is_in_place_of_header: bool,
    pub(crate) is_utf16: bool,
    /// Whether the record was rejected because a key or a header is not text.
    pub(crate) needs_base64: bool,
    /// The delimiter that a CSV line seemed to use instead of the configured one.
    pub(crate) delimiter: Option<char>,
}

impl StoredError<'_> {
    /// True if the entry contains part of a record, or stands for lost records.
    pub fn is_fragment(&self) -> bool {
        self.form == StoredForm::Fragment
    }
}

/// Parses the error of a rejected record.
pub fn parse_stored_error(error: &str) -> StoredError<'_> {
    // The notes are removed from the end. A note that is followed by a closing quote is part of a quoted value.
    let replay_note =
        error.rsplit_once("; not replayed: ").filter(|(_, why)| !why.contains('"') && !why.ends_with(SECRETS_NOTE));
    let original = replay_note.map_or(error, |(original, _)| original);
    let without_secrets_note = original.strip_suffix(SECRETS_NOTE);
    let rest = without_secrets_note.unwrap_or(original);
    let (message, arrival) = rest.rsplit_once("; arrived with ").map_or((rest, None), |(it, note)| (it, Some(note)));
    let form = stored_form(error);
    // The errors with these three starts quote no value from the feed.
    let too_long = error.starts_with("the record has ").then_some(error);
    let not_utf8 = message.strip_prefix("not UTF-8: ");
    let unreadable = message.strip_prefix("cannot read the record: ");
    let is_separated_by = |delimiter: &char| {
        unreadable.is_some_and(|it| it.contains(&format!("its fields seem to be separated by {delimiter:?};")))
    };
    StoredError {
        original,
        cause: too_long.and_then(|it| it.split("; only the first").next()).unwrap_or(error),
        form,
        has_hidden_secrets: without_secrets_note.is_some(),
        arrival,
        is_in_place_of_header: form == StoredForm::Record
            && message.ends_with("; this line was in place of the header row"),
        is_utf16: not_utf8.is_some_and(|it| it.contains("the feed seems to be UTF-16")),
        needs_base64: error.starts_with("the value of the message's "),
        delimiter: [',', ';', '\t', '|'].into_iter().find(is_separated_by),
    }
}

/// Returns the error to store for a row that the table rejected. A trigger can raise any text, so an error that would be
/// read as the codec's gets a prefix.
pub fn row_error(error: &str) -> String {
    let prefix = if stored_form(error) == StoredForm::Row { "" } else { "the table rejected the row: " };
    format!("{prefix}{error}")
}

/// In tests, checks that a replay will not mistake an error of the codec for the error of a table.
pub(crate) fn debug_assert_codec_error(error: &str) {
    debug_assert_ne!(stored_form(error), StoredForm::Row, "add the start of {error:?} to CODEC_PREFIXES");
}

fn stored_form(error: &str) -> StoredForm {
    let starts_with_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| error.starts_with(prefix));
    let follows_value = |text: &str, phrase: &str| after_quoted(text).is_some_and(|rest| rest.starts_with(phrase));
    let of_column = error.strip_prefix("column ").and_then(|rest| rest.split_once(": "));
    if starts_with_any(FRAGMENT_PREFIXES) {
        StoredForm::Fragment
    } else if starts_with_any(CODEC_PREFIXES)
        || follows_value(error, " is not a valid date when read with")
        || of_column.is_some_and(|(_, why)| follows_value(why, " cannot be read as a time"))
        || error.starts_with("position ") && error.contains("so this record may be a duplicate")
    {
        StoredForm::Record
    } else {
        StoredForm::Row
    }
}

/// Skips a string in Rust's debug notation at the start of `text`.
fn after_quoted(text: &str) -> Option<&str> {
    let mut chars = text.strip_prefix('"')?.chars();
    loop {
        match chars.next()? {
            '"' => return Some(chars.as_str()),
            '\\' => _ = chars.next(),
            _ => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ERRORS_WITH_VALUES: &[&str] = &[
        r#""31/31/2026 \"" is not a valid date when read with the day first"#,
        r#"column at: "x; not replayed: y" cannot be read as a time: `epoch: s` requires a number"#,
        "position 7 is not higher than earlier positions, so this record may be a duplicate",
    ];

    #[test]
    fn a_codec_error_that_quotes_a_value_is_recognised() {
        for error in ERRORS_WITH_VALUES {
            let stored = parse_stored_error(error);
            assert_eq!((stored.form, stored.original), (StoredForm::Record, *error));
        }
    }

    #[test]
    fn a_value_in_the_error_of_a_table_does_not_change_the_form() {
        for value in [CODEC_PREFIXES, FRAGMENT_PREFIXES, ERRORS_WITH_VALUES].concat() {
            for error in
                [format!("column v: {value:?} is too long"), format!("Duplicate entry '{value}'"), row_error(value)]
            {
                assert_eq!(parse_stored_error(&error).form, StoredForm::Row, "{error}");
            }
        }
        assert_eq!(row_error("violates check constraint"), "violates check constraint");
    }
}
