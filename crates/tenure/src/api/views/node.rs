//! Nodes.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tenure_core::{
    cluster_state::Stored,
    id::NodeName,
    moment::Moment,
    record::{Cordon, Node},
};
use utoipa::ToSchema;

use crate::{
    api::{backend::ClusterStatus, complaints::dead_voters, readiness::own_fault},
    read_model::ClusterSnapshot,
};

/// All nodes, as of one revision.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodePage {
    /// As of when.
    pub revision: u64,
    /// The nodes, in the order of their names.
    pub nodes: Vec<NodeView>,
    /// The nodes that died within the last hour and have not come back, and voters that are not there.
    #[serde(default)]
    pub dead: Vec<DeadNodeView>,
}

/// A node that is not there, and did not say that it leaves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeadNodeView {
    /// Its name.
    pub name: String,
    /// Since when; null if this server does not know.
    pub for_ms: Option<u64>,
    /// The labels that it had.
    pub labels: BTreeMap<String, String>,
}

/// A node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// Its name.
    pub name: String,
    /// Where its API answers.
    pub api: Option<String>,
    /// Where its peers reach it; servers only.
    pub peer: Option<String>,
    /// `all`, `server` or `worker`.
    pub role: Option<String>,
    /// Its session.
    pub session: Option<u64>,
    /// How many flows it has.
    pub flows: u64,
    /// What they weigh together, to be compared with `capacity`.
    #[serde(default)]
    pub weight: u64,
    /// How many of them run.
    pub running: u64,
    /// The processor time that it used or waited for in the last seconds, in percent of what it may use; null if it does
    /// not say.
    #[serde(default)]
    pub busy_percent: Option<u64>,
    /// True if it has the office.
    pub coordinator: bool,
    /// True if it leads the embedded store.
    pub raft_leader: bool,
    /// `live`, `suspected` (its process seems gone, and its session lives), `leaving`, `silent` (its session lives, and it has told nothing for 12 s) or `gone`.
    pub state: String,
    /// `cordoned` or `draining`, if an operator said so.
    pub cordon: Option<String>,
    /// Why the node is unfit, if it cannot run flows that other nodes can.
    #[serde(default)]
    pub unfit: Option<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The most weight it takes; null means no limit.
    pub capacity: Option<u64>,
    /// Its software version.
    pub version: Option<String>,
}

/// What a call about a node did.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CordonView {
    /// Which node.
    pub name: String,
    /// `cordoned`, `draining`, or null.
    pub cordon: Option<String>,
    /// The revision of the change.
    pub revision: u64,
}

pub(in crate::api) fn cordon_word(cordon: Cordon) -> &'static str {
    match cordon {
        Cordon::Cordoned => "cordoned",
        Cordon::Draining => "draining",
    }
}

impl DeadNodeView {
    /// All of them, in the order of their names.
    pub(in crate::api) fn all(
        cluster: &ClusterStatus,
        snapshot: &ClusterSnapshot,
        me: &NodeName,
        now: Moment,
    ) -> Vec<DeadNodeView> {
        let voters = cluster.raft.iter().flat_map(|raft| dead_voters(raft, cluster.quorum, snapshot.records(), me));
        let mut all: BTreeMap<&str, _> = voters.map(|name| (name, (None, BTreeMap::new()))).collect();
        for (name, node) in snapshot.dead(now) {
            all.insert(name.as_str(), (Some(now.since(node.at).as_millis() as u64), node.record.labels.clone()));
        }
        all.into_iter().map(|(name, (for_ms, labels))| DeadNodeView { name: name.to_owned(), for_ms, labels }).collect()
    }
}

impl NodeView {
    /// A node that nobody has heard of but an operator.
    pub(in crate::api) fn gone(name: &NodeName) -> NodeView {
        NodeView {
            name: name.to_string(),
            api: None,
            peer: None,
            role: None,
            session: None,
            flows: 0,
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
        }
    }

    /// A node with a session.
    pub(in crate::api) fn live(name: &NodeName, stored: &Stored<Arc<Node>>) -> NodeView {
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
            ..NodeView::gone(name)
        }
    }
}
