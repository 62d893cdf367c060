//! Delivers status reports. They are sent one-way, to this server's own read model and to every other server.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_control::{
    catalog::CatalogStatus,
    failure_detector::{Dialed, FailureReport},
    store_entry::Node,
};
use tenure_node::{
    read_model::ReadModel,
    runtime::{
        failure_detector::{Neighbours, PeerEvent},
        reporter::Push,
    },
    status::NodeReport,
};
use tenure_store_embedded::{AppInbox, Incoming};
use tokio::{
    io::AsyncReadExt,
    sync::mpsc,
    time::{sleep, timeout},
};
use tracing::debug;

use crate::{engine::Engine, recipients::Recipients};

/// Maximum number of queued outgoing status messages. A full report on ten thousand flows takes ten messages.
const PUSH_QUEUE_CAPACITY: usize = 64;
/// How often to refresh the list of servers. The interval is short because a server can only detect that a node's
/// process has died if that node had already connected to the server.
const SERVER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for a connection probe. A reachable host responds within this time.
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an accepted probe connection must stay open for the process to count as alive. An exiting process closes
/// its sockets one by one, so it may still accept a connection and then drop it.
const EXIT_DETECTION_WINDOW: Duration = Duration::from_millis(100);
/// Maximum number of probes of a process that keeps accepting connections and then dropping them. Many probes may be
/// needed, because a process with thousands of connections takes a while to exit. The probes are `DIAL_RETRY_DELAY`
/// apart.
const MAX_DIAL_ATTEMPTS: usize = 40;
const DIAL_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Starts sending this node's status reports. `read_model` is this node's view of the cluster, which only a server has.
/// Returns:
///
/// - A function that sends a report.
/// - The other servers, which receive the reports.
/// - A handle for reaching other nodes.
pub fn start_sending(
    engine: Engine,
    world: Arc<dyn World>,
    read_model: Option<ReadModel>,
) -> (Push, Arc<Recipients>, Neighbourhood) {
    let recipients = Arc::<Recipients>::default();
    let neighbourhood = Neighbourhood { engine: engine.clone(), recipients: Arc::clone(&recipients) };
    world.spawn(Box::pin(keep_connected(engine, Arc::clone(&recipients))));
    let (line, mut pushes) = mpsc::channel::<NodeReport>(PUSH_QUEUE_CAPACITY);
    let (servers, clock) = (Arc::clone(&recipients), Arc::clone(&world));
    world.spawn(Box::pin(async move {
        while let Some(push) = pushes.recv().await {
            servers.send(&push);
            if let Some(read_model) = &read_model {
                read_model.reported(clock.now(), push);
            }
        }
    }));
    // Queue the report, so that the node's main loop does not have to serialise it or wait for the lock on the cached
    // cluster state.
    let servers = Arc::clone(&recipients);
    let push: Push = Arc::new(move |push| {
        if line.try_send(push).is_err() {
            debug!("dropping a status report because the send queue is full");
            servers.missed_a_report();
        }
    });
    (push, recipients, neighbourhood)
}

/// Maintains one connection to each other server as servers join and leave.
async fn keep_connected(engine: Engine, recipients: Arc<Recipients>) {
    loop {
        recipients.connect(&engine);
        sleep(SERVER_POLL_INTERVAL).await;
    }
}

/// Forwards messages from other nodes to the listener until the process exits.
pub async fn listen(mut inbox: AppInbox, listener: mpsc::Sender<PeerEvent>) {
    while let Some(incoming) = inbox.next().await {
        let event = match incoming {
            Incoming::Closed { connection: line } => Some(PeerEvent::Closed { line }),
            Incoming::Frame { connection: line, frame } => read(line, &frame),
        };
        if let Some(event) = event
            && listener.send(event).await.is_err()
        {
            return;
        }
    }
}

fn read(line: u64, frame: &[u8]) -> Option<PeerEvent> {
    if let Ok(report) = serde_json::from_slice(frame) {
        return Some(PeerEvent::Report { line, report });
    }
    if let Ok(status) = serde_json::from_slice(frame) {
        return Some(PeerEvent::Catalog(status));
    }
    // It is safe to skip a report from an incompatible version, because reports are only informational and are sent
    // again regularly. The next report may be readable.
    let unreadable =
        |error| debug!(%error, "cannot decode a status report, possibly from another release; skipping it");
    serde_json::from_slice(frame).map(PeerEvent::FailureReported).map_err(unreadable).ok()
}

/// A server's connections to the other nodes.
#[derive(Clone)]
pub struct Neighbourhood {
    engine: Engine,
    recipients: Arc<Recipients>,
}

impl Neighbourhood {
    /// Sends a catalog's status to every other server, without waiting for a response.
    pub fn broadcast_catalog(&self, status: &CatalogStatus) {
        self.recipients.send(status);
    }
}

impl Neighbours for Neighbourhood {
    fn dial(&self, node: &Node) -> BoxFuture<'static, Dialed> {
        let address = node.peer.as_ref().unwrap_or(&node.api).clone();
        // If the node is on another host, probing its loopback address would reach this host instead and prove nothing.
        let all_here = self.engine.peer().is_some_and(|mine| is_loopback(&mine));
        if !all_here && is_loopback(&address) {
            return Box::pin(std::future::ready(Dialed::Silent));
        }
        Box::pin(async move { dial(&address).await })
    }

    fn broadcast(&self, failure: &FailureReport) {
        self.recipients.send(failure);
    }

    fn replace_leader(&self, node: &Node) -> BoxFuture<'static, ()> {
        let (engine, peer) = (self.engine.clone(), node.peer.clone());
        Box::pin(async move {
            if let Some(peer) = peer {
                engine.replace_leader(&peer).await;
            }
        })
    }
}

fn is_loopback(address: &str) -> bool {
    ["127.", "localhost:", "[::1]:"].iter().any(|host| address.starts_with(host))
}

/// Opens a TCP connection to find out whether a process is listening at the address.
async fn dial(address: &str) -> Dialed {
    for _ in 0..MAX_DIAL_ATTEMPTS {
        match timeout(DIAL_TIMEOUT, tenure_system::tcp::connect(address)).await {
            Ok(Ok(mut stream)) => {
                if timeout(EXIT_DETECTION_WINDOW, stream.read_u8()).await.is_err() {
                    return Dialed::Accepted;
                }
            }
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Dialed::Refused,
            // The connection was accepted, but was reset before `connect` returned.
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionReset => (),
            Ok(Err(_)) | Err(_) => return Dialed::Silent,
        }
        sleep(DIAL_RETRY_DELAY).await;
    }
    Dialed::Silent
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn probing_an_exiting_process_is_retried_until_the_connection_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ends = tokio::spawn(async move {
            for _ in 0..MAX_DIAL_ATTEMPTS / 2 {
                drop(listener.accept().await.unwrap());
            }
        });
        assert_eq!(dial(&address).await, Dialed::Refused);
        ends.await.unwrap();
    }

    #[tokio::test]
    async fn a_host_that_accepts_connections_counts_as_alive_even_if_it_never_responds() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(dial(&listener.local_addr().unwrap().to_string()).await, Dialed::Accepted);
    }
}
