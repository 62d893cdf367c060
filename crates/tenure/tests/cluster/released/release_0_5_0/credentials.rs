//! An upgrade seals the credentials that release 0.5.0 has stored in plain text.

use std::fs;

use reqwest::Method;
use rustix::process::Signal;
use serde_json::json;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use super::VERSION;
use crate::support::{
    cluster::{Bed, TIMEOUT, program, released, until},
    node::{Node, flow},
    person::{MARKER, command, customers, rows, says, shows, write},
};

const ROWS: usize = 4;

/// Runs a command whose output may have a credential.
fn run(bed: &Bed, line: &str) -> String {
    let output = command(bed, 0, line).output().expect("the command runs");
    assert!(output.status.success(), "tenure {line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

async fn replace(bed: &mut Bed, node: usize, program: std::path::PathBuf) {
    bed.end(node, Signal::TERM).await;
    bed.fleet.plan_mut(node).program = program;
    bed.start(node).await;
}

async fn has_state(bed: &Bed, flow: &str, state: &str) {
    let is_reached = async || bed.fleet.api(0).flow(flow).await.is_ok_and(|flow| flow["state"] == state);
    until(&format!("{flow} is {state}"), TIMEOUT, is_reached).await;
}

/// Returns the number of credentials that an export has in plain text.
async fn plain_credentials(bed: &Bed) -> usize {
    let export = bed.fleet.api(0).call(Method::POST, "/v1/cluster/export", None).await.expect("an export");
    export.matches(MARKER).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_keys_are_sealed_without_a_reconnect_once_the_last_old_node_has_left() {
    let bed = &mut Bed::without_nodes(&[], &FeedPlan::new(ROWS + 1));
    // Only the first node runs flows, so that upgrading the last one moves none.
    for role in ["all", "server", "server"] {
        let node = bed.plan(role);
        bed.fleet.plan_mut(node).program = released(VERSION);
        bed.start(node).await;
    }
    bed.fleet.voters(3, TIMEOUT).await.expect("all servers vote");
    let mut list = rows(bed, ROWS);
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "rows.json", json!(list)) } }));
    catalog.as_object_mut().unwrap().remove("secrets");
    catalog["flow"]["params"]["password"] = json!(MARKER);
    let mut own = bed.document(ROWS);
    own["params"]["token"] = json!(MARKER);
    own["sink"]["postgres"]["table"] = json!("own");
    write(bed, "own.json", &own);
    bed.fleet.api(0).put(&own).await.expect("the flow is applied");
    for every in ["3s", "2s"] {
        catalog["every"] = json!(every);
        let body = Some(("application/json", catalog.to_string()));
        bed.fleet.api(0).call(Method::PUT, "/v1/catalogs/customers", body).await.expect("the catalog is applied");
    }
    has_state(bed, "c.1", "running").await;
    run(bed, "flow suspend c.1");
    list[1]["host"] = json!("not a host");
    write(bed, "rows.json", json!(list));
    run(bed, "catalog pause customers");
    // Each row has a key and the template's password, which both versions of the catalog have too.
    let plain = 2 * ROWS + 2 + 1;
    assert_eq!(plain_credentials(bed).await, plain);

    // A node of either release may be the coordinator, and neither changes the flows.
    for node in [0, 1] {
        replace(bed, node, program()).await;
        has_state(bed, "c.4", "running").await;
        run(bed, "catalog read customers");
        assert!(run(bed, "apply -f own.json").contains("1 unchanged"));
        assert_eq!(plain_credentials(bed).await, plain);
    }
    for flow in ["c.2", "c.3", "c.4", bed.server.name(ROWS)] {
        has_state(bed, flow, "running").await;
    }

    let since = bed.server.now();
    replace(bed, 2, program()).await;
    until("all credentials are sealed", TIMEOUT, async || plain_credentials(bed).await == 0).await;
    run(bed, "catalog read customers");
    shows(bed, json!({ "to_change": 0 })).await;
    write(bed, "customers.json", &catalog);
    says(bed, "apply --dry-run -f customers.json", 0, " 0 flows to create, 0 to change, 0 to remove, 1 bad row");
    says(bed, "apply -f own.json", 0, "1 unchanged");
    says(bed, "catalog resume customers", 0, "");
    says(bed, "catalog read customers", 0, "");
    says(bed, "catalog history customers", 0, "applied version 2");
    has_state(bed, "c.1", "suspended").await;
    says(bed, "flow resume c.1", 0, "c.1");
    shows(bed, json!({ "running": ROWS })).await;
    assert_eq!(bed.left_since(since).len(), 0);

    // The previous release runs the sealed flows.
    for node in [2, 1, 0] {
        replace(bed, node, released(VERSION)).await;
    }
    let feeds = bed.server.names().take(ROWS).map(str::to_owned).collect();
    bed.close(&feeds).await;
}

#[tokio::test]
async fn a_key_leaves_the_store_and_its_old_echoes_are_hidden() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        match client.number % 2 {
            0 => client.respond("200 OK", format!("{{\"seq\":1}}\nbad key {MARKER}\n")),
            _ => client.respond("401 Unauthorized", format!("bad key {MARKER}")),
        }
    });
    let source = json!({ "http": { "url": upstream.url("http") + "?api_key={api_key}" } });
    let mut document = flow(source, json!({}), json!({ "seq": "/seq" }));
    document["params"] = json!({ "api_key": MARKER });
    let mut node = Node::start_as(released(VERSION)).await;
    node.apply(&document).await;
    let stored = async |node: &Node, what: &str| {
        node.api.call(Method::GET, &format!("/v1/flows/f/{what}"), None).await.unwrap_or_default()
    };
    for what in ["gaps", "rejected"] {
        node.until("the old release shows the key", async || stored(&node, what).await.contains(MARKER)).await;
    }
    assert!(is_on_disk(&node));

    node.restart_as(program()).await;
    let since = upstream.connections();
    node.until("the upstream has echoed the key again", async || upstream.connections() > since + 2).await;
    for what in ["gaps", "rejected"] {
        node.until("the echo is listed", async || stored(&node, what).await.contains("bad key {api_key}")).await;
        assert!(!stored(&node, what).await.contains(MARKER));
    }
    assert_is_erased(&node).await;
    let log = node.log();
    assert!(!log[log.rfind("node started").unwrap()..].contains(MARKER), "{log}");

    node.restart_as(released(VERSION)).await;
    let since = upstream.connections();
    node.until("the previous release reads the rewritten store", async || upstream.connections() > since).await;
}

#[tokio::test]
async fn the_key_of_a_removed_flow_leaves_the_store() {
    let mut document = flow(Upstream::sending("").tcp(), json!({}), json!({ "seq": "/seq" }));
    document["params"] = json!({ "api_key": MARKER });
    let mut node = Node::start_as(released(VERSION)).await;
    node.apply(&document).await;
    assert_eq!(node.cli("flow rm f").0, 0);
    assert!(is_on_disk(&node));
    node.restart_as(program()).await;
    assert_is_erased(&node).await;
}

fn is_on_disk(node: &Node) -> bool {
    let mut files =
        fs::read_dir(&node.plan.data).expect("a directory").filter_map(|file| fs::read(file.ok()?.path()).ok());
    files.any(|bytes| String::from_utf8_lossy(&bytes).contains(MARKER))
}

async fn assert_is_erased(node: &Node) {
    node.until("the store has erased the key", async || node.log().contains("erased replaced values")).await;
    assert!(!is_on_disk(node));
}
