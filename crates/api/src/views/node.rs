//! API types for nodes.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tenure_control::{
    cluster_state::Stored,
    store_entry::{Cordon, Node},
};
use tenure_document::{id::NodeName, moment::Moment};
use tenure_node::{backend::ClusterStatus, read_model::ClusterSnapshot};
use utoipa::ToSchema;

use super::BacklogView;
use crate::{cluster_problems::dead_voters, readiness::own_fault};

/// All nodes, at a single revision of the store.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodePage {
    /// The store revision that this response reflects.
    pub revision: u64,
    /// The nodes, ordered by name.
    pub nodes: Vec<NodeView>,
    /// The nodes that died within the last hour and have not returned, and any Raft voters that are missing.
    pub dead: Vec<DeadNodeView>,
}

/// A node that disappeared without shutting down cleanly.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeadNodeView {
    /// The node's name.
    pub name: String,
    /// Milliseconds since the node's session ended; null if this server does not know.
    pub for_ms: Option<u64>,
    /// The labels that the node had.
    pub labels: BTreeMap<String, String>,
    /// The backlogs that the node last reported. Absent if it had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<BacklogView>,
}

/// The status of a node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// The node's name.
    pub name: String,
    /// The address of the node's API.
    pub api: Option<String>,
    /// The address at which other nodes reach this server; null for a worker.
    pub peer: Option<String>,
    /// The node's role: `all`, `server` or `worker`.
    pub role: Option<String>,
    /// The ID of the node's session; null if it has none.
    pub session: Option<u64>,
    /// The number of flows assigned to the node.
    pub flows: u64,
    /// The number of standbys on the node, for flows that other nodes hold.
    pub standbys: u64,
    /// The number of the node's flows that are moving, and keep running until their next node has connected.
    pub overlapping_moves: u64,
    /// The total weight of the node's flows and standbys, for comparison with `capacity`.
    pub weight: u64,
    /// The number of the node's flows that are running.
    pub running: u64,
    /// The CPU time that the node used or waited for in the last few seconds, as a percentage of the CPU available to
    /// it; null if the node has not reported it.
    pub busy_percent: Option<u64>,
    /// True if the node is the coordinator.
    pub coordinator: bool,
    /// True if the node is the Raft leader of the embedded store.
    pub raft_leader: bool,
    /// One of `live`, `suspected` (the process appears to be dead, but its session has not expired yet), `leaving`
    /// (shutting down), `silent` (it has a session, but has sent no status report for 12 s) or `gone` (it has no
    /// session).
    pub state: String,
    /// `cordoned` or `draining` if an operator has cordoned or drained the node; otherwise null.
    pub cordon: Option<String>,
    /// Why the node is unfit, if it cannot run flows that other nodes can.
    pub unfit: Option<String>,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
    /// The maximum total weight of flows that the node accepts; null means no limit.
    pub capacity: Option<u64>,
    /// The release of Tenure that the node runs.
    pub version: Option<String>,
    /// Which of the features `kafka`, `mqtt` and `nats` the node was built with.
    pub features: Vec<String>,
    /// The node's waiting and dropped records, including those of flows that it no longer holds. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<BacklogView>,
}

/// The result of cordoning, draining or uncordoning a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CordonView {
    /// The node's name.
    pub name: String,
    /// The new setting: `cordoned`, `draining`, or null if the node was uncordoned.
    pub cordon: Option<String>,
    /// The revision of the change.
    pub revision: u64,
}

pub(crate) fn cordon_name(cordon: Cordon) -> &'static str {
    match cordon {
        Cordon::Cordoned => "cordoned",
        Cordon::Draining => "draining",
    }
}

impl DeadNodeView {
    /// Returns all dead nodes and missing voters, ordered by name.
    pub(crate) fn all(
        cluster: &ClusterStatus,
        snapshot: &ClusterSnapshot,
        me: &NodeName,
        now: Moment,
    ) -> Vec<DeadNodeView> {
        let voters = cluster.raft.iter().flat_map(|raft| dead_voters(raft, cluster.quorum, snapshot.records(), me));
        let mut all: BTreeMap<&str, _> = voters.map(|name| (name, (None, BTreeMap::new(), None))).collect();
        for (name, node) in snapshot.dead(now) {
            let backlog = BacklogView::sum(node.backlog.map(|backlog| (name, backlog)));
            all.insert(
                name.as_str(),
                (Some(now.since(node.at).as_millis() as u64), node.record.labels.clone(), backlog),
            );
        }
        all.into_iter()
            .map(|(name, (for_ms, labels, backlog))| DeadNodeView { name: name.to_owned(), for_ms, labels, backlog })
            .collect()
    }
}

impl NodeView {
    /// Returns the API view of a node that has no session, but is still cordoned or still has flows assigned to it.
    pub(crate) fn gone(name: &NodeName) -> NodeView {
        NodeView {
            name: name.to_string(),
            api: None,
            peer: None,
            role: None,
            session: None,
            flows: 0,
            standbys: 0,
            overlapping_moves: 0,
            weight: 0,
            running: 0,
            busy_percent: None,
            coordinator: false,
            raft_leader: false,
            state: "gone".to_owned(),
            cordon: None,
            unfit: None,
            labels: BTreeMap::new(),
            capacity: None,
            version: None,
            features: Vec::new(),
            backlog: None,
        }
    }

    /// Returns the view of a node that has a session.
    pub(crate) fn live(name: &NodeName, stored: &Stored<Arc<Node>>) -> NodeView {
        let node = &*stored.value;
        let role = match (&node.peer, node.runs_flows) {
            (Some(_), true) => "all",
            (Some(_), false) => "server",
            (None, _) => "worker",
        };
        NodeView {
            api: Some(node.api.clone()),
            peer: node.peer.clone(),
            role: Some(role.to_owned()),
            session: Some(stored.session().0),
            state: match node {
                Node { suspected: true, .. } => "suspected",
                Node { leaving: true, .. } => "leaving",
                _ => "live",
            }
            .to_owned(),
            unfit: node.self_check.as_ref().and_then(|it| it.own_fault()).map(own_fault),
            labels: node.labels.clone(),
            capacity: node.capacity,
            version: Some(node.version.clone()),
            features: node.features.names().map(str::to_owned).collect(),
            ..NodeView::gone(name)
        }
    }
}
