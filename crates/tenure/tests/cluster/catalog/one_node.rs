//! Helpers for the tests in which one node runs a small catalog named `c`, whose flows write to the SQLite table `t`.

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedServer;

use crate::support::{
    node::{Node, flow, increasing},
    person::MARKER,
};

/// Returns a source that subscribes to the feed in the parameter `feed`. `from` is `{position}` or `now`.
pub(super) fn subscription(feeds: &FeedServer, from: &str) -> Value {
    json!({ "tcp": { "address": feeds.address().to_string(), "hello": format!("SUBSCRIBE {{feed}} FROM {from}\n") } })
}

/// Writes one row for each of `customers`. Their flows and feeds are named `f000`, `f001` and so on.
pub(super) fn write_rows(node: &Node, customers: &[&str]) {
    let rows = customers.iter().enumerate().map(|(n, name)| json!({ "feed": format!("f{n:03}"), "customer": name }));
    node.write("rows.json", Value::from_iter(rows).to_string());
}

/// Writes the rows for `customers`, and returns the catalog that reads them.
pub(super) fn catalog(node: &Node, source: Value, customers: &[&str]) -> Value {
    write_rows(node, customers);
    let mut template = flow(source, increasing(), json!({ "feed": "/feed", "seq": "/seq" }));
    template["id"] = json!("${feed}");
    template["params"] = json!({ "feed": "${feed}" });
    template["labels"] = json!({ "customer": "${customer}", "zone": "eu" });
    json!({ "catalog": "c", "from": { "file": { "path": node.path("rows.json") } }, "every": "1s", "flow": template })
}

/// Applies a document with the command line, and returns the command's output.
#[track_caller]
pub(crate) fn apply(node: &Node, document: &Value, options: &str) -> String {
    node.write("document.json", document.to_string());
    prints(node, &format!("apply -f document.json {options}"), 0, &[])
}

/// Runs `tenure`. Asserts that it exits with `code`, and that it prints all of `expected` and no secret. Returns its
/// output.
#[track_caller]
pub(super) fn prints(node: &Node, line: &str, code: i32, expected: &[&str]) -> String {
    let (exit_code, output) = node.cli(line);
    let is_expected = expected.iter().all(|words| output.contains(words)) && !output.contains(MARKER);
    assert!(
        exit_code == code && is_expected,
        "tenure {line}: expected {code} and {expected:?}, got {exit_code}: {output}"
    );
    output
}

/// Runs `tenure` with `--output json`, and returns the first object that it prints.
#[track_caller]
pub(super) fn json_of(node: &Node, line: &str) -> Value {
    let output = prints(node, &format!("{line} --output json"), 0, &[]);
    let first = serde_json::Deserializer::from_str(&output).into_iter::<Value>().next();
    first.and_then(Result::ok).unwrap_or_else(|| panic!("tenure {line}: {output}"))
}

/// Returns the given fields of each entry in the catalog's history, newest first.
pub(super) fn history(node: &Node, fields: &[&str]) -> Value {
    let history = json_of(node, "catalog history c");
    let select = |entry: &Value| Value::from_iter(fields.iter().map(|field| entry[*field].clone()));
    history["entries"].as_array().expect("entries").iter().map(select).collect()
}

/// Waits until the API resource at `path` has these fields, and returns the complete resource.
pub(crate) async fn shows(node: &Node, path: &str, fields: Value) -> Value {
    let mut view = Value::Null;
    node.until(&format!("{path} has {fields}"), async || {
        let body = node.api.call(Method::GET, &format!("/v1/{path}"), None).await.unwrap_or_default();
        view = serde_json::from_str(&body).unwrap_or_default();
        view.is_object() && fields.as_object().expect("fields").iter().all(|(name, value)| view[name] == *value)
    })
    .await;
    view
}
