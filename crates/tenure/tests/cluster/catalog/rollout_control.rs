//! Tests of `catalog pause`, `catalog resume`, `catalog approve` and `catalog rollback`.

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::feeds::{FeedPlan, FeedServer};

use super::one_node::{apply, catalog, history, json_of, prints, shows, subscription, write_rows};
use crate::support::node::{Node, ingest};

/// Waits until all flows have run for more than five seconds. Only such flows are put into a wave.
async fn wait_until_steady(node: &Node) {
    for id in node.api.flows().await.expect("the flows").into_keys() {
        node.until(&format!("{id} has run for a while"), async || {
            let flow = node.api.flow(&id).await.unwrap_or_default();
            flow["state"] == "running" && flow["state_for_ms"].as_u64() > Some(6_000)
        })
        .await;
    }
}

/// Returns a catalog of one flow with the label `zone`. A label is changed without a wave.
fn in_zone(node: &Node, zone: &str) -> Value {
    let mut catalog = catalog(node, ingest(), &["acme"]);
    catalog["flow"]["labels"]["zone"] = json!(zone);
    catalog
}

async fn assert_rolled_out(node: &Node, version: u64, zone: &str) {
    shows(node, "catalogs/c", json!({ "version": version, "flows": 1, "rollout": null, "paused": null })).await;
    assert_eq!(node.api.flow("f000").await.expect("the flow")["labels"]["zone"], zone);
}

#[tokio::test]
async fn a_paused_rollout_starts_no_wave_until_it_is_resumed() {
    let (node, plan) = (Node::start().await, FeedPlan { live_feeds: 6, ..FeedPlan::new(6) });
    let feeds = FeedServer::start(&plan).expect("a feed server");
    let mut catalog = catalog(&node, subscription(&feeds, "now"), &["acme"; 5]);
    apply(&node, &catalog, "");
    wait_until_steady(&node).await;
    catalog["flow"]["sink"]["sqlite"]["columns"]["price"] = json!("/price");
    catalog["flow"]["sink"]["sqlite"]["add_columns"] = json!(true);
    apply(&node, &catalog, "");
    let rollout = |state: &str| json!({ "state": state, "flows": 5, "changed": 4 });
    shows(&node, "catalogs/c", json!({ "rollout": rollout("running") })).await;

    assert_eq!(json_of(&node, "catalog pause c")["outcome"], "paused");
    prints(&node, "catalog pause c", 0, &["c: paused"]);
    shows(&node, "catalogs/c", json!({ "rollout": rollout("paused"), "pending_wave": null, "failed_wave": null }))
        .await;
    // The wave has passed. The new flow shows that the catalog has been at work since then.
    write_rows(&node, &["acme"; 6]);
    prints(&node, "catalog read c", 0, &["6 rows"]);
    shows(&node, "catalogs/c", json!({ "running": 6, "to_change": 1, "pending_wave": null })).await;
    prints(&node, "catalog show c", 0, &["paused, 4 of 5 flows changed", "tenure catalog resume c"]);

    prints(&node, "catalog resume c", 0, &["c: resumed"]);
    shows(&node, "catalogs/c", json!({ "rollout": null, "to_change": 0 })).await;
    let actions = json!([["rollout_finished"], ["rollout_resumed"], ["rollout_paused"], ["applied"], ["applied"]]);
    assert_eq!(history(&node, &["action"]), actions);
    assert_eq!(node.select("count(DISTINCT feed)", "t WHERE price IS NOT NULL"), ["6"]);
    let ledger = feeds.ledger();
    assert!((0..6).all(|feed| ledger.visits(feed).len() == 1), "a live feed stays connected: {ledger:?}");
}

#[tokio::test]
async fn a_change_of_the_table_needs_only_one_approval() {
    // The flows need three waves.
    const FLOWS: usize = 9;
    let (node, feeds) = (Node::start().await, FeedServer::start(&FeedPlan::new(FLOWS)).expect("a feed server"));
    let mut catalog = catalog(&node, subscription(&feeds, "{position}"), &["acme"; FLOWS]);
    apply(&node, &catalog, "");
    wait_until_steady(&node).await;
    // A document with `guard` remains valid.
    (catalog["guard"], catalog["flow"]["sink"]["sqlite"]["table"]) = (json!("strict"), json!("other"));
    assert!(apply(&node, &catalog, "").contains("--accept other_table"));
    let rollout = json!({ "state": "stopped", "flows": FLOWS, "changed": 4 });
    let view = shows(&node, "catalogs/c", json!({ "rollout": rollout, "held_changes": FLOWS - 4 })).await;

    let approve = format!("catalog approve c {}", view["failed_wave"]["digest"].as_str().expect("a digest"));
    prints(&node, "catalog show c", 0, &["4 flows now write to another table", &approve]);
    prints(&node, &format!("{approve} --note intended"), 0, &["approved"]);
    shows(&node, "catalogs/c", json!({ "rollout": null, "to_change": 0 })).await;
    let expected = json!([
        ["rollout_finished", null],
        ["wave_approved", "intended"],
        ["wave_failed", null],
        ["applied", null],
        ["applied", null],
    ]);
    assert_eq!(history(&node, &["action", "note"]), expected);
    assert_eq!(node.select("count(DISTINCT feed)", "other"), [FLOWS.to_string()]);
}

/// Starts a catalog, and waits until its flows are steady. The first wave has four flows.
async fn steady_flows(count: usize) -> (Node, FeedServer, Value) {
    let (node, feeds) = (Node::start().await, FeedServer::start(&FeedPlan::new(count)).expect("a feed server"));
    let catalog = catalog(&node, subscription(&feeds, "{position}"), &vec!["acme"; count]);
    apply(&node, &catalog, "");
    wait_until_steady(&node).await;
    (node, feeds, catalog)
}

#[tokio::test]
async fn a_mistyped_filter_that_is_applied_through_the_api_stops_in_the_first_wave() {
    let (node, _feeds, mut catalog) = steady_flows(12).await;
    catalog["flow"]["codec"]["ndjson"]["where"] = json!({ "/tpye": "trade" });
    let body = ("application/json", catalog.to_string());
    node.api.call(Method::PUT, "/v1/catalogs/c", Some(body)).await.expect("the catalog is applied");
    let rollout = json!({ "state": "stopped", "flows": 12, "changed": 4 });
    shows(&node, "catalogs/c", json!({ "rollout": rollout, "held_changes": 8 })).await;

    node.write("document.json", catalog.to_string());
    let stop = ["4 flows filter out far more records", "tenure catalog rollback c", "--rewind", "--accept filtered"];
    prints(&node, "apply -f document.json --wait", 1, &stop);
    prints(&node, "catalog approve c null", 1, &["is not a digest"]);
    shows(&node, "catalogs/c", json!({ "rollout": rollout })).await;
}

#[tokio::test]
async fn a_placement_that_no_node_satisfies_fails_even_the_last_wave_until_it_is_accepted() {
    let (node, _feeds, mut catalog) = steady_flows(3).await;
    catalog["flow"]["placement"] = json!({ "require": { "zone": "nowhere" } });
    node.write("document.json", catalog.to_string());
    let stop = ["3 flows now require labels that no node has", "correct the catalog", "--accept no_eligible_node"];
    prints(&node, "apply -f document.json --wait", 1, &stop);
    prints(&node, "catalog ls", 0, &["failed wave"]);
    apply(&node, &catalog, "--wait --accept no_eligible_node");
}

#[tokio::test]
async fn waiting_for_the_fix_of_a_stopped_rollout_succeeds() {
    let (node, _feeds, catalog) = steady_flows(8).await;
    let mut unplaceable = catalog.clone();
    unplaceable["flow"]["placement"] = json!({ "require": { "zone": "nowhere" } });
    node.write("document.json", unplaceable.to_string());
    prints(&node, "apply -f document.json --wait", 1, &["--accept no_eligible_node"]);
    apply(&node, &catalog, "--wait");
}

#[tokio::test]
async fn rows_that_require_labels_that_no_node_has_stop_in_the_first_wave() {
    let (node, _feeds, mut catalog) = steady_flows(5).await;
    catalog["flow"]["placement"] = json!({ "require": { "zone": "${zone|null}" } });
    apply(&node, &catalog, "--wait");
    let row = |n| json!({ "feed": format!("f{n:03}"), "customer": "acme", "zone": "nowhere" });
    node.write("rows.json", Value::from_iter((0..5).map(row)).to_string());
    let cause = "4 flows now require labels that no node has, and cannot fail over";
    shows(&node, "catalogs/c", json!({ "wave_failure": cause, "held_changes": 1 })).await;
}

#[tokio::test]
async fn apply_with_wait_fails_for_a_weaker_guarantee_or_a_lack_of_nodes_until_they_are_accepted() {
    let (node, feeds, mut catalog) = steady_flows(5).await;
    catalog["flow"]["source"] = subscription(&feeds, "now");
    catalog["flow"]["placement"] = json!({ "require": { "zone": "nowhere" } });
    node.write("document.json", catalog.to_string());
    let harms = json_of(&node, "apply -f document.json --dry-run")["catalogs"][0]["effects"].take();
    assert_eq!([&harms[0]["harm"], &harms[1]["harm"]], ["weaker_guarantee", "no_eligible_node"]);
    let stop = ["the rollout of c has stopped", "4 flows now have a weaker guarantee", "labels that no node has"];
    prints(&node, "apply -f document.json --wait", 1, &stop);
    shows(&node, "catalogs/c", json!({ "held_changes": 1 })).await;

    catalog["flow"]["placement"] = json!({});
    prints(&node, "apply -f document.json --accept down", 2, &["not a harm that can be accepted"]);
    let output = apply(&node, &catalog, "--wait --accept weaker_guarantee");
    assert!(!output.contains("warning: the edit"), "{output}");
    let view = json_of(&node, "catalog show c");
    assert_eq!((&view["rollout"], &view["version"]), (&Value::Null, &json!(3)));
}

#[tokio::test]
async fn prune_names_a_catalog_whose_file_is_gone() {
    let node = Node::start().await;
    let mut catalog = in_zone(&node, "one");
    assert!(!apply(&node, &catalog, "--prune").contains("warning"));
    (catalog["catalog"], catalog["flow"]["id"]) = (json!("d"), json!("d.${feed}"));
    let output = apply(&node, &catalog, "--prune");
    assert!(output.contains("the catalog c is in none of the files, and is kept with its 1 flow"), "{output}");
}

#[tokio::test]
async fn catalog_check_fails_if_every_row_is_bad() {
    let node = Node::start().await;
    node.write("document.json", in_zone(&node, "${zone}").to_string());
    prints(&node, "catalog check document.json", 1, &["every row of c is bad"]);
}

#[tokio::test]
async fn a_repeated_rollback_changes_nothing_unless_it_names_another_version() {
    let node = Node::start().await;
    for (version, zone) in [(1, "one"), (2, "two"), (3, "three")] {
        apply(&node, &in_zone(&node, zone), "");
        assert_rolled_out(&node, version, zone).await;
    }
    let forecast = ["c would return to version 2", r#"labels.zone: "three" -> "two"  (f000)"#];
    prints(&node, "catalog rollback c --dry-run", 0, &forecast);
    assert_rolled_out(&node, 3, "three").await;

    let done = json_of(&node, "catalog rollback c");
    assert_eq!(json!([done["outcome"], done["restores"], done["status"]["version"]]), json!(["rolled_back", 2, 4]));
    assert_eq!(done["changes"], json!([{ "field": "flow.labels.zone", "old": "three", "new": "two" }]));
    prints(&node, "catalog rollback c", 0, &["c already has the document"]);
    prints(&node, "catalog check document.json", 0, &["applying it needs --force"]);
    prints(&node, "apply -f document.json", 4, &["version 3 of c, which was rolled back", "--force"]);
    prints(&node, "catalog rollback c --to 9", 4, &["c has no version 9"]);
    assert_rolled_out(&node, 4, "two").await;

    prints(&node, "catalog pause c", 0, &[]);
    prints(&node, "catalog rollback c --to 1", 0, &["c is returning to version 1", "c has version 5"]);
    assert_rolled_out(&node, 5, "one").await;
    apply(&node, &in_zone(&node, "three"), "--force --wait");
    assert_rolled_out(&node, 6, "three").await;

    // A new catalog does not inherit the versions of a removed one with the same name.
    prints(&node, "catalog rm c", 0, &[]);
    let mut recreated = in_zone(&node, "new");
    recreated["adopt"] = json!(true);
    apply(&node, &recreated, "");
    prints(&node, "catalog rollback c", 4, &["c has no earlier version"]);
}

#[tokio::test]
async fn a_rollback_does_not_restore_a_version_that_was_withdrawn_before_it_reached_the_flows() {
    let node = Node::start().await;
    apply(&node, &in_zone(&node, "good"), "");
    prints(&node, "catalog pause c", 0, &[]);
    let output = apply(&node, &in_zone(&node, "bad"), "");
    assert!(output.contains("c is paused"), "{output}");
    apply(&node, &in_zone(&node, "good"), "");
    prints(&node, "catalog resume c", 0, &[]);
    assert_rolled_out(&node, 3, "good").await;

    // A second operator does not know that the file has been reverted already.
    let (_, output) = node.cli("catalog rollback c");
    assert_eq!(json_of(&node, "catalog show c")["version"], 3, "{output}");
}
