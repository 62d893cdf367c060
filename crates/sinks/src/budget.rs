//! Shares a limited number of connections among all URLs of one database server.
//!
//! A task leases a connection for one piece of work, and then returns it. An idle connection is closed after a timeout,
//! or as soon as another lease needs its slot. If every slot is in use, leases wait in order of arrival, and urgent
//! ones get a head start.
//!
//! A lease that lasts longer than [`STALL_THRESHOLD`] is *stalled*, and no longer keeps others waiting. A hung or
//! locked database therefore cannot block other databases, and a task that needs a second connection cannot deadlock.

#[cfg(test)]
mod tests;

use std::{
    any::Any,
    collections::{BTreeMap, HashMap},
    ops::{Deref, DerefMut},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_document::moment::Moment;
use tokio::sync::oneshot;

/// A node uses one in this many of the server's connections, so that three nodes leave a quarter for applications.
const SERVER_CONNECTIONS_PER_SLOT: usize = 4;
/// The number of slots before the first login, and on a small server. A single URL never needs more.
const MIN_SLOTS: usize = 8;
/// The `max_connections` that is assumed for a server that reports none. It is PostgreSQL's default.
const DEFAULT_SERVER_LIMIT: usize = 100;
/// How long a lease may last before it stops keeping others waiting. A transaction normally takes milliseconds.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// How much later an urgent lease may arrive than an ordinary one, and still go first. The limit keeps urgent leases
/// from starving the others.
const HEAD_START_PERIOD: Duration = Duration::from_secs(5);
/// Maximum time to wait for a slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node uses only half of its slots after the server has reported that it has no connection left.
const FULL_SERVER_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of logins for one lease while the server is full.
const MAX_LOGINS: usize = 3;
/// The time that the server gets to release a closed connection before a login is repeated.
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often idle connections and stalled leases are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// The error message for a lease that got no slot.
pub(crate) const NO_SLOT: &str = "timed out waiting for a connection, because the node's other connections to this \
    server are busy; check the server's load, or raise its max_connections";

/// An open connection to a database. Dropping it closes it.
pub(crate) trait Connection: Any + Send {
    /// Returns the server's `max_connections`, if the server reported it.
    fn server_limit(&self) -> Option<usize>;

    /// Returns false if the connection is known to be closed or broken.
    fn is_usable(&self) -> bool {
        true
    }

    /// Closes a connection that has no request in progress.
    fn close(self: Box<Self>) {}
}

/// Describes what a connection is leased for.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    /// Leases of one URL and the same kind reuse each other's connections. With `None`, the lease only tests the login:
    /// it opens a new connection, and closes no other connection to make a full server accept it.
    pub(crate) kind: Option<usize>,
    /// Whether a failover or a deployment may be waiting for this lease.
    pub(crate) is_urgent: bool,
    /// How long the connection stays open after the lease.
    pub(crate) idle_timeout: Duration,
}

impl Usage {
    /// A new login for a fitness check. It is urgent, because the node would be blamed for a
    /// check that waits behind writes.
    pub(crate) const CHECK: Usage = Usage { kind: None, is_urgent: true, idle_timeout: Duration::ZERO };
}

/// The budgets of one node, by server.
#[derive(Default)]
pub(crate) struct Budgets(Mutex<HashMap<String, Weak<Budget>>>);

impl Budgets {
    /// Returns a new URL's access to the budget of the server with these hosts, each written as `HOST:PORT`.
    pub(crate) fn account(&self, hosts: impl Iterator<Item = String>, world: Arc<dyn World>) -> Account {
        let mut hosts: Vec<String> = hosts.map(|host| host.to_ascii_lowercase()).collect();
        hosts.sort_unstable();
        let mut budgets = self.0.lock();
        budgets.retain(|_, budget| budget.strong_count() > 0);
        let known = budgets.entry(hosts.join(",")).or_default();
        let budget = known.upgrade().unwrap_or_else(|| Arc::new(Budget { world, state: Mutex::default() }));
        *known = Arc::downgrade(&budget);
        let id = budget.state.lock().next_id();
        Account { budget, id }
    }
}

/// One URL's access to the budget of its server. Dropping it closes the URL's idle connections.
pub(crate) struct Account {
    budget: Arc<Budget>,
    id: u64,
}

impl Account {
    /// Waits for a slot, and then reuses an idle connection or calls `log_in`. Returns `None` if no slot became free in
    /// time. `is_full` recognises the error of a server that has no connection left for any user.
    pub(crate) async fn lease<C: Connection, E, F: Future<Output = Result<C, E>>>(
        &self,
        usage: Usage,
        log_in: impl Fn() -> F,
        is_full: fn(&E) -> bool,
    ) -> Option<Result<Lease<C>, E>> {
        let world: &dyn World = &*self.budget.world;
        let (grant, granted) = oneshot::channel();
        let turn = self.budget.update(|state, now| {
            let turn = (if usage.is_urgent { now } else { now.after(HEAD_START_PERIOD) }, state.next_id());
            state.waiting.insert(turn, Waiter { account: self.id, usage, grant });
            turn
        });
        let slot = Slot { budget: Arc::clone(&self.budget), turn, account: self.id, usage };
        let idle = world.timeout(SLOT_TIMEOUT, granted).await?.ok()?;
        if let Some((connection, since)) = idle.and_then(Idle::reuse::<C>) {
            return Some(Ok(Lease { leased: connection, idle_for: Some(world.now().since(since)), slot }));
        }
        let mut logins = 0;
        let connection = loop {
            logins += 1;
            let error = match Box::pin(log_in()).await {
                Ok(connection) => break Box::new(connection),
                Err(error) => error,
            };
            let has_made_room = usage.kind.is_some()
                && is_full(&error)
                && self.budget.update(|state, now| state.make_room(now, self.id, usage));
            if !has_made_room || logins == MAX_LOGINS {
                return Some(Err(error));
            }
            world.sleep(LOGIN_RETRY_DELAY).await;
        };
        let server_limit = connection.server_limit().unwrap_or(DEFAULT_SERVER_LIMIT);
        self.budget.update(|state, _| state.server_limit = server_limit);
        Some(Ok(Lease { leased: connection, idle_for: None, slot }))
    }

    /// Closes the URL's idle connections of one kind.
    pub(crate) fn close_idle(&self, kind: usize) {
        self.budget.state.lock().close_idle(|idle| idle.account == self.id && idle.kind == kind);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.state.lock().close_idle(|idle| idle.account == self.id);
    }
}

/// A connection that is in use. Dropping the lease closes the connection, so interrupted work leaves nothing behind.
pub(crate) struct Lease<C> {
    leased: Box<C>,
    idle_for: Option<Duration>,
    slot: Slot,
}

impl<C: Connection> Lease<C> {
    /// Returns how long the connection was idle before this lease, or `None` if it is new.
    pub(crate) fn idle_for(&self) -> Option<Duration> {
        self.idle_for
    }

    /// Ends the lease, and keeps the connection for reuse if it is usable. No request may be in progress on it.
    pub(crate) fn release(self) {
        let Lease { leased: connection, slot, .. } = self;
        if !connection.is_usable() {
            return;
        }
        let Some(kind) = slot.usage.kind else { return connection.close() };
        slot.budget.update(|state, now| {
            state.leased.remove(&slot.turn);
            let expires = now.after(slot.usage.idle_timeout);
            state.idle.push(Idle { connection, account: slot.account, kind, since: now, expires });
        });
    }
}

impl<C> Deref for Lease<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.leased
    }
}

impl<C> DerefMut for Lease<C> {
    fn deref_mut(&mut self) -> &mut C {
        &mut self.leased
    }
}

/// Identifies a lease, and orders the leases that wait.
type Turn = (Moment, u64);

/// A lease's place in the queue, and later its slot. Dropping it gives up either.
struct Slot {
    budget: Arc<Budget>,
    turn: Turn,
    account: u64,
    usage: Usage,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.budget.update(|state, _| {
            state.waiting.remove(&self.turn);
            state.leased.remove(&self.turn);
        });
    }
}

struct Waiter {
    account: u64,
    usage: Usage,
    /// Grants the slot, together with an idle connection if there is one to reuse.
    grant: oneshot::Sender<Option<Idle>>,
}

struct Idle {
    connection: Box<dyn Connection>,
    account: u64,
    kind: usize,
    since: Moment,
    expires: Moment,
}

impl Idle {
    fn reuse<C: Connection>(self) -> Option<(Box<C>, Moment)> {
        let connection: Box<dyn Any> = self.connection;
        let connection = connection.downcast::<C>().ok()?;
        connection.is_usable().then_some((connection, self.since))
    }
}

/// The connections of one node to one server.
struct Budget {
    world: Arc<dyn World>,
    state: Mutex<BudgetState>,
}

impl Budget {
    /// Changes the state, and then grants the slots and closes the connections that are due.
    fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut BudgetState, Moment) -> T) -> T {
        let (now, mut state) = (self.world.now(), self.state.lock());
        let result = change(&mut state, now);
        state.dispatch(now);
        let starts_sweeping = state.needs_sweep() && !state.is_swept;
        state.is_swept |= starts_sweeping;
        drop(state);
        if starts_sweeping {
            self.world.spawn(Box::pin(keep_sweeping(Arc::downgrade(self), Arc::clone(&self.world))));
        }
        result
    }

    /// Applies the passage of time. Returns true if another sweep is needed.
    fn sweep(&self) -> bool {
        let (now, mut state) = (self.world.now(), self.state.lock());
        state.close_idle(|idle| idle.expires <= now);
        state.dispatch(now);
        state.is_swept = state.needs_sweep();
        state.is_swept
    }
}

async fn keep_sweeping(budget: Weak<Budget>, world: Arc<dyn World>) {
    loop {
        world.sleep(SWEEP_INTERVAL).await;
        if !budget.upgrade().is_some_and(|budget| budget.sweep()) {
            return;
        }
    }
}

#[derive(Default)]
struct BudgetState {
    /// The server's `max_connections`, or zero before the first login.
    server_limit: usize,
    /// When the server last reported that it has no connection left.
    full_at: Option<Moment>,
    /// The account of each lease, and the time at which the lease got its slot.
    leased: BTreeMap<Turn, (u64, Moment)>,
    waiting: BTreeMap<Turn, Waiter>,
    /// The idle connections, in the order of their release.
    idle: Vec<Idle>,
    last_id: u64,
    /// Whether [`keep_sweeping`] is running.
    is_swept: bool,
}

impl BudgetState {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn slots(&self, now: Moment) -> usize {
        let slots = (self.server_limit / SERVER_CONNECTIONS_PER_SLOT).max(MIN_SLOTS);
        if self.full_at.is_some_and(|at| now.since(at) < FULL_SERVER_PERIOD) { slots / 2 } else { slots }
    }

    fn needs_sweep(&self) -> bool {
        !self.idle.is_empty() || !self.waiting.is_empty()
    }

    /// Grants slots to waiting leases, and closes the idle connections for which no slot is left.
    fn dispatch(&mut self, now: Moment) {
        let slots = self.slots(now);
        let stalled = self.leased.values().filter(|(_, since)| now.since(*since) >= STALL_THRESHOLD).count();
        while self.leased.len() - stalled < slots {
            // If so many leases are stalled, a further writer would only make a slow database slower. A URL without a
            // lease still gets one, because its database may be healthy.
            let is_crowded = self.leased.len() >= 2 * slots;
            let is_busy = |account: u64| self.leased.values().any(|(other, _)| *other == account);
            let may_start = |waiter: &Waiter| !is_crowded || waiter.usage.is_urgent || !is_busy(waiter.account);
            let next = self.waiting.extract_if(.., |_, waiter| may_start(waiter)).next();
            let Some((turn, Waiter { account, usage, grant })) = next else { break };
            let own = self.idle.iter().rposition(|idle| idle.account == account && Some(idle.kind) == usage.kind);
            self.leased.insert(turn, (account, now));
            // If the lease was cancelled, dropping its `Slot` frees the slot again.
            drop(grant.send(own.map(|at| self.idle.remove(at))));
        }
        while self.leased.len() + self.idle.len() > slots && self.close_next_to_expire(|_| true) {}
    }

    /// Records that the server is full, and closes an idle connection of another URL. An urgent lease can also take the
    /// place of one of its own URL. Returns false if there is no such connection.
    fn make_room(&mut self, now: Moment, account: u64, usage: Usage) -> bool {
        self.full_at = Some(now);
        self.close_next_to_expire(|idle| idle.account != account)
            || usage.is_urgent && self.close_next_to_expire(|_| true)
    }

    fn close_next_to_expire(&mut self, which: impl Fn(&Idle) -> bool) -> bool {
        let candidates = (0..self.idle.len()).filter(|at| which(&self.idle[*at]));
        let Some(at) = candidates.min_by_key(|at| self.idle[*at].expires) else { return false };
        self.idle.remove(at).connection.close();
        true
    }

    fn close_idle(&mut self, which: impl Fn(&Idle) -> bool) {
        self.idle.extract_if(.., |idle| which(idle)).for_each(|idle| idle.connection.close());
    }
}
