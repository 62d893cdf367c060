//! Test servers that each serve the same in-memory store through a `Gate`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tenure_store::memory::Memory;
use tenure_store_embedded::{AppInbox, Gate, OpenGate, TcpTransport, Transport};
use tokio::sync::watch;

use super::{WAIT_TIMEOUT, free_addr};

/// The state shared by the test servers. Each server is a `Gate` that serves the same in-memory store.
pub(crate) struct Gated {
    pub(crate) memory: Memory,
    pub(crate) cluster: watch::Sender<u128>,
    /// Total number of times that the test servers were notified of new data in the store.
    notifications: watch::Sender<usize>,
    names: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Default for Gated {
    fn default() -> Gated {
        Gated {
            memory: Memory::new(),
            cluster: watch::Sender::new(7),
            notifications: watch::Sender::default(),
            names: Arc::default(),
        }
    }
}

impl Gated {
    /// Starts another test server on a free address.
    pub(crate) async fn open(&self) -> (String, OpenGate) {
        let addr = free_addr();
        let gate = self.open_at(&addr).await;
        (addr, gate)
    }

    pub(crate) async fn open_at(&self, addr: &str) -> OpenGate {
        let (names, notifications) = (Arc::clone(&self.names), self.notifications.clone());
        self.names(|names| names.insert(addr.to_owned(), format!("server at {addr}")));
        let gate = Gate {
            store: Arc::new(self.memory.clone()),
            cluster: self.cluster.subscribe(),
            servers: Box::new(move || names.lock().unwrap_or_else(PoisonError::into_inner).clone()),
            transport: Arc::new(TcpTransport),
            app: AppInbox::new(1).0,
            on_new_data: Box::new(move || notifications.send_modify(|notifications| *notifications += 1)),
        };
        gate.open(TcpTransport.listen(addr).await.expect("the address is free"))
    }

    /// Shuts down a test server and removes it from the server list.
    pub(crate) async fn close(&self, (addr, gate): (String, OpenGate)) {
        gate.close().await;
        self.names(|names| names.remove(&addr));
    }

    /// Waits until the test servers have received a total of `count` notifications that the store has new data.
    pub(crate) async fn wait_for_notifications(&self, count: usize) {
        let mut notifications = self.notifications.subscribe();
        let notifications =
            tokio::time::timeout(WAIT_TIMEOUT, notifications.wait_for(|notifications| *notifications >= count)).await;
        drop(notifications.expect("the notification arrives in time"));
    }

    pub(crate) fn notifications(&self) -> usize {
        *self.notifications.borrow()
    }

    fn names<T>(&self, with: impl FnOnce(&mut BTreeMap<String, String>) -> T) -> T {
        with(&mut self.names.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
