//! The records in the store, as plain data. This module defines their meaning; `tenure_node::records` defines their
//! keys and encoding.

pub(crate) mod catalog;
pub(crate) mod changed_fields;
mod connections;
mod credentials;
pub mod history;
pub mod holds;
mod last_commit;
mod needed_release;
pub(crate) mod rollout;
pub(crate) mod harm;
mod refresh_token;
pub mod revocations;
mod row_hosts;
pub(crate) mod self_check;
pub(crate) mod transfer;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Deserializer, Serialize};
use tenure_document::{
    features::Features,
    flow::{
        Document, Reason,
        reason::Cause,
        spec::{Additions, HasSecrets, RowHost, Secret},
    },
    id::{NodeName, Revision, SessionId},
    release::{LATER, Release, needed_among},
    sharing::Shared,
    token::Token,
};
use tenure_flow_rules::{
    gap::{AcknowledgedLoss, BackfillRequest, LeftBacklog, SinkTime},
    last_commit::LastCommit,
    scope::{PositionChange, ScopeHistory},
};

pub use self::connections::{ComparisonProblem, Connections, SecondReader, SecondState, UpstreamFacts};
pub use self::needed_release::ReleaseMark;
pub use self::refresh_token::{RefreshTokens, StoredRefreshToken};
use self::{
    catalog::Owner,
    history::{FlowAction, FlowActions, Stamp, Stamped},
    self_check::SelfCheck,
    transfer::{Transfer, TransferState},
};

/// The record of one flow: its document and the state that the user wants it to be in.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Flow {
    /// The flow document as it was applied. It has already been validated.
    pub document: Shared<Document>,
    /// Whether the flow should be running.
    pub desired: Desired,
    /// A counter that `restart --from-start` increments to discard the stored position. The fence row holds a copy of
    /// the counter. If the copy is lower than this value when a node claims the fence, the flow starts without a
    /// position.
    pub origin: u64,
    /// A counter that is incremented by `restart`. The holder then restarts the pipeline, with the next attempt number
    /// in its fencing token.
    pub restarts: u64,
    /// The position that `flow seek` has requested. The request also increments `origin`, which discards the stored
    /// position, and the flow starts from this one instead. The holder clears it once the sink has a position again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seek: Option<Box<str>>,
    /// Set by `flow rejected --replay`. The holder replays the records that were rejected under this fencing token or a
    /// lower one, and then clears the field. A record that is rejected again gets a higher token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay: Option<Box<Token>>,
    /// The latest range of `flow backfill`. The holder keeps its progress in the gap ledger, and cancels it if this
    /// field changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backfill: Option<Box<BackfillRequest>>,
    /// The refresh token of each `oauth2` parameter that has one. Only the flow's holder starts to change an entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_tokens: Option<Box<RefreshTokens>>,
    /// The tables that the flow has left, and the request of `apply --keep-positions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Box<ScopeHistory>>,
    /// The node that an operator has asked to move the flow to, with `flow move`. The coordinator either carries out
    /// the move or skips it. It then marks the request as handled by setting [`Assignment::generation`] to this flow
    /// record's revision.
    #[serde(rename = "wish", default, skip_serializing_if = "Option::is_none")]
    pub requested_node: Option<NodeName>,
    /// Whether deletion was requested. The record is deleted once the flow has terminated.
    #[serde(default)]
    pub forget: bool,
    /// Whether an operator has forced the requested stop. A forced stop does not wait for an unresponsive sink. The
    /// flag is cleared when the flow is resumed.
    #[serde(default)]
    pub force: bool,
    /// Earlier versions of the flow's document, oldest first. A version is kept when an update changes the flow's sink
    /// or its strictness. A holder that has not seen the update may still be using the earlier version.
    ///
    /// There are at most [`MAX_FORMER_DOCUMENTS`] versions. Those older than [`FencedBefore::before`] are ignored. All
    /// are removed once the flow has stopped.
    #[serde(rename = "earlier", default, skip_serializing_if = "Vec::is_empty")]
    pub former_documents: Vec<FormerDocument>,
    /// The catalog that created the flow. This field is ignored if the catalog no longer exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Whether the flow was terminated because its feed is complete. Cleared when the flow is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub completed: bool,
    /// The number of rejected records that the flow had when it completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_rejected: Option<std::num::NonZeroU32>,
    /// Describes the next page that the flow left unread when it completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_unread: Option<Box<Reason>>,
    /// The state of the data transfer that this flow serves. Set only if an external dataspace control plane starts and
    /// stops the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Box<Transfer>>,
    /// The latest requests that have changed the flow's desired state or position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actions: Option<Box<FlowActions>>,
    /// The latest `flow acknowledge`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledged: Option<Box<Stamped<AcknowledgedLoss>>>,
    /// Set if `document` only seals the credentials that this revision of the record had in plain text. A holder that
    /// runs that revision does not restart the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_from: Option<Revision>,
    /// The oldest release that can read this record, unless [`Release::PREVIOUS`] can. [`Flow::marked`] sets it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "needed_release::supported")]
    pub needs_release: Option<Release>,
    /// Always `None`. It holds the document's `row_hosts` only while the record is being decoded.
    #[serde(default, rename = "row_hosts", skip_serializing)]
    pub decoded_hosts: Option<Box<Box<[RowHost]>>>,
}

/// Maximum number of former documents that a flow's record keeps until the flow next stops.
pub const MAX_FORMER_DOCUMENTS: usize = 8;

/// An earlier version of a flow's document.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "row_hosts::StoredFormerDocument", into = "row_hosts::StoredFormerDocument")]
pub struct FormerDocument {
    /// The earlier document.
    pub document: Shared<Document>,
    /// The last revision of the flow record that contained this document.
    pub until: Revision,
}

/// The state that the user wants a flow to be in.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Desired {
    /// The flow should run indefinitely.
    Run,
    /// The flow should be stopped for now.
    Suspended,
    /// The flow should be stopped permanently, unless the user resumes it.
    Terminated,
}

/// The record of one session of a node. It is attached to the session's lease, so it disappears when the session ends.
/// Its creation revision is the [`SessionId`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// The random ID that the node's process generated at startup.
    pub holder: tenure_document::token::Holder,
    /// The machine's boot ID (`/proc/sys/kernel/random/boot_id`).
    pub boot: String,
    /// Identifies the node's data directory by its random ID, device and inode.
    #[serde(rename = "home")]
    pub data_dir_id: String,
    /// The address of the node's HTTP API, as `host:port`.
    pub api: String,
    /// The address at which peers reach the node, as `host:port`. Only servers have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Whether the node runs flows, which it does in the roles `all` and `worker`.
    pub runs_flows: bool,
    /// The node's labels, which are matched against a flow's `placement.require`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The maximum total weight of the node's flows, or `None` for no limit.
    #[serde(default)]
    pub capacity: Option<u64>,
    /// Whether the node is shutting down and handing over its flows.
    #[serde(default)]
    pub leaving: bool,
    /// Whether the servers agree that the node's process has died, although its lease has not expired yet. The node's
    /// fenced flows are then reassigned immediately. Its other flows wait for the lease to expire.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspected: bool,
    /// The node's software version.
    pub version: String,
    /// The optional connectors that the node was built with.
    #[serde(default, skip_serializing_if = "Features::is_empty")]
    pub features: Features,
    /// The ID of the store lease that backs this session.
    pub lease: u64,
    /// The results of the node's own health checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub self_check: Option<SelfCheck>,
}

/// A restriction that an operator has set on a node. It persists across restarts of the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cordon {
    /// The node keeps its current flows but accepts no new ones.
    Cordoned,
    /// The node accepts no new flows and hands over its current ones.
    Draining,
}

/// The authoritative record of which node holds a flow. It is kept after the flow is deleted, so that a new flow with
/// the same ID continues with a higher epoch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// The current or most recent holder.
    pub node: NodeName,
    /// The holder's session. A node only acts on assignments for its current session.
    pub session: SessionId,
    /// The first fencing token that the holder uses. Each restart on the holder increments the token's attempt number.
    pub token: Token,
    /// Whether the node should run the flow or only raise its fence.
    pub purpose: Purpose,
    /// The assignment's current phase.
    pub phase: Phase,
    /// The revision of the flow record that this assignment is based on.
    pub generation: Revision,
    /// The reason why the flow was assigned to this node.
    pub why: Why,
    /// Describes which of the flow's earlier writers can no longer write. It is set when the flow is assigned. The
    /// holder updates it after raising the fences in the flow's former sinks, and when releasing the flow.
    #[serde(rename = "quiet", default)]
    pub fenced_before: FencedBefore,
    /// When the feed was last read before this assignment, on the previous holder's wall clock. Only a handover sets it,
    /// and only the gap ledger uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unread_since: Option<SinkTime>,
    /// What the flow had committed when a holder last gave it up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_commit: Option<Box<LastCommit>>,
    /// The backlog that the previous holder had not stored, according to its handover or its last status report. In a
    /// released assignment, it is the backlog of this holder. Only the gap ledger uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_backlog: Option<Box<LeftBacklog>>,
    /// The most recent changes of holder, oldest first, and at most [`MAX_PAST_HOLDERS`].
    #[serde(default, deserialize_with = "without_spare_capacity")]
    pub past: Vec<Past>,
    /// Present if the flow has `continuity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<Box<Connections>>,
}

/// Deserialises a list of which every flow has a copy in memory, and which usually has a single element.
fn without_spare_capacity<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Past>, D::Error> {
    Box::<[Past]>::deserialize(deserializer).map(Vec::from)
}

/// Describes which of a flow's earlier writers can no longer write to any sink. A writer is known to be done only if
/// its holder saw it finish. If a holder was lost or timed out, that holder's writes may still be in flight.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct FencedBefore {
    /// A revision of the flow record. No write is in flight for any [`FormerDocument`] that was replaced before this
    /// revision.
    pub before: Revision,
    /// True if no earlier holder can have a write in flight, whichever version of the flow document it used.
    pub alone: bool,
}

/// Maximum number of changes of holder that an assignment records.
pub const MAX_PAST_HOLDERS: usize = 8;

/// The purpose of an assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Claim the fence and run the flow.
    Run,
    /// Claim the fence without running the flow, then write the stop record.
    Close,
}

/// The phase of an assignment.
///
/// ```text
///            give                    leave                     hand over (by the holder)
///  (none) ----------> Held ----------------> Leaving ------------------> Held @ the other node
///                      | \                      |
///                 stop |  \ session gone        | target gone: release
///                      v   v                    v
///                  Stopping  give (epoch + 1)  Released ---- give (epoch + 1) ----> Held
///                      | fence raised
///                      v
///                  Released (+ stop record)
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The node is running the flow, or raising its fence if that is the assignment's purpose.
    Held,
    /// The flow is being moved as planned. The holder flushes its records, then hands the flow over to the node `to` in
    /// one store commit.
    Leaving {
        /// The next holder.
        to: NodeName,
        /// The next holder's session at the time of planning.
        to_session: SessionId,
        /// The reason for the move.
        why: Why,
    },
    /// The flow must stop. The holder raises the fence above every token that it used to run the flow, and then writes
    /// the stop record.
    Stopping,
    /// No node is running the flow. The last holder has released it, or has been fenced off.
    Released,
}

/// The reason why a flow was assigned to its node. Every move has one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Why {
    /// The flow had no holder.
    New,
    /// The previous holder's session ended, or the holder stopped responding.
    HolderGone {
        /// The holder that was lost.
        node: NodeName,
        /// Whether the holder still had a session, but did not hand the flow over in time.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        timed_out: bool,
        /// Whether the servers saw that the holder's process had died.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_died: bool,
    },
    /// The flow was resumed after a stop.
    Resumed,
    /// The previous holder released the flow.
    Released,
    /// The previous holder was being drained or was shutting down.
    Draining {
        /// The previous holder.
        node: NodeName,
    },
    /// The flow was moved to even out the nodes' total flow weight or their measured load.
    Balance {
        /// The previous holder.
        node: NodeName,
        /// The busier node, if the move was part of a swap of flows between two nodes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        busy: Option<NodeName>,
    },
    /// The previous holder no longer met the flow's placement requirements.
    Requirement {
        /// The previous holder.
        node: NodeName,
    },
    /// The previous holder passed the flow to its standby, without the coordinator.
    Standby {
        /// The previous holder.
        node: NodeName,
        /// True only in a history that release 0.4.0 has stored, for a move that tested the standby. Otherwise, the
        /// previous holder had lost its connection or missed records.
        is_trial: bool,
    },
    /// An operator requested that the flow move to this node.
    #[serde(rename = "asked")]
    Requested,
    /// The node was assigned to raise the fence, because the previous holder was unresponsive or gone.
    Close,
}

/// One entry in a flow's history of holders.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Past {
    /// The epoch of the fencing token that this holder was given.
    pub epoch: u64,
    /// The node that became the holder.
    pub node: NodeName,
    /// The reason for the assignment.
    pub why: Why,
}

/// The durable record that a flow has stopped. It becomes obsolete once the flow record has a revision higher than
/// `generation`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StopRecord {
    /// Whether the flow is suspended or terminated.
    pub outcome: Outcome,
    /// The revision of the flow record that requested the stop.
    pub generation: Revision,
    /// No write under this token or a lower one can reach the sink any more.
    pub token: Token,
    /// Whether an operator forced the stop without the sink's confirmation. If so, writes with `token` or a lower token
    /// may still reach the sink.
    #[serde(default)]
    pub forced: bool,
}

/// The state in which a stop leaves a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The flow is stopped and may be resumed.
    Suspended,
    /// The flow is stopped permanently.
    Terminated,
}

/// An instruction to a node to run, hand over or stop one flow. It is stored in that node's inbox in the store. It
/// contains the assignment and everything needed to carry it out, and is written in the same commit as the assignment.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct InboxOrder {
    /// A copy of the assignment.
    pub assignment: Assignment,
    /// A copy of the flow record.
    pub flow: Flow,
}

/// The record that identifies the cluster. It is created at bootstrap.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The cluster's random ID.
    pub id: String,
    /// See [`Token::lineage`].
    pub lineage: u64,
    /// A summary of the store entries that the database has lost. The summary is kept until an operator acknowledges
    /// the loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<Loss>,
    /// False if the release that has created the cluster stored credentials in plain text.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub began_sealed: bool,
}

/// Describes store entries that the database has lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Loss {
    /// The number of flows whose store entries were missing or outdated after the database lost data.
    pub flows: u64,
    /// The number of catalogs whose store entries were missing or outdated after the database lost data.
    pub catalogs: u64,
    /// Whether the servers have written the lost entries back to the store.
    pub is_restored: bool,
}

/// The keys that encrypt the cluster's sealed secrets. This record is written when the first secret is sealed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SealingRecord {
    /// The keys in encrypted form. There is one copy for each `TENURE_SECRET` value, encrypted with that value.
    pub wrapped: Vec<String>,
    /// The keys in clear text, for nodes without a cluster secret. Anyone who can read the store can read them.
    pub clear: Option<String>,
}

impl HasSecrets for Flow {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.document.change_secrets(change);
        self.former_documents.iter_mut().for_each(|former| former.document.change_secrets(change));
        self.refresh_tokens.iter_mut().flat_map(|all| &mut all.0).flat_map(|it| &mut it.token).for_each(change);
    }
}

impl Flow {
    /// Creates the record of a newly applied flow.
    pub fn new(document: Document) -> Flow {
        let (desired, former_documents) = (Desired::Run, Vec::new());
        Flow {
            document: document.into(),
            desired,
            origin: 0,
            restarts: 0,
            seek: None,
            replay: None,
            backfill: None,
            refresh_tokens: None,
            scopes: None,
            requested_node: None,
            forget: false,
            force: false,
            former_documents,
            owner: None,
            completed: false,
            left_rejected: None,
            left_unread: None,
            transfer: None,
            actions: None,
            acknowledged: None,
            sealed_from: None,
            needs_release: None,
            decoded_hosts: None,
        }
    }

    /// Returns the latest requests that have changed the flow's desired state or position, oldest first.
    pub fn actions(&self) -> &[Stamped<FlowAction>] {
        self.actions.as_ref().map(|actions| actions.0.as_slice()).unwrap_or_default()
    }

    /// Returns the losses that cause no warning any more.
    pub fn acknowledged_loss(&self) -> Option<AcknowledgedLoss> {
        self.acknowledged.as_ref().map(|acknowledged| acknowledged.action)
    }

    /// Adds a request to the flow's history.
    #[must_use]
    pub fn with_action(mut self, action: FlowAction, stamp: Stamp) -> Flow {
        self.actions.get_or_insert_default().push(action, stamp);
        self
    }

    /// Returns a copy of this record that marks the flow as terminated because its feed is complete.
    #[must_use]
    pub fn completed(&self) -> Flow {
        Flow { desired: Desired::Terminated, completed: true, requested_node: None, ..self.clone() }
    }

    /// Returns a copy of this record that marks the flow as terminated with a part of its feed unread. A transfer then
    /// fails instead of completing.
    #[must_use]
    pub fn ended_incomplete(&self, reason: Reason) -> Flow {
        let Some(mut transfer) = self.transfer.clone() else {
            return Flow { left_unread: Some(Box::new(reason)), ..self.completed() };
        };
        // The flow has run, even if no status report has shown that yet.
        if transfer.reached == TransferState::Starting {
            transfer.reached = TransferState::Started;
        }
        (transfer.failure, transfer.is_failure_unreported) = (Some(reason), true);
        Flow { completed: false, transfer: Some(transfer), ..self.completed() }
    }

    /// Returns every document that some holder may still be using, starting with the current one.
    pub fn active_documents(&self, fenced_before: FencedBefore) -> impl Iterator<Item = &Document> {
        let former_documents = self.former_documents.iter().filter(move |former| former.until >= fenced_before.before);
        std::iter::once(&*self.document).chain(former_documents.map(|former| &*former.document))
    }

    /// Returns the oldest Tenure release that can read this flow record, including its former documents. If the release
    /// `known` can already read the record, returns `Release::default()` instead.
    pub fn needs(&self, known: Release) -> Release {
        self.needs_among(&LATER, known)
    }

    /// Like [`Flow::needs`], for the given `additions`.
    pub fn needs_among(&self, additions: Additions, known: Release) -> Release {
        let documents =
            std::iter::once(&self.document).chain(self.former_documents.iter().map(|former| &former.document));
        documents.map(|document| needed_among(additions, document, known)).max().unwrap_or_default()
    }

    /// Returns the scopes whose position the flow's next claim takes over.
    pub fn carried(&self) -> &[String] {
        self.scopes.as_ref().map(|scopes| scopes.carried.as_slice()).unwrap_or_default()
    }

    /// Returns whether the flow has changed its table while it was stopped, and can still carry its position over.
    pub fn can_still_carry(&self) -> bool {
        self.scopes.as_ref().is_some_and(|scopes| !scopes.uncarried.is_empty())
    }

    /// Returns whether applying `document` changes this record. `keep` says whether the user asks to carry the position over.
    pub fn is_changed_by(&self, document: &Document, keep: bool) -> bool {
        self.document != *document || (keep && self.can_still_carry())
    }

    /// Predicts what replacing the flow's document with `new` does to its position. `keep` says whether the user asks to
    /// carry the position over.
    pub fn position_change(&self, new: &Document, keep: bool) -> Option<PositionChange> {
        PositionChange::between(&self.document, new, self.scopes.as_deref().unwrap_or(&ScopeHistory::default()), keep)
    }

    /// Returns the value of [`Flow::scopes`] after the flow's document is replaced with `new`.
    pub fn scopes_after(&self, new: &Document, keep: bool) -> Option<Box<ScopeHistory>> {
        let Some(change) = self.position_change(new, keep) else { return self.scopes.clone() };
        self.scopes_with(|scopes| {
            let scopes = scopes.after(&self.document, new, &change, self.desired != Desired::Run);
            // A seek that has not been carried out also discards the position of the table that the flow leaves.
            if self.seek.is_some() { scopes.after_reset() } else { scopes }
        })
    }

    /// Returns the value of [`Flow::scopes`] after `update`.
    pub fn scopes_with(&self, update: impl FnOnce(ScopeHistory) -> ScopeHistory) -> Option<Box<ScopeHistory>> {
        let scopes = update(self.scopes.as_deref().cloned().unwrap_or_default());
        (scopes != ScopeHistory::default()).then(|| Box::new(scopes))
    }

    /// Returns a copy of this record without the requests that a holder has carried out, or `None` if there is nothing
    /// to clear. `origin` is the origin at which the sink has a position, `replayed` is the replay that has finished, and
    /// `carried` has the scopes whose position a claim has taken over.
    ///
    /// The record of a flow that is stopped or stopping stays as it is, because a change would void the confirmation of
    /// its stop. The flow's next run clears the requests.
    pub fn without_finished_requests(
        &self,
        origin: Option<u64>,
        replayed: Option<Token>,
        carried: &[String],
    ) -> Option<Flow> {
        let seek = self.seek.clone().filter(|_| origin != Some(self.origin));
        let replay = self.replay.clone().filter(|through| Some(**through) != replayed);
        let mut scopes = self.scopes.clone();
        if let Some(scopes) = scopes.as_mut().filter(|scopes| scopes.carried == carried) {
            scopes.carried.clear();
        }
        let has_changed = (&seek, &replay, &scopes) != (&self.seek, &self.replay, &self.scopes);
        (has_changed && self.desired == Desired::Run).then(|| Flow { seek, replay, scopes, ..self.clone() })
    }

    /// True if the flow has a request for a backfill that the record `earlier` does not have.
    pub fn has_backfill_since(&self, earlier: &Flow) -> bool {
        self.backfill.is_some() && self.backfill != earlier.backfill
    }

    /// Returns the amount of a node's capacity that the flow uses. It is at least 1, whatever the document says.
    pub fn weight(&self) -> u64 {
        u64::try_from(self.document.placement.weight).unwrap_or(1).max(1)
    }
}

impl Node {
    /// Returns true if the node's health checks allow it to accept flows.
    pub fn is_fit(&self) -> bool {
        self.self_check.as_ref().is_none_or(SelfCheck::takes_flows)
    }

    /// Returns true if the node can act as a witness. A witness repeats a health check that failed on another node, to
    /// show whether that node is at fault.
    pub fn can_witness(&self) -> bool {
        self.runs_flows && !self.suspected && self.self_check.is_some()
    }

    /// Returns true if the node was built with the features that a flow needs.
    pub fn is_built_for(&self, document: &Document) -> bool {
        self.features.contains(Features::of_flow(document))
    }

    /// Returns true if the node has all of these labels.
    pub fn has_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        labels.iter().all(|(key, value)| self.labels.get(key) == Some(value))
    }
}

impl Assignment {
    /// Returns the assignment for the flow's next holder, with the epoch incremented.
    #[must_use]
    pub fn next(
        &self,
        node: NodeName,
        session: SessionId,
        lineage: u64,
        purpose: Purpose,
        generation: Revision,
        why: Why,
    ) -> Assignment {
        let token = Token::first(lineage, self.token.epoch + 1);
        let mut past = self.past.clone();
        past.push(Past { epoch: token.epoch, node: node.clone(), why: why.clone() });
        if past.len() > MAX_PAST_HOLDERS {
            past.remove(0);
        }
        let fenced_before = match (&self.phase, self.fenced_before.alone) {
            // No write was in flight when the flow was released, and no node has run it since. So no earlier version of
            // its document is still in use.
            (Phase::Released, true) => FencedBefore { before: generation, alone: true },
            _ => FencedBefore { alone: false, ..self.fenced_before },
        };
        let last_commit = match (&why, &self.phase) {
            // The flow may have been removed, and its user may have deleted the fence in order to start again.
            (Why::New, _) => None,
            (_, Phase::Released) => self.last_commit.clone(),
            _ => self.lost().last_commit,
        };
        let (phase, unread_since) = (Phase::Held, None);
        let connections = self.connections.as_ref().map(|it| Box::new(it.next(&node, purpose)));
        Assignment {
            node,
            session,
            token,
            purpose,
            phase,
            generation,
            why,
            fenced_before,
            unread_since,
            last_commit,
            left_backlog: self.left_backlog.clone().filter(|_| !self.is_active()),
            past,
            connections,
        }
    }

    /// Returns a copy of this assignment that is marked as released. `fenced_before` states which writers can no longer
    /// write.
    #[must_use]
    pub fn released(&self, fenced_before: FencedBefore) -> Assignment {
        Assignment { phase: Phase::Released, fenced_before, ..self.clone() }
    }

    /// Returns a copy of this assignment that is marked as released. Use this if the holder was lost and may still have
    /// writes in flight.
    #[must_use]
    pub fn lost(&self) -> Assignment {
        let last_commit = self.last_commit.as_ref().map(|last| Box::new(last.outdated()));
        Assignment {
            last_commit,
            left_backlog: None,
            ..self.released(FencedBefore { alone: false, ..self.fenced_before })
        }
    }

    /// Creates the first assignment of a flow.
    #[must_use]
    pub fn first(
        node: NodeName,
        session: SessionId,
        lineage: u64,
        purpose: Purpose,
        generation: Revision,
        why: Why,
    ) -> Assignment {
        let token = Token::first(lineage, 1);
        let past = vec![Past { epoch: 1, node: node.clone(), why: why.clone() }];
        let fenced_before = FencedBefore { before: generation, alone: true };
        let (phase, unread_since, last_commit, connections) = (Phase::Held, None, None, None);
        Assignment {
            node,
            session,
            token,
            purpose,
            phase,
            generation,
            why,
            fenced_before,
            unread_since,
            last_commit,
            left_backlog: None,
            past,
            connections,
        }
    }

    /// Returns true if the assignment has not been released, so that its node is expected to act on it.
    pub fn is_active(&self) -> bool {
        match self.phase {
            Phase::Held | Phase::Leaving { .. } | Phase::Stopping => true,
            Phase::Released => false,
        }
    }
}

impl Desired {
    /// Returns the stop outcome (suspended or terminated) that this desired state requires, or `None` if the flow
    /// should run.
    pub fn outcome(self) -> Option<Outcome> {
        match self {
            Desired::Run => None,
            Desired::Suspended => Some(Outcome::Suspended),
            Desired::Terminated => Some(Outcome::Terminated),
        }
    }
}

impl Why {
    /// True if the previous holder may still be reading the feed and writing to the sink when `holder` starts.
    pub fn leaves_a_rival(&self, holder: &NodeName) -> bool {
        // After a restore of the store, every flow is new.
        *self == Why::New || matches!(self, Why::HolderGone { node, has_died: false, .. } if node != holder)
    }

    /// Returns the cause code that is shown to users, and the previous holder if the reason names one.
    pub fn cause(&self) -> (Cause, Option<&NodeName>) {
        match self {
            Why::New => (Cause::New, None),
            Why::HolderGone { node, .. } => (Cause::HolderGone, Some(node)),
            Why::Resumed => (Cause::Resumed, None),
            Why::Released => (Cause::Released, None),
            Why::Draining { node } => (Cause::Draining, Some(node)),
            Why::Balance { node, busy } => (if busy.is_some() { Cause::Busy } else { Cause::Balance }, Some(node)),
            Why::Requirement { node } => (Cause::Requirement, Some(node)),
            Why::Standby { node, is_trial: true } => (Cause::StandbyTrial, Some(node)),
            Why::Standby { node, is_trial: false } => (Cause::Disconnected, Some(node)),
            Why::Requested => (Cause::Asked, None),
            Why::Close => (Cause::Close, None),
        }
    }
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Why::New => write!(f, "new"),
            Why::HolderGone { node, timed_out: false, .. } => write!(f, "holder {node} gone"),
            Why::HolderGone { node, timed_out: true, .. } => write!(f, "holder {node} did not hand over in time"),
            Why::Resumed => write!(f, "resumed"),
            Why::Released => write!(f, "released by its previous holder"),
            Why::Draining { node } => write!(f, "{node} draining"),
            Why::Balance { busy: Some(busy), .. } => write!(f, "swap, {busy} was busy"),
            Why::Balance { node, busy: None } => write!(f, "balance, {node} had more than its share"),
            Why::Requirement { node } => write!(f, "{node} is no longer eligible"),
            Why::Standby { node, is_trial: true } => write!(f, "{node} tested its standby"),
            Why::Standby { node, is_trial: false } => write!(f, "{node} lost its connection or missed records"),
            Why::Requested => write!(f, "requested by an operator"),
            Why::Close => write!(f, "assigned only to block writes from its previous holder"),
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Phase::Held => write!(f, "held"),
            Phase::Leaving { to, .. } => write!(f, "leaving to {to}"),
            Phase::Stopping => write!(f, "stopping"),
            Phase::Released => write!(f, "released"),
        }
    }
}

impl fmt::Display for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} @{} {}", self.node, self.session, self.token.epoch, self.phase)?;
        if self.purpose == Purpose::Close {
            write!(f, " (close)")?;
        }
        self.connections.iter().try_for_each(|connections| connections.fmt(f))
    }
}
