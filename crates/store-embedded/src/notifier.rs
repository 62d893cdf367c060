//! Notifications between servers that share an external store. A notification makes the other servers read new data
//! immediately instead of at their next poll.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::Notify;

use crate::{
    handshake::{Channel, SharedClusterId},
    oneway::{self, OneWay, Outbox},
    transport::{Stream, Transport},
};

/// Notifies other servers of new data in the store. It keeps a connection to each server and reconnects automatically.
/// Every new connection starts with a notification, and pending notifications are merged into one. Dropping the
/// notifier closes all connections.
#[derive(Debug)]
pub struct Notifier {
    transport: Arc<dyn Transport>,
    servers: Mutex<BTreeMap<String, OneWay<More>>>,
}

/// An outbox that holds at most one unsent notification.
#[derive(Debug, Default)]
struct More(Notify);

impl Notifier {
    /// Creates a notifier with no servers.
    pub fn new(transport: Arc<dyn Transport>) -> Notifier {
        Notifier { transport, servers: Mutex::default() }
    }

    /// Replaces the set of servers to notify. Must be called from within a Tokio runtime.
    pub fn keep(&self, addrs: BTreeSet<String>) {
        let mut servers = self.servers();
        let mut former = mem::take(&mut *servers);
        let connected = |addr: String| {
            let there = former.remove(&addr);
            let server =
                there.unwrap_or_else(|| OneWay::connect(Arc::clone(&self.transport), addr.clone(), More::default()));
            (addr, server)
        };
        *servers = addrs.into_iter().map(connected).collect();
    }

    /// Notifies all servers of new data, without blocking.
    pub fn tell(&self) {
        for server in self.servers().values() {
            server.outbox.0.notify_one();
        }
    }

    fn servers(&self) -> MutexGuard<'_, BTreeMap<String, OneWay<More>>> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Outbox for More {
    const CHANNEL: Channel = Channel::More;

    /// Accepts any cluster. The cluster ID may change, and a notification is harmless to a server of another cluster.
    fn cluster(&self) -> SharedClusterId {
        SharedClusterId::default()
    }

    async fn next(&self) -> Vec<u8> {
        self.0.notified().await;
        Vec::new()
    }

    /// Sends a notification on every new connection, because one may have been lost when the last connection broke.
    fn opened(&self) {
        self.0.notify_one();
    }

    fn failed(&self) {}
}

/// The receiving side: calls `on_new_data` for each notification.
pub(crate) async fn hear(mut stream: Box<dyn Stream>, more: &(dyn Fn() + Send + Sync)) -> io::Result<()> {
    while oneway::read(&mut stream, 0).await?.is_some() {
        more();
    }
    Ok(())
}
