//! Keeps connections between requests, and closes them when they are too old or too many.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_system::descriptors;
use tokio::{
    runtime::{self, Handle},
    task::{JoinHandle, coop::unconstrained},
    time::{Instant, sleep},
};

use super::{connection::Connection, destination::Destination, request_body::RequestBody, route::Route};

/// Maximum time that a connection is kept without a request. Many load balancers drop one after a minute.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(50);
/// Age after which a connection gets no further request, so that new DNS records and certificate files take effect.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(120);
/// Maximum number of idle connections of one client. Each holds its buffers, and a search compares all of them.
const MAX_IDLE_CONNECTIONS: usize = 1024;
/// How often idle connections are checked, which includes closing those that the server has closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The idle connections of one client, for all routes and servers.
#[derive(Default)]
pub(super) struct IdleConnections(Mutex<State>);

#[derive(Default)]
struct State {
    /// The most recently used connection is last, and is reused first, so that a surplus times out.
    connections: VecDeque<Box<PooledConnection>>,
    /// The task that checks the connections. It ends when there are none.
    sweeper: Option<JoinHandle<()>>,
}

/// A connection, and the conditions under which it can be reused.
pub(super) struct PooledConnection {
    pub(super) connection: Connection<RequestBody>,
    route: Arc<Route>,
    to: Destination,
    /// The runtime that reports the socket's events. A task of another runtime might wait for them forever.
    runtime: runtime::Id,
    opened_at: Instant,
    idle_since: Instant,
    /// Where the connection is kept after a request. It is dangling if the connection is used only once.
    home: Weak<IdleConnections>,
}

impl PooledConnection {
    /// Wraps a new connection. Without a `home`, it is closed after its first request.
    pub(super) fn new(
        connection: Connection<RequestBody>,
        route: Arc<Route>,
        to: Destination,
        home: Option<&Arc<IdleConnections>>,
    ) -> Box<PooledConnection> {
        let home = home.filter(|_| descriptors::are_plentiful()).map_or_else(Weak::new, Arc::downgrade);
        let (runtime, now) = (Handle::current().id(), Instant::now());
        Box::new(PooledConnection { connection, route, to, runtime, opened_at: now, idle_since: now, home })
    }

    /// Keeps the connection for another request if possible. Call this when the response has been read to its end.
    pub(super) fn release(mut self: Box<Self>) {
        self.idle_since = Instant::now();
        if let Some(home) = self.home.upgrade()
            && self.is_usable(self.idle_since)
        {
            home.keep(self);
        }
    }

    fn is_usable(&mut self, now: Instant) -> bool {
        now < self.opened_at + MAX_CONNECTION_AGE
            && now < self.idle_since + IDLE_TIMEOUT
            && self.connection.is_reusable()
    }
}

impl IdleConnections {
    /// Takes a connection that has been idle for less than `max_idle`.
    pub(super) fn take(
        &self,
        route: &Arc<Route>,
        to: &Destination,
        max_idle: Duration,
    ) -> Option<Box<PooledConnection>> {
        let (runtime, now) = (Handle::current().id(), Instant::now());
        loop {
            let mut found = {
                let connections = &mut self.0.lock().connections;
                let index = connections.iter().rposition(|it| {
                    it.to == *to && it.route == *route && it.runtime == runtime && now < it.idle_since + max_idle
                })?;
                connections.remove(index)?
            };
            if found.is_usable(now) {
                return Some(found);
            }
        }
    }

    fn keep(self: &Arc<Self>, connection: Box<PooledConnection>) {
        let mut state = self.0.lock();
        state.connections.push_back(connection);
        let is_full = state.connections.len() > MAX_IDLE_CONNECTIONS;
        let evicted = if is_full { state.connections.pop_front() } else { None };
        // A sweeper also finishes if its runtime is shut down.
        if state.sweeper.as_ref().is_none_or(JoinHandle::is_finished) {
            state.sweeper = Handle::try_current().ok().map(|runtime| runtime.spawn(sweep(Arc::downgrade(self))));
        }
        drop((state, evicted));
    }

    /// Closes the connections that cannot be reused, or all of them if flows may soon need their descriptors. Returns
    /// whether any are left.
    fn close_unusable(&self) -> bool {
        let (now, may_keep, mut closed) = (Instant::now(), descriptors::are_plentiful(), Vec::new());
        let mut state = self.0.lock();
        for mut connection in std::mem::take(&mut state.connections) {
            if may_keep && connection.is_usable(now) {
                state.connections.push_back(connection);
            } else {
                closed.push(connection);
            }
        }
        let has_connections = !state.connections.is_empty();
        state.sweeper.take_if(|_| !has_connections);
        // The sockets are closed after the lock has been released.
        drop((state, closed));
        has_connections
    }
}

async fn sweep(idle: Weak<IdleConnections>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        // The budget of a task would not be enough to read from every socket.
        if !unconstrained(async { idle.upgrade().is_some_and(|idle| idle.close_unusable()) }).await {
            return;
        }
    }
}
