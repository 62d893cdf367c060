//! Property tests that compare the codec with simple reference implementations.

use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Map, Value};
use tenure_document::flow::Document;

use super::{
    ndjson::{SEPARATOR, tests::position},
    *,
};
use crate::record::{Cell, MAX_REJECTED_BYTES};

/// Generates member names from a small set, so that random pointers often match. The set includes names that a pointer
/// must escape.
fn a_name() -> impl Strategy<Value = String> {
    select(vec!["a", "b", "", "/", "~", "~1", "0", "ü", "\"", "a/b"]).prop_map(str::to_owned)
}

fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        (-1e300..1e300).prop_map(Value::from),
        "\\PC{0,8}".prop_map(Value::from),
        vec(any::<char>(), 0..4).prop_map(|text| text.into_iter().collect::<String>().into()),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            vec((a_name(), inner), 0..4).prop_map(|all| Value::from(all.into_iter().collect::<Map<_, _>>())),
        ]
    })
}

fn a_pointer() -> impl Strategy<Value = String> {
    let part = prop_oneof![
        4 => a_name().prop_map(|name| name.replace('~', "~0").replace('/', "~1")),
        1 => select(vec!["1", "2", "01", "+1", "-"]).prop_map(str::to_owned),
    ];
    vec(part, 0..4).prop_map(|parts| parts.iter().map(|part| format!("/{part}")).collect())
}

fn spec(columns: &str) -> Spec {
    with_lines_of(64, columns)
}

fn wide(columns: &str) -> Spec {
    with_lines_of(1_000_000, columns)
}

fn with_lines_of(max: u32, columns: &str) -> Spec {
    let json = format!(
        r#"{{"id": "a", "source": {{"tcp": {{"address": "x:1"}}}}, "codec": {{"ndjson": {{"max_line": {max}}}}},
             "sink": {{"sqlite": {{"path": "x", "table": "t", "columns": {columns}}}}}}}"#
    );
    serde_json::from_str::<Document>(&json).unwrap().check().unwrap()
}

/// Decodes one complete message.
fn decoded(decoder: &mut Decoder, mut bytes: &[u8]) -> (Vec<Decoded>, Batch) {
    let mut batch = Batch::default();
    let mut all: Vec<Decoded> = std::iter::from_fn(|| decoder.next(&mut bytes, &mut batch)).collect();
    all.extend(decoder.end_record(&mut batch));
    (all, batch)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_position_equals_the_value_that_serde_json_finds_at_the_pointer(value in any_json(), pointer in a_pointer(), pretty in any::<bool>()) {
        let text = if pretty { serde_json::to_string_pretty(&value) } else { serde_json::to_string(&value) }.unwrap();
        let found = position(&text, &pointer);
        match value.pointer(&pointer) {
            None | Some(Value::Null) => prop_assert_eq!(found, Ok(None)),
            Some(Value::String(text)) if text.contains('\0') => prop_assert!(found.is_err()),
            Some(Value::String(text)) => {
                prop_assert_eq!(found, Ok(Some(Mark { kind: PositionKind::Text, text: text.as_str().into() })));
            }
            Some(Value::Number(number)) => {
                prop_assert_eq!(found, Ok(Some(Mark { kind: PositionKind::Number, text: number.to_string().into() })));
            }
            Some(Value::Bool(_) | Value::Array(_) | Value::Object(_)) => prop_assert!(found.is_err()),
        }
    }

    #[test]
    fn a_cell_equals_the_value_that_serde_json_finds_at_the_pointer(value in any_json(), pointer in a_pointer()) {
        let columns = serde_json::json!({ "c": pointer }).to_string();
        let line = value.to_string();
        // Parse the line again, because a number may be formatted differently after a round trip.
        let value: Value = serde_json::from_str(&line).unwrap();
        let (_, batch) = decoded(&mut Decoder::new(&wide(&columns), None), line.as_bytes());
        let Some(found) = value.pointer(&pointer) else {
            prop_assert_eq!((batch.rows.len(), batch.rejected.len()), (0, 1), "a record without any column");
            return Ok(());
        };
        let text = found.as_str().map_or_else(|| found.to_string(), str::to_owned);
        let expected = match found {
            _ if pointer.is_empty() => Cell::Json(&line),
            Value::Null => Cell::Null,
            Value::Bool(b) => Cell::Bool(*b),
            Value::Number(_) => Cell::Number(&text),
            Value::String(_) => Cell::Text(&text),
            Value::Array(_) | Value::Object(_) => Cell::Json(&text),
        };
        prop_assert_eq!(batch.rows, [[expected]].into_iter().collect());
    }

    #[test]
    fn the_scanner_accepts_the_same_json_as_serde_json(value in any_json(), at in any::<prop::sample::Index>(), byte in select(b"{}[]\",:\\0-1.eEtu \n\x01x".to_vec())) {
        let mut text = value.to_string().into_bytes();
        let at = at.index(text.len());
        text[at] = byte;
        let Ok(text) = String::from_utf8(text) else { return Ok(()) };
        let ours = scan::Scan::new(&text);
        prop_assert_eq!(ours.parses_as_one_value(), serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok(), "{}", text);
    }

    #[test]
    fn decoding_a_message_does_not_depend_on_earlier_messages(messages in vec(vec(any::<u8>(), 0..100), 0..6)) {
        let spec = spec("{}");
        let mut decoder = Decoder::new(&spec, None);
        for message in &messages {
            let all = decoded(&mut decoder, message);
            let alone = decoded(&mut Decoder::new(&spec, None), message);
            prop_assert_eq!(all, alone);
            prop_assert_eq!(decoder.splitter.unfinished(), 0);
        }
    }

    #[test]
    fn keys_cached_from_earlier_records_do_not_change_how_a_record_is_decoded(
        records in vec((vec((a_name(), any_json()), 0..4), any::<bool>()), 1..6),
        pointers in vec(a_pointer(), 1..4),
    ) {
        let columns = pointers.into_iter().enumerate().map(|(n, pointer)| (format!("c{n}"), pointer.into()));
        let spec = wide(&Value::from(columns.collect::<Map<_, _>>()).to_string());
        let mut decoder = Decoder::new(&spec, None);
        for (members, spaced) in records {
            // Build the JSON by hand, because a feed may repeat a member name.
            let (comma, colon) = if spaced { (", ", " : ") } else { (",", ":") };
            let members = members.iter().map(|(name, value)| format!("{}{colon}{value}", Value::from(name.as_str())));
            let line = format!("{{{}}}", members.collect::<Vec<_>>().join(comma));
            // A new thread has an empty cache of keys.
            let decode = || decoded(&mut Decoder::new(&spec, None), line.as_bytes());
            let alone = std::thread::scope(|scope| scope.spawn(decode).join().unwrap());
            prop_assert_eq!(decoded(&mut decoder, line.as_bytes()), alone, "{}", line);
        }
    }

    #[test]
    fn every_non_blank_line_of_arbitrary_input_becomes_a_row_or_is_rejected(bytes in vec(any::<u8>(), 0..400)) {
        let (all, batch) = decoded(&mut Decoder::new(&spec("{}"), None), &bytes);
        let is_blank = |b: &u8| b.is_ascii_whitespace() || *b == SEPARATOR;
        let lines = bytes.split(|b| *b == b'\n').filter(|line| !line.iter().all(is_blank)).count();
        prop_assert_eq!((all.len(), batch.rows.len() + batch.rejected.len()), (lines, lines));
        for rejected in batch.rejected {
            prop_assert_eq!(rejected.raw.len() as u64, rejected.length.min(MAX_REJECTED_BYTES as u64));
        }
    }
}
