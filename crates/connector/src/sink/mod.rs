//! The contract of a sink, which stores records durably and checks the fence as it does so.

pub mod archive;
pub mod commits;
pub mod driver;
pub mod label;
pub mod ledger;
mod pacing;
mod pending_write;
pub(crate) mod queued_part;

use std::{collections::BTreeMap, fmt, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_codec::record::{Batch, Position, PositionTag};
use tenure_document::{
    flow::{
        Reason, Spec,
        spec::{Database, Secret},
    },
    id::FlowId,
    moment::Rng,
    token::Token,
};
use tenure_flow_rules::{
    grant::{Grant, Permit},
    scope::scope_of,
};

pub use self::{
    pacing::{BatchAdvice, Pacing},
    pending_write::PendingWrite,
};
use crate::gauge::SinkStatus;

/// Returns the scope of a flow's position. The scope names the flow's table and the record field that positions are
/// read from, or the broker's topic or stream.
///
/// A position is meaningless for a different table or field, so the sink stores the scope next to the position. The
/// sink keeps both after the flow is removed.
pub fn position_scope(spec: &Spec) -> Box<str> {
    scope_of(spec).into()
}

/// Determines the type of database from the scheme of a connection string. If the secret that holds the string cannot
/// be read, assumes PostgreSQL. The read error is then reported when the database is opened.
pub fn database_at(url: Secret) -> Database {
    let text = tenure_system::secret::resolve(&url).unwrap_or_default();
    Database::at(url, &text)
}

/// Returns a randomly seeded RNG for generating commit nonces. Panics if the operating system provides no random
/// numbers. That is not expected, because the node needs random numbers to start.
pub fn nonce_rng() -> Rng {
    Rng::from_seed(getrandom::u64().expect("the operating system provides random numbers"))
}

/// The result of a successful claim: the point from which the flow resumes. A flow never takes its resume position from
/// anywhere else.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Claimed {
    /// The sequence number of the last durable batch. The next batch has `seq + 1`.
    pub seq: u64,
    /// The position that was stored with the last durable batch.
    pub position: Option<Position>,
    /// The [tag](Batch::tag) of the last durable batch, if the sink stores tags.
    pub tag: PositionTag,
}

/// The error for a failed claim.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClaimError {
    /// The sink holds a higher fencing token, or the same token with a different holder. Nothing was changed.
    Higher(Token),
    /// The sink is unreachable or returned an error, and a retry may succeed. The claim may have taken effect.
    Failed(Reason),
}

/// The result of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Written {
    /// The batch is durable and is recorded in the fence row.
    Committed {
        /// The number of rows stored in the user's table. Rows that the sink skipped are excluded only if the flow
        /// [counts them](tenure_flow_rules::skipped_rows::counts_skipped).
        rows: u64,
        /// The number of rejected records. It includes records that were rejected before the write, and rows that the
        /// table rejected.
        rejected: u64,
    },
    /// The write was rejected because the fence has changed. No part of the batch is in the sink, or ever will be.
    Fenced {
        /// The token that the sink holds.
        by: Token,
    },
    /// The write failed for a reason other than the batch's contents. Either the sink returned an error such as a
    /// missing table or revoked privileges, or it did not respond before the write's deadline. The batch may still have
    /// been stored, which the next claim will show.
    Failed(Reason),
}

/// Opens the sinks of flows. It is implemented for the real sinks and for simulated ones.
pub trait SinkOpener: Send + Sync {
    /// Returns the flow's handle to its sink, without connecting yet.
    ///
    /// This may read files such as secrets and certificates. They are read on another thread, so that other async tasks
    /// are not blocked. No work happens until the future is polled.
    ///
    /// # Errors
    /// Fails if a secret is not set or an address cannot be parsed.
    fn open(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>>;

    /// Reads the fences of the given flows, with one statement per sink. The result is `None` for a flow that has no
    /// fence row. No work happens until the future is polled.
    fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates>;
}

/// What a query has found in a flow's fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FenceState {
    /// The highest fencing token that has been claimed.
    pub token: Token,
    /// The sequence number of the last durable batch.
    pub seq: u64,
}

/// For each flow, the fence in its sink, or the reason why it could not be read.
pub type FenceStates = BTreeMap<FlowId, Result<Option<FenceState>, Reason>>;

impl<S: FlowSink> SinkStatus for S {
    fn current_blocker(&self) -> Option<Reason> {
        self.blocked()
    }

    fn current_warnings(&self) -> Vec<Reason> {
        self.warnings().into_iter().chain(self.ledger().and_then(ledger::Ledger::warning)).collect()
    }
}

/// One flow's handle to its sink. All methods may be called again after an error.
pub trait FlowSink: SinkStatus {
    /// Raises the fence to the grant's token and returns the point to resume from. Idempotent for the same token and
    /// holder.
    ///
    /// The stored position is discarded after `restart --from-start`, which makes the grant's `origin` counter higher
    /// than the stored one. If the flow now uses a different table, or reads positions from a different record field,
    /// [`tenure_flow_rules::scope`] decides where it resumes.
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>>;

    /// Raises the fence to the grant's token, for a node that will not run the flow. This does not read or create the
    /// user's table, so it succeeds even if that table is broken. Idempotent, like a claim.
    ///
    /// # Errors
    /// Returns the same errors as a claim, except those about the user's table.
    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>>;

    /// Commits a batch in one transaction with the fence and the position. `seq` is the batch's sequence number. It
    /// must be one higher than the number from the last claim or commit. If the outcome of the commit is unknown, the
    /// sink automatically repeats the write. The fence prevents the batch from being stored twice.
    ///
    /// A flow has at most one write in flight. It may start before the future is polled, and may still be committed after
    /// the future is dropped. To make sure that the write is not committed later, raise the fence with a claim.
    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> PendingWrite;

    /// Starts to load the state that a write needs into the processor's caches.
    fn prefetch(&self) {}

    /// Returns the advice for the next batch after a failed write, if the sink has any.
    fn take_advice(&self) -> Option<BatchAdvice> {
        None
    }

    /// Returns how many rejected records the commits since the last call have deleted, because the flow had too many.
    fn take_deleted_rejections(&self) -> u64 {
        0
    }

    /// True if the sink can lose commits that it has confirmed, and relies on the pipeline to repair that. The sink must
    /// then have a ledger.
    fn may_lose_commits(&self) -> bool {
        false
    }

    /// Returns the gap ledger of the sink's database. Only database sinks have one.
    fn ledger(&self) -> Option<&ledger::Ledger> {
        None
    }

    /// Returns read access to the gaps and rejected records in the sink's database. Only database sinks have it. A sink
    /// that has it must also support [`Batch::replayed`].
    fn archive(&self) -> Option<Arc<dyn archive::Archive>> {
        None
    }

    /// Returns the code that runs the flow in place of the pipeline, for a sink that opens the source itself.
    fn driver(&self) -> Option<Arc<dyn driver::FlowDriver>> {
        None
    }

    /// Returns the sink's influence on the timing and the size of batches.
    fn pacing(&self) -> &dyn Pacing {
        &pacing::Unpaced
    }

    /// Checks, without writing, that this node could write the flow's rows. Returns `None` if this kind of sink can
    /// only be checked by reading the fence. See `tenure_control::fitness`.
    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        None
    }

    /// Notifies the sink that the flow is stopping, so that the sink stops retrying writes. Returns true if the caller
    /// may discard the queued records, because the next holder will read them again.
    fn begin_stop(&self) -> bool {
        false
    }

    /// Returns the work that the sink must do after the flow's last write, if any.
    fn finish(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Returns the problem, if one is known, that currently prevents the flow's rows from being written. Must not
    /// block.
    fn blocked(&self) -> Option<Reason> {
        None
    }

    /// Returns the warnings to show while the flow runs: why the sink is slow or failing, and a notice for each
    /// guarantee that it cannot give. Must not block.
    fn warnings(&self) -> Vec<Reason> {
        Vec::new()
    }
}

/// The state, such as connections, that is shared by all flows whose sinks have the same address.
pub trait Hub: Send + Sync {
    /// Reads the fences of these flows in one statement. Flows that have no fence row are omitted.
    fn read_fences(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, FenceState>, Reason>>;
}

impl fmt::Display for ClaimError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClaimError::Higher(token) => write!(f, "the sink holds fencing token {token}"),
            ClaimError::Failed(reason) => write!(f, "{reason}"),
        }
    }
}
