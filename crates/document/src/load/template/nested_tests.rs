//! Tests of the catalogs whose rows contain arrays, or select one of several templates.

use serde_json::{Value, json};

use super::*;
use crate::{
    catalog::RowFormat,
    flow::spec::HasSecrets,
    list::{RowList, text::parse},
    load::LoadedDocuments,
};

/// Returns a test catalog. Each of `changes` sets the field at a path such as `flow.id`.
fn catalog(changes: Value) -> Value {
    let flow = json!({
        "id": "c.${id}", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} },
    });
    let mut catalog = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": flow });
    for (path, value) in changes.as_object().unwrap() {
        *path.split('.').fold(&mut catalog, |part, key| &mut part[key]) = value.clone();
    }
    catalog
}

fn errors(changes: Value) -> Vec<String> {
    let read = LoadedDocuments::from_text("c.json", &catalog(changes).to_string());
    read.errors.into_iter().map(|error| error.message).collect()
}

fn template(changes: Value) -> Template {
    let read = LoadedDocuments::from_text("c.json", &catalog(changes).to_string());
    assert_eq!(read.errors, []);
    Template::new(&read.catalogs[0].document).unwrap()
}

fn list(rows: Value) -> RowList {
    parse(rows.to_string().as_bytes(), RowFormat::Json, "", "").unwrap()
}

/// Returns each flow's document, or for a bad row its flow's ID and its error.
fn fill(template: &Template, list: &RowList) -> Vec<Value> {
    assert_eq!(template.check_list(list), Ok(()));
    let flows = list.rows().iter().zip(1..).flat_map(|(row, number)| template.fill(number, row));
    flows.map(|flow| flow.map_or_else(|bad| json!({ "id": bad.flow, "why": bad.why }), |flow| json!(flow))).collect()
}

fn field(flows: &[Value], pointer: &str) -> Value {
    flows.iter().map(|flow| flow.pointer(pointer).cloned().unwrap_or_default()).collect()
}

#[test]
fn each_element_becomes_a_flow_that_can_use_the_enclosing_row() {
    let template = template(json!({
        "each": "/feeds", "where": { "^/active": true, "off": null }, "secrets": ["^/auth"],
        "flow.id": "${lower(^/slug)}.${id}", "flow.params": { "key": "${^/auth/key}", "slug": "${slug|none}" },
    }));
    let rows = list(json!([
        { "Slug": "Acme", "active": true, "auth": { "key": "k" }, "Feeds": [{ "id": 1 }, { "id": 2, "off": 1 }, { "id": 3 }] },
        { "slug": "inactive", "active": false, "feeds": [{ "id": 1 }] },
        { "slug": "inactive", "active": false, "feeds": "malformed" },
        { "slug": "empty", "active": true, "feeds": [] },
        { "slug": "null", "active": true, "feeds": null },
        { "slug": "absent", "active": true },
    ]));
    let flows = fill(&template, &rows);
    assert_eq!(field(&flows, "/id"), json!(["acme.1", "acme.3"]));
    assert_eq!(flows[1]["params"], json!({ "key": { "value": "k" }, "slug": { "text": "none" } }));
    let notices = template.notices(rows.rows());
    assert!(matches!(&notices[..], [only] if only.contains("column slug;")), "{notices:?}");
}

#[test]
fn each_reads_an_array_from_a_list_in_any_format() {
    let template = template(json!({ "each": "/feeds", "flow.id": "${^/slug}.${id}" }));
    for (text, format) in [
        (r#"{"slug": "a", "feeds": [{"id": 1}, {"id": 2}]}"#, RowFormat::Ndjson),
        ("- { slug: a, feeds: [{ id: 1 }, { id: 2 }] }", RowFormat::Yaml),
        ("slug,feeds\na,\"[{\"\"id\"\": 1}, {\"\"id\"\": 2}]\"\nb,\n", RowFormat::Csv),
    ] {
        let flows = fill(&template, &parse(text.as_bytes(), format, "", "").unwrap());
        assert_eq!(field(&flows, "/id"), json!(["a.1", "a.2"]), "{text}");
    }
}

#[test]
fn a_malformed_array_or_element_is_a_bad_row_without_an_id() {
    let template = template(json!({ "each": "/feeds", "flow.id": "${^/slug}.${id|main}" }));
    for (feeds, expected) in [
        (json!({ "id": 1 }), "row 1: /feeds is not an array"),
        (json!("[{\"id\": 1}"), "row 1: /feeds starts like a JSON array, but is not valid JSON"),
        (json!(vec![json!({}); 10_001]), "row 1: /feeds has more than 10000 elements"),
        (json!([{ "id": 1 }, 7]), "row 1, /feeds/1: the row is not an object"),
    ] {
        let bad = fill(&template, &list(json!([{ "slug": "a", "feeds": feeds }]))).pop().unwrap();
        assert!(bad["id"].is_null() && bad["why"].as_str().unwrap().starts_with(expected), "{bad}");
    }
}

#[test]
fn a_list_is_rejected_if_each_finds_no_array_or_too_many_rows() {
    let template = template(json!({ "each": "/feeds", "where": { "on": true } }));
    let check = |rows: Value| template.check_list(&list(rows));
    assert!(check(json!([{ "feed": [] }])).unwrap_err().0.contains("/feeds, which `each` refers to"));
    assert!(check(json!([{ "on": true, "feeds": [{}] }])).unwrap_err().0.contains("on, which `where` refers to"));
    assert_eq!([check(json!([])), check(json!([{ "feeds": null }]))], [Ok(()), Ok(())]);
    let large = json!({ "feeds": vec![1; 10_000] });
    assert!(check(json!(vec![large; 11])).unwrap_err().0.contains("more than 100000 rows"));
}

#[test]
fn only_the_enclosing_values_that_a_template_uses_count_for_each_element() {
    let template = template(json!({ "each": "/feeds", "flow.params.s": "${^/s}", "flow.params.t": "${^/absent|x}" }));
    let rows = list(json!([{ "s": "abc", "unused": "abc", "feeds": [{}, {}] }]));
    assert_eq!(template.enclosing_bytes(&rows.rows()[0]), r#""abc""#.len());
}

#[test]
fn without_each_a_caret_is_part_of_a_column_name() {
    let flows = fill(&template(json!({ "flow.id": "c.${^/id}" })), &list(json!([{ "^/id": 1, "id": 2 }])));
    assert_eq!(field(&flows, "/id"), json!(["c.1"]));
}

#[test]
fn a_row_uses_the_first_template_that_it_matches_and_is_bad_if_it_matches_none() {
    let websocket = json!({ "source": { "websocket": { "url": "{url}" } }, "params": { "url": "${url}" } });
    let template = template(json!({
        "flow.params": { "feed": "${id}" }, "secrets": ["key"],
        "templates": [
            { "where": { "protocol": ["ws", "wss"] }, "flow": websocket },
            { "where": { "protocol": ["ws", "tcp"] }, "flow": {} },
            { "where": { "key": "k" }, "flow": { "params": { "key": "${key}", "other": "${other}" } } },
        ],
    }));
    let rows = list(json!([
        { "id": 1, "protocol": "ws", "url": "ws://h/" }, { "id": 2, "protocol": "tcp" },
        { "id": 3, "protocol": "tpc", "key": "MARKER" },
    ]));
    let flows = fill(&template, &rows);
    assert_eq!(flows[0]["source"], json!({ "websocket": { "url": "{url}" } }));
    assert_eq!(flows[0]["params"], json!({ "feed": { "text": "1" }, "url": { "text": "ws://h/" } }));
    assert_eq!(flows[1]["source"], json!({ "tcp": { "address": "h:1" } }));
    let why = "the row matches no entry of `templates` (key is a secret, protocol is \"tpc\"); correct the row, or \
               add an entry";
    assert_eq!(flows[2], json!({ "id": "c.3", "why": why }));
    assert_eq!(template.notices(rows.rows()), [""; 0], "no row selects the template that uses `other`");
}

#[test]
fn an_error_in_a_catalog_is_reported_once_at_the_field_that_has_it() {
    let two = |flow: Value| json!([{ "where": { "a": 1 }, "flow": {} }, { "flow": flow }]);
    for (changes, expected) in [
        (json!({ "each": "feeds" }), "each: \"feeds\" is not a JSON pointer"),
        (json!({ "templates": two(json!({ "id": "d.${id}" })) }), "templates.1.flow.id: a row must keep its ID"),
        (json!({ "templates": two(json!(7)) }), "templates.1.flow: must be a mapping"),
        (json!({ "templates": [{ "flow": {} }, { "flow": {} }] }), "templates.0: matches every row"),
        (json!({ "templates": vec![json!({ "flow": {} }); 33] }), "templates: has more than 32 entries"),
        (
            json!({ "templates": two(json!({ "source": { "exec": { "name": "${x}" } } })) }),
            "templates.1.flow.source.exec.name: a column is not allowed here",
        ),
        (json!({ "templates": two(json!({})), "flow.placement.weight": 0 }), "flow.placement.weight: 0 is out of"),
        (
            json!({ "each": "/feeds", "secrets": ["key"], "flow.params.key": "${^/key}" }),
            "secrets: the template does not use a column named key; write ^/key",
        ),
        (
            json!({ "each": "/feeds", "secrets": ["^/a"], "flow.labels.x": "${^/a/b}" }),
            "flow.labels.x: ^/a/b is a secret",
        ),
    ] {
        let found = errors(changes);
        assert!(matches!(&found[..], [only] if only.starts_with(expected)), "{expected}: {found:?}");
    }
}

#[test]
fn a_secret_in_an_entry_of_templates_is_hidden() {
    let catalog = catalog(json!({ "templates": [{ "flow": { "params": { "key": { "value": "MARKER" } } } }] }));
    let catalog: CatalogDocument = serde_json::from_value(catalog).unwrap();
    assert!(!json!(catalog.hidden()).to_string().contains("MARKER"));
}

#[test]
fn an_array_in_a_row_becomes_a_list_parameter_and_text_stays_text() {
    let template = template(json!({ "flow.params": { "s": "${lower(s)}", "all": ["SPY", "${s}", "${other|null}"] } }));
    let flows = fill(
        &template,
        &list(json!([{ "id": 1, "s": ["A", "7", 7.0, 1.5] }, { "id": 2, "s": "[\"B\"]", "other": 3 }])),
    );
    assert_eq!(field(&flows, "/params/s"), json!([["a", "7", 7, "1.5"], { "text": "[\"b\"]" }]));
    assert_eq!(field(&flows, "/params/all"), json!([["SPY", "A", "7", 7, "1.5"], ["SPY", "B", 3]]));
}

#[test]
fn an_array_that_cannot_be_a_list_parameter_makes_its_row_bad() {
    let template = template(json!({ "flow.params": { "s": "${s}", "key": "${key|x}" }, "secrets": ["key"] }));
    for (row, expected) in [
        (json!({ "id": 1, "s": ["a,b"] }), "params.s: an item of the list contains a comma"),
        (json!({ "id": 1, "s": ["a\nQUIT"] }), "params.s: an item of the list contains a control character"),
        (json!({ "id": 1, "s": [{ "env": "HOME" }] }), "params.s: s must be an array of strings or numbers"),
        (json!({ "id": 1, "s": [null] }), "params.s: s must be an array of strings or numbers"),
        (json!({ "id": 1, "s": [], "key": ["MARKER"] }), "params.key: key is a list or an object"),
    ] {
        let bad = fill(&template, &list(json!([row]))).remove(0);
        assert!(bad["id"] == "c.1" && bad["why"].as_str().unwrap().starts_with(expected), "{bad}");
    }
    let found = errors(json!({ "flow.params.s": ["${key}"], "secrets": ["key"] }));
    assert!(found[0].starts_with("flow.params.s.0: key is a secret"), "{found:?}");
}

#[test]
fn with_split_only_each_part_of_a_list_must_fit_into_a_document() {
    let rows = list(json!([{ "id": 1, "s": Vec::from_iter((0..10_000).map(|n| format!("{n:040}"))) }]));
    let with_max = |max: u32| {
        fill(&template(json!({ "flow.params.s": "${s}", "split": { "param": "s", "max": max } })), &rows).remove(0)
    };
    assert_eq!(with_max(100)["params"]["s"].as_array().map(Vec::len), Some(10_000));
    assert!(with_max(9000)["why"].as_str().unwrap().contains("the document is too long"));
}

#[test]
fn with_split_a_row_has_a_list_and_an_id_that_leaves_room_for_its_parts() {
    let template = template(json!({ "flow.params.s": ["${s|null}"], "split": { "param": "s", "max": 2 } }));
    let rows = json!([
        { "id": 1, "s": "[\"a\"]" }, { "id": 2, "s": "a" }, { "id": 3 }, { "id": "1.part2" }, { "id": "x".repeat(120) },
    ]);
    let flows = fill(&template, &list(rows));
    assert_eq!(field(&flows, "/params/s"), json!([["a"], ["a"], [], null, null]));
    assert!(flows[3]["id"].is_null() && flows[3]["why"].as_str().unwrap().contains("give the row another ID"));
    assert!(flows[4]["why"].as_str().unwrap().starts_with("id: is too long"));
}

#[test]
fn split_does_not_change_the_type_of_a_parameter() {
    let template = template(json!({ "flow.params.s": "${symbols|null}", "split": { "param": "s", "max": 2 } }));
    let rows = json!([
        { "id": 1, "symbols": ["a"] }, { "id": 2, "symbols": "[\"a\"]" }, { "id": 3, "symbols": "a" }, { "id": 4 },
    ]);
    let flows = fill(&template, &list(rows));
    assert_eq!(field(&flows, "/params/s"), json!([["a"], null, null, null]));
    for bad in &flows[1..] {
        assert!(bad["id"].is_string() && bad["why"].as_str().unwrap().contains(r#"write ["${symbols}"]"#), "{bad}");
    }
}

#[test]
fn split_needs_a_parameter_that_can_be_a_list() {
    for (param, max, expected) in [
        ("s", 0, "split.max: must be at least 1"),
        ("nothing", 1, "split.param: the template has no parameter nothing"),
        ("text", 1, "flow.params.text: `split` needs a list"),
        ("key", 1, "flow.params.key: `split` needs a list"),
    ] {
        let params = json!({ "s": "${s}", "text": "a", "key": "${key}" });
        let found =
            errors(json!({ "flow.params": params, "secrets": ["key"], "split": { "param": param, "max": max } }));
        assert!(matches!(&found[..], [only] if only.starts_with(expected)), "{found:?}");
    }
}
