//! Recognises a value that is in the place of a position but does not continue the feed's numbers or times, such as the
//! `Total` of a footer or a line of an HTML page. If such a stray value became the position, the flow could not resume.

use super::{
    Mark, PositionKind,
    position::pair,
    text_order::{is_decimal, is_timestamp},
};
use crate::record::Position;

/// Number of different stray values in a row, on one connection, which show that the feed has changed the form of its
/// positions. Only numbers, times and IDs count, so a footer or an error page of any length stays stray.
const MIN_NEW_FORM_POSITIONS: usize = 3;

/// Tracks the form of one flow's positions.
#[derive(Debug, Default)]
pub(super) struct StrayDetector {
    /// The forms of the feed session and the position of the last record that passed the filter.
    kept: Option<[PositionForm; 2]>,
    /// The same for filtered records. They may have a numbering of their own, so this is used only until `kept` is
    /// known.
    filtered: [PositionForm; 2],
    /// The stray values since the last position that may be positions in a new form.
    candidates: Vec<Box<str>>,
    /// Whether the positions have a declared order. A number or an ISO 8601 time in a text field then never gives way to
    /// another form, because a wrong position would make later records look like repeats.
    is_ordered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum PositionForm {
    /// A number with this many characters, or with more if the value is the maximum.
    Number(u8),
    /// An ISO 8601 time.
    Timestamp,
    /// A text with a date or a time of day in another notation.
    OtherTime,
    /// One word that contains a digit.
    Id,
    #[default]
    Other,
}

impl StrayDetector {
    /// `stored` is the position from which the flow resumes.
    pub(super) fn new(stored: Option<&Position>, has_sessions: bool, is_ordered: bool) -> StrayDetector {
        let mut detector = StrayDetector { is_ordered, ..StrayDetector::default() };
        if let Some(stored) = stored {
            let kind = if has_sessions { PositionKind::Pair } else { PositionKind::Text };
            detector.is_stray(&Mark { kind, text: (&*stored.0).into() }, true);
        }
        detector
    }

    /// Starts a new connection or response.
    pub(super) fn reconnect(&mut self) {
        self.candidates = Vec::new();
    }

    /// Returns true if a record's position is stray, and otherwise notes its form. `is_kept` is false if the record is
    /// filtered out.
    #[inline(always)]
    pub(super) fn is_stray(&mut self, mark: &Mark<'_>, is_kept: bool) -> bool {
        let has_same_form = mark.kind == PositionKind::Number
            && self.kept.is_some_and(|[_, last]| last == PositionForm::number(&mark.text));
        !(has_same_form && is_kept && self.candidates.is_empty()) && self.check_form(mark, is_kept)
    }

    fn check_form(&mut self, mark: &Mark<'_>, is_kept: bool) -> bool {
        let last = self.kept.unwrap_or(if is_kept { Default::default() } else { self.filtered });
        let (mut forms, mut is_stray, mut is_candidate) = (last, false, is_kept);
        let is_ordered_field = self.is_ordered && matches!(mark.kind, PositionKind::Field | PositionKind::FieldPair);
        let mut check = |at: usize, part: &Mark<'_>| {
            let text = part.text.trim_ascii();
            let form =
                if part.kind == PositionKind::Number { PositionForm::number(text) } else { PositionForm::of(text) };
            if !last[at].is_continued_by(form, text) {
                is_stray = true;
                let is_fixed =
                    is_ordered_field && matches!(last[at], PositionForm::Number(_) | PositionForm::Timestamp);
                // A heartbeat often contains the time of day.
                let is_text = form == PositionForm::Other || form == PositionForm::OtherTime && !starts_with_date(text);
                is_candidate &= !is_fixed && !is_text;
            }
            // One number among IDs is most likely an ID that happens to have only digits.
            let is_chance = matches!((last[at], form), (PositionForm::Id, PositionForm::Number(_)));
            forms[at] = if is_chance { PositionForm::Other } else { form };
        };
        if matches!(mark.kind, PositionKind::Pair | PositionKind::FieldPair) {
            for (at, part) in pair(&mark.text).unwrap_or_default().iter().enumerate() {
                part.iter().for_each(|part| check(at, part));
            }
        } else {
            check(1, mark);
        }
        if is_stray && !(is_candidate && self.confirms_new_form(&mark.text)) {
            return true;
        }
        if is_kept {
            self.kept = Some(forms);
            self.candidates.clear();
        } else {
            self.filtered = forms;
        }
        false
    }

    #[cold]
    fn confirms_new_form(&mut self, text: &str) -> bool {
        if !self.candidates.iter().any(|known| **known == *text) {
            self.candidates.push(text.into());
        }
        self.candidates.len() >= MIN_NEW_FORM_POSITIONS
    }
}

impl PositionForm {
    fn number(text: &str) -> PositionForm {
        PositionForm::Number(text.len().try_into().unwrap_or(u8::MAX))
    }

    fn of(text: &str) -> PositionForm {
        let is_of_id = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.,:+/=~|@%".contains(&byte);
        if is_decimal(text) {
            PositionForm::number(text)
        } else if is_timestamp(text) {
            PositionForm::Timestamp
        } else if has_time_of_day(text) && !text.starts_with('#') || starts_with_date(text) {
            PositionForm::OtherTime
        } else if has_digit(text) && text.bytes().all(is_of_id) {
            PositionForm::Id
        } else {
            PositionForm::Other
        }
    }

    /// True if `text`, whose form is `next`, can follow a position of this form.
    fn is_continued_by(self, next: PositionForm, text: &str) -> bool {
        match self {
            PositionForm::Number(length) => {
                matches!(next, PositionForm::Number(_)) || is_id_of_length(text, length.into())
            }
            PositionForm::Timestamp => next == PositionForm::Timestamp,
            PositionForm::OtherTime => matches!(next, PositionForm::OtherTime | PositionForm::Timestamp),
            PositionForm::Id | PositionForm::Other => true,
        }
    }
}

/// True if `text` is an ID of about this length, in a base such as 16 or 36. The ID before it may have had only digits.
fn is_id_of_length(text: &str, length: usize) -> bool {
    let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
    text.len().abs_diff(length) <= length / 4
        && (is_hex || has_digit(text) && text.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

fn has_digit(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_digit())
}

fn has_time_of_day(text: &str) -> bool {
    text.as_bytes()
        .windows(7)
        .any(|it| matches!(it, [b'0'..=b'9', b':', b'0'..=b'5', b'0'..=b'9', b':', b'0'..=b'6', b'0'..=b'9']))
}

/// True if the first word is three short numbers, as in `05/01/2026` or `5.1.26`.
fn starts_with_date(text: &str) -> bool {
    let parts = || text.split(' ').next().unwrap_or_default().split(['/', '.', '-']);
    parts().all(|part| (1..=4).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit()))
        && parts().count() == 3
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_document::flow::Document;

    use crate::{
        decoder::Decoder,
        record::{Batch, Position},
    };

    fn decoder(codec: &Value, stored: Option<&str>) -> Decoder {
        let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "n": "/n" } } });
        let document = json!({ "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": codec, "sink": sink });
        let spec = serde_json::from_str::<Document>(&document.to_string()).unwrap().check().unwrap();
        Decoder::new(&spec, stored.map(|text| Position(text.into())))
    }

    /// Returns the position after the lines, or `None` if it has not changed. An empty line stands for a reconnect.
    fn position_after(codec: &Value, stored: Option<&str>, lines: &[String]) -> Option<String> {
        let (mut decoder, mut batch) = (decoder(codec, stored), Batch::default());
        for line in lines {
            if line.is_empty() {
                decoder.reconnect(None);
            } else {
                assert_eq!(decoder.next(&mut format!("{line}\n").as_bytes(), &mut batch).unwrap().records(), 1);
            }
        }
        batch.position.map(|position| position.0.into())
    }

    /// Checks the position after `values`, which are separated by `;`, with every codec.
    #[track_caller]
    fn assert_position(order: &str, stored: Option<&str>, values: &str, expected: Option<&str>) {
        let position = json!({ "at": "/n", "order": order });
        for codec in [
            json!({ "csv": { "fields": ["n"], "delimiter": "\t", "position": position } }),
            json!({ "regex": { "pattern": "(?<n>.+)", "position": position } }),
            json!({ "ndjson": { "position": position } }),
        ] {
            let is_json = codec.get("ndjson").is_some();
            let line =
                |it: &str| if is_json && !it.is_empty() { json!({ "n": it }).to_string() } else { it.to_owned() };
            let lines: Vec<String> = values.split(';').map(line).collect();
            assert_eq!(position_after(&codec, stored, &lines).as_deref(), expected, "{codec}: {values}");
        }
    }

    #[test]
    fn a_footer_or_an_error_page_does_not_change_the_position_of_the_flow() {
        for last in ["7", "12345", "-1.5", "2026-01-05T15:04:05Z", "05/01/2026 15:04", "Mon, 05 Jan 2026 15:04:05 GMT"]
        {
            for strays in [
                "# 1 row",
                "# at 12:00:01;# at 12:00:02;# at 12:00:03",
                "Total",
                "END",
                "TRAILER1",
                "<html>;<h1>503</h1>;Try again;later;</html>",
            ] {
                for order in ["opaque", "increasing"] {
                    assert_position(order, None, &format!("{last};{strays}"), Some(last));
                    assert_position(order, Some(last), strays, None);
                }
            }
        }
    }

    #[test]
    fn a_date_or_request_id_at_the_end_of_a_response_is_not_mistaken_for_a_position() {
        for order in ["opaque", "increasing"] {
            assert_position(order, Some("7"), "2026-01-01;;2026-01-02;;2026-01-03;;req_1;;req_2;;req_3", None);
            assert_position(order, Some("7"), "hb1;hb1;hb1;8;req_1;req_2;9;req_3", Some("9"));
        }
    }

    #[test]
    fn a_hex_id_is_accepted_as_the_position_even_if_the_previous_id_had_only_digits() {
        for (stored, values, expected) in [
            (None, "3fa9;1234;beef", "beef"),
            (None, "3fa9;12;c0ffee-1", "c0ffee-1"),
            (Some("0999"), "099a", "099a"),
            (Some("1234567890123456"), "f3a90c17d2e4b6", "f3a90c17d2e4b6"),
            (Some("1234569"), "123456z", "123456z"),
        ] {
            assert_position("opaque", stored, values, Some(expected));
        }
    }

    #[test]
    fn a_new_position_format_is_accepted_after_three_consecutive_records_use_it() {
        assert_position("opaque", Some("0"), "1-g1A;2-g1B", None);
        assert_position("opaque", Some("0"), "1-g1A;2-g1B;3-g1C", Some("3-g1C"));
        assert_position("opaque", Some("0"), "2026-01-01;2026-01-02;2026-01-03;Total", Some("2026-01-03"));
    }

    #[test]
    fn a_heartbeat_line_is_not_mistaken_for_a_position() {
        assert_position("opaque", Some("7"), "alive 12:00:01;alive 12:00:02;alive 12:00:03", None);
        let ordered = json!({ "csv": { "fields": ["n"], "position": { "at": "/n", "order": "increasing" } } });
        assert_eq!(position_after(&ordered, Some("7"), &["hb1", "hb2", "hb3"].map(str::to_owned)), None);
    }

    #[test]
    fn a_footer_is_not_mistaken_for_a_position_if_the_flow_uses_feed_sessions_or_a_filter() {
        let lines = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let sessions = json!({ "csv": { "fields": ["day", "n"], "position": { "at": "/n", "session": "/day" } } });
        assert_eq!(position_after(&sessions, Some(r#"["2026-01-05","7"]"#), &lines("Total,8 2026-01-05,END")), None);

        let filters = json!({ "csv": { "fields": ["n", "kind"], "position": "/n", "where": { "/kind": "trade" } } });
        assert_eq!(position_after(&filters, None, &lines("2026-01-05,quote Total,")).as_deref(), Some("2026-01-05"));
        assert_eq!(position_after(&filters, None, &lines("1,ack 2,ack abc,trade")).as_deref(), Some("abc"));
    }

    #[test]
    fn a_json_error_message_does_not_change_the_position_of_the_flow() {
        let (mut decoder, mut batch) = (decoder(&json!({ "ndjson": { "position": "/n" } }), None), Batch::default());
        let mut feed = &b"{\"n\":7}\n{\"n\":\"rate_limited\"}\n"[..];
        while decoder.next(&mut feed, &mut batch).is_some() {}
        assert_eq!((batch.rows.len(), batch.position), (2, Some(Position("7".into()))));
        assert_eq!(decoder.frames.symptom().unwrap().sample, r#"{"n":"rate_limited"}"#);
    }
}
