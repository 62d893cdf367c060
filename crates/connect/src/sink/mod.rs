//! Where records become durable, under the fence.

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
pub(crate) mod refusals;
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
    moment::Dice,
    token::Token,
};

pub use self::rejected::ASIDE_KEPT;
use crate::record::{Batch, Position};

/// What a flow's position speaks of: the rows of this table, by this place in the records. It is kept
/// beside the position, which means nothing for other rows, and outlives the flow as the position does.
pub fn about(spec: &Spec) -> Box<str> {
    let table = spec.sink.table().map_or("", |table| table.name);
    let pointer = spec.codec.position().map_or("", |position| position.pointer());
    let session = spec.codec.position().and_then(|position| position.session()).unwrap_or_default();
    let each = match &spec.codec {
        Codec::Ndjson(codec) if !pointer.is_empty() => codec.each.as_deref().unwrap_or_default(),
        _ => "",
    };
    format!("{table} {each}{session}{pointer}").trim_end().into()
}

/// The database that a connection string leads to, by its scheme. One that cannot be read counts as PostgreSQL's, and
/// says what is wrong when it is opened.
pub fn database_at(url: Secret) -> Database {
    let is_mongodb = crate::secret::resolve(&url).is_ok_and(|url| url.starts_with("mongodb"));
    if is_mongodb { Database::MongoDb(url) } else { Database::Postgres(url) }
}

/// What a program says of MongoDB that was built without its driver.
pub fn without_mongodb() -> Reason {
    let detail = "this program was built without MongoDB; install a package, or build it with `--features mongodb`";
    Reason::new(Code::SinkRefuses, detail)
}

/// Dice for a hub's nonces. Without the system's dice nothing here would start.
fn nonces() -> Dice {
    Dice::from_seed(getrandom::u64().expect("the operating system gives random bits"))
}

/// What a successful claim tells: from where to go on. This, and nothing else, is where a
/// resume position comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claimed {
    /// The sequence number of the last durable batch; the next one is one more.
    pub seq: u64,
    /// The position stored with it.
    pub position: Option<Position>,
}

/// Why a claim did not succeed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClaimError {
    /// The sink holds a greater token (or the same one under another holder). Nothing was changed.
    Higher(Token),
    /// The sink cannot be reached or refuses; it may work later. The claim may have happened.
    Failed(Reason),
}

/// How a write ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Written {
    /// The batch is durable, and the fence row says so.
    Settled {
        /// Rows in the user's table.
        rows: u64,
        /// Records kept aside: the batch's own, and rows that the table refused.
        rejected: u64,
    },
    /// The fence has moved on; nothing of the batch is in the sink, and nothing ever will be.
    Fenced {
        /// The token that the sink holds.
        by: Token,
    },
    /// The sink refuses for a reason that is not the batch's own (a missing table, lost rights),
    /// or gave no answer within the permit. The batch may be in the sink; the next claim tells.
    Failed(Reason),
}

/// One flow's handle to its sink. All methods may be called again after an error.
pub trait FlowSink: Send + Sync {
    /// Raises the fence to the grant's token. Idempotent for the same token and holder. The position is
    /// forgotten if the grant's `origin` is greater than the stored one, or if it is a position in another
    /// table or was found elsewhere in the records.
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>>;

    /// Raises the fence to the grant's token, for a node that runs nothing afterwards: the user's table
    /// is neither read nor made, so nothing about it can stand in the way. As idempotent as a claim.
    ///
    /// # Errors
    /// Those of a claim, but for the table's.
    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>>;

    /// Makes a batch durable as number `seq` (the last claimed or settled one plus 1) in one
    /// transaction with the fence and the position. Resolves an ambiguous commit by itself, by
    /// repeating the same fenced write. A flow has at most one write under way. Dropping the future
    /// does not call the write back: raise the fence (claim) to be sure that it does not land later.
    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> BoxFuture<'static, Written>;

    /// Checks without writing that this node could write the flow's rows. None if reading the fence is all that the
    /// sink offers. See [`tenure_core::fitness`].
    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        None
    }

    /// Does ahead what can be done for a batch that waits for the one under way, so that the sink itself need
    /// not wait for it then. More records may join the batch afterwards.
    fn prepare(&self, _batch: &mut Batch) {}

    /// The flow is told to stop, so no write waits for another try. True if the records that wait need not be written:
    /// the next holder reads them again.
    fn stops(&self) -> bool {
        false
    }

    /// What is left to do after the last write of an attempt.
    fn finish(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// What is known to keep the flow's rows out of the sink right now. Must not block.
    fn blocked(&self) -> Option<Reason> {
        None
    }

    /// What a person should know about the sink while the flow runs: why it is slow, or what it cannot
    /// promise. Must not block.
    fn remark(&self) -> Option<Reason> {
        None
    }
}

/// A sink as several flows share it: one per distinct address.
pub trait Hub: Send + Sync {
    /// The fence rows of those flows, one statement; flows without a row are absent.
    fn look(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, Token>, Reason>>;
}

impl fmt::Display for ClaimError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClaimError::Higher(token) => write!(f, "the sink holds token {token}"),
            ClaimError::Failed(reason) => write!(f, "{reason}"),
        }
    }
}
