//! The store as a deterministic state machine: the same commands in the same order produce the same state and replies
//! on every replica. It uses no clock or RNG, and never waits.
//!
//! The memory engine applies commands to a single state machine under a lock. A replicated engine has one state machine
//! per replica, and applies the commands from its log to each.
//!
//! The state records which leases exist and which keys are attached to them, but not their deadlines. The engine tracks
//! the deadlines, and proposes [`Command::Revoke`] when a lease expires.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    Change, Committed, Entry, Guard, Key, LeaseId, Op, Revision, Snapshot, Txn, Unavailable, history::History,
    prefixes::Prefixes,
};

/// An upper bound on the number of revisions, lease IDs or allocated IDs that any store issues per second. A restore
/// raises each of these counters to at least `MAX_IDS_PER_SECOND * unix_seconds`. The resulting revisions are large,
/// but JSON numbers will represent them exactly for centuries.
pub const MAX_IDS_PER_SECOND: u64 = 1_000_000;

/// A command that changes the state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Commits a transaction. The reply is [`Reply::Committed`].
    Txn(Txn),
    /// Creates a lease. The reply is [`Reply::Granted`].
    Grant {
        /// The lease's TTL in milliseconds.
        ttl_ms: u64,
    },
    /// Ends a lease and deletes its keys in one commit. The reply is [`Reply::Committed`]. Expiry uses the same
    /// command; the engine decides which server may propose it.
    Revoke(LeaseId),
    /// Allocates a number that has never been issued before. The reply is [`Reply::Id`].
    AllocateId,
}

/// The reply to a [`Command`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The result of a transaction or a revoke. It is never [`Committed::Unknown`].
    Committed(Committed),
    /// The ID of a newly granted lease.
    Granted(LeaseId),
    /// A newly allocated number. Numbers start at 1.
    Id(u64),
}

/// A lease's TTL and attached keys. Its deadline is not part of the state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lease {
    ttl_ms: u64,
    keys: BTreeSet<Key>,
}

/// The complete state of a store: keys, leases, revision and recent changes. It can be serialised as a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoreState {
    revision: Revision,
    #[serde(with = "by_key")]
    entries: BTreeMap<Key, Entry>,
    leases: BTreeMap<LeaseId, Lease>,
    last_lease: u64,
    last_id: u64,
    history: History,
}

impl StoreState {
    /// Creates an empty store at revision zero.
    pub fn new() -> StoreState {
        StoreState::default()
    }

    /// Applies one command. The revision increases only if keys change, and [`StoreState::changes_since`] then returns
    /// those changes.
    pub fn apply(&mut self, command: Command) -> Reply {
        match command {
            Command::Txn(txn) => Reply::Committed(self.commit(txn)),
            Command::Grant { ttl_ms } => Reply::Granted(self.grant(ttl_ms)),
            Command::Revoke(lease) => Reply::Committed(Committed::Done(self.end_lease(lease))),
            Command::AllocateId => Reply::Id(self.allocate_id()),
        }
    }

    /// Returns the revision of the last commit that changed a key.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the entry with this key.
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    /// Returns the revision of the latest request to [erase](crate::ERASE_KEY) earlier values.
    pub fn erasure_request(&self) -> Option<Revision> {
        self.get(crate::ERASE_KEY).map(|entry| entry.modified)
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the store has no keys.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns every entry under the prefixes, in key order, at the current revision.
    pub fn read(&self, prefixes: &Prefixes) -> Snapshot {
        Snapshot { at: self.revision, entries: prefixes.select(&self.entries).cloned().collect() }
    }

    /// Returns, in order, all changes after revision `since` to keys under the prefixes. The result contains only
    /// [`Change::Put`] and [`Change::Gone`]. Returns `None` if those changes have been discarded from the history, or
    /// if this state has not reached `since`.
    pub fn changes_since(&self, since: Revision, prefixes: &Prefixes) -> Option<Vec<Change>> {
        if since > self.revision { None } else { self.history.since(since, prefixes) }
    }

    /// Discards the change history. A watch from an earlier revision then starts with a full listing. Nothing else
    /// depends on the history, so each replica may discard its own at any time.
    pub fn forget_history(&mut self) {
        self.history.forget(self.revision);
    }

    /// Prepares a restored backup for use. Clients may still remember changes made after the backup was taken. This
    /// method therefore ends every lease, and advances the counters for revisions, lease IDs and allocated IDs. The
    /// counters skip every number that may have been issued since the backup, even if the same backup has been restored
    /// before. Watches start with a full listing.
    ///
    /// `clock` is the wall-clock time of the restore, in Unix seconds. The counters are derived from `clock`, because
    /// otherwise two restores of the same backup would issue the same numbers.
    pub fn restore(&mut self, clock: u64) {
        let beyond = |last: u64| clock.saturating_mul(MAX_IDS_PER_SECOND).max(last + MAX_IDS_PER_SECOND);
        self.revision.0 = beyond(self.revision.0);
        self.last_lease = beyond(self.last_lease);
        self.last_id = beyond(self.last_id);
        let leases: Vec<LeaseId> = self.leases.keys().copied().collect();
        for lease in leases {
            self.end_lease(lease);
        }
        self.forget_history();
    }

    /// Returns the smallest `clock` that is safe to pass to [`StoreState::restore`] when restoring an older backup of
    /// this state. With a smaller value, the restored store could reuse a revision or ID that this state has already
    /// issued.
    pub fn min_restore_clock(&self) -> u64 {
        self.revision.0.max(self.last_lease).max(self.last_id) / MAX_IDS_PER_SECOND + 1
    }

    /// Returns the TTL of a lease, or `None` if the lease does not exist.
    pub fn ttl(&self, lease: LeaseId) -> Option<Duration> {
        self.leases.get(&lease).map(Lease::ttl)
    }

    /// Returns all leases, ordered by ID.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns how long to wait until no client can still be relying on a lease. If any lease has a TTL longer than
    /// `usual`, the result is the longest TTL plus 2 %, to allow for a client with a slow clock. Otherwise the result
    /// is `usual`.
    pub fn silence(&self, usual: Duration) -> Duration {
        let longest = self.leases.values().map(|lease| Duration::from_millis(lease.ttl_ms)).max();
        longest.filter(|ttl| *ttl > usual).map_or(usual, |ttl| ttl + ttl / 50)
    }

    /// Returns a 64-bit digest of everything except the history, for comparing replicas. Equal states have equal
    /// digests on every machine and in every build. The cost is linear in the size of the state.
    pub fn digest(&self) -> u64 {
        let mut digest = Digest::default();
        digest.numbers([self.revision.0, self.last_lease, self.last_id, self.entries.len() as u64]);
        for entry in self.entries.values() {
            digest.bytes(entry.key.as_bytes());
            digest.bytes(&entry.value);
            digest.numbers([entry.created.0, entry.modified.0, entry.lease.map_or(0, |lease| lease.0)]);
        }
        // The keys attached to a lease need not be hashed, because each entry's lease ID was already hashed above.
        for (id, lease) in &self.leases {
            digest.numbers([id.0, lease.ttl_ms]);
        }
        digest.0
    }

    fn commit(&mut self, txn: Txn) -> Committed {
        if let Some(error) = txn.validation_error() {
            return Committed::Unavailable(error);
        }
        if let Some(guard) = self.failing_guard(&txn) {
            return Committed::Refused(guard.clone());
        }
        if let Some(lease) = self.missing_lease(&txn) {
            return Committed::Unavailable(Unavailable { why: format!("lease {} does not exist", lease.0) });
        }
        Committed::Done(self.write(txn.ops))
    }

    fn failing_guard<'t>(&self, txn: &'t Txn) -> Option<&'t Guard> {
        txn.guards.iter().find(|guard| !guard.holds(self.get(guard.key())))
    }

    fn missing_lease(&self, txn: &Txn) -> Option<LeaseId> {
        txn.ops.iter().filter_map(Op::lease).find(|lease| !self.leases.contains_key(lease))
    }

    /// Applies the operations under one new revision. If nothing changes, no revision is consumed.
    fn write(&mut self, ops: impl IntoIterator<Item = Op>) -> Revision {
        let at = Revision(self.revision.0 + 1);
        let changes: Vec<Change> = ops.into_iter().filter_map(|op| self.write_one(op, at)).collect();
        if !changes.is_empty() {
            self.revision = at;
            self.history.record(at, changes);
        }
        self.check();
        self.revision
    }

    fn write_one(&mut self, op: Op, at: Revision) -> Option<Change> {
        let before = self.entries.remove(op.key());
        self.detach_from_lease(before.as_ref());
        match op {
            Op::Put(key, value, lease) => {
                let created = before.map_or(at, |entry| entry.created);
                let entry = Entry { key, value, created, modified: at, lease };
                self.attach_to_lease(&entry);
                self.entries.insert(entry.key.clone(), entry.clone());
                Some(Change::Put(entry))
            }
            Op::Delete(key) => before.map(|_| Change::Gone(key, at)),
        }
    }

    fn attach_to_lease(&mut self, entry: &Entry) {
        if let Some(lease) = entry.lease.and_then(|id| self.leases.get_mut(&id)) {
            lease.keys.insert(entry.key.clone());
        }
    }

    fn detach_from_lease(&mut self, entry: Option<&Entry>) {
        let Some(entry) = entry else { return };
        if let Some(lease) = entry.lease.and_then(|id| self.leases.get_mut(&id)) {
            lease.keys.remove(&entry.key);
        }
    }

    fn grant(&mut self, ttl_ms: u64) -> LeaseId {
        self.last_lease += 1;
        let id = LeaseId(self.last_lease);
        self.leases.insert(id, Lease { ttl_ms, keys: BTreeSet::new() });
        id
    }

    /// Ends a lease and deletes its keys. The revision is unchanged if the lease does not exist or has no keys.
    fn end_lease(&mut self, id: LeaseId) -> Revision {
        let keys = self.leases.remove(&id).map(|lease| lease.keys).unwrap_or_default();
        self.write(keys.into_iter().map(Op::Delete))
    }

    fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// In tests, asserts that a lease lists a key if and only if the key's entry names that lease.
    #[track_caller]
    fn check(&self) {
        if cfg!(test) {
            let tied: BTreeSet<(LeaseId, &Key)> =
                self.entries.values().filter_map(|entry| Some((entry.lease?, &entry.key))).collect();
            let listed: BTreeSet<(LeaseId, &Key)> =
                self.leases.iter().flat_map(|(id, lease)| lease.keys.iter().map(|key| (*id, key))).collect();
            assert_eq!(tied, listed, "entries and leases disagree");
        }
    }
}

impl Reply {
    /// Converts this reply into the result of a commit. If this is the reply to another kind of command, the result is
    /// `Committed::Unknown`.
    pub fn committed(self) -> Committed {
        match self {
            Reply::Committed(committed) => committed,
            other => Committed::Unknown(format!("expected the result of a commit, but received: {other}")),
        }
    }

    /// Returns the new lease's ID, if this is the reply to a grant.
    pub fn granted(self) -> Option<LeaseId> {
        match self {
            Reply::Granted(lease) => Some(lease),
            Reply::Committed(_) | Reply::Id(_) => None,
        }
    }
}

impl Lease {
    /// Returns how long the lease lasts without a renewal.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }

    /// Returns the keys that are attached to the lease.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter()
    }
}

impl Command {
    /// Returns the command that creates a lease. The TTL is rounded up to whole milliseconds, because a lease may last
    /// longer than requested but never shorter.
    pub fn grant(ttl: Duration) -> Command {
        let ttl_ms = ttl.as_nanos().div_ceil(1_000_000);
        Command::Grant { ttl_ms: u64::try_from(ttl_ms).unwrap_or(u64::MAX) }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Command::Txn(txn) => {
                write!(f, "transaction with {} guards and {} operations", txn.guards.len(), txn.ops.len())
            }
            Command::Grant { ttl_ms } => write!(f, "grant a lease for {ttl_ms} ms"),
            Command::Revoke(lease) => write!(f, "revoke {lease}"),
            Command::AllocateId => f.write_str("allocate an ID"),
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Committed(committed) => write!(f, "{committed}"),
            Reply::Granted(lease) => write!(f, "granted {lease}"),
            Reply::Id(id) => write!(f, "ID {id}"),
        }
    }
}

/// The 64-bit FNV-1a hash. It is implemented here because the standard hashers may change between builds, and replicas
/// on different builds must agree.
struct Digest(u64);

impl Default for Digest {
    fn default() -> Digest {
        Digest(0xcbf2_9ce4_8422_2325)
    }
}

impl Digest {
    /// Hashes a byte string, prefixed with its length so that different splits of the same bytes hash differently.
    fn bytes(&mut self, bytes: &[u8]) {
        self.numbers([bytes.len() as u64]);
        bytes.iter().for_each(|byte| self.byte(*byte));
    }

    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) {
        numbers.iter().flat_map(|number| number.to_le_bytes()).for_each(|byte| self.byte(byte));
    }

    fn byte(&mut self, byte: u8) {
        self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
}

/// Serialises the entry map as a sequence of entries. Each entry contains its key, so a snapshot stores each key only
/// once.
mod by_key {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serializer};

    use crate::{Entry, Key};

    pub(super) fn serialize<S: Serializer>(entries: &BTreeMap<Key, Entry>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(entries.values())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<Key, Entry>, D::Error> {
        let entries = Vec::<Entry>::deserialize(from)?;
        Ok(entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect())
    }
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::*;

    fn done(reply: Reply) -> Revision {
        match reply.committed() {
            Committed::Done(at) => at,
            other => panic!("not done: {other}"),
        }
    }

    fn put(state: &mut StoreState, key: &str, value: &str, lease: Option<LeaseId>) -> Revision {
        let op = Op::Put(key.into(), value.as_bytes().into(), lease);
        done(state.apply(Command::Txn(Txn { guards: Vec::new(), ops: vec![op] })))
    }

    fn granted(state: &mut StoreState) -> LeaseId {
        state.apply(Command::Grant { ttl_ms: 5_000 }).granted().expect("a lease")
    }

    #[test]
    fn the_revision_increases_only_when_a_commit_changes_keys() {
        let mut state = StoreState::new();
        assert_eq!(put(&mut state, "a", "1", None), Revision(1));
        assert_eq!(done(state.apply(Command::Txn(Txn::new()))), Revision(1));
        assert_eq!(done(state.apply(Command::Txn(Txn::new().delete("absent")))), Revision(1));
        let lease = granted(&mut state);
        assert_eq!(done(state.apply(Command::Revoke(lease))), Revision(1));
        assert_eq!(state.apply(Command::AllocateId), Reply::Id(1));
        assert_eq!(put(&mut state, "a", "1", None), Revision(2));
    }

    #[test]
    fn a_put_tied_to_a_missing_lease_changes_nothing() {
        let mut state = StoreState::new();
        let before = state.clone();
        let txn = Txn::new().put("a", *b"1").put_leased("b", *b"2", LeaseId(7));
        let Reply::Committed(Committed::Unavailable(why)) = state.apply(Command::Txn(txn)) else { panic!("applied") };
        assert_eq!(why.to_string(), "lease 7 does not exist");
        assert_eq!(state, before);
    }

    #[test]
    fn revoking_a_lease_atomically_deletes_the_keys_that_are_still_attached_to_it() {
        let mut state = StoreState::new();
        let lease = granted(&mut state);
        put(&mut state, "kept", "1", Some(lease));
        put(&mut state, "x", "1", Some(lease));
        put(&mut state, "y", "1", Some(lease));
        put(&mut state, "kept", "2", None);
        let seen = state.revision();
        let at = done(state.apply(Command::Revoke(lease)));
        assert_eq!(
            state.changes_since(seen, &Prefixes::all()),
            Some(vec![Change::Gone("x".into(), at), Change::Gone("y".into(), at)])
        );
        assert_eq!(state.read(&Prefixes::all()).entries.len(), 1);
        assert_eq!(state.ttl(lease), None);
    }

    #[test]
    fn lease_ids_and_allocated_ids_are_never_reused() {
        let mut state = StoreState::new();
        let first = granted(&mut state);
        done(state.apply(Command::Revoke(first)));
        assert!(granted(&mut state) > first);
        assert_eq!([state.apply(Command::AllocateId), state.apply(Command::AllocateId)], [Reply::Id(1), Reply::Id(2)]);
    }

    #[test]
    fn a_store_restored_from_a_backup_never_reuses_a_revision_or_id() {
        let mut state = StoreState::new();
        put(&mut state, "kept", "1", None);
        let before = granted(&mut state);
        put(&mut state, "tied", "1", Some(before));
        let mut backup = state.clone();
        let since = (put(&mut state, "later", "1", None), granted(&mut state), state.apply(Command::AllocateId));

        let mut again = backup.clone();
        again.restore(8);
        backup.restore(7);
        let (once, twice) = (put(&mut backup, "new", "1", None), put(&mut again, "new", "1", None));
        assert_ne!(once, twice, "two restores of one backup");
        assert_eq!((backup.ttl(before), backup.get("tied"), backup.get("kept").is_some()), (None, None, true));
        assert!(backup.revision() > since.0, "a watch from {} starts with a listing", since.0.0);
        assert_eq!(backup.changes_since(since.0, &Prefixes::all()), None);
        assert!(granted(&mut backup) > since.1);
        assert_ne!(backup.apply(Command::AllocateId), since.2);
    }

    #[test]
    fn a_request_for_the_changes_after_a_future_revision_returns_none() {
        assert_eq!(StoreState::new().changes_since(Revision(1), &Prefixes::all()), None);
    }

    #[test]
    fn a_lease_ttl_is_rounded_up_to_the_next_millisecond() {
        assert_eq!(Command::grant(Duration::from_micros(1_500)), Command::Grant { ttl_ms: 2 });
    }

    #[test]
    fn the_state_digest_does_not_depend_on_the_change_history() {
        let mut one = StoreState::new();
        put(&mut one, "a", "1", None);
        let mut two = one.clone();
        two.forget_history();
        assert_eq!(one.digest(), two.digest());
        two.apply(Command::AllocateId);
        assert_ne!(one.digest(), two.digest());
    }
}
