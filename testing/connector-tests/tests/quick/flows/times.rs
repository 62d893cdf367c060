//! Tests of how the decoder fills columns with an `epoch`, a `format`, the time of arrival or a header.

use hyper::{HeaderMap, header::HeaderValue};
use serde_json::{Value, json};
use tenure_codec::{
    decoder::{Arrival, Decoded, Decoder},
    record::{Batch, Cell},
};
use tenure_document::flow::Document;

const SBS_FORMAT: &str = "%Y/%m/%d %H:%M:%S%.f";

fn decoder(codec: Value, columns: Value, empty_as_null: bool) -> Decoder {
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": columns, "empty_as_null": empty_as_null } });
    let flow = json!({ "id": "f", "source": { "ingest": { "token": { "env": "T" } } }, "codec": codec, "sink": sink });
    Decoder::new(&serde_json::from_value::<Document>(flow).unwrap().check().unwrap(), None)
}

fn ndjson() -> Value {
    json!({ "ndjson": {} })
}

/// Decodes one line. Returns the counts, and then each row as its cells joined with `|`, followed by each error.
fn decode(decoder: &mut Decoder, line: &str) -> (Decoded, Vec<String>) {
    let mut batch = Batch::default();
    let decoded = decoder.next(&mut format!("{line}\n").as_bytes(), &mut batch).unwrap();
    let shown = |cell| match cell {
        Cell::Null => "NULL",
        Cell::Text(text) | Cell::Number(text) => text,
        other => panic!("unexpected {other:?}"),
    };
    let rows = batch.rows.iter().map(|row| row.iter().map(shown).collect::<Vec<_>>().join("|"));
    (decoded, rows.chain(batch.rejected.iter().map(|it| it.error.to_string())).collect())
}

/// Returns the row or the error for one record.
fn outcome(column: Value, empty_as_null: bool, record: &str) -> String {
    decode(&mut decoder(ndjson(), json!({ "seen": column }), empty_as_null), record).1.concat()
}

#[test]
fn epoch_numbers_and_formatted_strings_are_converted_to_times() {
    let (epoch, day) = (json!({ "at": "/t", "epoch": "ms" }), json!({ "at": "/t", "format": "%Y%m%d" }));
    let nanos = json!({ "at": "/t", "format": "%F %T%.f" });
    for (column, record, expected) in [
        (&epoch, r#"{"t": 1767625445123}"#, "2026-01-05T15:04:05.123000Z"),
        (&epoch, r#"{"t": " 1767625445123.5 "}"#, "2026-01-05T15:04:05.123500Z"),
        (&epoch, r#"{"t": null}"#, "NULL"),
        (&json!({ "at": "", "epoch": "s" }), "1767625445", "2026-01-05T15:04:05.000000Z"),
        (&day, r#"{"t": 20260105}"#, "2026-01-05"),
        (&nanos, r#"{"t": "2025-12-31 23:59:59.9999995"}"#, "2026-01-01T00:00:00.000000Z"),
    ] {
        assert_eq!(outcome(column.clone(), false, record), expected, "{record}");
    }
}

#[test]
fn a_time_zone_applies_to_iso_times_without_an_offset() {
    for (value, expected) in [
        ("2026-07-05 12:00:00.5", "2026-07-05T16:00:00.500000Z"),
        ("2026-01-05T12:00", "2026-01-05T17:00:00.000000Z"),
        ("2026-01-05T12:00:00+01:00", "2026-01-05T11:00:00.000000Z"),
        ("1/5/2026 12:00", "it is not in ISO 8601; set the column's `format`"),
    ] {
        let column = json!({ "at": "/t", "time_zone": "america/new_york" });
        let found = outcome(column, false, &json!({ "t": value }).to_string());
        assert!(found.ends_with(expected), "{found}");
    }
}

#[test]
fn a_syslog_time_gets_its_year_from_the_time_of_arrival() {
    let column = json!({ "at": "/t", "format": "%b %e %T", "time_zone": "Asia/Shanghai" });
    let mut decoder = decoder(ndjson(), json!({ "seen": column }), false);
    assert!(decoder.frames.wants_arrival());
    // 2025-12-31T17:00:00Z, when the next year has begun in Shanghai.
    decoder.frames.arrive(Arrival { unix_micros: 1_767_200_400_000_000, metadata: None });
    assert_eq!(decode(&mut decoder, r#"{"t": "Jan  1 01:00:00"}"#).1, ["2025-12-31T17:00:00.000000Z"]);
}

#[test]
fn a_time_conversion_error_names_the_column_the_value_and_the_cause() {
    let (epoch, day) = (json!({ "at": "/t", "epoch": "s" }), json!({ "at": "/t", "format": "%F" }));
    for (column, value, quoted, cause) in [
        (&epoch, "1767625445123", "1767625445123", "with `epoch: s` it is not in the years 1 to 9999; try `epoch: ms`"),
        (&epoch, "true", "true", "`epoch: s` requires a number"),
        (&epoch, "[1]", "[1]", "`epoch: s` requires a number"),
        (
            &day,
            r#""2026-01-05\u001b[2J""#,
            r"2026-01-05\u{1b}[2J",
            r#"it does not match the format "%F" at "\u{1b}[2J""#,
        ),
        (&day, r#""2026-01""#, "2026-01", r#"it is too short for the format "%F""#),
        (&day, r#""2026-02-30""#, "2026-02-30", r#"with the format "%F", it is a date that does not exist"#),
        (&day, r#""0000-01-01""#, "0000-01-01", "it is not in the years 1 to 9999"),
    ] {
        let error = outcome(column.clone(), false, &format!(r#"{{"t": {value}}}"#));
        assert_eq!(error, format!("column seen: \"{quoted}\" cannot be read as a time: {cause}"));
    }
}

#[test]
fn an_empty_time_field_is_rejected_unless_empty_as_null_is_set() {
    let joined = json!({ "at": "/t", "time_at": "/u", "format": SBS_FORMAT });
    for column in [json!({ "at": "/t", "epoch": "s" }), json!({ "at": "/t", "format": "%F" }), joined] {
        let record = r#"{"t": " ", "u": ""}"#;
        assert_eq!(outcome(column.clone(), true, record), "NULL");
        assert!(outcome(column, false, record).contains("set `empty_as_null: true`"));
    }
}

#[test]
fn separate_date_and_time_fields_are_combined_into_one_timestamp() {
    let columns = |date| json!({ "sent": { "at": date, "time_at": "/time", "format": SBS_FORMAT }, "seq": "/n" });
    let csv = &mut decoder(json!({ "csv": { "fields": ["n", "date", "time"] } }), columns("/date"), false);
    assert_eq!(decode(csv, "1,2008/11/28,23:48:18.611").1, ["2008-11-28T23:48:18.611000Z|1"]);
    assert_eq!(decode(csv, "2,,").1, ["NULL|2"]);
    assert!(decode(csv, "3,2008/11/28,").1[0].ends_with("the record has no time of day at `time_at`"));
    assert!(decode(csv, "4,,23:48:18").1[0].ends_with("the record has no date at `at`"));

    let each = &mut decoder(json!({ "ndjson": { "each": "/all" } }), columns("^/date"), false);
    let message =
        r#"{"all": [{"n": 1, "time": "1:02:03"}, {"n": 2}, {"n": 3, "time": "4:05:06"}], "date": "2008/11/28"}"#;
    let (decoded, all) = decode(each, message);
    assert_eq!(all[..2], ["2008-11-28T01:02:03.000000Z|1", "2008-11-28T04:05:06.000000Z|3"]);
    assert_eq!((decoded.rows, decoded.rejected), (2, 1));
}

fn arrival_columns() -> Value {
    json!({ "a": { "meta": "received_at" }, "b": { "header": "X-EVENT" }, "c": { "at": "/seq", "epoch": "s" } })
}

#[test]
fn metadata_columns_get_the_arrival_time_and_headers_of_each_message() {
    assert!(!decoder(ndjson(), json!({ "c": { "at": "/seq", "epoch": "s" } }), false).frames.wants_arrival());
    let decoder = &mut decoder(ndjson(), arrival_columns(), false);
    assert!(decoder.frames.wants_arrival());
    let mut headers = HeaderMap::new();
    headers.append("x-event", HeaderValue::from_static("a; b"));
    headers.append("x-event", HeaderValue::from_bytes(b"caf\xe9").unwrap());
    decoder.frames.arrive(Arrival { unix_micros: 1, metadata: Some(&headers) });
    assert_eq!(decode(decoder, r#"{"seq": null}"#).1, ["1970-01-01T00:00:00.000001Z|a; b, café|NULL"]);

    let note =
        r#"; arrived with {"header x-event":"a\u003b b, caf\u00e9","received_at":"1970-01-01T00:00:00.000001Z"}"#;
    for line in [r#"{"seq": "soon"}"#, "not JSON"] {
        let error = decode(decoder, line).1.concat();
        assert!(error.ends_with(note) && error.matches("arrived with").count() == 1, "{error}");
    }

    decoder.frames.arrive(Arrival { unix_micros: 2, metadata: Some(&HeaderMap::new()) });
    assert_eq!(decode(decoder, r#"{"seq": null}"#).1, ["1970-01-01T00:00:00.000002Z|NULL|NULL"]);

    headers.insert("x-event", HeaderValue::from_str(&"x".repeat(3_000)).unwrap());
    decoder.frames.arrive(Arrival { unix_micros: 3, metadata: Some(&headers) });
    assert!(decode(decoder, "not JSON").1[0].ends_with("headers that are too long to keep"));
}

#[test]
fn a_resent_record_is_a_duplicate_even_though_its_arrival_time_differs() {
    let codec = json!({ "ndjson": { "each": "/all", "position": { "at": "/seq", "order": "increasing" } } });
    let decoder = &mut decoder(codec, arrival_columns(), false);
    let counts = [1, 2].map(|unix_micros| {
        decoder.reconnect(None);
        decoder.frames.arrive(Arrival { unix_micros, metadata: None });
        let (decoded, _) = decode(decoder, r#"{"all": [{"seq": 1}, {"seq": 2}]}"#);
        (decoded.rows, decoded.repeated)
    });
    assert_eq!(counts, [(2, 0), (0, 2)]);
}
