//! The reference engine: an in-memory store with a manually advanced clock. Read this engine first.
//!
//! Time passes only in [`Memory::advance`], so a test or simulator decides when a lease expires. The engine can also
//! simulate an outage, a lost response, and closed or stalled watches.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    Committed, Key, LeaseId, Renewal, Revision, Snapshot, Store, Txn, Unavailable, Watch,
    feed::WatchHub,
    prefixes::Prefixes,
    state::{Command, Reply, StoreState},
};

/// The memory engine. Clones share one store.
#[derive(Clone, Default)]
pub struct Memory(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    state: StoreState,
    hub: WatchHub,
    /// The simulated clock: the total time passed to `advance` so far.
    now: Duration,
    deadlines: BTreeMap<LeaseId, Duration>,
    loses_next_response: bool,
    down: bool,
}

impl Memory {
    /// Creates an empty store at revision zero.
    pub fn new() -> Memory {
        Memory::default()
    }

    /// Advances the clock. Expires leases in deadline order, and sends the latest revision to watches. No lease expires
    /// during an outage.
    pub fn advance(&self, time: Duration) {
        self.inner().advance(time);
    }

    /// Returns the total time by which the clock has been advanced.
    pub fn now(&self) -> Duration {
        self.inner().now
    }

    /// Loses the response to the next commit or revoke, which is applied but returns [`Committed::Unknown`].
    pub fn lose_next_response(&self) {
        self.inner().loses_next_response = true;
    }

    /// Starts or ends an outage. An outage closes all watches, and makes every call fail as unavailable. Afterwards
    /// every lease has a full TTL again, as after a leader change.
    pub fn outage(&self, down: bool) {
        self.inner().outage(down);
    }

    /// Replaces the state with `backup` and closes all watches. The backup is first prepared with
    /// [`StoreState::restore`], which ends its leases and advances its counters.
    pub fn restore(&self, mut backup: StoreState, clock: u64) {
        backup.restore(clock);
        self.inner().restore(backup);
    }

    /// Discards the change history, so that a watch from an earlier revision starts with a full listing.
    pub fn compact(&self) {
        self.inner().state.forget_history();
    }

    /// Closes every watch, as if the server had shut down.
    pub fn cut_watches(&self) {
        self.inner().hub.close_all();
    }

    /// Stalls every open watch: it stays open but receives nothing more.
    pub fn stall_watches(&self) {
        self.inner().hub.stall();
    }

    /// Returns the latest revision directly from the state. This also works during an outage.
    pub fn revision(&self) -> Revision {
        self.inner().state.revision()
    }

    /// Returns a copy of the complete state, for inspection.
    pub fn state(&self) -> StoreState {
        self.inner().state.clone()
    }

    /// Locks the store.
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }
}

impl Inner {
    fn check(&self) -> Result<(), Unavailable> {
        if self.down { Err(Unavailable { why: "the memory store is down".into() }) } else { Ok(()) }
    }

    fn apply(&mut self, command: Command) -> Reply {
        let reply = self.state.apply(command);
        self.deadlines.retain(|lease, _| self.state.ttl(*lease).is_some());
        self.hub.publish(&self.state);
        self.hub.tick();
        reply
    }

    fn commit(&mut self, command: Command) -> Committed {
        if let Err(unavailable) = self.check() {
            return Committed::Unavailable(unavailable);
        }
        let reply = self.apply(command);
        if std::mem::take(&mut self.loses_next_response) {
            return Committed::Unknown("no response because of an injected fault".into());
        }
        reply.committed()
    }

    fn grant(&mut self, ttl: Duration) -> Result<LeaseId, Unavailable> {
        self.check()?;
        let granted = self.apply(Command::grant(ttl)).granted();
        let lease = granted.ok_or_else(|| Unavailable { why: "the grant did not return a lease".into() })?;
        self.extend(lease);
        Ok(lease)
    }

    fn keep_alive(&mut self, lease: LeaseId) -> Result<Renewal, Unavailable> {
        self.check()?;
        let committed = self.state.revision();
        Ok(if self.extend(lease) { Renewal::Alive { committed } } else { Renewal::Gone })
    }

    /// Gives a lease a full TTL from now. Returns whether the lease exists.
    fn extend(&mut self, lease: LeaseId) -> bool {
        let Some(ttl) = self.state.ttl(lease) else { return false };
        self.deadlines.insert(lease, self.now.saturating_add(ttl));
        true
    }

    fn advance(&mut self, time: Duration) {
        self.now = self.now.saturating_add(time);
        if self.down {
            return;
        }
        let mut over: Vec<_> = self.deadlines.iter().filter(|(_, until)| **until <= self.now).collect();
        over.sort_by_key(|(lease, until)| (**until, **lease));
        let expiries: Vec<Command> = over.into_iter().map(|(lease, _)| Command::Revoke(*lease)).collect();
        for command in expiries {
            drop(self.apply(command));
        }
        self.hub.tick();
    }

    fn restore(&mut self, backup: StoreState) {
        self.hub.close_all();
        self.hub = WatchHub::default();
        self.deadlines.clear();
        self.state = backup;
    }

    fn outage(&mut self, down: bool) {
        self.down = down;
        self.hub.close_all();
        let leases: Vec<LeaseId> = self.deadlines.keys().copied().collect();
        for lease in leases {
            self.extend(lease);
        }
    }
}

impl Store for Memory {
    fn read(&self, prefixes: Vec<Key>) -> BoxFuture<'_, Result<Snapshot, Unavailable>> {
        Box::pin(async {
            let inner = self.inner();
            inner.check()?;
            Ok(inner.state.read(&Prefixes::new(prefixes)))
        })
    }

    fn commit(&self, txn: Txn) -> BoxFuture<'_, Committed> {
        Box::pin(async { self.inner().commit(Command::Txn(txn)) })
    }

    fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> BoxFuture<'_, Result<Box<dyn Watch>, Unavailable>> {
        Box::pin(async move {
            let Inner { state, hub, down: false, .. } = &mut *self.inner() else {
                return Err(Unavailable { why: "the memory store is down".into() });
            };
            Ok(hub.open(state, prefixes, from))
        })
    }

    fn grant(&self, ttl: Duration) -> BoxFuture<'_, Result<LeaseId, Unavailable>> {
        Box::pin(async move { self.inner().grant(ttl) })
    }

    fn keep_alive(&self, lease: LeaseId) -> BoxFuture<'_, Result<Renewal, Unavailable>> {
        Box::pin(async move { self.inner().keep_alive(lease) })
    }

    fn revoke(&self, lease: LeaseId) -> BoxFuture<'_, Committed> {
        Box::pin(async move { self.inner().commit(Command::Revoke(lease)) })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const TTL: Duration = Duration::from_secs(5);

    /// Polls a future once and returns its result. One poll is enough, because only the memory engine's watches ever
    /// wait.
    fn now<T>(future: BoxFuture<'_, T>) -> T {
        future.now_or_never().expect("the memory engine responds immediately")
    }

    fn put(memory: &Memory, key: &str) -> Committed {
        now(memory.commit(Txn::new().put(key, *b"1")))
    }

    fn has(memory: &Memory, key: &str) -> bool {
        memory.state().get(key).is_some()
    }

    #[test]
    fn a_lease_expires_exactly_at_its_ttl() {
        let memory = Memory::new();
        let lease = now(memory.grant(TTL)).expect("a lease");
        let txn = Txn::new().put_leased("a", *b"1", lease);
        assert_eq!(now(memory.commit(txn)), Committed::Done(Revision(1)));
        memory.advance(TTL - Duration::from_nanos(1));
        assert!(has(&memory, "a"));
        memory.advance(Duration::from_nanos(1));
        assert!(!has(&memory, "a"));
        assert_eq!(now(memory.keep_alive(lease)), Ok(Renewal::Gone));
    }

    #[test]
    fn a_simulated_outage_fails_requests_without_expiring_leases() {
        let memory = Memory::new();
        let lease = now(memory.grant(TTL)).expect("a lease");
        let mut watch = now(memory.watch(vec!["".into()], Some(Revision(0)))).expect("a watch");
        memory.outage(true);
        assert!(matches!(put(&memory, "a"), Committed::Unavailable(_)));
        assert!(now(memory.read(vec!["".into()])).is_err());
        assert!(now(memory.watch(vec!["".into()], None)).is_err());
        assert!(now(memory.keep_alive(lease)).is_err());
        assert!(now(watch.next()).is_some());
        assert_eq!(now(watch.next()), None);
        memory.advance(3 * TTL);
        memory.outage(false);
        memory.advance(TTL / 2);
        assert_eq!(now(memory.keep_alive(lease)), Ok(Renewal::Alive { committed: Revision(0) }));
    }
}
