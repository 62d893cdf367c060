//! API types for the cluster's status and the placement plan.

use serde::{Deserialize, Serialize};
use tenure_document::{id::NodeName, moment::Moment};
use tenure_node::{
    backend::{ClusterStatus, PlanPreview},
    calendar::Calendar,
    read_model::ClusterSnapshot,
};
use utoipa::ToSchema;

use super::{BacklogView, CatalogLine, CatalogProblemView, ComparisonView, DeadNodeView, ReasonView};
use crate::cluster_problems;

/// The status of the cluster: its store, coordinator and health.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    /// The store engine: `embedded`, `memory`, or the kind of database that holds the store (`postgres` or `dynamodb`).
    pub engine: String,
    /// The cluster's randomly generated ID.
    pub cluster_id: String,
    /// The first part of every fencing token. It increases when the store is restored.
    pub lineage: u64,
    /// The name of the coordinator, the server that assigns flows to nodes; null if there is none.
    pub coordinator: Option<String>,
    /// The Raft group of the embedded store; null for other engines.
    pub raft: Option<RaftView>,
    /// The database that holds the store; null if the engine does not use one.
    pub database: Option<DatabaseView>,
    /// The latest store revision that this node has seen.
    pub revision: u64,
    /// True if the store can accept writes at the moment.
    pub quorum: bool,
    /// One of `ok`, `degraded` (there is a problem, but flows are kept running) or `no_quorum` (the store accepts no
    /// writes).
    pub health: String,
    /// A human-readable description of each current problem; empty if there are none.
    pub complaints: Vec<String>,
    /// True if none of the problems should block a deployment. For example, a certificate that expires soon is a
    /// problem, but does not block one.
    pub stable: bool,
    /// The problems of catalogs, most serious first. Like the states of flows, they do not affect `health`,
    /// `complaints` or `stable`.
    pub catalog_problems: Vec<CatalogProblemView>,
    /// The nodes that died within the last hour and have not returned, and any Raft voters that are missing.
    pub dead_nodes: Vec<DeadNodeView>,
    /// The name of the node that produced this response.
    pub answered_by: String,
    /// True if the keys that seal secrets are stored unencrypted, because `TENURE_SECRET` is not set.
    pub keys_in_clear: bool,
    /// The waiting and dropped records on all nodes that have a session. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<BacklogView>,
}

/// The result of rotating the key that seals secrets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RekeyView {
    /// The number of flows and catalogs whose secrets were encrypted with the new key. The registrations of dataspace
    /// control planes count as one more record.
    pub records: usize,
}

/// A server that was removed from the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberGoneView {
    /// The server's name.
    pub name: String,
}

/// The database that holds the store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DatabaseView {
    /// The location of the database, without the password.
    pub place: String,
    /// The latency of the last request to the database, in microseconds.
    pub answers_in_us: u64,
    /// The last error from the database, for as long as requests keep failing.
    pub error: Option<String>,
    /// The servers that write to the database.
    pub servers: Vec<String>,
}

/// The Raft group of the embedded store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RaftView {
    /// The name of the Raft leader; null if none is known.
    pub leader: Option<String>,
    /// The current Raft term.
    pub term: u64,
    /// The voting members.
    pub voters: Vec<String>,
    /// The members that replicate the log but do not vote.
    pub learners: Vec<String>,
}

/// The moves that the planner would make now.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlanView {
    /// The store revision that the plan is based on.
    pub revision: u64,
    /// The planned moves. Those that can start now come first, followed by those that wait for capacity.
    pub moves: Vec<MoveView>,
    /// The flows that cannot be placed on any node.
    pub unplaced: Vec<UnplacedView>,
    /// The number of moves that must wait for other flows to leave the target node.
    pub held_back: u64,
    /// A comparison with other placement methods. Present only if the request set `compare`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<ComparisonView>,
}

/// One move of a plan.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MoveView {
    /// The ID of the flow to move.
    pub flow: String,
    /// The node that holds the flow now; null if there is none.
    pub from: Option<String>,
    /// The target node; null if the flow would only be released or stopped.
    pub to: Option<String>,
    /// A human-readable explanation of the move.
    pub why: String,
    /// True if the move must wait for other flows to leave the target node. If moves between full nodes block each
    /// other, the coordinator starts one of those moves anyway.
    pub waits_for_room: bool,
}

/// A flow that cannot be placed on any node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct UnplacedView {
    /// The flow's ID.
    pub flow: String,
    /// The reason why no node can take the flow.
    pub reason: ReasonView,
}

impl ClusterView {
    pub(crate) fn of(cluster: ClusterStatus, snapshot: &ClusterSnapshot, me: &NodeName, now: Moment) -> Self {
        let records = snapshot.records();
        let dead_nodes = DeadNodeView::all(&cluster, snapshot, me, now);
        let is_alive = |node: &&NodeName| dead_nodes.iter().all(|dead| dead.name != node.as_str());
        let coordinator = records.leadership.as_ref().map(|leadership| &leadership.value.node).filter(is_alive);
        let mut problems = cluster_problems::failures(&cluster, records, me, coordinator.is_some());
        let stable = problems.is_empty();
        problems.extend(cluster_problems::warnings(&cluster, records, Calendar::new(now).unix_ms(now) / 1000));
        problems.extend(cluster_problems::of_backlogs(snapshot.backlogs()));
        let backlogs = snapshot.backlogs().nodes().iter().filter_map(|(name, node)| Some((name, node.total()?)));
        let health = match (cluster.quorum, problems.is_empty()) {
            (false, _) => "no_quorum",
            (true, false) => "degraded",
            (true, true) => "ok",
        };
        let raft = |raft: tenure_node::backend::Raft| RaftView {
            leader: raft.leader,
            term: raft.term,
            voters: raft.voters,
            learners: raft.learners,
        };
        ClusterView {
            engine: cluster.engine.to_owned(),
            cluster_id: cluster.id,
            lineage: cluster.lineage,
            keys_in_clear: records.sealing.as_ref().is_some_and(|keys| keys.value.clear.is_some()),
            coordinator: coordinator.map(NodeName::to_string),
            raft: cluster.raft.map(raft),
            database: cluster.database.map(|database| DatabaseView {
                place: database.location,
                answers_in_us: u64::try_from(database.latency.as_micros()).unwrap_or(u64::MAX),
                error: database.error,
                servers: database.servers,
            }),
            revision: cluster.revision.0,
            quorum: cluster.quorum,
            health: health.to_owned(),
            complaints: problems,
            stable,
            catalog_problems: CatalogProblemView::all(&CatalogLine::all(snapshot, now)),
            dead_nodes,
            backlog: BacklogView::sum(backlogs),
            answered_by: me.to_string(),
        }
    }
}

impl From<PlanPreview> for PlanView {
    fn from(plan: PlanPreview) -> PlanView {
        let text = |name: NodeName| name.to_string();
        let held_back = plan.moves.iter().filter(|m| m.waits_for_room).count() as u64;
        let moves = plan.moves.into_iter().map(|m| MoveView {
            flow: m.flow.to_string(),
            from: m.from.map(text),
            to: m.to.map(text),
            why: m.why,
            waits_for_room: m.waits_for_room,
        });
        let unplaced =
            plan.unplaced.iter().map(|(flow, reason)| UnplacedView { flow: flow.to_string(), reason: reason.into() });
        PlanView {
            revision: plan.revision.0,
            moves: moves.collect(),
            unplaced: unplaced.collect(),
            held_back,
            comparison: None,
        }
    }
}
