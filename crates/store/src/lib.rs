//! A small transactional key-value store with guarded commits, watches and leases. It has no knowledge of flows or
//! nodes, so an engine can be tested on its own.
//!
//! See [`memory`] for a short reference engine, and [`mod@contract`] for the test suite that every engine must pass.
//!
//! # Guarantees of every engine
//!
//! **Revisions.** The store has a single counter, the revision, for all of its keys.
//! 1. A commit that changes a key has a higher revision than all earlier commits, and all its changes share that
//!    revision. A put is a change even if the value is the same; deleting an absent key is not. An operation that
//!    changes no key does not consume a revision: such a deletion, a commit with only guards, a grant, a renewal, or
//!    the end of a lease without keys. Revisions may have gaps.
//!
//! **Commits.**
//! 2. A commit is atomic, and takes effect at one instant between the request and its response. It changes nothing
//!    unless it passes three checks, in this order. It must be well-formed (see [`Txn::validation_error`]), or the
//!    result is `Unavailable`. Every guard must hold, or the result is `Refused`, with the first guard that fails.
//!    Every lease that it uses must exist, or the result is `Unavailable`. Even when a commit changes nothing, a
//!    `Refused` or `Done` result is based on data that is as current as a read (see 4).
//! 3. There are three kinds of result. `Done` and `Refused` are definite. `Unavailable` means that the commit has not
//!    been applied and never will be. Anything else is [`Committed::Unknown`]. Engines never guess, and never retry a
//!    commit whose response is missing: the caller reads the store and decides.
//!
//! **Reads.**
//! 4. A read returns the data at a single revision. That revision is no older than any commit, renewal or read that
//!    completed before the read started, through any handle to the store. Each entry is returned once, in byte order of
//!    the keys, even if prefixes overlap. The empty prefix matches all keys, and an empty list of prefixes matches
//!    none.
//!
//! **Watches.**
//! 5. A watch from a revision delivers every later change under its prefixes exactly once, in revision order. It starts
//!    with [`Change::Begin`] and a full listing instead if it has no start revision, if the history after that revision
//!    has been discarded, or if the store never reached that revision. Changes are never skipped silently. The listing
//!    is as current as a read.
//! 6. Outside a listing, a batch contains complete revisions and ends with a progress marker ([`Change::At`], or the
//!    listing's [`Change::Ready`]). A new watch can resume from that marker, but not from a `Put`. The order of changes
//!    within a revision is unspecified. While commits change other keys, an idle watch receives `At` at least every
//!    [`PROGRESS_INTERVAL`].
//! 7. A watch may close at any time, for example because its server shuts down or its reader is too slow for the
//!    bounded queue. It then yields `None`, and never a partial batch. A watch never blocks commits or other watches.
//!
//! **Leases.**
//! 8. A lease ends only through a commit, either a revoke or an expiry, and its keys are deleted in that same commit.
//!    From then on it is permanently `Gone`: no key can be attached to it, and its ID is never reused (IDs only
//!    increase). Each put replaces the key's lease with the one that it names, or with none.
//! 9. A lease lasts at least one TTL after the store *received* the grant, or the last renewal to which it responded
//!    with `Alive`. It may last longer: after an outage or a leader change it has a full TTL again. Callers must not
//!    rely on a lease expiring promptly. Expiry uses neither a client's clock nor a wall clock. A server measures with
//!    a monotonic clock, and may propose an expiry only on the basis of its own measurement.
//! 10. After receiving a renewal and before responding, a server must confirm that it is still responsible for lease
//!     deadlines. `Alive` carries a revision that was already committed at the time of the response. That revision is
//!     no older than any commit acknowledged before the renewal started. A watch that does not reach that revision
//!     soon is stalled.
//!
//! Engines differ only in speed, in how much history they keep, and in how soon after its deadline a lease expires.
//!
//! # Writing an engine
//!
//! A [`Store`] has six operations. [`state::StoreState`] implements their semantics, without time, network or disk. An
//! engine that replicates or logs [`state::Command`]s gets guarantees 1, 2 and 8 from it, and gets its watches (5 to 7)
//! from [`feed::WatchHub`]. The engine itself must ensure that responses are current (4, 10), decide when a lease
//! expires (9), and report the outcome of a command whose response is missing (3). An engine built on another database
//! needs neither type, and only has to meet the guarantees.
//!
//! To test an engine, implement [`contract::Bench`] and invoke [`contract!`](crate::contract!), which generates a test
//! for each guarantee.

use std::time::Duration;

use futures_util::future::BoxFuture;

pub mod contract;
pub mod feed;
pub mod history;
pub mod memory;
pub mod prefixes;
pub mod state;

mod change;
mod entry;
mod lease;
mod timeout;
mod txn;
mod value_bytes;

pub use change::Change;
pub use entry::{Entry, Key, LeaseId, Revision, Snapshot, Value};
pub use lease::Renewal;
pub use timeout::TimeoutScale;
pub use txn::{
    Committed, Guard, MAX_KEY_BYTES, MAX_TXN_BYTES, MAX_TXN_GUARDS, MAX_TXN_OPS, MAX_VALUE_BYTES, Op, Txn, Unavailable,
};

/// Maximum interval at which an engine reports the latest revision to an idle watch. Each engine sets its timer from
/// this value.
///
/// A client can use this interval to detect a stalled watch. Each lease renewal returns a revision. If the watch has
/// not reached that revision after several intervals, the client may treat the watch as stalled.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Writing this key asks the engine to erase all values that have been replaced or deleted from its durable storage. The
/// engine does so in the background, and a server that is down does so after its next start.
pub const ERASE_KEY: &str = "erase";

/// The interface of a store engine. It is object-safe, and is normally used as `Arc<dyn Store>`.
///
/// `Unavailable` means that the call had no effect and may be retried; [`Store::grant`] is the only exception. Any
/// future may be dropped. Dropping a read or a watch has no side effects. Dropping any other operation leaves its
/// outcome unknown.
pub trait Store: Send + Sync + 'static {
    /// Returns all current entries whose key starts with one of the prefixes. A full key also acts as a prefix, and so
    /// may match longer keys.
    fn read(&self, prefixes: Vec<Key>) -> BoxFuture<'_, Result<Snapshot, Unavailable>>;

    /// Checks a transaction, and applies it if all checks pass.
    fn commit(&self, txn: Txn) -> BoxFuture<'_, Committed>;

    /// Opens a watch on the prefixes. `from` is the revision of the last [`Change::At`] or [`Change::Ready`] that the
    /// caller saw. If it is given, the watch resumes after that revision; otherwise the watch starts with a full
    /// listing.
    fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> BoxFuture<'_, Result<Box<dyn Watch>, Unavailable>>;

    /// Creates a lease. After an error the lease may exist anyway, but it has no keys and will expire.
    fn grant(&self, ttl: Duration) -> BoxFuture<'_, Result<LeaseId, Unavailable>>;

    /// Renews a lease. The caller must note the time *before* calling, and measure the TTL from then. The store
    /// measures the TTL from when the request arrives, so the caller's deadline is never later than the store's. After
    /// an error the lease may have been renewed, but the caller must assume that it was not.
    fn keep_alive(&self, lease: LeaseId) -> BoxFuture<'_, Result<Renewal, Unavailable>>;

    /// Ends a lease immediately and deletes its keys, in one commit. Revoking a lease that has already ended succeeds
    /// and returns the current revision.
    fn revoke(&self, lease: LeaseId) -> BoxFuture<'_, Committed>;

    /// Scales a request's `default` timeout according to the node's settings (see [`TimeoutScale`]). Engines do not
    /// override this method. Instead, a node puts a wrapper around its store, and the wrapper overrides the method.
    fn scale_timeout(&self, default: Duration) -> Duration {
        default
    }
}

/// An open watch. Dropping it closes the watch.
pub trait Watch: Send {
    /// Returns the next batch of changes, which is never empty. Once the watch has closed, always returns `None`. The
    /// future is cancel-safe: dropping it loses no changes.
    fn next(&mut self) -> BoxFuture<'_, Option<Vec<Change>>>;
}
