use serde_json::{Value, json};
use tenure_document::flow::Document;

use crate::{
    decoder::{
        Decoder,
        steps_tests::{decode, flow, rejected_by_table, replay, rows, stored, table},
    },
    record::Batch,
};

/// Returns the cell that `expr` computes from the JSON text `value`, or the error of the rejected record.
fn computed(expr: &str, value: &str) -> String {
    let (spec, mut batch) = (table(&json!({}), &json!({ "c": { "at": "/v", "expr": expr } })), Batch::default());
    Decoder::new(&spec, None).next(&mut format!("{{\"v\":{value}}}\n").as_bytes(), &mut batch);
    batch.rejected.first().map_or_else(|| format!("{:?}", batch.rows.row(0).cell(0)), |it| it.error.to_string())
}

fn problem(column: Value) -> String {
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "c": column } } });
    let flow = json!({ "id": "f", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": {} }, "sink": sink });
    match serde_json::from_value::<Document>(flow) {
        Ok(document) => document.check().err().into_iter().flatten().map(|it| it.to_string()).collect(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn an_expression_computes_the_value_of_its_column() {
    let unavailable = "value == 'unavailable' ? null : value";
    for (expr, value, expected) in [
        (unavailable, r#""unavailable""#, "Null"),
        (unavailable, r#""21.50""#, r#"Text("21.50")"#),
        (unavailable, "0.100000000000000000010", r#"Number("0.100000000000000000010")"#),
        (unavailable, "[1.10]", r#"Json("[1.10]")"#),
        ("value * 2", "21", r#"Number("42")"#),
        ("double(value) / 4.0", "1", r#"Number("0.25")"#),
        ("round(double(value) * 100.0)", r#""19.99""#, r#"Number("1999")"#),
        ("string(value)", "12345678901234567890123", r#"Text("12345678901234567890123")"#),
        ("value > 1.5", "2", "Bool(true)"),
        ("value in ['a', 'b']", r#""b""#, "Bool(true)"),
        ("has(value.a) ? value.a[1] : -1", r#"{"a":[1,2]}"#, r#"Number("2")"#),
        ("type(value) == string ? value.trim().upperAscii() : ''", r#"" a ""#, r#"Text("A")"#),
        ("value.replace(',', '').split(' ')", r#""1,0 2""#, r#"Json("[\"10\",\"2\"]")"#),
        ("{'b': value, 'a': null}", "1", r#"Json("{\"a\":null,\"b\":1}")"#),
        ("parseHex(value)", r#""0x1b4""#, r#"Number("436")"#),
        ("value.parseHex()", r#""00""#, r#"Number("0")"#),
        ("parseHex(value)", r#""0X10000000000000000""#, r#"Text("18446744073709551616")"#),
        ("parseHex(value)", "null", "Null"),
        (r"value.extract(r'\((\d+)')", r#""/Date(155+0000)/""#, r#"Text("155")"#),
        (r"extract(value, '\\w+')", r#""-Köln-""#, r#"Text("Köln")"#),
        ("value.extract('x')", r#""a""#, "Null"),
        ("value.matches('^a+$')", r#""aa""#, "Bool(true)"),
        // Test case 2 of RFC 4231.
        (
            "hmac(value, 'Jefe')",
            r#""what do ya want for nothing?""#,
            r#"Text("5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843")"#,
        ),
    ] {
        assert_eq!(computed(expr, value), expected, "{expr} of {value}");
    }
}

#[test]
fn a_failed_expression_names_its_column_and_the_cause() {
    let (half, large) = (json!("x".repeat(40_000)).to_string(), json!("x".repeat(70_000)).to_string());
    for (expr, value, expected) in [
        ("value * 2", "1.5", "convert values with double()"),
        ("1 / value", "0", "Division by zero"),
        ("value + 1", "9223372036854775807", "Overflow"),
        ("1.0 / value", "0.0", "its result is inf"),
        ("parseHex(value)", r#""0xg""#, r#""0xg" is not a hexadecimal number"#),
        ("value + value", &half, "its result has more than 65536 bytes"),
        ("size(value)", &large, "`value` has more than 65536 bytes"),
        ("b'a'", "1", "its result is not a string"),
    ] {
        let error = computed(expr, value);
        assert!(error.contains("the `expr` of column c has failed") && error.contains(expected), "{expr}: {error}");
    }
}

#[test]
fn an_expression_that_could_take_long_or_can_never_work_is_refused() {
    let long = format!("'{}'", "x".repeat(1024));
    for (expr, expected) in [
        ("value.map(x, x)", "has a loop"),
        ("[value.exists(x, x)]", "has a loop"),
        (&long, "is longer than 1024 bytes"),
        (&format!("[{}]", ["value"; 33].join(",")), "uses its values more than 32 times"),
        ("value ==", "is not a valid expression at line 1"),
        ("other", "uses the unknown name \"other\""),
        ("value.join(value)", "calls the unknown function \"join\""),
        ("value.replace('', value)", "`replace` needs two quoted texts"),
        ("value.matches(value)", "`matches` needs a quoted pattern"),
        ("value.extract('(')", "the pattern of `extract`"),
    ] {
        let found = problem(json!({ "at": "/v", "expr": expr }));
        assert!(found.contains(expected), "{expr}: {found}");
    }
    for (column, expected) in [
        (json!({ "at": "/v", "expr": "1", "with": { "in": "/a" } }), "cannot be the name of a value"),
        (json!({ "at": "/v", "expr": "a", "with": { "a": "a" } }), "is not a JSON pointer"),
        (json!({ "at": "/v", "with": { "a": "/a" } }), "`with` requires `expr`"),
        (json!({ "at": "/v", "expr": "1", "format": "%F" }), "give `expr` or `format`"),
        (json!({ "meta": "key", "at": "/v", "expr": "1" }), "`expr` requires `at`"),
    ] {
        assert!(problem(column.clone()).contains(expected), "{column}");
    }
}

#[test]
fn a_deep_expression_is_refused_within_the_stack_of_a_node() {
    let check = || {
        for expr in ["(".repeat(1000), "true ? 1 : ".repeat(90) + "1", "1+".repeat(500) + "1"] {
            let found = problem(json!({ "at": "/v", "expr": expr }));
            assert!(found.contains("has more than 16 levels"), "{found}");
        }
    };
    std::thread::Builder::new().stack_size(8 << 20).spawn(check).unwrap().join().unwrap();
}

#[test]
fn an_expression_sees_enclosing_values_and_its_result_can_be_a_time() {
    let at = json!({ "at": "{index}", "with": { "start": "^/start" }, "expr": "start + value * 900", "epoch": "s" });
    let message = json!({ "start": 3600, "prices": [1.5, 2] });
    let expected =
        json!([{ "at": "1970-01-01T01:00:00.000000Z", "p": 1.5 }, { "at": "1970-01-01T01:15:00.000000Z", "p": 2 }]);
    assert_eq!(stored(&json!({ "each": ["/prices"] }), &json!({ "at": at, "p": "" }), &message), expected);
}

#[test]
fn an_error_rejects_only_its_record_and_a_corrected_expression_replays_it() {
    let with = |expr| table(&json!({ "each": "" }), &json!({ "c": { "at": "/v", "expr": expr } }));
    let (wrong, right) = (with("6 / value"), with("value == 0 ? 0 : 6 / value"));
    let batch = decode(&wrong, &json!([{ "v": 2 }, { "v": 0 }, { "v": 3 }]));
    assert_eq!((rows(&wrong, &batch), batch.rejected.len()), (vec![json!({ "c": 3 }), json!({ "c": 2 })], 1));
    assert_eq!(rows(&right, &replay(&right, &batch.rejected[0])), [json!({ "c": 0 })]);
}

#[test]
fn a_replay_does_not_restore_a_value_that_a_new_expression_turns_into_null() {
    let plain = table(&json!({}), &json!({ "id": "/id", "c": "/v" }));
    let rejected = rejected_by_table(&plain, &decode(&plain, &json!({ "id": 1, "v": "n/a" })), 0);
    let fixed =
        table(&json!({}), &json!({ "id": "/id", "c": { "at": "/v", "expr": "value == 'n/a' ? null : value" } }));
    assert_eq!(rows(&fixed, &replay(&fixed, &rejected)), [json!({ "id": 1 })]);
}

#[test]
fn an_expression_can_read_a_line_of_text() {
    let mut document =
        json!(table(&json!({}), &json!({ "c": { "at": "", "expr": "value.extract('[0-9]+')" } })).document());
    document["codec"] = json!({ "lines": {} });
    let (spec, mut batch) = (serde_json::from_value::<Document>(document).unwrap().check().unwrap(), Batch::default());
    Decoder::new(&spec, None).next(&mut &b"temp 21\n"[..], &mut batch);
    assert_eq!(rows(&spec, &batch), [json!({ "c": "21" })]);
}

#[test]
fn the_time_of_a_record_is_read_from_a_computed_column_only_if_that_holds_a_time() {
    let columns = json!({
        "a": "/t", "b": { "at": "/t", "expr": "size(value)" }, "c": { "at": "/t", "expr": "value", "epoch": "s" },
    });
    assert_eq!(Vec::from_iter(table(&json!({}), &columns).sink.columns_with_time("/t").map(|it| it.0)), [0, 2]);
}

#[test]
fn a_missing_field_stays_absent_unless_the_expression_gives_it_a_value() {
    let column = |expr| json!({ "at": "/v", "expr": expr });
    let columns = json!({ "a": column("parseHex(value)"), "b": column("value == null ? 0 : value"), "id": "/id" });
    let batch = decode(&table(&json!({}), &columns), &json!({ "id": 1 }));
    assert_eq!([0, 1].map(|at| batch.rows.row(0).is_absent(at)), [true, false]);
}

#[test]
fn only_the_expressions_of_a_records_own_table_are_evaluated() {
    let doubled = json!({ "n": { "at": "/n", "with": { "by": "/by" }, "expr": "value * by" } });
    let tables = json!([
        { "table": "a", "where": { "/kind": "a" }, "columns": doubled },
        { "table": "b", "where": { "/kind": "b" }, "columns": { "kind": "/kind" } },
        { "table": "lines", "each": "/lines", "columns": doubled },
    ]);
    let spec = flow(&json!({}), json!({ "tables": tables }));
    let batch = decode(&spec, &json!({ "kind": "b", "lines": [{ "n": 2, "by": 4 }] }));
    assert_eq!(rows(&spec, &batch), [json!({ "kind": "b" }), json!({ "n": 8 })]);
}
