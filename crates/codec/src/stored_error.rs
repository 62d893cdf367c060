//! Reads stored rejected records, including those that have no stage.
//!
//! Releases up to 0.3.0 store no stage and no context, and neither does a sink whose role may not add those columns. For
//! such a record, the start of the error identifies the stage, and notes at its end carry the context. The phrases here
//! are frozen copies: add to them, but never change them. Errors quote values from the feed, so a phrase counts only in
//! its own position.

use bytes::Bytes;

use crate::record::{Rejected, RejectedContext, RejectionStage, StoredDetails};

/// The starts of the codec's errors.
const CODEC_PREFIXES: &[&str] = &[
    "`each` needs an object ",
    "cannot decode the message as ",
    "cannot read the record: ",
    "not JSON",
    "not UTF-8: ",
    "not valid text in the charset ",
    "the `each` pointer ",
    "the array at ",
    "the flow's two connections delivered ",
    "the message has no records",
    "the position at ",
    "the record contains none of the fields",
    "the record has ",
    "the record is an array",
    "the rows of this message",
    "the value of the message's ",
    "unsupported JSON",
];
const SOURCE_PREFIXES: &[&str] = &["cannot decompress", "cannot redact ", "part of a quoted CSV value"];
const CUT_OFF_PREFIX: &str = "the connection ended in the middle of this record";
const LOSS_PREFIX: &str = "gap: ";
/// The starts of the errors of the stages that are not in [`RejectionStage::WAITING`].
pub const NOT_WAITING_PREFIXES: &[&str] = &[CUT_OFF_PREFIX, LOSS_PREFIX];
const SECRETS_NOTE: &str = "; secrets are hidden in the stored record";

/// The facts that the error of a rejected record carries.
#[derive(Debug)]
pub struct StoredError<'e> {
    /// The error without the remark that only the start of the record is kept.
    pub cause: &'e str,
    pub(crate) stage: RejectionStage,
    context: RejectedContext,
}

impl Rejected {
    /// Restores a record from the values in a sink.
    pub fn from_stored(error: &str, raw: Bytes, length: u64, details: StoredDetails<'_>) -> Rejected {
        let (stage, context) = parse_details(&details).unwrap_or_else(|| {
            let StoredError { stage, context, .. } = parse_stored_error(error);
            (stage, context)
        });
        let context = (context != RejectedContext::default()).then(|| Box::new(context));
        Rejected { error: error.into(), raw, length, stage, context }
    }
}

fn parse_details(details: &StoredDetails<'_>) -> Option<(RejectionStage, RejectedContext)> {
    let stage = RejectionStage::named(details.stage?)?;
    let context: RejectedContext = serde_json::from_str(details.context.as_deref().unwrap_or("{}")).ok()?;
    let original = details.original.map(std::str::from_utf8).transpose().ok()?.map(Box::from);
    Some((stage, RejectedContext { original, ..context }))
}

/// Parses the error of a record that was stored without a stage.
pub fn parse_stored_error(error: &str) -> StoredError<'_> {
    // The notes are removed from the end. A note that is followed by a closing quote is part of a quoted value.
    let replay_note =
        error.rsplit_once("; not replayed: ").filter(|(_, why)| !why.contains('"') && !why.ends_with(SECRETS_NOTE));
    let stage = stored_form(error);
    // Apart from the note about secrets, only the codec's errors have other notes.
    let original = replay_note.map_or(error, |(original, _)| original);
    let noted = if stage == RejectionStage::Codec { original } else { "" };
    let rest = noted.strip_suffix(SECRETS_NOTE).unwrap_or(noted);
    let (message, arrival) = rest.rsplit_once("; arrived with ").unwrap_or((rest, ""));
    // The errors with these three starts quote no value from the feed.
    let too_long = error.starts_with("the record has ").then_some(error);
    let not_utf8 = message.strip_prefix("not UTF-8: ");
    let unreadable = message.strip_prefix("cannot read the record: ");
    let is_separated_by = |delimiter: &char| {
        unreadable.is_some_and(|it| it.contains(&format!("its fields seem to be separated by {delimiter:?};")))
    };
    let context = RejectedContext {
        arrival: serde_json::from_str(arrival).unwrap_or_default(),
        has_hidden_secrets: original.ends_with(SECRETS_NOTE),
        is_utf16: not_utf8.is_some_and(|it| it.contains("the feed seems to be UTF-16")),
        is_in_place_of_header: message.ends_with("; this line was in place of the header row"),
        delimiter: [',', ';', '\t', '|'].into_iter().find(is_separated_by),
        error_bytes: replay_note.map(|_| original.len()),
        ..RejectedContext::default()
    };
    StoredError { cause: too_long.and_then(|it| it.split("; only the first").next()).unwrap_or(error), stage, context }
}

/// Returns the error to store for a row that the table rejected, for readers that have no stage to go by. The error may
/// quote any text. If it starts like an error of the codec, it gets a prefix.
pub fn row_error(error: &str) -> String {
    let prefix = if stored_form(error) == RejectionStage::Table { "" } else { "the table rejected the row: " };
    format!("{prefix}{error}")
}

/// In tests, checks that an error of the codec is recognised even if it is stored without its stage.
pub(crate) fn debug_assert_codec_error(error: &str) {
    debug_assert_ne!(stored_form(error), RejectionStage::Table, "add the start of {error:?} to CODEC_PREFIXES");
}

fn stored_form(error: &str) -> RejectionStage {
    let starts_with_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| error.starts_with(prefix));
    let follows_value = |text: &str, phrase: &str| after_quoted(text).is_some_and(|rest| rest.starts_with(phrase));
    let of_column = error.strip_prefix("column ").and_then(|rest| rest.split_once(": "));
    if error.starts_with(LOSS_PREFIX) {
        RejectionStage::Loss
    } else if error.starts_with(CUT_OFF_PREFIX) {
        RejectionStage::CutOff
    } else if starts_with_any(SOURCE_PREFIXES) {
        RejectionStage::Source
    } else if starts_with_any(CODEC_PREFIXES)
        || follows_value(error, " is not a valid date when read with")
        || of_column.is_some_and(|(_, why)| follows_value(why, " cannot be read as a time"))
        || error.starts_with("position ") && error.contains("so this record may be a duplicate")
    {
        RejectionStage::Codec
    } else {
        RejectionStage::Table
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
        "position 7 is not higher than the earlier position 9, so this record may be a duplicate",
    ];

    #[test]
    fn an_error_that_quotes_a_field_value_is_still_classified_as_a_codec_error() {
        for error in ERRORS_WITH_VALUES {
            let stored = parse_stored_error(error);
            assert_eq!((stored.stage, stored.context.error_bytes), (RejectionStage::Codec, None));
        }
    }

    #[test]
    fn a_table_error_that_quotes_a_codec_error_is_still_classified_as_a_table_error() {
        for value in [CODEC_PREFIXES, SOURCE_PREFIXES, NOT_WAITING_PREFIXES, ERRORS_WITH_VALUES].concat() {
            for error in
                [format!("column v: {value:?} is too long"), format!("Duplicate entry '{value}'"), row_error(value)]
            {
                assert_eq!(parse_stored_error(&error).stage, RejectionStage::Table, "{error}");
            }
        }
        assert_eq!(row_error("violates check constraint"), "violates check constraint");
    }

    #[test]
    fn an_error_that_release_0_4_0_stored_with_no_break_spaces_is_a_table_error() {
        let error = "the table rejected the row: not\u{a0}JSON";
        let stored =
            Rejected::from_stored(error, Bytes::new(), 0, StoredDetails { stage: None, original: None, context: None });
        assert_eq!((stored.stage, &*stored.error), (RejectionStage::Table, error));
    }

    #[test]
    fn a_rejection_is_classified_by_its_stored_stage_rather_than_its_error_text() {
        let details = StoredDetails { stage: Some("table"), original: Some(b"[1]"), context: None };
        let stored = Rejected::from_stored("not JSON", Bytes::new(), 0, details);
        assert_eq!((stored.stage, stored.details(3).original), (RejectionStage::Table, Some(&b"[1]"[..])));
        assert_eq!(stored.details(2).original, None);
    }
}
