//! A row cannot choose a private host, or the host that gets the node's key, without the operator's approval.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::one_node::{apply, catalog, json_of, prints, shows};
use crate::support::node::{Node, TOKEN, program, records};

pub(crate) fn feed() -> Upstream {
    Upstream::start(|mut client| {
        client.line();
        client.send(records(1..=3)).wait();
    })
}

pub(crate) fn write_hosts(node: &Node, hosts: &[String]) {
    let rows =
        hosts.iter().enumerate().map(|(n, host)| json!({ "feed": format!("f{n}"), "customer": "c", "host": host }));
    node.write("rows.json", Value::from_iter(rows).to_string());
}

/// Returns a catalog whose rows choose the address. With `has_key`, the template sends the node's key there.
pub(crate) fn catalog_of_hosts(node: &Node, has_key: bool, hosts: &[String]) -> Value {
    let hello = if has_key { "{feed} {position|0} {key}\n" } else { "{feed} {position|0}\n" };
    let mut catalog = catalog(node, json!({ "tcp": { "address": "${host}", "hello": hello } }), &[]);
    if has_key {
        catalog["flow"]["params"]["key"] = json!({ "env": "TOKEN" });
    }
    write_hosts(node, hosts);
    catalog
}

#[tokio::test]
async fn a_new_private_host_is_held_until_the_operator_approves_it() {
    let (mut node, first, internal) = (Node::start().await, feed(), feed());
    let (known, new) = (first.address.to_string(), internal.address.to_string());
    let catalog = catalog_of_hosts(&node, false, std::slice::from_ref(&known));
    node.write("new.json", catalog.to_string());
    prints(&node, "catalog check new.json", 0, &[&format!("creating the catalog approves these hosts: {known}")]);
    assert!(apply(&node, &catalog, "").contains(&format!("approved the hosts in the list: {known}")));

    write_hosts(&node, &[new.clone(), known.clone(), node.plan.api.to_string()]);
    shows(&node, "catalogs/c", json!({ "bad_rows": 2, "running": 2 })).await;
    let command = format!("catalog approve c --host {new}");
    prints(&node, "catalog show c", 0, &["has a loopback address", &command, "is a port of Tenure itself"]);
    node.write("row.json", json!({ "feed": "x", "customer": "c", "host": new }).to_string());
    prints(&node, "catalog try c row.json", 1, &[&command]);

    // Neither a deployment nor a restart approves the host.
    let mut edited = catalog.clone();
    edited["flow"]["labels"]["zone"] = json!("us");
    apply(&node, &edited, "");
    node.restart_as(program()).await;
    shows(&node, "catalogs/c", json!({ "bad_rows": 2, "running": 2, "approved_hosts": [known] })).await;
    assert_eq!(json_of(&node, "flow show f0")["spec"]["source"]["tcp"]["address"], known);
    assert_eq!(internal.connections(), 0);

    prints(&node, &command, 0, &["c approved", "1 bad"]);
    node.until("the flow uses the approved host", async || internal.connections() > 0).await;
}

#[tokio::test]
async fn a_network_in_reach_needs_no_approval_but_a_name_gets_the_nodes_key_only_after_one() {
    let (node, vpn, customer) = (Node::start_with(&[], "reach = ['127.0.0.0/8', '::1']").await, feed(), feed());
    apply(&node, &catalog_of_hosts(&node, true, &[]), "");
    let name = format!("localhost:{}", customer.address.port());
    write_hosts(&node, &[vpn.address.to_string(), name.clone()]);
    shows(&node, "catalogs/c", json!({ "bad_rows": 1, "running": 1 })).await;
    prints(&node, "catalog show c", 0, &[&format!("{name} would receive credentials")]);
    prints(&node, "try document.json --id f1", 1, &["would receive credentials", "--host"]);
    assert_eq!(customer.connections(), 0);

    prints(&node, "catalog approve c --host LOCALHOST", 0, &[]);
    node.until("the host gets the key", async || customer.requests().iter().any(|it| it.contains(TOKEN))).await;
}

#[tokio::test]
async fn approvals_and_held_rows_survive_an_export_and_an_import() {
    let (old, new, first, internal) = (Node::start().await, Node::start().await, feed(), feed());
    apply(&old, &catalog_of_hosts(&old, false, &[first.address.to_string()]), "");
    write_hosts(&old, &[first.address.to_string(), internal.address.to_string()]);
    new.write("export.json", old.api.call(reqwest::Method::POST, "/v1/cluster/export", None).await.expect("an export"));
    prints(&new, "cluster import --file export.json", 0, &[]);
    shows(&new, "catalogs/c", json!({ "bad_rows": 1, "running": 1, "approved_hosts": [first.address] })).await;
    assert_eq!(internal.connections(), 0);
}
