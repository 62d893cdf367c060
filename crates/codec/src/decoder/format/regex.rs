//! The format of the `regex` codec.

use tenure_document::{
    flow::spec::{Codec, RegexCodec},
    sharing::Shared,
};

use super::{
    Format, Record,
    fields::{FieldUses, Layout, UNREADABLE},
};
use crate::{decoder::matcher::Matcher, record::Rows};

/// Extracts the values of a row from the named groups of a pattern.
#[derive(Debug)]
pub(super) struct RegexFormat {
    /// `None` only if the document was not validated.
    pattern: Option<Shared<Matcher>>,
    ignore: Option<Shared<Matcher>>,
    /// The number of the group for each field.
    groups: Box<[usize]>,
    uses: FieldUses,
    layout: Layout,
    max_line: usize,
}

impl RegexFormat {
    pub(super) fn new(codec: &Codec, settings: &RegexCodec, columns: &[Option<Box<str>>]) -> RegexFormat {
        let pattern = Matcher::of(&settings.pattern);
        let named = pattern.iter().flat_map(|pattern| pattern.named_groups());
        let (groups, names): (Vec<_>, Vec<_>) = named.map(|(at, name)| (at, name.to_owned())).unzip();
        let uses = FieldUses::new(codec, columns);
        RegexFormat {
            ignore: settings.ignore.as_deref().and_then(Matcher::of),
            groups: groups.into(),
            layout: uses.layout(names.into()),
            max_line: settings.line_limit() as usize,
            pattern,
            uses,
        }
    }
}

impl Format for RegexFormat {
    fn read<'t>(
        &self,
        text: &'t str,
        _: Option<&Layout>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        // A replayed record has not passed through the framer. Characters are counted rather than bytes, because a line
        // can grow when it is converted to UTF-8.
        if text.len() > self.max_line && text.chars().count() > self.max_line {
            return Err(format!("{UNREADABLE}it exceeds max_line"));
        }
        if self.ignore.as_ref().is_some_and(|ignore| ignore.is_match(text)) {
            return Ok(Record::FILTERED);
        }
        let record = self.pattern.as_ref().and_then(|pattern| {
            pattern.read_groups(text, |groups| {
                let field = |at: usize| self.groups.get(at).and_then(|number| groups.get(*number)).unwrap_or("");
                self.uses.read(&self.layout, field, rows, max_weight)
            })
        });
        record.unwrap_or_else(|| Err(format!("{UNREADABLE}it does not match the codec's `pattern`")))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_document::flow::{Document, Spec};

    use crate::{
        decoder::{Decoded, Decoder, Replayer},
        record::{Batch, Cell},
    };

    fn check(settings: Value) -> Result<Spec, String> {
        let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "n": "/n", "raw": "" } } });
        let source = json!({ "tcp": { "address": "h:1" } });
        let document = json!({ "id": "a", "source": source, "codec": { "regex": settings }, "sink": sink });
        serde_json::from_str::<Document>(&document.to_string()).unwrap().check().map_err(|all| format!("{all:?}"))
    }

    #[test]
    fn the_regex_codec_turns_matching_lines_into_rows() {
        let settings = json!({
            "pattern": r"^(?<n>\d+)( (?<text>.*))?$",
            "ignore": "^#",
            "position": { "at": "/n", "order": "increasing" },
            "where": { "/text": [null, "Köln"] },
            "charset": "latin1",
        });
        let (mut decoder, mut batch) = (Decoder::new(&check(settings).unwrap(), None), Batch::default());
        let (mut feed, mut total) =
            (&b"# hello\r\n9 K\xf6ln\r\n10\r\n10\r\nno 5\r\n11 other\r\n"[..], Decoded::default());
        while let Some(decoded) = decoder.next(&mut feed, &mut batch) {
            total += decoded;
        }
        assert_eq!((total.rows, total.filtered, total.repeated, total.rejected), (2, 2, 1, 1));
        let rows = [("9", r#"{"n":"9","text":"Köln"}"#), ("10", r#"{"n":"10","text":null}"#)];
        assert_eq!(batch.rows, rows.into_iter().map(|(n, raw)| [Cell::Text(n), Cell::Json(raw)]).collect());
        assert_eq!(&*batch.position.unwrap().0, "11");

        let (corrected, mut replayed) = (check(json!({ "pattern": r"(?<n>\d+)" })).unwrap(), Batch::default());
        Replayer::new(&corrected).replay(batch.rejected.remove(0), &mut replayed);
        assert_eq!(replayed.rows.row(0).cell(0), Cell::Text("5"));
    }

    #[test]
    fn the_regex_codec_stores_a_word_with_letters_outside_ascii() {
        let spec = check(json!({ "pattern": r"city=(?<n>\w+)" })).unwrap();
        let (mut decoder, mut batch) = (Decoder::new(&spec, None), Batch::default());
        decoder.next(&mut "city=Zürich, CH\n".as_bytes(), &mut batch);
        assert_eq!(batch.rows.row(0).cell(0), Cell::Text("Zürich"));
    }

    #[test]
    fn the_largest_patterns_that_release_0_3_0_accepts_are_valid() {
        for (start, largest) in [(r"\w{", 1020), (".{", 1361), ("a{", 2041), (r"\d{1,", 816), ("(?i:ab|c){", 302)] {
            let is_valid = |count: usize| check(json!({ "pattern": format!("(?<n>{start}{count}}})") })).is_ok();
            assert!(is_valid(largest) && !is_valid(largest + 1), "{start}");
        }
    }

    #[test]
    fn validation_rejects_an_unusable_or_expensive_pattern() {
        for (settings, expected) in [
            (json!({ "pattern": "(?<n>" }), "not a valid regular expression"),
            (json!({ "pattern": r"(?<n>\p{Klingon})" }), "Unicode property not found"),
            (json!({ "pattern": r"(?<n>\w{1021})" }), "too complex"),
            (json!({ "pattern": "(?<n>a(?i)*)" }), "repetition operator missing expression"),
            (json!({ "pattern": "(?<n>a{4294967295}{4294967295}{4294967295})" }), "too complex"),
            (json!({ "pattern": format!("(?<n>a{})", "?*".repeat(60)) }), "more than 50 levels"),
            (json!({ "pattern": "(?<n>.){0}" }), "no named group"),
            (json!({ "pattern": "(.)" }), "no named group"),
            (json!({ "pattern": "(?<m>.)" }), "no such field"),
            (json!({ "pattern": "(?<n>(.{1000}){1000})" }), "too complex"),
            (json!({ "pattern": format!("(?<n>.){}", "(.)".repeat(64)) }), "more than 64 groups"),
            (json!({ "pattern": "x".repeat(4097) }), "longer than 4096 bytes"),
            (json!({ "pattern": "(?<n>.)", "ignore": "" }), "every line"),
            (json!({ "pattern": "(?<n>.)", "max_line": 65537 }), "at most 65536"),
        ] {
            let problems = check(settings).err().unwrap_or_default();
            assert!(problems.contains(expected), "{expected}: {problems}");
        }
    }
}
