//! A node's one-way connections to the other servers, and what those servers need in order to know the status of every
//! flow on the node.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use serde::Serialize;
use tenure_node::runtime::reporter::ReportReceivers;
use tenure_store_embedded::AppSender;
use tracing::warn;

use crate::engine::Engine;

/// The other servers, to which this node sends its status reports.
#[derive(Default)]
pub struct Recipients {
    /// The connection to each server, by peer address.
    senders: Mutex<HashMap<String, AppSender>>,
    has_new_connection: Arc<AtomicBool>,
    has_missed: AtomicBool,
}

impl Recipients {
    /// Opens connections to the servers that have joined, and closes those to the servers that have left.
    pub(crate) fn connect(&self, engine: &Engine) {
        let servers = engine.other_servers();
        let mut senders = self.senders.lock();
        senders.retain(|address, _| servers.contains(address));
        for address in servers {
            senders.entry(address).or_insert_with_key(|address| {
                let has_new_connection = Arc::clone(&self.has_new_connection);
                engine.status_sender(address, move || has_new_connection.store(true, Ordering::Relaxed))
            });
        }
    }

    /// Sends a message to every server, without waiting for a response.
    pub(crate) fn send(&self, message: &impl Serialize) {
        if self.senders.lock().is_empty() {
            return;
        }
        match serde_json::to_vec(message) {
            Ok(frame) => self.senders.lock().values().for_each(|sender| sender.send(frame.clone())),
            Err(error) => warn!(%error, "cannot encode a status report; dropping it"),
        }
    }

    /// Records that a report was dropped before it was sent to any server.
    pub(crate) fn missed_a_report(&self) {
        self.has_missed.store(true, Ordering::Relaxed);
    }
}

impl ReportReceivers for Recipients {
    fn take_new_connection(&self) -> bool {
        self.has_new_connection.swap(false, Ordering::Relaxed)
    }

    fn needs_all_flows(&self) -> bool {
        let mut needs_all = self.has_missed.swap(false, Ordering::Relaxed);
        for sender in self.senders.lock().values() {
            needs_all |= sender.take_gap();
        }
        needs_all
    }
}

#[cfg(test)]
mod tests {
    use tenure_store_embedded::TcpTransport;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_node_sends_a_full_status_report_if_a_server_missed_an_earlier_report() {
        // The listener never responds, so the sender never connects.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (recipients, address) = (Recipients::default(), listener.local_addr().unwrap().to_string());
        recipients
            .senders
            .lock()
            .insert(address.clone(), AppSender::connect(Arc::new(TcpTransport), &address, 1, || ()));
        (0..3).for_each(|_| recipients.send(&"report"));
        assert!(!recipients.needs_all_flows(), "an unreachable server has no use for a full report");
        recipients.missed_a_report();
        assert_eq!([recipients.needs_all_flows(), recipients.needs_all_flows()], [true, false]);
    }
}
