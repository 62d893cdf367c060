//! The only boundary between the API and the rest of the node. It defines everything that the API can read or change.
//! The API does not depend on a store engine or on the runtime; an implementation of [`Backend`] depends on both.
//!
//! Reads never wait, because they use [`Backend::read_model`], this node's local view of the cluster. A change is
//! committed to the store, and the call returns only when the local view includes that commit. A client therefore
//! always reads its own writes.

pub mod backup;
mod condition;
pub mod labels;
mod position;
mod prune;
mod rollback;
pub mod tokens;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use prometheus_client::registry::Registry;
use serde_json::value::RawValue;
use tenure_control::{
    catalog::{FieldChange, Harm, HarmedFlows, ListDigest, Survey},
    cluster_state::Stored,
    control_plane::registry::{ControlPlaneRegistry, RegistryChange, RegistryDenial, Requester},
    store_entry::{Cordon, Flow, history::FlowAction},
    transfer::{
        TransferState,
        gateway::{Gateway, GatewayDenial},
        rules::{Denial, Signal},
    },
};
use tenure_document::{
    catalog::CatalogDocument,
    features::Features,
    flow::{Document, Reason, Spec, spec::Secret},
    host::Host,
    id::{CatalogName, FlowId, NodeName, Revision},
    moment::Moment,
    release::Unread,
    token::Token,
};
use tenure_flow_rules::gap::AcknowledgedLoss;
use tenure_flow_rules::gap::BackfillRequest;
use tenure_flow_rules::scope::PositionChange;

use self::{backup::BackupBackend, labels::LabelSelector, tokens::RevocationBackend};
pub use self::{
    condition::{IfMatch, Tags},
    position::{backfill_request, check_replay, check_seek, position_change},
    prune::{KeptFlowView, PruneView},
    rollback::rollback_target,
};
use crate::read_model::ReadModel;

/// The operations that the API needs from a server.
pub trait Backend: Send + Sync + 'static {
    /// Returns the name of this node.
    fn me(&self) -> &NodeName;

    /// Returns the current time on the clock that timestamps status reports.
    fn now(&self) -> Moment;

    /// Returns this node's view of the cluster. The API watches it for changes while it waits for a flow to stop.
    fn read_model(&self) -> &ReadModel;

    /// Creates or replaces flows, and returns one outcome per spec, in the same order. Flows may share a commit, but
    /// each succeeds or fails independently. An unchanged document writes nothing. An existing flow keeps its desired
    /// state.
    ///
    /// The precondition `only_if` applies to each flow separately.
    fn apply(&self, specs: Vec<Spec>, only_if: IfMatch) -> BoxFuture<'_, Vec<ApplyOutcome>>;

    /// Like [`Backend::apply`], but each flow carries its position over to its new table, and fails if it cannot. A backend
    /// that runs no flows has no positions to keep.
    fn apply_keeping_positions(&self, specs: Vec<Spec>, only_if: IfMatch) -> BoxFuture<'_, Vec<ApplyOutcome>> {
        self.apply(specs, only_if)
    }

    /// Applies `change` to a flow. Returns the revision of the flow record afterwards, which is its current revision if
    /// the change had no effect.
    fn change(
        &self,
        flow: FlowId,
        change: FlowChange,
        only_if: IfMatch,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Revision, BackendError>>;

    /// Sets a node's cordon, or uncordons the node if `cordon` is `None`. Returns the revision of the change.
    fn cordon(&self, node: NodeName, cordon: Option<Cordon>) -> BoxFuture<'_, Result<Revision, BackendError>>;

    /// Returns the status of the store and of the coordinator leadership.
    fn cluster(&self) -> BoxFuture<'_, ClusterStatus>;

    /// Removes a permanently lost server from the Raft group, so that it no longer counts towards the quorum. Fails if
    /// there is no such member, or if the store engine does not use Raft.
    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), BackendError>>;

    /// Returns the moves that the planner would make now, without changing anything.
    fn plan(&self) -> BoxFuture<'_, Result<PlanPreview, BackendError>>;

    /// Succeeds when this node has a session and a complete cluster state, and has become a Raft voter if it is meant
    /// to be one.
    fn ready(&self) -> Result<(), NotReady>;

    /// Returns the registry of this node's own metrics.
    fn registry(&self) -> &Registry;

    /// Returns the catalog operations, which need the cluster's sealing keys. Fails if this backend has no keys.
    fn catalogs(&self) -> Result<&dyn CatalogBackend, BackendError> {
        Err(BackendError::WrongState("this server does not support catalogs".to_owned()))
    }

    /// Returns the export and import operations. Fails if this backend has no store.
    fn backups(&self) -> Result<&dyn BackupBackend, BackendError> {
        Err(BackendError::WrongState("this server has no store to export or import".to_owned()))
    }

    /// Returns the operations on revoked API tokens. Fails if this backend has no store.
    fn revocations(&self) -> Result<&dyn RevocationBackend, BackendError> {
        Err(BackendError::WrongState("this server has no store for revoked API tokens".to_owned()))
    }
}

/// The operations that the API needs from a server for catalogs, holds and sealed secrets.
pub trait CatalogBackend: Send + Sync {
    /// Creates or replaces a catalog. Returns the revision of its record.
    fn apply_catalog(
        &self,
        document: CatalogDocument,
        caller: Caller,
    ) -> BoxFuture<'_, Result<(ApplyEffect, Revision), BackendError>>;

    /// Like [`CatalogBackend::apply_catalog`], but first reads the rows to find the flows whose positions are concerned.
    fn apply_catalog_checked(
        &self,
        document: CatalogDocument,
        options: CatalogOptions,
        caller: Caller,
    ) -> BoxFuture<'_, Result<AppliedCatalog, BackendError>>;

    /// Reads a catalog's rows on this server and previews the changes that they would cause, without changing anything.
    fn check_catalog(
        &self,
        document: CatalogDocument,
        keep: bool,
    ) -> BoxFuture<'_, Result<CatalogPreview, BackendError>>;

    /// Applies `change` to an existing catalog. Returns the revision of the change.
    fn change_catalog(
        &self,
        name: CatalogName,
        change: CatalogChange,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Revision, BackendError>>;

    /// Returns the flows that a catalog would make from `row`, with their secrets decrypted. Nothing is stored.
    fn flows_of_row(&self, name: CatalogName, row: Box<RawValue>) -> BoxFuture<'_, Result<Vec<Spec>, BackendError>>;

    /// Restores version `to` of a catalog, or else the last version that has reached all flows. The flows are changed
    /// without waves.
    fn roll_back_catalog(
        &self,
        name: CatalogName,
        to: Option<u64>,
        options: CatalogOptions,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Rollback, BackendError>>;

    /// Places or releases the hold on the flows with `labels`. Returns whether that has changed anything.
    fn change_hold(
        &self,
        labels: BTreeMap<String, String>,
        change: HoldChange,
        caller: Caller,
    ) -> BoxFuture<'_, Result<(bool, Revision), BackendError>>;

    /// Reads a catalog's list again, and marks the selected flows for removal if their rows are missing.
    fn prune_catalog(
        &self,
        name: CatalogName,
        selection: PruneSelection,
        dry_run: bool,
    ) -> BoxFuture<'_, Result<PruneView, BackendError>>;

    /// Seals the secrets in `specs` in the same way as applying the flows would. A dry run can then compare `specs`
    /// with the stored flows. If the sealing keys are unavailable, `specs` is left unchanged.
    fn seal_for_comparing<'a>(&'a self, specs: &'a mut [Spec]) -> BoxFuture<'a, ()>;

    /// Generates a new sealing key and encrypts the secrets of every flow and catalog with it. Returns the number of
    /// flows and catalogs. With `force`, discards any old sealing key that this node cannot decrypt with its cluster
    /// secrets.
    fn rekey(&self, force: bool) -> BoxFuture<'_, Result<usize, BackendError>>;
}

/// The server operations that the API needs to run dataspace transfers on behalf of a control plane.
pub trait TransferBackend: Backend {
    /// Executes a request from a dataspace control plane. `flow` is the flow that runs the transfer. If the request
    /// stops the transfer, waits up to `stop_timeout` for the stop to be confirmed.
    fn signal(
        &self,
        flow: FlowId,
        signal: Signal,
        stop_timeout: Duration,
    ) -> BoxFuture<'_, Result<SignalOutcome, SignalError>>;

    /// Returns the flow of a pull transfer that this server's gateway may serve at this moment. Check this again before
    /// each piece of data is passed on.
    fn admit(&self, flow: &FlowId) -> Result<Stored<Arc<Flow>>, GatewayDenial>;

    /// Decrypts the sealed secrets of a document.
    fn unseal(&self, document: Document) -> BoxFuture<'_, Result<Document, Reason>>;
}

/// The store operations for the registrations of control planes.
pub trait ControlPlaneBackend: Backend {
    /// Reads the registrations from the store, with their secrets sealed. The result includes every change that any
    /// server has confirmed.
    fn control_planes(&self) -> BoxFuture<'_, Result<ControlPlaneRegistry, BackendError>>;

    /// Makes one attempt to change a registration. The inner error means that `requester` may not make the change.
    fn change_control_plane<'a>(
        &'a self,
        requester: &'a Requester,
        change: &'a RegistryChange,
    ) -> BoxFuture<'a, Result<Result<(), RegistryDenial>, BackendError>>;

    /// Decrypts a secret in a registration.
    fn open_secret(&self, secret: Secret) -> BoxFuture<'_, Result<String, UndecryptableSecret>>;
}

/// The result of a successful control plane request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SignalOutcome {
    /// The state of the transfer after the request.
    pub state: TransferState,
    /// The name of the transfer's profile.
    pub profile: String,
    /// The decrypted access token that the other participant must present when it sends data to this cluster, or reads
    /// data from it. Set only if the response to the control plane must include this cluster's data address.
    pub token: Option<Secret>,
    /// How the gateways serve the transfer, if they do.
    pub gateway: Option<Gateway>,
    /// True for the consumer of a pull transfer that does not renew its token.
    pub lacks_renewal: bool,
}

/// The reason why a control plane request failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SignalError {
    /// The request is not allowed in the transfer's current state.
    Denied(Denial),
    /// The cluster rejected the request, and a retry would not help.
    Refused(BackendError),
    /// The request to stop the transfer is committed to the store, but the transfer is not yet confirmed to have
    /// stopped.
    StopPending,
    /// The store is not responding, so the request may or may not have taken effect. Retry the request to find out.
    Unavailable,
}

/// Who makes a request, and why. It is recorded in the history of the flow or catalog.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    /// The name of the API token, if the request needed one.
    pub token: Option<String>,
    /// The user's note.
    pub note: Option<String>,
}

/// The result of a request to roll a catalog back.
#[derive(Debug)]
pub struct Rollback {
    /// The number of the restored version, or `None` if the catalog already had its document.
    pub restores: Option<u64>,
    /// The fields of the catalog's document that have changed.
    pub changes: Vec<FieldChange>,
    /// The revision at which the request took effect.
    pub revision: Revision,
}

/// An operator's request concerning a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HoldChange {
    /// Suspend every flow that gets the labels from now on.
    Place,
    /// Remove the hold. Its flows stay suspended.
    Release,
}

/// An operator's request concerning a catalog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CatalogChange {
    /// Read the catalog's rows now.
    Read,
    /// Approve changes that the catalog is holding back. These are either flow removals, or updates that were paused
    /// because an earlier group of updates (a wave) failed. The digest identifies the exact list of changes to approve.
    Approve(ListDigest),
    /// Let the catalog's rows use the hosts that these patterns include.
    ApproveHosts(Vec<Host>),
    /// Change no existing flow until the catalog is resumed or rolled back.
    Pause,
    /// End a pause.
    Resume,
    /// Remove the catalog.
    Remove {
        /// Whether to remove the catalog's flows too. Otherwise they keep running, unmanaged.
        with_flows: bool,
    },
}

/// The flows of a catalog to remove if their rows are missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PruneSelection {
    /// Every flow whose row is missing.
    All,
    /// The flows with these IDs.
    Flows(BTreeSet<FlowId>),
    /// The flows with these labels.
    Labelled(LabelSelector),
}

/// A preview of the changes that applying a catalog would make.
#[derive(Debug)]
pub struct CatalogPreview {
    /// The effect on the catalog's own record.
    pub effect: ApplyEffect,
    /// The fields of the catalog's document that would change.
    pub changes: Vec<FieldChange>,
    /// The flows that would be created, changed or removed.
    pub survey: Survey,
    /// The documents of the first few flows, with their secrets hidden.
    pub samples: Vec<Document>,
    /// The flows whose positions the changes concern.
    pub positions: Vec<(FlowId, PositionChange)>,
    /// See [`Survey::effects`].
    pub effects: Vec<HarmedFlows>,
}

/// How a new version of a catalog changes its flows.
#[derive(Clone, Debug, Default)]
pub struct CatalogOptions {
    /// Whether the flows carry their positions over. The request fails if one of them cannot. Otherwise, an earlier
    /// such request stays in effect unless the document changes the flows.
    pub keep_positions: bool,
    /// The harms that are approved in advance.
    pub accepted: Vec<Harm>,
    /// For a rollback, the position from which each of these flows reads its feed again.
    pub rewinds: BTreeMap<FlowId, String>,
    /// Whether the document may be one that was rolled back. Except in a rollback, it also confirms the catalog's list.
    pub force: bool,
}

impl CatalogOptions {
    /// Returns the options of a preview or a rollback.
    pub fn keeping(keep_positions: bool) -> CatalogOptions {
        CatalogOptions { keep_positions, force: true, ..CatalogOptions::default() }
    }

    /// True if the request approves this harm.
    pub fn accepts(&self, harm: &Harm) -> bool {
        self.keep_positions && matches!(harm, Harm::OtherTable | Harm::OtherPosition)
            || self.accepted.iter().any(|accepted| accepted.covers(harm))
    }
}

/// The result of applying a catalog.
#[derive(Debug)]
pub struct AppliedCatalog {
    /// The effect on the catalog's own record.
    pub effect: ApplyEffect,
    /// The revision of that record.
    pub revision: Revision,
    /// The flows whose positions the changes concern.
    pub positions: Vec<(FlowId, PositionChange)>,
    /// The reason why those flows could not be determined.
    pub positions_error: Option<String>,
    /// See [`Survey::effects`].
    pub effects: Vec<HarmedFlows>,
}

/// An operator's request to change a flow's desired state or placement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FlowChange {
    /// Set the desired state to suspended. Fails for a terminated flow.
    Suspend {
        /// Stop the flow even if its sink does not confirm the stop.
        force: bool,
    },
    /// Set the desired state to running.
    Resume,
    /// Set the desired state to terminated.
    Terminate {
        /// Stop the flow even if its sink does not confirm the stop.
        force: bool,
    },
    /// Restart the flow, which increments the attempt number in its fencing token. Fails unless the desired state is
    /// running. Cancels a replay or a requested backfill that has not finished.
    Restart {
        /// Discard the position, so that the feed is read from its start.
        from_start: bool,
    },
    /// Restart the flow from another position. A flow that is not running starts from there when it is resumed.
    Seek {
        /// The new position.
        position: String,
    },
    /// Restart the flow, and replay its rejected records. Fails unless the desired state is running.
    Replay {
        /// The fencing token of the newest record to replay.
        through: Token,
    },
    /// Restart the flow's writer, and fill a range from the feed's history. Fails unless the desired state is running.
    Backfill(BackfillRequest),
    /// End the warning about the flow's losses so far. Fails unless the desired state is running.
    Acknowledge {
        /// The losses.
        loss: AcknowledgedLoss,
    },
    /// Move the flow to another node. Fails with the reason if that node cannot take the flow.
    Move {
        /// The target node.
        to: NodeName,
    },
    /// Terminate the flow, and delete its record once it has stopped.
    Forget {
        /// Stop the flow even if its sink does not confirm the stop.
        force: bool,
    },
}

impl FlowChange {
    /// Returns the entry for the flow's history. A move, a backfill and an acknowledgement are kept elsewhere, and a removal
    /// deletes the history.
    pub fn action(&self) -> Option<FlowAction> {
        match self {
            FlowChange::Suspend { .. } => Some(FlowAction::Suspend),
            FlowChange::Resume => Some(FlowAction::Resume),
            FlowChange::Terminate { .. } => Some(FlowAction::Terminate),
            FlowChange::Restart { from_start: false } => Some(FlowAction::Restart),
            FlowChange::Restart { from_start: true } => Some(FlowAction::RestartFromStart),
            FlowChange::Seek { position } => Some(FlowAction::seek(position)),
            FlowChange::Replay { .. } => Some(FlowAction::Replay),
            FlowChange::Backfill(_)
            | FlowChange::Acknowledge { .. }
            | FlowChange::Move { .. }
            | FlowChange::Forget { .. } => None,
        }
    }
}

/// The outcome of applying one flow.
#[derive(Clone, PartialEq, Debug)]
pub struct ApplyOutcome {
    /// The flow's ID.
    pub flow: FlowId,
    /// The effect of the apply and the revision of the flow record, or the error.
    pub result: Result<(ApplyEffect, Revision), BackendError>,
    /// What the update does to the flow's position, if it concerns the position.
    pub position: Option<PositionChange>,
}

impl ApplyOutcome {
    /// Creates an outcome that does not concern the flow's position.
    pub fn of(spec: &Spec, result: Result<(ApplyEffect, Revision), BackendError>) -> ApplyOutcome {
        ApplyOutcome { flow: spec.id.clone(), result, position: None }
    }
}

/// The effect of applying a document.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApplyEffect {
    /// The flow or catalog did not exist and was created.
    Created,
    /// The stored document was replaced.
    Updated,
    /// The stored document was already identical.
    Unchanged,
}

impl ApplyEffect {
    /// Returns the name that the API uses for this effect.
    pub fn as_str(self) -> &'static str {
        match self {
            ApplyEffect::Created => "created",
            ApplyEffect::Updated => "updated",
            ApplyEffect::Unchanged => "unchanged",
        }
    }
}

/// Why a node is not a full member of its cluster at the moment.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotReady(pub String);

/// The secret in a registration was not sealed with a key that this node can read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "cannot decrypt the client secret in the control plane's registration; if the cluster's keys were lost, register \
     the control plane again"
)]
pub struct UndecryptableSecret;

/// The reason why a backend request failed. Each variant states whether anything was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackendError {
    /// There is no such flow, node or member. Nothing was changed.
    NotFound {
        /// The kind of object: `flow`, `node`, `member`, `catalog`, `revocation` or `unreadable record`.
        kind: &'static str,
        /// The name that was requested.
        name: String,
    },
    /// The record's revision does not satisfy the request's precondition. Nothing was changed.
    Stale {
        /// The record's current revision.
        now: Revision,
    },
    /// The record was modified concurrently. Nothing was changed.
    Raced,
    /// A live node runs an older release that cannot read the document. Nothing was changed.
    OlderNode(Unread),
    /// No live node that runs flows was built with the features that the document needs. Nothing was changed.
    MissingFeature(Features),
    /// The flow is managed by this catalog. Nothing was changed.
    Owned(CatalogName),
    /// The flow is managed by a dataspace control plane, or its ID is reserved for such flows. Nothing was changed.
    Transfer,
    /// A catalog's source did not return a complete list. Nothing was changed.
    Unreadable(String),
    /// The current state of the flow or cluster does not allow the request. Nothing was changed.
    WrongState(String),
    /// The request is invalid in any state. Nothing was changed.
    Invalid(String),
    /// The store cannot accept writes at the moment. Nothing was changed.
    Unavailable(String),
    /// The store's response was lost, so the change may or may not have been committed.
    Unknown(String),
}

impl fmt::Display for BackendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackendError::NotFound { kind, name } => write!(f, "there is no {kind} {name:?}"),
            BackendError::Stale { now: Revision(0) } => {
                f.write_str("the request's precondition requires an existing record, but there is none")
            }
            BackendError::Stale { now } => {
                write!(f, "the record is at revision {}, which does not satisfy the request's precondition", now.0)
            }
            BackendError::Raced => f.write_str("the record was modified concurrently by another request"),
            BackendError::OlderNode(unread) => write!(f, "{unread}"),
            BackendError::MissingFeature(needs) => write!(
                f,
                "the document needs the feature {needs}, but no live node that runs flows was built with it; {}",
                needs.remedy()
            ),
            BackendError::Owned(catalog) => {
                write!(f, "the flow belongs to the catalog {catalog}; change or remove its row in the catalog instead")
            }
            BackendError::Transfer => f.write_str(
                "flows named dps.* are dataspace transfers, which only their control plane can start and stop",
            ),
            BackendError::Unreadable(why) => write!(f, "cannot read the catalog's rows: {why}"),
            BackendError::WrongState(why) | BackendError::Invalid(why) => f.write_str(why),
            BackendError::Unavailable(why) => write!(f, "the cluster cannot accept writes at the moment: {why}"),
            BackendError::Unknown(why) => write!(f, "the store's response was lost: {why}"),
        }
    }
}

/// The status of the store and of the coordinator leadership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterStatus {
    /// The store engine: `embedded`, `memory`, or the kind of database.
    pub engine: &'static str,
    /// The cluster's randomly generated ID.
    pub id: String,
    /// The first component of the fencing tokens that the cluster currently issues. See
    /// [`tenure_document::token::Token::lineage`].
    pub lineage: u64,
    /// The status of the Raft group. Set only for the embedded engine.
    pub raft: Option<Raft>,
    /// The status of the database. Set only for an engine that keeps the store in a database.
    pub database: Option<DatabaseStatus>,
    /// The latest revision this node knows of.
    pub revision: Revision,
    /// Whether the store would accept a write now, as far as this node knows.
    pub quorum: bool,
}

/// The status of the database that holds the store, as seen by this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DatabaseStatus {
    /// The location of the database, in human-readable form.
    pub location: String,
    /// The latency of the last request to the database.
    pub latency: Duration,
    /// The last error from the database, for as long as requests keep failing.
    pub error: Option<String>,
    /// The servers that write to the database.
    pub servers: Vec<String>,
}

/// The status of the embedded engine's Raft group. A member whose name is unknown is listed by its address.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Raft {
    /// The Raft leader, as far as this node knows.
    pub leader: Option<String>,
    /// The current Raft term.
    pub term: u64,
    /// The voting members.
    pub voters: Vec<String>,
    /// The members that replicate the log but do not vote.
    pub learners: Vec<String>,
    /// The members that cannot be reached, by name, each with its address and the error.
    pub unreachable: BTreeMap<String, String>,
    /// The `--join` addresses that reject this node, each with the error.
    pub rejecting: BTreeMap<String, String>,
    /// The `--join` addresses that belong to another cluster.
    pub other_clusters: Vec<String>,
}

impl Raft {
    /// Returns whether `name` is a voter or a learner.
    pub fn has(&self, name: &NodeName) -> bool {
        self.voters.iter().chain(&self.learners).any(|member| member == name.as_str())
    }
}

/// The moves that the planner would make now.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PlanPreview {
    /// The store revision that the plan is based on.
    pub revision: Revision,
    /// The planned moves. Those that can start now come first, followed by those that wait for capacity.
    pub moves: Vec<PlannedMove>,
    /// The flows that cannot be placed, each with the reason.
    pub unplaced: Vec<(FlowId, Reason)>,
}

/// One move of a plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedMove {
    /// The flow to move.
    pub flow: FlowId,
    /// The flow's current holder, if it has one.
    pub from: Option<NodeName>,
    /// The target node, or `None` if the flow would only be released or stopped.
    pub to: Option<NodeName>,
    /// A human-readable explanation of the move, for example that it evens out the load.
    pub why: String,
    /// Whether the move must wait for other flows to leave the target node. If the moves between full nodes all block
    /// each other, the coordinator breaks the deadlock by starting one of them anyway.
    pub waits_for_room: bool,
}

/// Maximum size of a request body, in bytes.
pub const MAX_BODY_BYTES: usize = 2 * 1024 * 1024;
