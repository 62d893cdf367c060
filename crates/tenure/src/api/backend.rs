//! The one boundary of the API: what it may ask, and what it may change. It knows no engine and
//! nothing of the runtime; an implementation of [`Backend`] knows both.
//!
//! Reading never waits: [`Backend::read_model`] is this node's own. Changing commits to the store, and returns only when
//! the read model has reached that commit, so that a client that changed something reads it back.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use prometheus_client::registry::Registry;
use tenure_connect::source::ingest::Inlets;
use tenure_core::{
    catalog::{CatalogDocument, ListDigest, Survey},
    flow::{Document, Reason, Spec},
    id::{CatalogName, FlowId, NodeName, Revision},
    moment::Moment,
    record::Cordon,
    release::Unread,
    transfer::{
        TransferState,
        rules::{Denial, Signal},
    },
};
use tokio::sync::watch;

use super::{backup::BackupBackend, condition::IfMatch, readiness::NodeHealth, views::DirectorsView};
use crate::{identity::Identity, read_model::ReadModel};

/// What the API needs of a server.
pub trait Backend: Send + Sync + 'static {
    /// The node that answers.
    fn me(&self) -> &NodeName;

    /// The clock that statuses are dated by.
    fn now(&self) -> Moment;

    /// What it knows of the cluster. The API waits on its revisions for a stop to be reached.
    fn read_model(&self) -> &ReadModel;

    /// Creates or replaces flows, one outcome per spec and in their order. Each flow is a commit
    /// of its own or shares one; either way a flow's outcome is its own. An unchanged document
    /// writes nothing. A flow that is there keeps its desired state.
    ///
    /// `only_if` applies to each of them.
    fn apply(&self, specs: Vec<Spec>, only_if: IfMatch) -> BoxFuture<'_, Vec<ApplyOutcome>>;

    /// Changes what is wanted of a flow. Returns the revision of the flow record afterwards; a
    /// change that changes nothing returns the one it has.
    fn change(&self, flow: FlowId, change: FlowChange, only_if: IfMatch) -> BoxFuture<'_, Result<Revision, Refusal>>;

    /// Says what an operator thinks of a node; `None` is uncordon. Returns the revision.
    fn cordon(&self, node: NodeName, cordon: Option<Cordon>) -> BoxFuture<'_, Result<Revision, Refusal>>;

    /// The state of the store and of the office.
    fn cluster(&self) -> BoxFuture<'_, ClusterStatus>;

    /// Removes a server that is gone for good from the consensus group, so that it no longer counts
    /// for the quorum. One without that name, or an engine without a group, is refused.
    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), Refusal>>;

    /// What the planner would do now, changing nothing.
    fn plan(&self) -> BoxFuture<'_, Result<PlanPreview, Refusal>>;

    /// Succeeds when this node has a session, a complete cluster state, and any vote that it is due.
    fn ready(&self) -> Result<(), String>;

    /// The node's own counters.
    fn registry(&self) -> &Registry;

    /// What has to do with the cluster's keys; a backend without any refuses.
    fn catalogs(&self) -> Result<&dyn CatalogBackend, Refusal> {
        Err(Refusal::NotNow("this server keeps no catalogs".to_owned()))
    }

    /// Export and import; a backend without a store refuses.
    fn backups(&self) -> Result<&dyn BackupBackend, Refusal> {
        Err(Refusal::NotNow("this server has no store to export or import".to_owned()))
    }
}

/// What the API needs of a server for catalogs and sealed secrets.
pub trait CatalogBackend: Send + Sync {
    /// Creates or replaces a catalog. Returns the revision of its record.
    fn apply_catalog(&self, document: CatalogDocument) -> BoxFuture<'_, Result<(ApplyEffect, Revision), Refusal>>;

    /// Reads a catalog's list here, changing nothing.
    fn check_catalog(&self, document: CatalogDocument) -> BoxFuture<'_, Result<CatalogPreview, Refusal>>;

    /// Says something about a catalog that is there. Returns the revision.
    fn change_catalog(&self, name: CatalogName, change: CatalogChange) -> BoxFuture<'_, Result<Revision, Refusal>>;

    /// Seals these flows as an apply would, so that a dry run can compare them. Without the keys they stay as they are.
    fn seal_for_comparing<'a>(&'a self, specs: &'a mut [Spec]) -> BoxFuture<'a, ()>;

    /// Makes a new key, and seals every record with it. Returns how many there were. With `force`, keys that no secret
    /// of this node opens are given up.
    fn rekey(&self, force: bool) -> BoxFuture<'_, Result<usize, Refusal>>;
}

/// What the data plane needs of a server.
pub trait TransferBackend: Backend {
    /// Carries out a control plane's call about the transfer with that flow. A stop is waited for so long.
    fn signal(
        &self,
        flow: FlowId,
        signal: Signal,
        stop_within: Duration,
    ) -> BoxFuture<'_, Result<Signaled, NotSignaled>>;
}

/// The answer to such a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Signaled {
    /// The state that it has led to.
    pub state: TransferState,
    /// The transfer's profile.
    pub profile: String,
    /// With what a consumer's data is sent, where the call asks for its address.
    pub token: Option<String>,
}

/// Why there is none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotSignaled {
    /// By the rules.
    Denied(Denial),
    /// By the cluster, and a repeat would not help.
    Refused(Refusal),
    /// The stop is written, and not true yet.
    StopPending,
    /// The store does not answer; a repeat finds out what became of it.
    Unavailable,
}

/// What people say about a catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CatalogChange {
    /// Read the list now.
    Read,
    /// Go on with what is held, if it is exactly this.
    Approve(ListDigest),
    /// Remove it.
    Remove {
        /// Else they stay, as nobody's.
        with_flows: bool,
    },
}

/// What applying a catalog would do.
#[derive(Debug)]
pub struct CatalogPreview {
    /// To its record.
    pub effect: ApplyEffect,
    /// To flows.
    pub survey: Survey,
    /// The first flows, without their secrets.
    pub samples: Vec<Document>,
}

/// A change to what is wanted of a flow.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FlowChange {
    /// Desired: suspended. A terminated flow is refused.
    Suspend {
        /// Do not insist on a sink that does not answer.
        force: bool,
    },
    /// Desired: run.
    Resume,
    /// Desired: terminated.
    Terminate {
        /// Do not insist on a sink that does not answer.
        force: bool,
    },
    /// Start anew under the next attempt; a flow that does not want to run is refused.
    Restart {
        /// Forget the position: the feed is read from its start.
        from_start: bool,
    },
    /// Move to a node; one that cannot have it is refused with the reason.
    Move {
        /// The node that is asked for.
        to: NodeName,
    },
    /// Desired: terminated, and the record goes when it has.
    Forget {
        /// Do not insist on a sink that does not answer.
        force: bool,
    },
}

/// What became of one applied flow.
#[derive(Clone, PartialEq, Debug)]
pub struct ApplyOutcome {
    /// Which flow.
    pub flow: FlowId,
    /// What became of it, with the revision of its record.
    pub result: Result<(ApplyEffect, Revision), Refusal>,
}

/// What an apply did.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApplyEffect {
    /// There was no such flow.
    Created,
    /// Its document was replaced.
    Updated,
    /// It was the same already.
    Unchanged,
}

impl ApplyEffect {
    /// As it appears in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            ApplyEffect::Created => "created",
            ApplyEffect::Updated => "updated",
            ApplyEffect::Unchanged => "unchanged",
        }
    }
}

/// Why a call was refused. Each says by itself whether something was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// There is no such flow, node or member. Nothing was changed.
    NotFound {
        /// `flow`, `node`, `member` or `catalog`.
        what: &'static str,
        /// Its name.
        name: String,
    },
    /// The record is at a revision that the call was not meant for. Nothing was changed.
    Stale {
        /// The revision it has.
        now: Revision,
    },
    /// Something else changed the record at the same moment. Nothing was changed.
    Raced,
    /// A live node cannot read the document. Nothing was changed.
    OlderNode(Unread),
    /// The flow belongs to that catalog. Nothing was changed.
    Owned(CatalogName),
    /// The flow, or its id, belongs to a control plane. Nothing was changed.
    Transfer,
    /// The source of a catalog gave no whole list. Nothing was changed.
    Unreadable(String),
    /// The flow's or cluster's state does not allow it. Nothing was changed.
    NotNow(String),
    /// It can never be right. Nothing was changed.
    Invalid(String),
    /// The store cannot take writes now. Nothing was changed.
    Unavailable(String),
    /// The answer was lost: it may or may not have happened.
    Unknown(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::NotFound { what, name } => write!(f, "there is no {what} {name:?}"),
            Refusal::Stale { now: Revision(0) } => f.write_str("there is no such record, and the call asks for one"),
            Refusal::Stale { now } => write!(f, "the record is at revision {}, which the call rules out", now.0),
            Refusal::Raced => f.write_str("something else changed the record at the same moment"),
            Refusal::OlderNode(unread) => write!(f, "{unread}"),
            Refusal::Owned(catalog) => write!(f, "it belongs to the catalog {catalog}; change or remove its row there"),
            Refusal::Transfer => {
                f.write_str("flows named dps.* are transfers, which their control plane starts and ends")
            }
            Refusal::Unreadable(why) => write!(f, "the list cannot be read: {why}"),
            Refusal::NotNow(why) | Refusal::Invalid(why) => f.write_str(why),
            Refusal::Unavailable(why) => write!(f, "the cluster takes no writes now: {why}"),
            Refusal::Unknown(why) => write!(f, "the answer of the store was lost: {why}"),
        }
    }
}

/// The state of the store and of the office.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterStatus {
    /// `embedded`, `memory`, or the kind of database.
    pub engine: &'static str,
    /// The cluster's random name.
    pub id: String,
    /// See [`tenure_core::token::Token::lineage`].
    pub lineage: u64,
    /// Only for an engine that replicates itself.
    pub raft: Option<Raft>,
    /// Only for an engine that writes into a database.
    pub database: Option<DatabaseStatus>,
    /// The latest revision this node knows of.
    pub revision: Revision,
    /// True if a write would be taken now, as far as this node knows.
    pub quorum: bool,
}

/// The database that holds the store, as the node that answers sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DatabaseStatus {
    /// Where it is, for people.
    pub place: String,
    /// How long its last answer took.
    pub answers_in: Duration,
    /// Its last error, while requests fail.
    pub error: Option<String>,
    /// The servers that write there.
    pub servers: Vec<String>,
}

/// The consensus group of the embedded engine. A member without a known name is shown by its
/// address.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Raft {
    /// Who leads it, as far as this node knows.
    pub leader: Option<String>,
    /// The consensus term.
    pub term: u64,
    /// Who votes.
    pub voters: Vec<String>,
    /// Who only listens.
    pub learners: Vec<String>,
    /// The members that cannot be reached, by name, each with its address and the error.
    pub unreachable: BTreeMap<String, String>,
    /// The addresses behind `--join` that reject this node, each with the error.
    pub rejecting: BTreeMap<String, String>,
    /// The addresses behind `--join` that belong to another cluster.
    pub other_clusters: Vec<String>,
}

impl Raft {
    /// True if it votes or listens.
    pub fn has(&self, name: &NodeName) -> bool {
        self.voters.iter().chain(&self.learners).any(|member| member == name.as_str())
    }
}

/// What the planner would do now.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PlanPreview {
    /// As of when.
    pub revision: Revision,
    /// What it would move: first what there is room for, then what waits for room.
    pub moves: Vec<PlannedMove>,
    /// What it cannot place, and why.
    pub unplaced: Vec<(FlowId, Reason)>,
}

/// One move of a plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedMove {
    /// Which flow.
    pub flow: FlowId,
    /// Where it is; none if it has no holder.
    pub from: Option<NodeName>,
    /// Where it would go; none if it would only be released or stopped.
    pub to: Option<NodeName>,
    /// Why, for people, such as `balance, n1 had more`.
    pub why: String,
    /// It waits for room, until others have left. Of flows that wait for each other, the coordinator lets one go all
    /// the same.
    pub waits_for_room: bool,
}

/// What the API is told at start.
#[derive(Clone, Debug)]
pub struct ApiSettings {
    /// How long suspend, terminate and delete wait for the flow to have stopped: 2 x TTL.
    pub stop_within: Duration,
    /// The addresses it is bound to is a loopback one: only requests that name a loopback host
    /// are answered, so that no web page can reach it by a name of its own.
    pub loopback_only: bool,
    /// The cluster's secret, if it has one: beyond loopback callers show a token that was signed with it.
    pub identity: Option<Arc<Identity>>,
    /// The directors that a node advertises to.
    pub directors: watch::Sender<DirectorsView>,
    /// The `ingest` flows that run here.
    pub inlets: Inlets,
    /// What decides about readiness, apart from the session.
    pub health: NodeHealth,
}
