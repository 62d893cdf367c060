//! Tests of CSV, framing, charsets, `parse_json` and cursors, through the decoder.

use serde_json::{Value, json};
use tenure_codec::{
    decoder::{Decoded, Decoder},
    record::{Batch, Cell, MAX_REJECTED_BYTES},
};
use tenure_document::flow::{Document, Spec};

fn check(source: Value, codec: Value, pointers: &[&str]) -> Result<Spec, String> {
    let columns: Value = pointers.iter().enumerate().map(|(at, pointer)| (format!("c{at}"), *pointer)).collect();
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": columns } });
    let document = json!({ "id": "a", "source": source, "codec": codec, "sink": sink });
    serde_json::from_str::<Document>(&document.to_string()).unwrap().check().map_err(|all| format!("{all:?}"))
}

fn tcp() -> Value {
    json!({ "tcp": { "address": "h:1" } })
}

struct Decoding {
    decoder: Decoder,
    batch: Batch,
    total: Decoded,
}

impl Decoding {
    fn new(source: Value, codec: Value, pointers: &[&str]) -> Decoding {
        let decoder = Decoder::new(&check(source, codec, pointers).unwrap(), None);
        Decoding { decoder, batch: Batch::default(), total: Decoded::default() }
    }

    /// Decodes a complete feed, and checks that the result is the same if it arrives byte by byte.
    fn of(codec: Value, pointers: &[&str], bytes: impl AsRef<[u8]>) -> Decoding {
        let [whole, split] = [usize::MAX, 1].map(|size| {
            let mut feed = Decoding::new(tcp(), codec.clone(), pointers);
            bytes.as_ref().chunks(size).for_each(|chunk| feed.send(chunk));
            feed.end();
            feed
        });
        assert_eq!((&whole.batch, whole.total), (&split.batch, split.total));
        whole
    }

    fn send(&mut self, bytes: impl AsRef<[u8]>) {
        let mut bytes = bytes.as_ref();
        while let Some(decoded) = self.decoder.next(&mut bytes, &mut self.batch) {
            self.total += decoded;
        }
    }

    fn end(&mut self) {
        self.total += self.decoder.end_record(&mut self.batch).unwrap_or_default();
    }

    fn rows(&self) -> Vec<String> {
        let text = |cell| match cell {
            Cell::Text(text) | Cell::Number(text) | Cell::Json(text) => text,
            Cell::Null | Cell::Bool(_) => "-",
        };
        self.batch.rows.iter().map(|row| row.iter().map(text).collect::<Vec<_>>().join("|")).collect()
    }

    fn position(&self) -> Option<&str> {
        self.batch.position.as_ref().map(|position| &*position.0)
    }

    #[track_caller]
    fn assert_rejected(&self, expected: &[(&[u8], &str)]) {
        let all = &self.batch.rejected;
        assert_eq!((all.len(), self.total.rejected), (expected.len(), expected.len()), "{all:?}");
        for (rejected, (raw, error)) in all.iter().zip(expected) {
            assert!(rejected.raw == *raw && rejected.error.contains(error), "{rejected:?}");
        }
    }
}

fn with_header() -> Value {
    json!({ "csv": { "header": true } })
}

fn two_fields() -> Value {
    json!({ "csv": { "fields": ["a", "b"] } })
}

#[test]
fn common_csv_variants_produce_the_same_rows() {
    for text in [
        "id,name\n1,Köln\n2,\n",
        "id,name\r\n1,Köln\r\n2,",
        "id,name\r1,Köln\r2\r",
        "\u{feff}\"id\",\"name\"\r\n\"1\",\"Köln\"\r\n\"2\",\"\"\r\n",
        "\n,,\n ID , Name ,\n\n1,Köln,\n,,\n2,,\n",
        "name,other,id\nKöln,x,1, \n,y,2\n",
        "sep=,\nid,name\n\"1\",Köln,\"\"\n\"\",\"\"\n , \n\u{feff}id,name\n2,\n",
        "name,Station 7\nid,name\n1,Köln\n2,\n",
        "# fields: id, name\nname,id\nKöln,1\n,2\n",
        "id,name\n1,Köln\nid,name\n2,\n",
    ] {
        let feed = Decoding::of(with_header(), &["/id", "/name"], text);
        assert_eq!(feed.rows(), ["1|Köln", "2|-"], "{text:?}");
        feed.assert_rejected(&[]);
    }
}

#[test]
fn quoted_fields_keep_delimiters_quotes_and_line_breaks() {
    let feed =
        Decoding::of(two_fields(), &["/b", ""], "1,\"x,\"\"y\"\"\r\n\r\nz\",more\r\n2,5\" nail\n\"\",\"\"\"\"\n");
    let first = concat!("x,\"y\"\r\n\r\nz|", r#"{"a":"1","b":"x,\"y\"\r\n\r\nz"}"#);
    assert_eq!(feed.rows(), [first, r#"5" nail|{"a":"2","b":"5\" nail"}"#, r#""|{"a":null,"b":"\""}"#]);
}

#[test]
fn a_stray_quote_causes_only_its_own_line_to_be_rejected() {
    let until_the_end = Decoding::of(two_fields(), &["/a"], "1,\"open\n2,x\n3,y");
    let until_a_quote = Decoding::of(two_fields(), &["/a"], "1,\"open\n2,x\n3,\"y\nz\"\n");
    for feed in [until_the_end, until_a_quote] {
        assert_eq!(feed.rows(), ["2", "3"]);
        feed.assert_rejected(&[(b"1,\"open", "not closed")]);
    }
    let mut live = Decoding::new(tcp(), two_fields(), &["/a"]);
    live.send(format!("1,\"open\n{}", "2,x\n".repeat(100)));
    assert_eq!((live.total.rows, live.total.rejected, live.decoder.splitter.unfinished()), (100, 1, 0));
    Decoding::of(two_fields(), &["/a"], "1,\"a \"b\" c\"\n").assert_rejected(&[(b"1,\"a \"b\" c\"", "closing quote")]);
    Decoding::of(two_fields(), &["/a"], "1, \"a,b\"\n").assert_rejected(&[(b"1, \"a,b\"", "a space precedes")]);
}

#[test]
fn a_quoted_csv_value_is_rejected_if_it_is_too_long_or_has_too_many_lines() {
    // Every third line has as many fields as a record.
    let line = |n: usize| if n.is_multiple_of(3) { format!("at {n},x") } else { format!("at \"\"{n}\"\"") };
    for (lines, max_line, line_break, pieces) in
        [(101, 10_000, "\n", 1), (101, 10_000, "\r\n", 1), (450, 10_000, "\n", 5), (20, 100, "\n", 2)]
    {
        let record = format!("2,\"{}\"", (1..=lines).map(line).collect::<Vec<_>>().join(line_break));
        let text = ["a,b", "1,x", record.as_str(), "3,y", ""].join(line_break);
        let feed = Decoding::of(json!({ "csv": { "header": true, "max_line": max_line } }), &["/a"], text);
        assert_eq!(feed.rows(), ["1", "3"], "{lines} lines");
        let kept: Vec<&[u8]> = feed.batch.rejected.iter().map(|rejected| &*rejected.raw).collect();
        assert_eq!((kept.len(), kept.concat()), (pieces, record.into_bytes()), "{lines} lines");
    }
    let longest = Decoding::of(two_fields(), &["/a"], format!("1,\"{}end\"\r\n", "line\r\n".repeat(99)));
    assert_eq!(longest.rows(), ["1"]);
}

#[test]
fn no_part_of_an_oversized_multiline_csv_value_becomes_a_row() {
    let (codec, long) = (json!({ "csv": { "fields": ["a", "b"], "max_line": 20 } }), "x".repeat(30));
    for value in [format!("{long}\nmore\nend"), format!("start\n{long}\nend"), format!("start\n{long}")] {
        let feed = Decoding::of(codec.clone(), &["/a"], format!("1,\"{value}\"\n2,x\n"));
        assert_eq!(feed.rows(), ["2"], "{value}");
    }
}

#[test]
fn valid_csv_lines_after_an_unclosed_quote_still_become_rows() {
    let feed = Decoding::of(with_header(), &["/a"], "a,b\n1,\"open\ntext\n2,x\nsay \"hi\",y\n");
    assert_eq!(feed.rows(), ["2", "say \"hi\""]);
    feed.assert_rejected(&[(b"1,\"open", "not closed"), (b"text", "part of a quoted CSV value")]);

    let mut live = Decoding::new(tcp(), two_fields(), &["/a"]);
    live.send(format!("1,\"open\n{}{}", "text\n".repeat(99), "2,x\n".repeat(101)));
    assert_eq!((live.total.rows, live.total.rejected, live.decoder.splitter.unfinished()), (101, 1, 0));
}

#[test]
fn lines_after_an_unclosed_quote_are_rejected_when_the_connection_closes() {
    let mut feed = Decoding::new(tcp(), two_fields(), &["/a"]);
    feed.send("1,\"open\n2,x\n3");
    feed.total += feed.decoder.close(&mut feed.batch).unwrap();
    feed.assert_rejected(&[(b"1,\"open\n2,x\n3", "the connection ended")]);
}

#[test]
fn an_unexpected_header_or_delimiter_is_explained_in_the_error() {
    let titled = Decoding::of(with_header(), &["/id"], "Report\nid\n1\n");
    assert_eq!(titled.rows(), ["1"]);
    titled.assert_rejected(&[(b"Report", "expected a header row")]);
    Decoding::of(with_header(), &["/id"], "id;n\n1;2\n")
        .assert_rejected(&[(b"id;n", "`delimiter`"), (b"1;2", "`delimiter`")]);
    Decoding::of(two_fields(), &["/a"], "1;2\n").assert_rejected(&[(b"1;2", "separated by ';'")]);
    Decoding::of(with_header(), &["/id"], "id,id\n1,2\n").assert_rejected(&[(b"1,2", "several fields named")]);
    Decoding::of(with_header(), &[""], b"K\xf6ln\n1\n")
        .assert_rejected(&[(b"K\xf6ln", "`charset`"), (b"1", "header row")]);
    assert_eq!(Decoding::of(with_header(), &[""], "a,a,\n1,2,3\n").rows(), [r#"{"a":"1","a_2":"2","_3":"3"}"#]);
}

#[test]
fn csv_lines_with_extra_fields_or_the_wrong_delimiter_are_rejected() {
    Decoding::of(with_header(), &[""], "Daily report\na,b\n\"1\",2\n")
        .assert_rejected(&[(b"a,b", "a title"), (b"\"1\",2", "a title")]);
    let semicolons = Decoding::of(with_header(), &[""], "sep=;\na;b;c\n1;2;3\n");
    semicolons.assert_rejected(&[(b"1;2;3", "separated by ';'")]);
    assert_eq!(semicolons.total.filtered, 1);
    Decoding::of(two_fields(), &["/a"], "1;\"x\"\n\"a\";\"b\"\n\"c;d\"\n")
        .assert_rejected(&[(b"1;\"x\"", "separated by ';'"), (b"\"a\";\"b\"", "`delimiter`")]);
}

#[test]
fn a_repeated_csv_header_can_change_the_column_order() {
    let both = json!({ "csv": { "header": true, "fields": ["a", "b"] } });
    for codec in [with_header(), two_fields(), both] {
        let mut first = Decoding::new(tcp(), codec.clone(), &["/a", "/b"]);
        first.send("a,b\n1,x\nb,a\ny,2\n");
        assert_eq!(first.rows(), ["1|x", "2|y"], "{codec}");

        let mut second = Decoding::new(tcp(), codec.clone(), &["/a", "/b"]);
        second.decoder.frames.resume(&first.decoder.frames.context());
        assert_eq!(second.decoder.frames.context(), first.decoder.frames.context(), "{codec}");
        second.send("z,3\n");
        second.decoder.reconnect(None);
        second.send("a,b\n4,w\n");
        assert_eq!(second.rows(), ["3|z", "4|w"], "{codec}");
    }
}

#[test]
fn a_csv_row_that_contains_a_column_name_is_not_mistaken_for_a_header() {
    assert_eq!(Decoding::of(with_header(), &["/b"], "a,b\nb,1\n2,x\n").rows(), ["1", "x"]);
    let both = json!({ "csv": { "header": true, "fields": ["a", "b"] } });
    assert_eq!(Decoding::of(both, &["/a"], "b,a\n1,x\nb,a\n2,y\n").rows(), ["1", "2"]);
    let whole = Decoding::of(with_header(), &[""], "a,b\n1,x\nb,a\ny,2\n");
    assert_eq!(whole.rows(), [r#"{"a":"1","b":"x"}"#, r#"{"b":"y","a":"2"}"#]);
}

#[test]
fn a_skipped_csv_header_counts_as_a_filtered_record() {
    let feed = Decoding::of(json!({ "csv": { "header": true, "fields": ["a"] } }), &["/a"], "name\n");
    assert_eq!((feed.total.filtered, feed.total.records(), feed.decoder.frames.symptom()), (1, 1, None));
}

#[test]
fn a_title_or_footer_line_does_not_become_the_position() {
    for (session, lines, rows, last) in [
        (None, "Report\n008\n009\nTotal\n009\n010\nTotal\n", "Report 008 009 Total 010", "010"),
        (
            None,
            "2026-01-01T00:00:00Z\nTotal\n9\n2026-01-02T00:00:00Z\n",
            "2026-01-01T00:00:00Z Total 9 2026-01-02T00:00:00Z",
            "2026-01-02T00:00:00Z",
        ),
        (None, "0999\n099a\n0999\n", "0999 099a", "099a"),
        (Some("/b"), "1,7\nTotal,7\n2,7\n", "1 Total 2", r#"["7","2"]"#),
    ] {
        let mut position = json!({ "at": "/a", "order": "increasing" });
        if let Some(session) = session {
            position["session"] = json!(session);
        }
        let feed = Decoding::of(json!({ "csv": { "fields": ["a", "b"], "position": position } }), &["/a"], lines);
        assert_eq!((feed.rows().join(" ").as_str(), feed.position()), (rows, Some(last)));
    }
}

#[test]
fn lines_buffered_after_a_stray_quote_are_decoded_one_at_a_time() {
    let mut feed = Decoding::new(tcp(), two_fields(), &["/a"]);
    feed.send("1,\"open\n2,x\n3,y");
    assert!(feed.decoder.release_lines());
    let counts = std::iter::from_fn(|| feed.decoder.next(&mut &b""[..], &mut feed.batch)).map(|it| it.records());
    assert_eq!(counts.collect::<Vec<_>>(), [1, 1, 1]);
    assert!(!feed.decoder.release_lines());
}

#[test]
fn every_line_after_a_utf16_byte_order_mark_is_rejected() {
    for codec in [two_fields(), with_header(), json!({ "lines": {} })] {
        let mut feed = Decoding::of(codec, &[""], b"\xfe\xff\0a\0\n\0b\0\n");
        feed.assert_rejected(&[(b"\xfe\xff\0a\0", "UTF-16"), (b"\0b\0", "UTF-16")]);
        feed.decoder.reconnect(None);
        feed.send("x,y\n1,2\n");
        assert!(feed.total.rows > 0 && feed.total.rejected == 2);
    }
}

#[test]
fn each_connection_or_webhook_request_starts_with_its_own_csv_header() {
    let mut feed = Decoding::new(tcp(), with_header(), &["/a"]);
    feed.send("a,b\n1,x\n");
    feed.decoder.reconnect(None);
    feed.send("b,a\nx,2\n");
    assert_eq!(feed.rows(), ["1", "2"]);

    let ingest = json!({ "ingest": { "token": { "env": "TOKEN" } } });
    let mut feed = Decoding::new(ingest, json!({ "csv": { "header": true, "fields": ["a"] } }), &["/a"]);
    for body in ["name\n1", "name\n2\n"] {
        assert_eq!(feed.decoder.message(body.as_bytes(), &mut feed.batch), None);
        feed.send(body);
        feed.end();
    }
    assert_eq!(feed.rows(), ["1", "2"]);
}

#[test]
fn csv_positions_and_filter_conditions_are_compared_numerically() {
    let position = json!({ "at": "/seq", "order": "increasing" });
    let codec =
        json!({ "csv": { "fields": ["seq", "n"], "delimiter": ";", "position": position, "where": { "/n": 3 } } });
    let feed = Decoding::of(codec, &["/seq"], "9;3\n\"10\";3.0\n9;3\n11;4\n");
    assert_eq!((feed.rows(), feed.position()), (vec!["9".into(), "10".into()], Some("11")));
    assert_eq!((feed.total.repeated, feed.total.filtered), (1, 1));
}

#[test]
fn a_multi_byte_delimiter_splits_a_stream_into_records() {
    let codec = json!({ "lines": { "framing": { "delimiter": "aab" }, "max_line": 4 } });
    let feed = Decoding::of(codec.clone(), &[""], "x\nyaaabaab12345aab1234aablast");
    assert_eq!(feed.rows(), ["x\nya", "1234", "last"]);
    feed.assert_rejected(&[(b"12345", "exceeds max_line")]);

    let mut feed = Decoding::new(tcp(), codec, &[""]);
    (0..48).for_each(|_| feed.send([b'x'; 1 << 16]));
    feed.send("aabnextaab");
    let kept = &feed.batch.rejected[0];
    assert_eq!((kept.raw.len(), kept.length, feed.rows()), (MAX_REJECTED_BYTES, 3 << 20, vec!["next".into()]));
}

#[test]
fn length_prefixed_frames_are_decoded_in_either_byte_order() {
    for (bytes, order) in [1, 2, 4, 8].into_iter().flat_map(|bytes| [(bytes, "big"), (bytes, "little")]) {
        let frame = |text: &str| {
            let mut prefix = (text.len() as u64).to_le_bytes()[..bytes].to_vec();
            if order == "big" {
                prefix.reverse();
            }
            [prefix, text.into()].concat()
        };
        let mut stream = ["{\n\"a\":1}", "", "{\"a\":\"too long\"}", "{\"a\":2}", "{\"a\":3} "].map(frame).concat();
        stream.pop();
        let framing = json!({ "length_prefix": { "bytes": bytes, "order": order } });
        let feed = Decoding::of(json!({ "ndjson": { "framing": framing, "max_line": 10 } }), &["/a"], stream);
        assert_eq!(feed.rows(), ["1", "2"]);
        feed.assert_rejected(&[(b"{\"a\":\"too long\"}", "max_line"), (b"{\"a\":3}", "in the middle")]);
    }
}

#[test]
fn the_charset_setting_overrides_the_charset_that_the_upstream_declares() {
    let mut mixed = Decoding::new(tcp(), json!({ "lines": { "charset": "Latin1" } }), &[""]);
    mixed.decoder.reconnect(Some(encoding_rs::WINDOWS_1251));
    mixed.send(b"K\xf6ln\nK\xc3\xb6ln\n");
    assert_eq!(mixed.rows(), ["Köln", "Köln"]);
    // The first record is valid UTF-8 by accident.
    let chinese = Decoding::of(json!({ "csv": { "fields": ["a"], "charset": "gbk" } }), &["/a"], b"\xc5\xae\n\xff\n");
    assert_eq!(chinese.rows(), ["女"]);
    chinese.assert_rejected(&[(b"\xff", "charset GBK")]);
}

#[test]
fn the_parse_json_option_decodes_json_that_is_embedded_in_a_string() {
    let codec = json!({ "ndjson": { "parse_json": ["/p/q", "/p"], "position": "/p/id" } });
    let nested = json!({ "p": format!("\n{}", json!({ "id": 7, "q": "[1,\n2]" })) });
    let feed = Decoding::of(codec, &["/p", "/p/q/1"], format!("{nested}\n{{\"p\":\"12\"}}\n{{\"p\":\"[1\"}}\n"));
    assert_eq!(feed.rows(), [r#"{"id":7,"q":[1,2]}|2"#, "12|-", "[1|-"]);
    assert_eq!(feed.position(), Some("7"));

    let codec = json!({ "ndjson": { "parse_json": ["^/body", ""], "each": "/body" } });
    assert_eq!(
        Decoding::of(codec, &["/a"], json!({ "body": json!(["{\"a\":1}"]).to_string() }).to_string()).rows(),
        ["1"]
    );
}

#[test]
fn the_pagination_cursor_of_a_response_becomes_the_position() {
    let has_more = json!({ "at": "/more", "is": true });
    let http = json!({ "http": { "url": "http://h/?after={position}", "every": "1s", "has_more": has_more } });
    let mut feed = Decoding::new(http, json!({ "ndjson": { "each": "/items", "position": "^/next" } }), &["/a"]);
    for (page, rows, position, has_more) in [
        (r#"{"items":[{"a":1},{"a":2}],"next":"x","more":true}"#, 2, Some("x"), Some(true)),
        (r#"{"next":"y","items":[],"more":true}"#, 0, Some("y"), Some(true)),
        (r#"{"next":5}"#, 0, Some("5"), Some(false)),
        (r#"{"items":[{"a":3}],"next":null,"more":false}"#, 1, None, Some(false)),
        (r#"{"items":[{"a":3}],"next":""}"#, 1, None, Some(false)),
        (r#"{"items":[{"a":3}]}"#, 1, None, Some(false)),
        (r#"{"next":"z","more":true,"items":[{"a":"#, 0, None, None),
    ] {
        feed.batch = Batch::default();
        feed.decoder.reconnect(None);
        feed.send(format!("{page}\n"));
        assert_eq!(
            (feed.rows().len(), feed.position(), feed.decoder.frames.has_more()),
            (rows, position, has_more),
            "{page}"
        );
        assert_eq!(feed.decoder.frames.symptom(), None, "{page}");
    }
    feed.send("{\"error\":\"token_revoked\"}\n");
    assert!(
        feed.decoder.frames.has_more().is_none()
            && feed.decoder.frames.symptom().is_some()
            && !feed.total.lacks_position
    );
}

#[test]
fn validation_suggests_the_fix_for_an_invalid_codec_setting() {
    for (codec, pointer, expected) in [
        (json!({ "csv": {} }), "", "header: true"),
        (two_fields(), "/c", "no such field"),
        (with_header(), "/a/b", "not nested"),
        (json!({ "csv": { "fields": ["a"], "position": "/b" } }), "", "no such field"),
        (json!({ "csv": { "fields": ["a"], "where": { "": 1 } } }), "", "name a field"),
        (json!({ "csv": { "fields": ["a", "a"] } }), "", "repeated"),
        (json!({ "csv": { "header": true, "delimiter": "\\t" } }), "", "double quotes"),
        (json!({ "csv": { "header": true, "ignore": "" } }), "", "every line"),
        (json!({ "csv": { "header": true, "ignore": "(" } }), "", "not a valid regular expression"),
        (json!({ "lines": { "charset": "utf-16" } }), "", "iconv"),
        (json!({ "lines": { "charset": "klingon" } }), "", "not a known charset"),
        (json!({ "lines": { "framing": { "delimiter": "" } } }), "", "1 to 32 bytes"),
        (json!({ "lines": { "framing": { "delimiter": "\\r\\n" } } }), "", "double quotes"),
        (json!({ "lines": { "framing": { "delimiter": "|" }, "charset": "sjis" } }), "", "part of a character"),
        (json!({ "lines": { "framing": { "length_prefix": { "bytes": 3 } } } }), "", "1, 2, 4 or 8"),
        (json!({ "ndjson": { "position": "^/next" } }), "", "requires `each`"),
        (json!({ "ndjson": { "each": "", "position": { "at": "^/n", "order": "increasing" } } }), "", "remove `order`"),
    ] {
        let problems = check(tcp(), codec, &[pointer]).err().unwrap_or_default();
        assert!(problems.contains(expected), "{expected}: {problems}");
    }
}
