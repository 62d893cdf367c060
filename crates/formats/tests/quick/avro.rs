use serde_json::{Value, json};
use tenure_codec::conversion::{Converter, SchemaFormat};

/// Converts `data` with the last of `schemas`, which refers to the others.
fn convert(schemas: &[Value], data: &[u8]) -> Result<String, String> {
    let converter = crate::converter(json!("avro"), json!({ "registry": { "url": "http://h" } }));
    let mut references = Vec::from_iter(schemas.iter().map(Value::to_string));
    let schema = references.pop().unwrap();
    converter.add_schema(1, SchemaFormat::Avro, &schema, &references);
    converter.convert(&[b"\0\0\0\0\x01", data].concat(), None).map_err(|error| error.0)
}

fn record(name: &str, fields: &Value) -> Value {
    json!({ "type": "record", "name": name, "fields": fields })
}

#[test]
fn a_schema_that_breaks_the_rules_for_names_and_defaults_is_used() {
    let side =
        json!({ "type": "enum", "name": "1 side", "symbols": ["buy-now", "ä"], "default": "none", "aliases": 7 });
    let schema = json!({
        "type": "error", "name": "Value$", "namespace": "shop-db.public.orders", "doc": null, "aliases": ["a b"],
        "fields": [
            { "name": "order-id", "type": "string", "default": null, "doc": 1 },
            { "name": "default", "type": ["null", side], "default": 5 },
            { "name": "2nd", "type": "shop-db.public.orders.1 side" },
            { "name": "n", "type": { "type": "int", "logicalType": null }, "default": "" },
        ],
    });
    let expected = r#"{"order-id":"x","default":"ä","2nd":"buy-now","n":-1}"#;
    assert_eq!(convert(&[schema], b"\x02x\x02\x02\x00\x01").as_deref(), Ok(expected));
}

#[test]
fn a_name_is_resolved_in_its_namespace_and_across_references() {
    let id = |name: &str, size: u8| json!({ "type": "fixed", "name": name, "size": size });
    let with_money = |name: &str| {
        let money = json!({ "type": "fixed", "name": "m.Money", "size": 1, "logicalType": "decimal", "precision": 2 });
        record(name, &json!([{ "name": "money", "type": money }]))
    };
    let types = ["Id", "b.Id", "Plain", "Paid", "Refund", "m.Money"];
    let root = record("a.Root", &types.iter().map(|it| json!({ "name": it, "type": it })).collect());
    let union = json!([id("Id", 3), id("a.Id", 1), id("b.Id", 2), id("Plain", 0)]);
    let converted = convert(&[union, with_money("a.Paid"), with_money("a.Refund"), root], b"abc\x01\x02\x03");
    let expected = r#"{"Id":"YQ==","b.Id":"YmM=","Plain":"","Paid":{"money":1},"Refund":{"money":2},"m.Money":3}"#;
    assert_eq!(converted.as_deref(), Ok(expected));
}

#[test]
fn a_type_is_found_by_its_alias_unless_another_type_has_that_name() {
    let long = json!({ "type": "fixed", "name": "a.Long", "size": 2 });
    let short = json!({ "type": "fixed", "name": "a.Short", "size": 1, "aliases": ["Old", "b.Older", "Long"] });
    let types = ["Old", "b.Older", "Long"];
    let root = record("a.Root", &types.iter().map(|it| json!({ "name": it, "type": it })).collect());
    let expected = r#"{"Old":"YQ==","b.Older":"YQ==","Long":"YmM="}"#;
    assert_eq!(convert(&[long, short, root], b"aabc").as_deref(), Ok(expected));
}

#[test]
fn an_error_names_its_cause_and_no_function_of_the_library() {
    let list = record("List", &json!([{ "name": "next", "type": ["null", "List"] }]));
    for (schema, data, cause) in [
        (json!("a.Missing"), &[][..], "schema 1 is not a valid Avro schema: the type a.Missing is not defined"),
        (json!({ "type": "array" }), &[], "a type is missing"),
        (json!({ "type": "array", "items": "null" }), b"\xfe\xff\xff\xff\x0f", "more than 32 MiB of memory"),
        (list, &[2; 100], "more than 32 levels deep"),
    ] {
        let error = convert(&[schema], data).unwrap_err();
        assert!(error.contains(cause) && !error.contains("apache_avro"), "{error}");
    }
}
