//! A node's own files are closed to other users and to flows.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
};

use serde_json::json;

use crate::support::{
    cluster::program,
    node::{Node, flow},
};

#[tokio::test]
async fn only_its_owner_can_read_the_store_even_in_a_public_directory() {
    let mut node = Node::start().await;
    let (data, log) = (node.path("data"), node.path("data/raft.redb"));
    let mode = || fs::metadata(&log).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o600);
    // Release 0.5.0 left the files like this in a directory that it had not created.
    fs::set_permissions(data, Permissions::from_mode(0o755)).unwrap();
    fs::set_permissions(&log, Permissions::from_mode(0o644)).unwrap();
    node.restart_as(program()).await;
    assert_eq!(mode(), 0o600);
}

#[tokio::test]
async fn a_flow_cannot_send_the_settings_or_the_data_of_its_node() {
    let node = Node::start().await;
    fs::create_dir(node.path("data/rejected")).unwrap();
    node.write("data/rejected/other.ndjson", "{}");
    let source = json!({ "tcp": { "address": "127.0.0.1:1", "hello": "{p}" } });
    let mut document = flow(source, json!({}), json!({ "seq": "/seq" }));
    for file in ["data/rejected/other.ndjson", "tenure.toml", "/proc/self/cmdline"] {
        document["params"] = json!({ "p": { "file": file } });
        node.apply(&document).await;
        node.reports(&format!("{file} holds the node's own")).await;
    }
}
