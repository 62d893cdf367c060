//! Tests of catalogs that read their rows from a file: values are used exactly as written, and errors name their cause.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::node::{Node, ingest};

pub(super) fn catalog(from: Value) -> Value {
    let flow = json!({
        "id": "c.${id}",
        "labels": { "name": "${name|none}", "change": "${änderung|none}" },
        "placement": { "weight": "${weight|1}" },
        "source": ingest(), "codec": { "lines": {} }, "sink": { "stdout": {} },
    });
    json!({ "catalog": "c", "from": from, "every": "1s", "removals": { "after": "1s" }, "flow": flow })
}

/// Writes a file of rows, and a `catalog.json` that reads that file. Returns the catalog.
pub(super) fn write_rows(node: &Node, name: &str, rows: impl AsRef<[u8]>) -> Value {
    node.write(name, rows);
    let catalog = catalog(json!({ "file": { "path": node.path(name) } }));
    node.write("catalog.json", catalog.to_string());
    catalog
}

fn preview(node: &Node) -> Value {
    let (_, output) = node.cli("catalog check catalog.json --output json");
    let first = serde_json::Deserializer::from_str(&output).into_iter().next();
    let preview: Value = first.and_then(Result::ok).unwrap_or_else(|| panic!("{output}"));
    preview["preview"].clone()
}

/// Previews a catalog with these rows, and returns the ID and the `name` label of its first three flows.
fn flows_of(node: &Node, name: &str, rows: impl AsRef<[u8]>) -> Vec<String> {
    write_rows(node, name, rows);
    let preview = preview(node);
    let samples = preview["samples"].as_array().unwrap_or_else(|| panic!("{preview}"));
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    samples.iter().map(|flow| format!("{} {}", text(&flow["id"]), text(&flow["labels"]["name"]))).collect()
}

fn assert_refused(node: &Node, name: &str, rows: &str, cause: &str) {
    write_rows(node, name, rows);
    let (code, output) = node.cli("catalog check catalog.json");
    assert!(code != 0 && output.contains(cause), "{rows:?}: {output}");
}

#[tokio::test]
async fn yaml_values_that_look_like_numbers_stay_as_written() {
    let rows = "- { id: 007, name: 1.10 }\n- { id: b, name: +4917 }\n- { id: c, name: 12345678901234567890123 }";
    let flows = flows_of(&Node::start().await, "rows.yaml", rows);
    assert_eq!(flows, ["c.007 1.10", "c.b +4917", "c.c 12345678901234567890123"]);
}

#[tokio::test]
async fn a_space_before_a_quoted_csv_value_is_ignored() {
    assert_eq!(flows_of(&Node::start().await, "rows.csv", "\"id\", \"name\"\n1, \"Acme\"\n"), ["c.1 Acme"]);
}

#[tokio::test]
async fn a_number_that_ends_in_point_zero_is_read_as_an_integer_in_every_format() {
    let node = Node::start().await;
    for (name, rows) in [
        ("rows.csv", "id,weight\n101.0,2.0\n"),
        ("rows.json", r#"[{"id": 101.0, "weight": 2.0}]"#),
        ("rows.yaml", "- { id: 101.0, weight: 2.0 }"),
    ] {
        assert_eq!(flows_of(&node, name, rows), ["c.101 none"], "{name}");
    }
    let mut catalog = write_rows(&node, "rows.csv", "id,enabled\n1,1.0\n2,WAHR\n3,0.0\n");
    catalog["where"] = json!({ "enabled": true });
    node.write("catalog.json", catalog.to_string());
    let preview = preview(&node);
    assert_eq!(preview["samples"][0]["id"], "c.1");
    assert!(preview["bad"].to_string().contains("neither true"), "{preview}");
}

#[tokio::test]
async fn the_column_names_of_a_catalog_are_case_insensitive() {
    let node = Node::start().await;
    write_rows(&node, "rows.csv", "id,ÄNDERUNG,nmae\n1,Acme,x\n");
    let preview = preview(&node);
    assert_eq!(preview["samples"][0]["labels"]["change"], "Acme");
    assert!(preview["notices"].to_string().contains("column name;"), "{preview}");
}

#[tokio::test]
async fn a_csv_file_in_windows_1252_is_decoded_correctly() {
    let node = Node::start().await;
    assert_eq!(flows_of(&node, "rows.csv", b"id,name\n1,M\xfcller\n2,\x84Fu\xdf\x93\n"), ["c.1 Müller", "c.2 „Fuß“"]);
    assert_refused(&node, "rows.csv", "id,name\n1,a\0", "line 2 contains a NUL");
}

#[tokio::test]
async fn a_quote_inside_an_unquoted_csv_value_is_kept_as_text() {
    let node = Node::start().await;
    assert_eq!(flows_of(&node, "rows.csv", "id,name\n1,5\" disk\n2,b\n"), ["c.1 5\" disk", "c.2 b"]);
    assert_refused(&node, "rows.csv", "id,name\r\n1,a\r\n2,b\r\n3,c,d\r\n", "line 4 has 3 fields");
}

#[tokio::test]
async fn common_syntax_errors_in_a_file_of_catalog_rows_are_explained() {
    let node = Node::start().await;
    assert_refused(&node, "rows.yaml", "- id: 1\n\tname: a\n", "a tab is used");
    assert_refused(&node, "rows.yaml", "- id: 1\n  id: 2\n", "given twice");
    assert_refused(&node, "rows.yaml", "- id: 1\n---\n- id: 2\n", "second YAML document");
    assert_refused(&node, "rows.yaml", "- id:\u{a0}1\n  name: a\n", "no-break space");
    assert_refused(&node, "rows.json", "// feeds\n[{\"id\": 1}]", "comments");
    assert_refused(&node, "rows.csv", "Feeds of 2026\nid,name\n1,a\n", "title");
}

#[tokio::test]
async fn a_catalog_rejects_a_paginated_http_response_as_incomplete() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK\r\nlink: </2>; REL=\"last next\"", r#"[{"id": 1}]"#);
    });
    let node = Node::start().await;
    node.write("catalog.json", catalog(json!({ "http": { "url": upstream.url("http") } })).to_string());
    let (code, output) = node.cli("catalog check catalog.json");
    assert!(code != 0 && output.contains("one page of several"), "{output}");
}
