//! Word from one server to the others that there is more to read where they all read: they look at once, and not only
//! when it is time to.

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

/// Tells other servers that there is more. It keeps a connection to each, and makes it again and again. Each new one
/// begins with a word, whatever was told before; words that wait to be sent are one. Dropping it ends them all.
#[derive(Debug)]
pub struct Notifier {
    transport: Arc<dyn Transport>,
    servers: Mutex<BTreeMap<String, OneWay<More>>>,
}

/// Holds at most one word that has not left yet.
#[derive(Debug, Default)]
struct More(Notify);

impl Notifier {
    /// A notifier that knows no server yet.
    pub fn new(transport: Arc<dyn Transport>) -> Notifier {
        Notifier { transport, servers: Mutex::default() }
    }

    /// Tells the servers at these addresses from now on, and no others; must be called within a tokio runtime.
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

    /// Says that there is more, and returns at once.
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

    /// Any: the cluster may begin anew, and a stranger is not harmed.
    fn cluster(&self) -> SharedClusterId {
        SharedClusterId::default()
    }

    async fn next(&self) -> Vec<u8> {
        self.0.notified().await;
        Vec::new()
    }

    /// What was told when the last connection broke may be lost.
    fn opened(&self) {
        self.0.notify_one();
    }

    fn failed(&self) {}
}

/// The server's end: calls `more` for each word.
pub(crate) async fn hear(mut stream: Box<dyn Stream>, more: &(dyn Fn() + Send + Sync)) -> io::Result<()> {
    while oneway::read(&mut stream, 0).await?.is_some() {
        more();
    }
    Ok(())
}
