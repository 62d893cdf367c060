//! Notifications between servers that share an external store. A notification makes the other servers read new data
//! immediately instead of at their next poll.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    sync::Arc,
};

use parking_lot::{Mutex, MutexGuard};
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
    servers: Mutex<BTreeMap<String, OneWay<PendingNotification>>>,
}

/// An outbox that holds at most one unsent notification.
#[derive(Debug, Default)]
struct PendingNotification(Notify);

impl Notifier {
    /// Creates a notifier with no servers.
    pub fn new(transport: Arc<dyn Transport>) -> Notifier {
        Notifier { transport, servers: Mutex::default() }
    }

    /// Replaces the set of servers to notify. Must be called from within a Tokio runtime.
    pub fn set_servers(&self, addrs: BTreeSet<String>) {
        let mut servers = self.servers();
        let mut former = mem::take(&mut *servers);
        let connected = |addr: String| {
            let there = former.remove(&addr);
            let server = there.unwrap_or_else(|| {
                OneWay::connect(Arc::clone(&self.transport), addr.clone(), PendingNotification::default())
            });
            (addr, server)
        };
        *servers = addrs.into_iter().map(connected).collect();
    }

    /// Notifies all servers of new data, without blocking.
    pub fn notify(&self) {
        for server in self.servers().values() {
            server.outbox.0.notify_one();
        }
    }

    fn servers(&self) -> MutexGuard<'_, BTreeMap<String, OneWay<PendingNotification>>> {
        self.servers.lock()
    }
}

impl Outbox for PendingNotification {
    const CHANNEL: Channel = Channel::NewData;

    /// Returns an unset cluster ID, so that the connection does not check which cluster the other server belongs to.
    /// The check is skipped because the cluster ID may change. A notification sent to the wrong cluster is harmless.
    fn cluster(&self) -> SharedClusterId {
        SharedClusterId::default()
    }

    async fn next(&self) -> Vec<u8> {
        self.0.notified().await;
        Vec::new()
    }

    /// Sends a notification on every new connection, because an earlier notification may have been lost when the
    /// previous connection broke.
    fn opened(&self) {
        self.0.notify_one();
    }

    fn failed(&self) {}
}

/// The receiving side: calls `on_new_data` for each notification.
pub(crate) async fn receive(mut stream: Box<dyn Stream>, on_new_data: &(dyn Fn() + Send + Sync)) -> io::Result<()> {
    while oneway::read(&mut stream, 0).await?.is_some() {
        on_new_data();
    }
    Ok(())
}
