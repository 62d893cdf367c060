//! The private hosts that release 0.5.0 has read from a list count as approved.

use serde_json::json;

use super::VERSION;
use crate::{
    catalog::{
        hosts::{catalog_of_hosts, feed, write_hosts},
        one_node::{apply, shows},
    },
    support::{
        cluster::{program, released},
        node::Node,
    },
};

#[tokio::test]
async fn flows_with_private_hosts_and_the_nodes_key_keep_running_through_an_upgrade_and_back() {
    let (mut node, [first, second, internal]) = (Node::start_as(released(VERSION)).await, [feed(), feed(), feed()]);
    let mut hosts = vec![first.address.to_string(), format!("localhost:{}", second.address.port())];
    apply(&node, &catalog_of_hosts(&node, true, &hosts), "");
    shows(&node, "catalogs/c", json!({ "running": 2 })).await;

    node.restart_as(program()).await;
    shows(&node, "catalogs/c", json!({ "running": 2, "bad_rows": 0, "to_change": 0, "approved_hosts": hosts })).await;
    hosts.push(internal.address.to_string());
    write_hosts(&node, &hosts);
    shows(&node, "catalogs/c", json!({ "running": 2, "bad_rows": 1 })).await;
    let connections = [&first, &second, &internal].map(|it| it.connections());
    assert_eq!(connections, [2, 2, 0], "recording the approvals restarts no flow");

    write_hosts(&node, &hosts[..2]);
    node.restart_as(released(VERSION)).await;
    shows(&node, "catalogs/c", json!({ "running": 2, "bad_rows": 0 })).await;
}
