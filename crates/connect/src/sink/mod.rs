//! Sinks, which store records durably and check the fence as they do so.

mod rejected;
mod rejected_file;
pub mod committer;
pub mod committer_task;
pub mod registry;
pub(crate) mod blocking;
pub mod http;
pub mod label;
#[cfg(feature = "mongodb")]
pub mod mongodb;
pub mod postgres;
pub(crate) mod rejections;
pub mod sqlite;
pub mod stdout;

use std::{collections::BTreeMap, fmt};

use futures_util::future::BoxFuture;
use tenure_core::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{Codec, Database, Secret},
    },
    grant::{Grant, Permit},
    id::FlowId,
    moment::Rng,
    token::Token,
};

pub use self::rejected::MAX_REJECTED_PER_FLOW;
use crate::record::{Batch, Position};

/// Returns the scope of a flow's position: the table, and the record field that the position is read from.
///
/// A position is meaningless for a different table or field, so the scope is stored next to it in the sink. Both remain
/// there after the flow is removed.
pub fn position_scope(spec: &Spec) -> Box<str> {
    let table = spec.sink.table().map_or("", |table| table.name);
    let pointer = spec.codec.position().map_or("", |position| position.pointer());
    let session = spec.codec.position().and_then(|position| position.session()).unwrap_or_default();
    let each = match &spec.codec {
        Codec::Ndjson(codec) if !pointer.is_empty() => codec.each.as_deref().unwrap_or_default(),
        _ => "",
    };
    format!("{table} {each}{session}{pointer}").trim_end().into()
}

/// Determines the type of database from the scheme of a connection string. A string that cannot be read is treated as
/// PostgreSQL, and the error is reported when the database is opened.
pub fn database_at(url: Secret) -> Database {
    let is_mongodb = crate::secret::resolve(&url).is_ok_and(|url| url.starts_with("mongodb"));
    if is_mongodb { Database::MongoDb(url) } else { Database::Postgres(url) }
}

/// Returns the error for using MongoDB in a binary that was built without the driver.
pub fn without_mongodb() -> Reason {
    let detail = "this program was built without MongoDB support; install a Tenure release package, or build Tenure \
                  with `--features mongodb`";
    Reason::new(Code::SinkRefuses, detail)
}

/// Returns a randomly seeded RNG for generating commit nonces. Panics if the operating system provides no random
/// numbers, but in that case the node could not have started.
fn nonce_rng() -> Rng {
    Rng::from_seed(getrandom::u64().expect("the operating system provides random numbers"))
}

/// The result of a successful claim: the point from which the flow resumes. This is the only source of a resume
/// position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claimed {
    /// The sequence number of the last durable batch. The next batch has `seq + 1`.
    pub seq: u64,
    /// The position that was stored with the last durable batch.
    pub position: Option<Position>,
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
        /// The number of rows stored in the user's table.
        rows: u64,
        /// The number of rejected records: those that the batch already contained, plus the rows that the table
        /// rejected.
        rejected: u64,
    },
    /// The fence no longer matches this write. No part of the batch is in the sink, or ever will be.
    Fenced {
        /// The token that the sink holds.
        by: Token,
    },
    /// The sink returned an error that is not caused by the batch (a missing table, revoked privileges), or did not
    /// respond before the permit to write expired. The batch may have been stored; the next claim shows whether it was.
    Failed(Reason),
}

/// One flow's handle to its sink. All methods may be called again after an error.
pub trait FlowSink: Send + Sync {
    /// Raises the fence to the grant's token and returns the point to resume from. Idempotent for the same token and
    /// holder.
    ///
    /// The stored position is discarded if the grant's `origin` is higher than the stored one, as it is after `restart
    /// --from-start`. It is also discarded if it belongs to another table or was read from another field of the
    /// records.
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>>;

    /// Raises the fence to the grant's token, for a node that will not run the flow. The user's table is neither read
    /// nor created, so a problem with the table cannot make this fail. Idempotent, like a claim.
    ///
    /// # Errors
    /// The same as for a claim, except for errors about the user's table.
    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>>;

    /// Commits a batch in one transaction with the fence and the position. `seq` is the batch's sequence number, which
    /// must be one more than that of the last claim or commit. If the outcome of the commit is unknown, the sink
    /// resolves it automatically by repeating the write, which the fence makes safe.
    ///
    /// A flow has at most one write in flight. Dropping the future does not cancel the write. To make sure that it is
    /// not committed later, raise the fence with a claim.
    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> BoxFuture<'static, Written>;

    /// Checks, without writing, that this node could write the flow's rows. Returns `None` if the sink has no check
    /// other than reading the fence. See [`tenure_core::fitness`].
    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        None
    }

    /// Prepares a batch that is queued behind the write in flight, so that the sink does not have to wait for this work
    /// later. More records may be added to the batch afterwards.
    fn prepare(&self, _batch: &mut Batch) {}

    /// Notifies the sink that the flow is stopping, so writes are no longer retried. Returns true if the queued records
    /// need not be written, because the next holder will read them again.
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

    /// Returns a warning about the sink to show while the flow runs, such as why it is slow or which guarantee it
    /// cannot give. Must not block.
    fn warning(&self) -> Option<Reason> {
        None
    }
}

/// The part of a sink that flows share. There is one hub per distinct address.
pub trait Hub: Send + Sync {
    /// Reads the fencing tokens of these flows in one statement. Flows that have no fence row are omitted.
    fn read_fences(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, Token>, Reason>>;
}

impl fmt::Display for ClaimError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClaimError::Higher(token) => write!(f, "the sink holds fencing token {token}"),
            ClaimError::Failed(reason) => write!(f, "{reason}"),
        }
    }
}
