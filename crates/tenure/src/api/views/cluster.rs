//! The cluster as a whole: its store, and what the planner would do.

use serde::{Deserialize, Serialize};
use tenure_core::{id::NodeName, moment::Moment};
use utoipa::ToSchema;

use super::{ComparisonView, DeadNodeView, ReasonView};
use crate::{
    api::{
        backend::{ClusterStatus, PlanPreview},
        complaints,
    },
    calendar::Calendar,
    read_model::ClusterSnapshot,
};

/// The state of the store and of the office.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    /// `embedded`, `memory`, or the kind of database that holds the store: `postgres` or `dynamodb`.
    pub engine: String,
    /// The cluster's random name.
    pub cluster_id: String,
    /// Rises when the store was restored.
    pub lineage: u64,
    /// Who has the office.
    pub coordinator: Option<String>,
    /// The consensus group; null for an engine that has none.
    pub raft: Option<RaftView>,
    /// The database that holds the store; null for an engine without one.
    #[serde(default)]
    pub database: Option<DatabaseView>,
    /// The latest revision this node knows of.
    pub revision: u64,
    /// True if a write would be taken now.
    pub quorum: bool,
    /// `ok`, `degraded` (something is missing, flows are kept running) or `no_quorum`.
    pub health: String,
    /// What is missing, if something is.
    pub complaints: Vec<String>,
    /// True if no complaint is a reason to hold up a deployment. An expiring certificate is none, for example.
    #[serde(default)]
    pub stable: bool,
    /// The nodes that died within the last hour and have not come back, and voters that are not there.
    #[serde(default)]
    pub dead_nodes: Vec<DeadNodeView>,
    /// The node that answered.
    pub answered_by: String,
    /// True if the keys of sealed secrets lie unprotected in the store, because there is no `TENURE_SECRET`.
    #[serde(default)]
    pub keys_in_clear: bool,
}

/// What a new key has sealed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RekeyView {
    /// How many flows and catalogs.
    pub records: usize,
}

/// A server that is no member any more.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberGoneView {
    /// Its name.
    pub name: String,
}

/// The database that holds the store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DatabaseView {
    /// Where it is, without a password.
    pub place: String,
    /// How long its last answer took, in microseconds.
    pub answers_in_us: u64,
    /// Its last error, while requests fail.
    #[serde(default)]
    pub error: Option<String>,
    /// The servers that write there.
    pub servers: Vec<String>,
}

/// The consensus group of the embedded store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RaftView {
    /// Who leads it.
    pub leader: Option<String>,
    /// The consensus term.
    pub term: u64,
    /// Who votes.
    pub voters: Vec<String>,
    /// Who only listens.
    pub learners: Vec<String>,
}

/// What the planner would do now.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlanView {
    /// As of when.
    pub revision: u64,
    /// What it would move: first what there is room for, then what waits for room.
    pub moves: Vec<MoveView>,
    /// What it cannot place.
    pub unplaced: Vec<UnplacedView>,
    /// How many of the moves wait for room, until others have left.
    pub held_back: u64,
    /// Where `compare` asks for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<ComparisonView>,
}

/// One move of a plan.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MoveView {
    /// Which flow.
    pub flow: String,
    /// Where it is.
    pub from: Option<String>,
    /// Where it would go.
    pub to: Option<String>,
    /// Why.
    pub why: String,
    /// True if it waits for room there, until others have left. Of flows that wait for each other, the coordinator lets
    /// one go all the same.
    pub waits_for_room: bool,
}

/// A flow that cannot be placed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct UnplacedView {
    /// Which flow.
    pub flow: String,
    /// Why not.
    pub reason: ReasonView,
}

impl ClusterView {
    pub(in crate::api) fn of(cluster: ClusterStatus, snapshot: &ClusterSnapshot, me: &NodeName, now: Moment) -> Self {
        let records = snapshot.records();
        let dead_nodes = DeadNodeView::all(&cluster, snapshot, me, now);
        let is_alive = |node: &&NodeName| dead_nodes.iter().all(|dead| dead.name != node.as_str());
        let coordinator = records.office.as_ref().map(|office| &office.value.node).filter(is_alive);
        let mut complaints = complaints::failures(&cluster, records, me, coordinator.is_some());
        let stable = complaints.is_empty();
        complaints.extend(complaints::warnings(&cluster, records, Calendar::new(now).unix_ms(now) / 1000));
        let health = match (cluster.quorum, complaints.is_empty()) {
            (false, _) => "no_quorum",
            (true, false) => "degraded",
            (true, true) => "ok",
        };
        let raft = |raft: crate::api::backend::Raft| RaftView {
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
                place: database.place,
                answers_in_us: u64::try_from(database.answers_in.as_micros()).unwrap_or(u64::MAX),
                error: database.error,
                servers: database.servers,
            }),
            revision: cluster.revision.0,
            quorum: cluster.quorum,
            health: health.to_owned(),
            complaints,
            stable,
            dead_nodes,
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
