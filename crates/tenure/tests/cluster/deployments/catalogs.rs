//! Tests that one customer's bad rows do not block a catalog, and that the first page of a paginated list of feeds is
//! never mistaken for the complete list.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_testbed::{
    port::free_port,
    upstream::{Upstream, header},
};

use crate::support::node::{Node, ingest};

/// Returns a catalog whose flows are named `c.KEY` and need no upstream.
fn catalog(name: &str, from: Value) -> Value {
    let flow = json!({
        "id": "c.${key}", "labels": { "plan": name },
        "source": ingest(), "codec": { "lines": {} }, "sink": { "stdout": {} },
    });
    json!({ "catalog": name, "from": from, "every": "1s", "removals": { "after": "1s", "most": "100%" }, "flow": flow })
}

fn file(node: &Node) -> Value {
    json!({ "file": { "path": node.path("rows.json") } })
}

fn write_rows(node: &Node, rows: impl IntoIterator<Item = Value>) {
    node.write("rows.json", Value::from_iter(rows).to_string());
}

fn write_keys(node: &Node, keys: &[&str]) {
    write_rows(node, keys.iter().map(|key| json!({ "key": key })));
}

fn run(node: &Node, command: &str, catalog: &Value) -> (i32, String) {
    node.write("catalog.json", catalog.to_string());
    node.cli(&format!("{command} catalog.json"))
}

fn apply(node: &Node, catalog: &Value) {
    let (code, output) = run(node, "apply -f", catalog);
    assert_eq!(code, 0, "{output}");
}

async fn get(node: &Node, path: &str) -> Value {
    let body = node.api.call(Method::GET, &format!("/v1/{path}"), None).await.unwrap_or_default();
    serde_json::from_str(&body).unwrap_or_default()
}

/// Waits until the API resource at `path` has these fields, and returns the complete resource.
async fn shows(node: &Node, path: &str, fields: Value) -> Value {
    let mut view = Value::Null;
    node.until(&format!("{path} has {fields}"), async || {
        view = get(node, path).await;
        fields.as_object().expect("fields").iter().all(|(name, value)| view[name] == *value)
    })
    .await;
    view
}

#[tokio::test]
async fn a_catalog_reads_every_page_of_a_paginated_list() {
    let (count, fails) = (Arc::new(AtomicUsize::new(3)), Arc::new(AtomicBool::new(false)));
    let (listed, is_failing) = (count.clone(), fails.clone());
    // The newest rows come first. Page 1 links to page 2 in its body, and page 2 links to page 3 in a `Link` header.
    let service = Upstream::start(move |mut client| {
        let request = client.request();
        let count = listed.load(Ordering::Relaxed);
        let page = [1, 2].into_iter().find(|page| request.contains(&format!("page={page}"))).unwrap_or(0);
        let results: Vec<Value> = (0..count).rev().skip(page * 3).take(3).map(|key| json!({ "key": key })).collect();
        let next = (page == 0 && count > 3).then(|| format!("http://{}/?page=1", header(&request, "host").unwrap()));
        let head = match page {
            _ if header(&request, "authorization").is_none() => "401 Unauthorized",
            1 => "200 OK\r\nlink: </?page=2>; REL=\"last next\"",
            2 if is_failing.load(Ordering::Relaxed) => "503 Service Unavailable",
            _ => "200 OK",
        };
        client.respond(head, json!({ "count": count, "next": next, "results": results }).to_string());
    });
    let node = Node::start().await;
    let from = json!({ "url": service.url("http"), "items": "/results", "bearer": { "env": "TOKEN" } });
    apply(&node, &catalog("c", json!({ "http": from })));
    shows(&node, "catalogs/c", json!({ "flows": 3 })).await;

    count.store(8, Ordering::Relaxed);
    shows(&node, "catalogs/c", json!({ "rows": 8, "flows": 8, "missing": 0, "error": null })).await;

    fails.store(true, Ordering::Relaxed);
    let error = format!("page 3 of {} returned 503 Service Unavailable", service.url("http"));
    shows(&node, "catalogs/c", json!({ "rows": 8, "flows": 8, "missing": 0, "error": error })).await;
}

#[tokio::test]
async fn a_paginated_list_is_rejected_if_its_next_page_cannot_be_fetched() {
    let (node, elsewhere) = (Node::start().await, Upstream::sending(""));
    for (name, value, cause) in [
        ("nextPageToken", json!("abc"), "the field nextPageToken"),
        ("total", json!(2), "the field total counts 2 rows"),
        ("next", json!(elsewhere.url("http")), "the same origin"),
        ("next", json!("/?page=2"), "already read"),
    ] {
        let service = Upstream::start(move |mut client| {
            client.request();
            client.respond("200 OK", json!({ "items": [{ "key": 1 }], name: value }).to_string());
        });
        let from = json!({ "http": { "url": service.url("http"), "items": "/items" } });
        let (code, output) = run(&node, "catalog check", &catalog("c", from));
        assert!(code != 0 && output.contains(cause) && output.contains("`exec`"), "{name}: {output}");
        let from = json!({ "http": { "url": service.url("http"), "items": "/items", "paged": false } });
        let (code, output) = run(&node, "catalog check", &catalog("c", from));
        assert_eq!(code, 0, "{name}: {output}");
    }
}

#[tokio::test]
async fn an_invalid_id_in_a_catalog_row_does_not_block_the_removal_of_other_flows() {
    let node = Node::start().await;
    write_keys(&node, &["a", "b", "c"]);
    apply(&node, &catalog("c", file(&node)));
    write_keys(&node, &["a", "b", "c", "X1", "X2", "X3", "X4"]);
    shows(&node, "catalogs/c", json!({ "rows": 7, "bad_rows": 4, "error": null })).await;
    write_keys(&node, &["Acme-EU", "A", "b"]);
    shows(&node, "catalogs/c", json!({ "bad_rows": 2, "flows": 2, "missing": 0 })).await;
    assert_eq!(get(&node, "flows/c.a").await["catalog"], "c", "the row A protects the flow that it resembles");
    let (_, output) = node.cli("catalog show c");
    assert!(output.contains("${lower(key)}") && !output.contains("has no ID"), "{output}");
}

#[tokio::test]
async fn flow_removals_need_approval_while_a_catalog_row_has_no_id() {
    let node = Node::start().await;
    write_keys(&node, &["a", "b"]);
    apply(&node, &catalog("c", file(&node)));
    write_rows(&node, [json!({ "key": "a" }), json!({ "key": null })]);
    let view = shows(&node, "catalogs/c", json!({ "flows": 2, "missing": 1, "held_removals": 1 })).await;
    let digest = view["removals"]["digest"].as_str().expect("a digest");
    assert_eq!(node.cli(&format!("catalog approve c {digest}")).0, 0);
    shows(&node, "catalogs/c", json!({ "flows": 1 })).await;
}

#[tokio::test]
async fn a_running_catalog_can_be_changed_to_convert_its_flow_ids_to_lowercase() {
    let node = Node::start().await;
    write_keys(&node, &["a", "Acme-EU"]);
    let plain = catalog("c", file(&node));
    apply(&node, &plain);
    let generation = shows(&node, "flows/c.a", json!({ "state": "running" })).await["generation"].clone();
    let mut lowered = plain.clone();
    lowered["flow"]["id"] = json!("c.${lower(key)}");
    apply(&node, &lowered);
    shows(&node, "flows/c.acme-eu", json!({ "state": "running" })).await;
    assert_eq!(get(&node, "flows/c.a").await["generation"], generation);
    let (code, output) = run(&node, "apply -f", &plain);
    assert!(code != 0 && output.contains("cannot change flow.id"), "{output}");
}

#[tokio::test]
async fn a_failed_rollout_of_one_field_does_not_block_updates_to_other_fields() {
    let (node, dead_port) = (Node::start_with(&[], "reach = ['127.0.0.1']").await, free_port());
    let feed = Upstream::start(|mut client| {
        client.line();
        client.wait();
    });
    let row = |key: usize, port: u16, token: &str| json!({ "key": key, "port": port, "token": token });
    let good_port = feed.address.port();
    let mut catalog = catalog("c", file(&node));
    catalog["flow"]["params"] = json!({ "token": "${token}" });
    catalog["flow"]["source"] = json!({ "tcp": { "address": "127.0.0.1:${port}", "hello": "AUTH {token}\n" } });
    write_rows(&node, (0..6).map(|key| row(key, good_port, "old")));
    apply(&node, &catalog);
    // Wait until all flows have been running for more than five seconds. A catalog change is rolled out gradually only
    // to flows that have run for that long.
    for key in 0..6 {
        node.until("the flow has run for a while", async || {
            let flow = get(&node, &format!("flows/c.{key}")).await;
            flow["state"] == "running" && flow["state_for_ms"].as_u64() > Some(6_000)
        })
        .await;
    }

    let broken = || (0..4).map(|key| row(key, dead_port, "old"));
    write_rows(&node, broken().chain([row(4, good_port, "old"), row(5, good_port, "old")]));
    shows(&node, "catalogs/c", json!({ "running": 2, "to_change": 0 })).await;
    let others = || [row(4, dead_port, "old"), row(5, good_port, "new")];
    write_rows(&node, broken().chain(others()));
    node.until("the new token is sent", async || feed.requests().iter().any(|hello| hello == "AUTH new\n")).await;
    shows(&node, "catalogs/c", json!({ "running": 2, "to_change": 1 })).await;

    // Remove the flows whose update failed, so that they no longer block the rollout to the remaining flows.
    write_rows(&node, others());
    shows(&node, "catalogs/c", json!({ "flows": 2, "to_change": 0 })).await;
}

#[tokio::test]
async fn a_flow_stays_suspended_when_its_row_moves_to_another_catalog() {
    let node = Node::start().await;
    let write_plans = |trials: usize| {
        write_rows(
            &node,
            (0..11).map(|key| json!({ "key": key, "plan": if key < trials { "trial" } else { "paid" } })),
        );
    };
    write_plans(6);
    for plan in ["trial", "paid"] {
        let mut catalog = catalog(plan, file(&node));
        (catalog["where"], catalog["removals"]["after"]) = (json!({ "plan": plan }), json!("15s"));
        apply(&node, &catalog);
    }
    let token = shows(&node, "flows/c.2", json!({ "state": "running" })).await["token"].clone();
    assert_eq!(node.cli("flow suspend c.3").0, 0);

    write_plans(2);
    shows(&node, "catalogs/paid", json!({ "flows": 9, "bad_rows": 0, "to_change": 0, "error": null })).await;
    shows(&node, "catalogs/trial", json!({ "flows": 2, "missing": 0 })).await;
    let (moved, suspended) = (get(&node, "flows/c.2").await, get(&node, "flows/c.3").await);
    assert_eq!((&suspended["catalog"], &suspended["state"]), (&json!("paid"), &json!("suspended")));
    assert_eq!((&moved["labels"]["plan"], &moved["token"]), (&json!("paid"), &token), "it did not restart");
}
