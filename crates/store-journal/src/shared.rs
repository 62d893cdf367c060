//! State shared by the journal's tasks on one server.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use tenure_store::{LeaseId, Snapshot, Unavailable, feed::WatchHub, prefixes::Prefixes, state::Reply};
use tokio::sync::{Notify, watch};
use tracing::warn;

use crate::{
    database::Database,
    entry::Entry,
    expiry::ServerLease,
    replica::{Mark, Replica},
    settings::Settings,
};

pub(crate) struct Shared {
    pub(crate) database: Database,
    pub(crate) settings: Settings,
    /// Wakes this server's appender task when another server has appended a journal entry, so that the task applies the
    /// entry.
    pub(crate) wake_appender: Notify,
    pub(crate) lease_cache: LeaseCache,
    applied: Mutex<AppliedState>,
}

/// This server's copy of the state, and the watches on it.
#[derive(Default)]
pub(crate) struct AppliedState {
    pub(crate) replica: Replica,
    pub(crate) hub: WatchHub,
    /// Entries that this server applied but the database no longer returns. No client is served until they reappear or
    /// recovery completes.
    pub(crate) missing: Option<Missing>,
    /// The store's state at the time when journal entries went missing from the database. It is kept until the cause is
    /// known: either the database lost the entries, or a read went to a lagging replica.
    before_missing: Option<Snapshot>,
    /// The store's state from before the database lost commits. It is set once the loss is confirmed, and kept until
    /// the application retrieves it.
    pub(crate) lost: Option<Snapshot>,
    /// Publishes the replica's cluster ID to tasks that wait for it to change.
    pub(crate) cluster: watch::Sender<u128>,
}

/// Describes entries that this server applied but the database no longer returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Missing {
    /// The last of the journal entries that are missing from the database.
    pub(crate) last: Mark,
    /// The earliest timestamp, in Unix seconds, that may be used when the store is restored. New revisions and IDs are
    /// derived from that timestamp. An earlier timestamp could produce revisions and IDs that the missing journal
    /// entries already used.
    pub(crate) clock: u64,
    pub(crate) cluster: u128,
}

impl Shared {
    pub(crate) fn new(database: Database, settings: Settings) -> Shared {
        Shared {
            database,
            settings,
            wake_appender: Notify::new(),
            lease_cache: LeaseCache::default(),
            applied: Mutex::default(),
        }
    }

    pub(crate) fn applied(&self) -> MutexGuard<'_, AppliedState> {
        self.applied.lock()
    }
}

impl AppliedState {
    /// Returns `self` if clients may be served, or an error during recovery from lost commits.
    pub(crate) fn open(&mut self) -> Result<&mut AppliedState, Unavailable> {
        match self.unresolved_missing().is_some() || self.replica.suspended.is_some() {
            false => Ok(self),
            true => Err(Unavailable {
                why: "the database has lost acknowledged commits; the cluster will resume once no node can still \
                    be relying on them"
                    .to_owned(),
            }),
        }
    }

    /// Returns the journal entries that are missing from the database. Returns `None` once the store's counters have
    /// advanced past all revisions and IDs that those entries used.
    pub(crate) fn unresolved_missing(&self) -> Option<Missing> {
        self.missing.filter(|missing| !self.replica.is_beyond(missing.clock))
    }

    pub(crate) fn apply(&mut self, mark: Mark, entry: Entry) -> Vec<Reply> {
        let is_restore = matches!(entry, Entry::Restored { .. });
        let replies = self.replica.apply(mark, entry);
        // If the missing entry reappears, nothing was lost. The earlier read went to a lagging replica.
        self.missing = self.missing.filter(|missing| missing.last != mark);
        if is_restore {
            self.hub.close_all();
        }
        self.publish_cluster_id();
        self.confirm_loss();
        replies
    }

    /// Replaces this server's copy of the store's state, and closes all open watches.
    pub(crate) fn replace(&mut self, replica: Replica) {
        self.hub.close_all();
        self.replica = replica;
        self.missing = self.missing.filter(|missing| !self.replica.has(missing.last));
        self.publish_cluster_id();
        self.confirm_loss();
    }

    /// Checks whether the missing journal entries are permanently lost. They are lost if they have not reappeared and
    /// the store's counters have advanced past the revisions and IDs that they used. If so, the store's state from
    /// before the loss is moved to the `lost` field.
    fn confirm_loss(&mut self) {
        if self.unresolved_missing().is_none() {
            let confirmed = self.before_missing.take().filter(|_| self.missing.is_some());
            // `lost` may still hold the state from an earlier data loss, which the application has not retrieved yet.
            // If so, keep that earlier state, because it is more complete.
            self.lost = self.lost.take().or(confirmed);
        }
    }

    /// Publishes the cluster ID if it has changed. If the journal has been emptied, it has no ID, and nothing is
    /// published until the cluster is bootstrapped again.
    fn publish_cluster_id(&self) {
        let known = self.replica.cluster;
        self.cluster.send_if_modified(|published| known != 0 && std::mem::replace(published, known) != known);
    }

    /// Rolls this server's state back to `surviving`, the state that the database still has. Remembers which journal
    /// entries are missing from the database.
    pub(crate) fn roll_back(&mut self, surviving: Replica) {
        let Some(last) = self.replica.last else { return };
        warn!(
            entry = last.at,
            "the last applied journal entry is missing from the database; either the database lost it or a \
             read went to a lagging replica"
        );
        let known = Missing { last, clock: self.replica.state.min_restore_clock(), cluster: self.replica.cluster };
        let recency = |missing: &Missing| (missing.clock, missing.last.at);
        self.missing = self.missing.into_iter().chain([known]).max_by_key(recency);
        if self.missing == Some(known) {
            self.before_missing = Some(self.replica.state.read(&Prefixes::all()));
        }
        self.replace(surviving);
    }
}

/// This server's cached knowledge of the lease rows.
#[derive(Default)]
pub(crate) struct LeaseCache {
    /// For each lease, the tag (version marker) that this server last wrote to the lease's row.
    tags: Mutex<BTreeMap<LeaseId, u64>>,
    /// The servers that were renewing leases when the lease rows were last polled.
    servers: Mutex<BTreeSet<ServerLease>>,
}

impl LeaseCache {
    pub(crate) fn tags(&self) -> MutexGuard<'_, BTreeMap<LeaseId, u64>> {
        self.tags.lock()
    }

    pub(crate) fn servers(&self) -> MutexGuard<'_, BTreeSet<ServerLease>> {
        self.servers.lock()
    }
}
