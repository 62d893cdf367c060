//! Transactions: their preconditions (guards), their writes, and their results.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Entry, Key, LeaseId, Revision, Value};

/// Maximum length of a key, in bytes.
pub const MAX_KEY_BYTES: usize = 512;
/// Maximum size of a value, in bytes.
pub const MAX_VALUE_BYTES: usize = 512 * 1024;
/// Maximum number of operations in one commit. This is etcd's default limit, and every engine enforces it.
pub const MAX_TXN_OPS: usize = 128;
/// Maximum number of guards in one commit.
pub const MAX_TXN_GUARDS: usize = 256;
/// Maximum bytes of keys and values in one commit. This is below etcd's default request limit.
pub const MAX_TXN_BYTES: usize = 1024 * 1024;

/// A precondition of a transaction. It is evaluated against the state before the transaction's own operations. It is
/// plain data, so that store engines and simulators can evaluate it and it can be logged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Guard {
    /// The key does not exist.
    Absent(Key),
    /// The key exists and was last written at this revision.
    Unchanged(Key, Revision),
    /// The key exists and was created at this revision, regardless of later writes.
    CreatedAt(Key, Revision),
    /// The key does not exist, or was created at a different revision. This is the opposite of `CreatedAt`.
    NotCreatedAt(Key, Revision),
}

/// A write operation in a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Writes the key. With a lease, the key is deleted when the lease ends. Without one, the key is detached from any
    /// previous lease.
    Put(Key, #[serde(with = "crate::value_bytes")] Value, Option<LeaseId>),
    /// Deletes the key. Deleting an absent key is not a change.
    Delete(Key),
}

/// A transaction: preconditions and writes that are applied atomically. It may write each key only once.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Txn {
    /// The preconditions, all of which must hold.
    pub guards: Vec<Guard>,
    /// The writes, which are all applied if the preconditions hold.
    pub ops: Vec<Op>,
}

/// The outcome of a commit, which may be unknown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[must_use]
pub enum Committed {
    /// The commit was applied at this revision. A commit that changed nothing reports the store's revision at the time
    /// of the check.
    Done(Revision),
    /// The commit was rejected, and this is the first guard that failed. Nothing was changed.
    Refused(Guard),
    /// The commit was malformed, used a lease that does not exist, or definitely never reached the store. Nothing was
    /// changed, and nothing will be.
    Unavailable(Unavailable),
    /// The outcome is unknown. The commit may have been applied, or may still be. Read the store before deciding what
    /// to do.
    Unknown(String),
}

/// An error indicating that the store cannot serve a request now, and that the request had no effect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{why}")]
pub struct Unavailable {
    /// A human-readable description of the cause.
    pub why: String,
}

impl Txn {
    /// Creates a transaction with no guards or operations.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a precondition.
    #[must_use]
    pub fn guard(mut self, guard: Guard) -> Txn {
        self.guards.push(guard);
        self
    }

    /// Adds a put.
    #[must_use]
    pub fn put(mut self, key: impl Into<Key>, value: impl Into<Value>) -> Txn {
        self.ops.push(Op::Put(key.into(), value.into(), None));
        self
    }

    /// Adds a put that attaches the key to a lease.
    #[must_use]
    pub fn put_leased(mut self, key: impl Into<Key>, value: impl Into<Value>, lease: LeaseId) -> Txn {
        self.ops.push(Op::Put(key.into(), value.into(), Some(lease)));
        self
    }

    /// Adds a delete.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Key>) -> Txn {
        self.ops.push(Op::Delete(key.into()));
        self
    }

    /// Returns the total size of all keys and values in the transaction, in bytes.
    pub fn size(&self) -> usize {
        let guards: usize = self.guards.iter().map(|guard| guard.key().len()).sum();
        let values: usize = self.ops.iter().map(Op::size).sum();
        guards + values
    }

    /// Whether this transaction and `more` together stay within the limits of one commit. For callers that batch
    /// transactions.
    pub fn has_room_for(&self, more: &Txn) -> bool {
        self.ops.len() + more.ops.len() <= MAX_TXN_OPS
            && self.guards.len() + more.guards.len() <= MAX_TXN_GUARDS
            && self.size() + more.size() <= MAX_TXN_BYTES
    }

    /// Returns an error if the transaction is malformed: it exceeds a count or size limit, has an empty key, or writes
    /// a key twice. Engines reject such a transaction with [`Committed::Unavailable`].
    pub fn validation_error(&self) -> Option<Unavailable> {
        let error = |why: String| Some(Unavailable { why });
        if self.ops.len() > MAX_TXN_OPS {
            return error(format!("the commit has {} operations; the limit is {MAX_TXN_OPS}", self.ops.len()));
        }
        if self.guards.len() > MAX_TXN_GUARDS {
            return error(format!("the commit has {} guards; the limit is {MAX_TXN_GUARDS}", self.guards.len()));
        }
        if self.size() > MAX_TXN_BYTES {
            return error(format!("the commit has {} bytes; the limit is {MAX_TXN_BYTES}", self.size()));
        }
        let mut keys: Vec<&str> = self.ops.iter().map(|op| op.key().as_ref()).collect();
        keys.sort_unstable();
        if let Some(twice) = keys.windows(2).find(|pair| pair[0] == pair[1]) {
            return error(format!("{} is written twice in one commit", twice[0]));
        }
        for op in &self.ops {
            if op.key().len() > MAX_KEY_BYTES || op.key().is_empty() {
                return error(format!("a key has {} bytes; keys must have 1 to {MAX_KEY_BYTES} bytes", op.key().len()));
            }
            if let Op::Put(key, value, _) = op
                && value.len() > MAX_VALUE_BYTES
            {
                return error(format!(
                    "cannot store {} bytes under {key}; the limit is {MAX_VALUE_BYTES}",
                    value.len()
                ));
            }
        }
        None
    }
}

impl Op {
    /// Returns the key that the operation writes or deletes.
    pub fn key(&self) -> &Key {
        match self {
            Op::Put(key, ..) | Op::Delete(key) => key,
        }
    }

    /// Returns the size of the operation's key and value, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Op::Put(key, value, _) => key.len() + value.len(),
            Op::Delete(key) => key.len(),
        }
    }

    /// Returns the lease that the operation attaches its key to, if any.
    pub fn lease(&self) -> Option<LeaseId> {
        match self {
            Op::Put(_, _, lease) => *lease,
            Op::Delete(_) => None,
        }
    }
}

impl Guard {
    /// Returns the key that the guard checks.
    pub fn key(&self) -> &Key {
        match self {
            Guard::Absent(key) | Guard::Unchanged(key, _) | Guard::CreatedAt(key, _) | Guard::NotCreatedAt(key, _) => {
                key
            }
        }
    }

    /// Whether the guard holds, given the current entry for its key.
    pub fn holds(&self, entry: Option<&Entry>) -> bool {
        match self {
            Guard::Absent(_) => entry.is_none(),
            Guard::Unchanged(_, at) => entry.is_some_and(|e| e.modified == *at),
            Guard::CreatedAt(_, at) => entry.is_some_and(|e| e.created == *at),
            Guard::NotCreatedAt(_, at) => entry.is_none_or(|e| e.created != *at),
        }
    }
}

impl fmt::Display for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Guard::Absent(key) => write!(f, "{key} absent"),
            Guard::Unchanged(key, at) => write!(f, "{key} unchanged since {at}"),
            Guard::CreatedAt(key, at) => write!(f, "{key} created at {at}"),
            Guard::NotCreatedAt(key, at) => write!(f, "{key} not created at {at}"),
        }
    }
}

impl fmt::Display for Committed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Committed::Done(at) => write!(f, "done at {at}"),
            Committed::Refused(guard) => write!(f, "rejected: expected {guard}"),
            Committed::Unavailable(why) => write!(f, "unavailable: {why}"),
            Committed::Unknown(why) => write!(f, "unknown: {why}"),
        }
    }
}
