//! Tests of decoding bytes into records.

use proptest::prelude::*;
use tenure_document::flow::Document;

use super::*;
use crate::record::{Cell, Rows};

const ROW: Decoded = Decoded { rows: 1, ..Decoded::NOTHING };
const MOVED: Decoded = Decoded { has_moved: true, ..Decoded::NOTHING };
const INCREASING: &str = r#"{"ndjson": {"position": {"at": "/seq", "order": "increasing"}}}"#;

fn spec(codec: &str) -> Spec {
    let pointer = if codec.contains("lines") { "" } else { "/seq" };
    let json = format!(
        r#"{{"id": "a", "source": {{"tcp": {{"address": "x:1"}}}}, "codec": {codec},
             "sink": {{"sqlite": {{"path": "x", "table": "t", "columns": {{"seq": "{pointer}"}}}}}}}}"#
    );
    serde_json::from_str::<Document>(&json).unwrap().check().unwrap()
}

fn decode(spec: &Spec, chunks: &[&[u8]]) -> (Vec<Decoded>, Batch) {
    let (mut decoder, mut batch, mut all) = (Decoder::new(spec, None), Batch::default(), Vec::new());
    for mut chunk in chunks.iter().copied() {
        all.extend(std::iter::from_fn(|| decoder.next(&mut chunk, &mut batch)));
    }
    (all, batch)
}

fn rows<'a, const N: usize>(cells: [Cell<'a>; N]) -> Rows {
    cells.into_iter().map(|cell| [cell]).collect()
}

#[test]
fn a_json_line_becomes_a_row_and_advances_the_position() {
    let spec = spec(r#"{"ndjson": {"position": "/seq"}}"#);
    let (decoded, batch) = decode(&spec, &[b"{\"seq\": 7}\r\n \n\n{\"seq\": null}\n"]);
    assert_eq!(decoded, [Decoded { rows: 1, ..MOVED }, Decoded { lacks_position: true, ..ROW }]);
    assert_eq!((batch.rows, batch.position), (rows([Cell::Number("7"), Cell::Null]), Some(Position("7".into()))));
}

#[test]
fn each_json_value_becomes_a_cell_of_the_matching_type() {
    let json = r#"{"id": "a", "source": {"tcp": {"address": "x:1"}}, "codec": {"ndjson": {}},
        "sink": {"sqlite": {"path": "x", "table": "t", "columns": {"i": "/i", "r": "/r", "b": "/b", "s": "/s~1",
            "n": "/n", "none": "/none", "o": "/o", "l": "/l", "l1": "/l/1", "l01": "/l/01", "a": "/o/a/~01", "all": ""}}}}"#;
    let spec = serde_json::from_str::<Document>(json).unwrap().check().unwrap();
    let raw =
        r#"{"i":-7,"r":1.50e3,"b":true,"s/":"\u00fc","n":null,"o":{"a": {"~1":12345678901234567890.10}},"l":[1,[]]}"#;
    let (_, batch) = decode(&spec, &[raw.as_bytes(), b"\n"]);
    let wanted = [
        Cell::Number("-7"),
        Cell::Number("1.50e3"),
        Cell::Bool(true),
        Cell::Text("ü"),
        Cell::Null,
        Cell::Null,
        Cell::Json(r#"{"a": {"~1":12345678901234567890.10}}"#),
        Cell::Json("[1,[]]"),
        Cell::Json("[]"),
        Cell::Null,
        Cell::Number("12345678901234567890.10"),
        Cell::Json(raw),
    ];
    assert_eq!(batch.rows, [wanted].into_iter().collect());
}

#[test]
fn a_missing_field_is_told_from_null_in_a_record_its_message_and_a_time() {
    let json = r#"{"id": "a", "source": {"tcp": {"address": "x:1"}}, "codec": {"ndjson": {"each": "/all"}},
        "sink": {"sqlite": {"path": "x", "table": "t",
            "columns": {"a": "/a", "outer": "^/outer", "time": {"at": "/time", "epoch": "s"}}}}}"#;
    let spec = serde_json::from_str::<Document>(json).unwrap().check().unwrap();
    let nulls = br#"{"outer": null, "all": [{"a": null, "time": null}]}"#;
    let (_, batch) = decode(&spec, &[nulls, b"\n", br#"{"all": [{"a": 1}, {"time": 1}]}"#, b"\n"]);
    let absent = Vec::from_iter(batch.rows.iter().map(|row| [0, 1, 2].map(|column| row.is_absent(column))));
    assert_eq!(absent, [[false, false, false], [false, true, true], [true, true, false]]);
}

#[test]
fn a_nested_field_is_null_only_if_it_or_its_parent_is_null() {
    let json = r#"{"id": "a", "source": {"tcp": {"address": "x:1"}}, "codec": {"ndjson": {}},
        "sink": {"sqlite": {"path": "x", "table": "t", "columns": {"ask": "/data/ask", "bid": "/data/bid", "id": "/id"}}}}"#;
    let spec = serde_json::from_str::<Document>(json).unwrap().check().unwrap();
    for (record, expected) in [
        (r#"{"data": {"bid": 9}}"#, [true, false]),
        (r#"{"data": {"ask": null}}"#, [false, true]),
        (r#"{"data": null}"#, [false, false]),
        (r#"{"data": {"ask": 1}, "data": {"bid": 9}}"#, [true, false]),
    ] {
        let (_, batch) = decode(&spec, &[br#"{"id": 1, "#, &record.as_bytes()[1..], b"\n"]);
        assert_eq!([0, 1].map(|column| batch.rows.row(0).is_absent(column)), expected, "{record}");
    }
}

#[test]
fn a_bad_record_is_rejected_and_decoding_continues() {
    let spec = spec(r#"{"ndjson": {"position": "/seq", "max_line": 20}}"#);
    let bytes = [&b"{\"seq\": \n"[..], b"{\"seq\":\"\xc3\"}\n", &[b'x'; 30], b"\n{\"seq\":[]}\n{\"seq\":1}\n"].concat();
    let (decoded, batch) = decode(&spec, &[&bytes]);
    assert_eq!((decoded[4], decoded.len(), batch.rows), (Decoded { rows: 1, ..MOVED }, 5, rows([Cell::Number("1")])));
    assert!(batch.rejected[0].error.starts_with("not JSON"));
    assert!(batch.rejected[1].error.starts_with("not UTF-8"));
    assert_eq!(batch.rejected[2].length, 30);
    assert!(batch.rejected[3].error.contains("neither a string nor a number"));
}

/// Decodes one message, as delivered by a WebSocket.
fn message(spec: &Spec, text: &str) -> (Decoded, Batch) {
    let mut batch = Batch::default();
    (decode_message(&mut Decoder::new(spec, None), text, &mut batch), batch)
}

fn decode_message(decoder: &mut Decoder, text: &str, batch: &mut Batch) -> Decoded {
    if let Some(decoded) = decoder.message(text.as_bytes(), batch) {
        return decoded;
    }
    let (mut rest, mut all) = (text.as_bytes(), Decoded::default());
    while let Some(decoded) = decoder.next(&mut rest, batch) {
        all += decoded;
    }
    all += decoder.end_record(batch).unwrap_or_default();
    all
}

#[test]
fn each_element_of_an_array_is_a_record() {
    let top = spec(r#"{"ndjson": {"each": "", "position": "/seq"}}"#);
    let (decoded, batch) = message(&top, r#"[{"seq": 1}, {"seq": {}}, {"seq":2}]"#);
    assert_eq!(decoded, Decoded { rows: 2, rejected: 1, ..MOVED });
    assert_eq!(
        (batch.rows, batch.position),
        (rows([Cell::Number("1"), Cell::Number("2")]), Some(Position("2".into())))
    );
    assert_eq!(&*batch.rejected[0].raw, br#"{"seq": {}}"#);
    assert_eq!(message(&top, r#"{"seq": 3}"#).1.rows, rows([Cell::Number("3")]), "alone, without its array");
    let inner = spec(r#"{"ndjson": {"each": "/data"}}"#);
    assert_eq!(message(&inner, r#"{"data": [{"seq": 4}], "seq": 0}"#).1.rows, rows([Cell::Number("4")]));
    for none in [r#"{"data": []}"#, r#"{"data": null}"#] {
        assert_eq!(message(&inner, none).1, Batch::default(), "{none}");
    }
    assert_eq!(message(&inner, r#"{"type": "heartbeat"}"#).0, Decoded { filtered: 1, ..Decoded::default() });
    assert_eq!(message(&inner, "{").0, Decoded::REJECTED);
}

#[test]
fn a_record_can_use_fields_of_its_enclosing_message() {
    let json = r#"{"id": "a", "source": {"tcp": {"address": "x:1"}},
        "codec": {"ndjson": {"each": "/data", "where": {"^/type": "update", "/px": [1, 2]}}},
        "sink": {"sqlite": {"path": "x", "table": "t", "columns": {"pair": "^/arg/id", "px": "/px", "all": "^"}}}}"#;
    let spec = serde_json::from_str::<Document>(json).unwrap().check().unwrap();
    let update = r#"{"arg": {"id": "BTC"}, "data": [{"px": 1, "arg": 5}, {"px": 9}, {"px": 2}], "type": "update"}"#;
    let row = |px| [Cell::Text("BTC"), Cell::Number(px), Cell::Json(update)];
    let (decoded, batch) = message(&spec, update);
    assert_eq!(decoded, Decoded { rows: 2, filtered: 1, ..Decoded::default() });
    assert_eq!(batch.rows, [row("1"), row("2")].into_iter().collect());
    let snapshot = r#"{"type": "snapshot", "arg": {"id": "ETH"}, "data": [{"px": 1}]}"#;
    assert_eq!(message(&spec, snapshot).0, Decoded { filtered: 1, ..Decoded::default() });
    // Values from one message must not leak into the next.
    let bare = r#"{"type": "update", "data": [{"px": 1}]}"#;
    let (_, batch) = message(&spec, &format!("{update}\n{bare}"));
    let last = [Cell::Null, Cell::Number("1"), Cell::Json(bare)];
    assert_eq!(batch.rows, [row("1"), row("2"), last].into_iter().collect());
}

#[test]
fn filtered_records_produce_no_rows_but_advance_the_position() {
    let spec = spec(r#"{"ndjson": {"position": "/seq", "where": {"/type": ["trade", 7], "/error": null}}}"#);
    let lines = [
        r#"{"type": "trade", "seq": 1}"#,
        r#"{"type": "heartbeat", "seq": 99}"#,
        r#"{"seq": 98}"#,
        r#"{"type": "trade", "error": {}, "seq": 97}"#,
        r#"{"type": "7", "error": null, "seq": 2}"#,
        r#"{"type": "heartbeat", "seq": 3}"#,
        r#"{"type": "x", "seq": true}"#,
    ];
    let (decoded, batch) = message(&spec, &lines.join("\n"));
    assert_eq!(decoded, Decoded { rows: 2, filtered: 5, ..MOVED });
    assert_eq!(
        (batch.rows, batch.position),
        (rows([Cell::Number("1"), Cell::Number("2")]), Some(Position("3".into())))
    );
}

#[test]
fn a_filtered_record_does_not_change_the_position_if_its_number_is_out_of_sequence() {
    // In the test cases, a leading `-` marks a record that the codec filters out.
    let position_after = |order: &str, records: &str| {
        let codec = format!(
            r#"{{"ndjson": {{"position": {{"at": "/seq", "order": "{order}"}}, "where": {{"/skip": false}}}}}}"#
        );
        let line = |it: &str| format!("{{\"seq\":{},\"skip\":{}}}\n", it.trim_start_matches('-'), it.starts_with('-'));
        let (_, batch) = decode(&spec(&codec), &[records.split(' ').map(line).collect::<String>().as_bytes()]);
        batch.position.unwrap().0
    };
    for (order, records, position) in [
        ("opaque", "9 10 -1 -\"ping\"", "10"),
        ("opaque", "9 -10 -11", "11"),
        ("increasing", "9 10 -1", "10"),
        ("increasing", "1 -9000 2 -9001 -9002", "2"),
        ("increasing", "4 -6 5 7 -8", "8"),
    ] {
        assert_eq!(&*position_after(order, records), position, "{order}: {records}");
    }
}

#[test]
fn a_message_is_split_into_lines_unless_it_is_a_single_json_value() {
    let spec = spec(r#"{"ndjson": {}}"#);
    assert_eq!(message(&spec, "{\n  \"seq\": 1\n}\n").1.rows, rows([Cell::Number("1")]));
    assert_eq!(message(&spec, "{\"seq\": 1}\n{\"seq\": 2}").1.rows, rows([Cell::Number("1"), Cell::Number("2")]));
    assert_eq!(message(&spec, "{\"seq\": 1}\n{\"seq\": ").0, Decoded { rows: 1, rejected: 1, ..Decoded::default() });
}

#[test]
fn a_byte_order_mark_is_stripped() {
    let json = spec(r#"{"ndjson": {}}"#);
    assert_eq!(decode(&json, &["\u{feff}{\"seq\": 1}\n".as_bytes()]).1.rows, rows([Cell::Number("1")]));
    assert_eq!(decode(&json, &[b"\xef", b"\xbb\xbf{\"seq\"", b": 1}\n"]).1.rows, rows([Cell::Number("1")]));
    let (mut decoder, mut batch) = (Decoder::new(&json, None), Batch::default());
    for _ in 0..2 {
        decoder.message("\u{feff}{\n\"seq\": 1}".as_bytes(), &mut batch).unwrap();
    }
    let mut last = Decoder::new(&json, None);
    assert_eq!(last.next(&mut "\u{feff}{\"seq\": 2}".as_bytes(), &mut batch), None);
    last.close(&mut batch).unwrap();
    assert_eq!(batch.rows, rows(["1", "1", "2"].map(Cell::Number)));
}

#[test]
fn an_unterminated_last_record_is_kept_only_if_it_is_known_to_be_complete() {
    let last = |codec, text: &[u8]| {
        let (mut decoder, mut batch) = (Decoder::new(&spec(codec), None), Batch::default());
        assert_eq!(decoder.next(&mut &*text, &mut batch), None);
        decoder.close(&mut batch)
    };
    assert_eq!(last(r#"{"ndjson": {}}"#, b"{\"seq\": 1} "), Some(ROW));
    for unsure in [&b"{\"seq\": 1"[..], b"12", b"\"a\"", b""] {
        assert_eq!(last(r#"{"ndjson": {}}"#, unsure), None);
    }
    assert_eq!(last(r#"{"lines": {}}"#, b"[]"), None);
}

#[test]
fn records_may_end_with_a_carriage_return_or_a_nul() {
    let spec = spec(r#"{"ndjson": {"max_line": 20}}"#);
    let two = || rows([Cell::Number("1"), Cell::Number("2")]);
    for end in ["\r", "\0", "\x1e", "\r\n", "\n", "\n\x1e"] {
        let text = format!("{{\"seq\": 1}}{end}{{\"seq\": 2}}{end}{{\"");
        assert_eq!(decode(&spec, &[text.as_bytes()]).1.rows, two(), "{end:?}");
        let bytes: Vec<&[u8]> = text.as_bytes().chunks(1).collect();
        assert_eq!(decode(&spec, &bytes).1.rows, two(), "{end:?}, byte by byte");
    }
    for begun in [&b"WELCOME\0{\"seq\":1}\0{\"seq\":2}\0"[..], b"\"seq\":0}\r{\"seq\":1}\r{\"seq\":2}\r{"] {
        assert_eq!(decode(&spec, &[begun]).1.rows, two(), "after other data");
        let bytes: Vec<&[u8]> = begun.chunks(1).collect();
        assert_eq!(decode(&spec, &bytes).1.rows, two(), "after other data, byte by byte");
    }
    let within = b"{\"seq\":\r1}\n{\"seq\":2\r}\n";
    assert_eq!(decode(&spec, &[within]).1.rows, two(), "a space within a record");
}

#[test]
fn line_endings_are_detected_separately_for_each_message() {
    let (mut decoder, mut batch) = (Decoder::new(&spec(r#"{"ndjson": {}}"#), None), Batch::default());
    for end in ["\r", "\n", "\0", "\r\n", "\x1e", "\n"] {
        let body = format!("{{\"seq\":1}}{end}{{\"seq\":2}}{end}");
        assert_eq!(
            decode_message(&mut decoder, &body, &mut batch),
            Decoded { rows: 2, ..Decoded::default() },
            "{end:?}"
        );
    }
}

#[test]
fn the_lines_codec_turns_each_non_empty_line_into_a_record() {
    let json = r#"{"id": "a", "source": {"tcp": {"address": "x:1"}}, "codec": {"lines": {}}, "sink": {"stdout": {}}}"#;
    let spec = serde_json::from_str::<Document>(json).unwrap().check().unwrap();
    let (_, batch) = decode(&spec, &["grüß dich\r\n\r\nhalf \n".as_bytes()]);
    assert_eq!(batch.rows, rows([Cell::Text("grüß dich"), Cell::Text("half ")]));
}

/// Decodes `records` and returns one letter per record: `n` for a new row, `l` for a late row, `r` for a duplicate and
/// `x` for a rejected record.
///
/// `records` is a space-separated list of positions. A letter after a position distinguishes records with the same
/// position, and `|` stands for a reconnect.
fn outcomes(stored: Option<&str>, records: &str) -> String {
    let mut decoder = Decoder::new(&spec(INCREASING), stored.map(|text| Position(text.into())));
    let outcome = |record: &str| {
        if record == "|" {
            decoder.reconnect(None);
            return '|';
        }
        let line = format!("{{\"seq\":{},\"name\":\"{record}\"}}\n", record.trim_end_matches(char::is_alphabetic));
        match decoder.next(&mut line.as_bytes(), &mut Batch::default()).unwrap() {
            Decoded { late: 1, .. } => 'l',
            Decoded { rows: 1, .. } => 'n',
            Decoded { repeated: 1, .. } => 'r',
            _ => 'x',
        }
    };
    records.split(' ').map(outcome).collect()
}

#[test]
fn a_resent_record_that_is_already_stored_is_dropped() {
    assert_eq!(outcomes(Some("9"), "8 9 10 10 11"), "rrnrn");
    assert_eq!(outcomes(None, "1 2 | 1 2 3"), "nn|rrn");
}

#[test]
fn a_record_that_arrives_out_of_order_is_stored_exactly_once() {
    assert_eq!(outcomes(None, "1 3 2 2 4"), "nnlrn");
    assert_eq!(outcomes(None, "1a 1b 2a 2b 2b"), "nlnlr");
    assert_eq!(outcomes(None, "1a | 1a 1b 2a"), "n|rln");
    assert_eq!(outcomes(None, "1 3 | 2 3 4"), "nn|lrn");
}

#[test]
fn a_late_record_is_rejected_if_a_previous_holder_may_have_stored_it() {
    assert_eq!(outcomes(Some("5"), "6 4"), "nx");
    assert_eq!(outcomes(Some("5"), "5 4"), "rx");
    assert_eq!(outcomes(Some("5"), "5a 5b 6"), "rxn");
}

#[test]
fn a_feed_that_has_fallen_below_an_outlier_is_not_taken_for_a_replay_when_it_continues() {
    let records = Vec::from_iter([1, 9999].into_iter().chain(2..=300).map(|seq: u64| seq.to_string())).join(" ");
    assert!(outcomes(None, &format!("{records} | 5 301 302")).ends_with("x|rxx"));
}

#[test]
fn two_resent_records_with_one_position_do_not_make_the_rest_of_the_replay_doubtful() {
    let mut document = spec(INCREASING).into_document();
    document.source = serde_json::from_str(r#"{"tcp": {"address": "x:1", "hello": "FROM {position}"}}"#).unwrap();
    let mut decoder = Decoder::new(&document.check().unwrap(), None);
    let mut read = |positions: std::ops::RangeInclusive<u64>| {
        let text = String::from_iter(positions.map(|seq| format!("{{\"seq\":{seq}}}\n")));
        let text = text.replace("600}\n", "600}\n{\"seq\":600,\"other\":1}\n");
        let (mut input, mut batch, mut total) = (text.as_bytes(), Batch::default(), Decoded::default());
        decoder.reconnect(None);
        std::iter::from_fn(|| decoder.next(&mut input, &mut batch)).for_each(|decoded| total += decoded);
        (total.rows, total.repeated, total.rejected)
    };
    assert_eq!([read(1..=1000), read(501..=1100)], [(1001, 0, 0), (100, 500, 1)]);
}

#[test]
fn thousands_of_records_with_one_position_are_stored_once_each() {
    let records = |seq: u64, ids: std::ops::Range<usize>| {
        let name = |id: usize| String::from_iter(id.to_string().bytes().map(|digit| char::from(digit - b'0' + b'a')));
        Vec::from_iter(ids.map(|id| format!("{seq}{}", name(id)))).join(" ")
    };
    let feed = [records(1, 0..2000), records(2, 0..1000), "|".to_owned(), records(2, 0..2000), records(3, 0..2000)];
    let (rising, resent) = (|count: usize| format!("n{}", "l".repeat(count - 1)), "r".repeat(1000));
    let expected = [rising(2000), rising(1000), "|".to_owned(), resent, "l".repeat(1000), rising(2000)];
    assert_eq!(outcomes(None, &feed.join(" ")), expected.concat());
}

#[test]
fn the_error_of_a_doubtful_record_names_the_position_that_it_is_below() {
    let (_, batch) = decode(&spec(INCREASING), &[b"{\"seq\":1}\n{\"seq\":9999}\n{\"seq\":1,\"other\":true}\n"]);
    assert!(batch.rejected[0].error.starts_with("position 1 is not higher than the earlier position 9999,"));
}

/// Decodes responses or request bodies with a codec that sets `each`. Returns the stored records and the number of
/// rejected records. `messages` uses the same notation for records as [`outcomes`].
fn kept_of(source: &str, stored: Option<&str>, messages: &[&str]) -> (String, usize) {
    let json = format!(
        r#"{{"id": "a", "source": {source},
            "codec": {{"ndjson": {{"each": "", "position": {{"at": "/seq", "order": "increasing"}}}}}},
            "sink": {{"sqlite": {{"path": "x", "table": "t", "columns": {{"name": "/name"}}}}}}}}"#
    );
    let spec = serde_json::from_str::<Document>(&json).unwrap().check().unwrap();
    let (mut decoder, mut batch) = (Decoder::new(&spec, stored.map(|text| Position(text.into()))), Batch::default());
    for message in messages {
        let record =
            |name: &str| format!(r#"{{"seq":{},"name":"{name}"}}"#, name.trim_end_matches(char::is_alphabetic));
        if spec.source.capabilities().repeats_requests {
            decoder.reconnect(None);
        }
        let array = format!("[{}]", message.split(' ').map(record).collect::<Vec<_>>().join(","));
        decode_message(&mut decoder, &array, &mut batch);
    }
    let names = batch.rows.iter().map(|row| if let Cell::Text(name) = row.cell(0) { name } else { "" });
    (names.collect::<Vec<_>>().join(" "), batch.rejected.len())
}

const POLLED: &str = r#"{"http": {"url": "http://h/?since={position|0}", "every": "1s"}}"#;

#[test]
fn an_item_that_appears_late_in_a_polled_list_is_still_stored() {
    let list = |without: u64| (1..=100).filter(|n| *n != without).map(|n| n.to_string()).collect::<Vec<_>>().join(" ");
    let (before, after) = (list(98), list(0));
    let polls = [&*before, &before, &before, &before, &after, &after];
    assert_eq!(kept_of(POLLED, None, &polls), (before.clone() + " 98", 0));
    assert_eq!(kept_of(POLLED, Some("100"), &polls), (String::new(), 1), "an earlier holder may have stored it");
    assert_eq!(kept_of(POLLED, None, &["1a 2b", "1a 1c 2b", "1a 1c 2b"]), ("1a 2b 1c".into(), 0));
    assert_eq!(kept_of(POLLED, None, &["2b 1a", "2c 2b 1a", "2c 2b 1a"]), ("2b 1a".into(), 1), "newest first");
}

#[test]
fn an_item_in_a_polled_list_is_stored_only_once_even_if_its_content_changes() {
    assert_eq!(kept_of(POLLED, None, &["1a 2a", "1b 2b", "1c 2b 3a"]), ("1a 2a 3a".into(), 0));
}

#[test]
fn a_retried_webhook_is_not_stored_twice_even_if_its_body_has_changed() {
    let ingest = r#"{"ingest": {"token": {"env": "T"}}}"#;
    assert_eq!(kept_of(ingest, None, &["1a", "1b"]), ("1a".into(), 1));
    assert_eq!(kept_of(ingest, None, &["1a 1b", "1c"]), ("1a 1b 1c".into(), 0), "this sender shares positions");
}

#[test]
fn identical_array_elements_are_not_duplicates_if_their_parent_messages_differ() {
    let json = r#"{"id": "a", "source": {"tcp": {"address": "x:1"}},
        "codec": {"ndjson": {"each": "/d", "position": {"at": "/seq", "order": "increasing"}}},
        "sink": {"sqlite": {"path": "x", "table": "t", "columns": {"symbol": "^/s"}}}}"#;
    let spec = serde_json::from_str::<Document>(json).unwrap().check().unwrap();
    let feed = ["A", "B", "B"].map(|symbol| format!("{{\"s\":\"{symbol}\",\"d\":[{{\"seq\":1}}]}}\n")).concat();
    assert_eq!(decode(&spec, &[feed.as_bytes()]).1.rows, rows([Cell::Text("A"), Cell::Text("B")]));
}

#[test]
fn a_record_that_is_too_old_to_check_for_duplicates_is_rejected() {
    let records: Vec<String> = (2..300).chain([1, 2]).map(|seq| seq.to_string()).collect();
    assert!(outcomes(None, &records.join(" ")).ends_with("nxx"));
}

#[test]
fn records_within_one_message_may_be_unordered_and_share_a_position() {
    let spec = spec(r#"{"ndjson": {"each": "", "position": {"at": "/seq", "order": "increasing"}}}"#);
    let (mut decoder, mut batch) = (Decoder::new(&spec, Some(Position("1".into()))), Batch::default());
    let mut read = |text: &str| decoder.next(&mut text.as_bytes(), &mut batch).unwrap();
    assert_eq!(read("[{\"seq\":3},{\"seq\":2},{\"seq\":2},{\"seq\":1}]\n").rows, 3);
    assert_eq!(read("[{\"seq\":5},{\"seq\":4},{\"seq\":3}]\n"), Decoded { rows: 2, repeated: 1, ..MOVED });
    assert_eq!(batch.position, Some(Position("5".into())));
}

#[test]
fn numeric_strings_are_compared_as_numbers() {
    let spec = spec(INCREASING);
    let (decoded, batch) = decode(&spec, &[b"{\"seq\":\"99\"}\n{\"seq\":\"100\"}\n{\"seq\":\"99\"}\n"]);
    assert_eq!(decoded.last().unwrap().repeated, 1);
    assert_eq!(batch.position, Some(Position("100".into())));
}

#[test]
fn old_records_at_the_start_of_a_resumed_feed_are_not_reported_as_out_of_order() {
    let spec = spec(INCREASING);
    let mut decoder = Decoder::new(&spec, Some(Position("9".into())));
    let mut went_back = |seq: u64| {
        decoder.next(&mut format!("{{\"seq\":{seq}}}\n").as_bytes(), &mut Batch::default()).unwrap().behind > 0
    };
    assert!(!went_back(8) && !went_back(9));
    went_back(10);
    assert!(went_back(1));
}

#[test]
fn a_feed_that_restarts_its_numbering_each_day_loses_no_records() {
    let spec = spec(r#"{"ndjson": {"position": {"at": "/seq", "session": "/day", "order": "increasing"}}}"#);
    let (_, batch) = decode(
        &spec,
        &[b"{\"seq\":8,\"day\":\"a\"}\n{\"day\":\"a\",\"seq\":9}\n{\"day\":\"a\",\"seq\":9}\n{\"seq\":1,\"day\":\"b\"}\n"],
    );
    assert_eq!(batch.rows, rows([Cell::Number("8"), Cell::Number("9"), Cell::Number("1")]));
    assert_eq!(batch.position, Some(Position(r#"["b",1]"#.into())));
    assert_eq!(split_session_position(r#"["b",1]"#), Some(["b".to_owned(), "1".to_owned()]));
}

#[test]
fn a_record_with_a_repeated_position_is_kept_if_the_feed_is_not_declared_ordered() {
    let spec = spec(r#"{"ndjson": {"position": "/seq"}}"#);
    let mut decoder = Decoder::new(&spec, Some(Position("9".into())));
    assert_eq!(decoder.next(&mut &b"{\"seq\":9}\n"[..], &mut Batch::default()), Some(Decoded { rows: 1, ..MOVED }));
}

proptest! {
    #[test]
    fn chunk_boundaries_do_not_change_the_decoded_records(
        pieces in proptest::collection::vec(prop_oneof![
            Just(&b"{\"seq\":1}\n"[..]), Just(&b"{\"seq\":\"\xc3\xbc\"}\r\n"[..]), Just(&b"{\"seq\":\"\xc3\"}\n"[..]),
            Just(&b"\n"[..]), Just(&b"{\"seq\":2}\r"[..]), Just(&b"{\"seq\":3}\0"[..]), Just(&b"{\"seq\": nothing that could be read as JSON}\n"[..]), Just(&b"[1"[..]),
        ], 0..20),
        cuts in proptest::collection::vec(1usize..9, 1..40),
    ) {
        let spec = spec(r#"{"ndjson": {"position": "/seq", "max_line": 24}}"#);
        let bytes = pieces.concat();
        let whole = decode(&spec, &[&bytes]);
        let (mut chunks, mut rest, mut sizes) = (Vec::new(), &bytes[..], cuts.iter().cycle());
        while !rest.is_empty() {
            let (chunk, behind) = rest.split_at(rest.len().min(*sizes.next().unwrap()));
            chunks.push(chunk);
            rest = behind;
        }
        let chunked = decode(&spec, &chunks);
        prop_assert_eq!(whole, chunked);
    }
}

#[test]
fn old_records_are_evidence_of_a_replay_only_if_the_last_stored_record_is_recognised() {
    let spec = spec(r#"{"ndjson": {"position": {"at": "/seq", "order": "increasing"}}}"#);
    let record = |seq: u64| format!(r#"{{"seq":{seq}}}"#);
    for (hash, may_have_restarted) in [(None, true), (Some(crate::record::RecordHash::of(&record(3))), false)] {
        let mut decoder = super::FrameDecoder::new(&spec, Some(Position("3".into())));
        decoder.set_last_record(hash);
        let resumed_from = Some("3".to_owned());
        decoder.collect_evidence(Some(tenure_flow_rules::gap::ResumeEvidence { resumed_from, ..Default::default() }));
        for seq in 1..=6 {
            decoder
                .decode(&super::Frame { bytes: record(seq).into_bytes().into(), defect: None }, &mut Batch::default());
        }
        assert_eq!(decoder.evidence().unwrap().has_fallen_back, may_have_restarted);
    }
}

#[test]
fn a_feed_that_resumes_is_in_doubt_until_it_repeats_a_known_record_after_old_ones() {
    let mut document = Document::clone(&spec(r#"{"ndjson": {"position": {"at": "/seq", "order": "increasing"}}}"#));
    document.source = serde_json::from_str(r#"{"tcp": {"address": "up:1", "hello": "FROM {position}"}}"#).unwrap();
    let document = document.check().unwrap();
    let record = |seq: u64| format!(r#"{{"seq":{seq}}}"#);
    for (first_connection, may_have_restarted) in [(1..=5, true), (1..=9, false)] {
        let mut decoder = super::FrameDecoder::new(&document, Some(Position("9".into())));
        decoder.set_last_record(Some(crate::record::RecordHash::of(&record(9))));
        for numbers in [first_connection, 10..=12] {
            decoder.reconnect(None);
            let resumed_from = Some("9".to_owned());
            decoder
                .collect_evidence(Some(tenure_flow_rules::gap::ResumeEvidence { resumed_from, ..Default::default() }));
            for frame in numbers.map(|seq| super::Frame { bytes: record(seq).into_bytes().into(), defect: None }) {
                decoder.decode(&frame, &mut Batch::default());
            }
        }
        assert_eq!(decoder.evidence().unwrap().has_fallen_back, may_have_restarted);
    }
}
