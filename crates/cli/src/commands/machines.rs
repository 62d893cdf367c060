//! Warns about flows that write to a SQLite file in a cluster of several machines, where each machine would write its
//! own separate file.

use std::net::SocketAddr;

use tenure_api::views::{NodePage, NodeView};
use tenure_document::{
    flow::{
        Spec,
        spec::{ONE_MACHINE, Sink},
    },
    load::LoadedFlow,
};

use super::{client::Client, failure::note};

/// Warns that each machine would write its own file, if any document has a file sink. This is used when there is no
/// cluster to query for its nodes.
pub(super) fn warn_of_files(found: &[LoadedFlow]) {
    if found.iter().any(|found| writes_file(&found.spec)) {
        note(ONE_MACHINE);
    }
}

/// Warns about applied flows that write a file and could run on more than one machine. An error while listing the nodes
/// is ignored, because the flows have already been applied.
pub(super) async fn warn_of_nodes(client: &Client, found: &[LoadedFlow]) {
    if !found.iter().any(|found| writes_file(&found.spec)) {
        return;
    }
    let Ok(page) = client.get::<NodePage>(&["v1", "nodes"], &[]).await else { return };
    let spanning: Vec<&str> = found
        .iter()
        .filter(|found| may_span_machines(&found.spec, &page.nodes))
        .map(|found| found.spec.id.as_str())
        .collect();
    match spanning.as_slice() {
        [] => {}
        [one] => note(&format!("{one} may run on several machines: {ONE_MACHINE}")),
        [first, others @ ..] => {
            note(&format!("{first} and {} more may run on several machines: {ONE_MACHINE}", others.len()));
        }
    }
}

fn writes_file(spec: &Spec) -> bool {
    matches!(spec.sink, Sink::Sqlite(_))
}

/// Whether the flow writes a file and could run on more than one machine. Returns false if any server has a loopback
/// address, because all nodes must then be on the same machine.
fn may_span_machines(spec: &Spec, nodes: &[NodeView]) -> bool {
    let is_loopback = |peer: &String| peer.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    let may_hold = |node: &&NodeView| {
        node.role.as_deref() != Some("server")
            && node.state != "gone"
            && spec.placement.require.iter().all(|(label, value)| node.labels.get(label) == Some(value))
    };
    writes_file(spec)
        && !nodes.iter().filter_map(|node| node.peer.as_ref()).any(is_loopback)
        && nodes.iter().filter(may_hold).count() > 1
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_document::flow::Document;

    use super::*;

    fn node(name: &str, role: &str, peer: &str) -> NodeView {
        let view = json!({
            "name": name, "role": role, "peer": peer, "flows": 0, "running": 0, "coordinator": false,
            "raft_leader": false, "state": "live", "labels": { "name": name }, "standbys": 0, "overlapping_moves": 0,
            "weight": 0, "features": [],
        });
        serde_json::from_value(view).unwrap()
    }

    fn spec(sink: Value, require: Value) -> Spec {
        let document = json!({
            "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": sink,
            "placement": { "require": require },
        });
        serde_json::from_value::<Document>(document).unwrap().check().unwrap()
    }

    #[test]
    fn a_sqlite_sink_causes_a_warning_if_the_flow_could_run_on_several_machines() {
        let anywhere = spec(json!({ "sqlite": { "path": "f.db", "table": "t" } }), json!({}));
        let pinned = spec(json!({ "sqlite": { "path": "f.db", "table": "t" } }), json!({ "name": "n2" }));
        let (one, two) = (node("n1", "all", "10.0.0.1:7071"), node("n2", "all", "10.0.0.2:7071"));
        let both = [one.clone(), two];
        assert!(may_span_machines(&anywhere, &both));
        assert!(!may_span_machines(&pinned, &both));
        assert!(!may_span_machines(&spec(json!({ "stdout": {} }), json!({})), &both));
        assert!(!may_span_machines(&anywhere, &[one, node("n2", "server", "10.0.0.2:7071")]));
        assert!(!may_span_machines(&anywhere, &[node("n1", "all", "127.0.0.1:1"), node("n2", "all", "127.0.0.1:2")]));
    }
}
