//! Tests of `Gate` and its clients. A `Gate` handles connections from other nodes on a server whose store is in an
//! external database.

use std::{
    collections::BTreeSet,
    io::Write,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use tenure_store::Store;
use tenure_store_embedded::{Embedded, EngineConfig, Notifier, RaftTiming, Remote, TcpTransport, Transport as _};

use crate::support::{self, Network, gated::Gated, put, wait_for};

const RETRY_WINDOW: Duration = Duration::from_millis(300);

/// Creates a client with a short retry window.
fn client(addrs: Vec<String>) -> (Remote, Arc<dyn Store>) {
    let timing = RaftTiming { retry_window: RETRY_WINDOW, ..RaftTiming::default() };
    let remote = Remote::connect_by(Arc::new(TcpTransport), addrs, timing);
    (remote.clone(), Arc::new(remote))
}

/// Performs a read that must fail, and returns its error.
async fn unavailable(store: &Arc<dyn Store>) -> String {
    store.read(vec!["".into()]).await.expect_err("no server should respond").why
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reconnects_through_a_new_seed_address_after_all_servers_are_replaced() {
    let gated = Gated::default();
    let (remote, store) = client(Vec::new());
    assert_eq!(unavailable(&store).await, "no server address is known");
    let (one, two) = (gated.open().await, gated.open().await);
    remote.set_seeds(vec![one.0.clone()]);
    put(&store, "a", "1").await;
    remote.status().await.expect("a status");
    let known: BTreeSet<String> = remote.members().into_iter().map(|member| member.addr).collect();
    assert_eq!(known, BTreeSet::from([one.0.clone(), two.0.clone()]));
    gated.close(one).await;
    wait_for("a read from the second server", || async { store.read(vec!["a".into()]).await.ok() }).await;
    gated.close(two).await;
    unavailable(&store).await;
    let silent = remote.silent_for();
    assert!(silent >= RETRY_WINDOW, "{silent:?}");
    let three = gated.open().await;
    remote.set_seeds(vec![three.0.clone()]);
    let asked = Instant::now();
    wait_for("a read through the new seed", || async { store.read(vec!["a".into()]).await.ok() }).await;
    assert!(remote.silent_for() <= asked.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_the_peer_port_disconnects_its_clients() {
    let gated = Gated::default();
    let (addr, gate) = gated.open().await;
    let (_, store) = client(vec![addr.clone()]);
    let mut watch = wait_for("a watch", || async { store.watch(vec!["".into()], None).await.ok() }).await;
    watch.next().await.expect("a list");
    gate.close().await;
    assert_eq!(watch.next().await, None);
    unavailable(&store).await;
    // The address can be reused immediately.
    let again = gated.open_at(&addr).await;
    put(&store, "a", "1").await;
    drop(again);
    wait_for("the dropped gate to release its address", || async { TcpTransport.listen(&addr).await.ok() }).await;
}

/// Captures the log output of the current thread.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn contains(&self, what: &str) -> bool {
        String::from_utf8_lossy(&self.0.lock().unwrap_or_else(PoisonError::into_inner)).contains(what)
    }
}

#[tokio::test]
async fn a_client_is_rejected_after_its_server_changes_to_another_cluster() {
    let log = Log::default();
    let writer = log.clone();
    let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
    let _log = tracing::subscriber::set_default(lines);
    let gated = Gated::default();
    let (addr, _gate) = gated.open().await;
    let (_, store) = client(vec![addr.clone()]);
    put(&store, "a", "1").await;
    let mut watch = wait_for("a watch", || async { store.watch(vec!["".into()], None).await.ok() }).await;
    watch.next().await.expect("a list");
    gated.cluster.send_replace(8);
    assert_eq!(watch.next().await, None);
    assert!(unavailable(&store).await.contains("another cluster"));
    assert!(log.contains(&format!("cannot connect to {addr}: it belongs to another cluster")));
    put(&client(vec![addr]).1, "a", "2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_an_embedded_store_cannot_join_a_cluster_with_an_external_store() {
    let gated = Gated::default();
    let (addr, _gate) = gated.open().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = support::config(dir.path(), "server", &Network::default());
    let refused =
        Embedded::start(EngineConfig { join: vec![addr], ..config }).await.err().expect("the join is rejected");
    assert!(refused.to_string().contains("--store"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_for_an_unreachable_server_are_coalesced_into_one() {
    let gated = Gated::default();
    let (addr, gate) = gated.open().await;
    let notifier = Notifier::new(Arc::new(TcpTransport));
    notifier.set_servers(BTreeSet::from([addr.clone()]));
    gated.wait_for_notifications(1).await;
    gate.close().await;
    for _ in 0..100 {
        notifier.notify();
    }
    let gate = gated.open_at(&addr).await;
    gated.wait_for_notifications(2).await;
    notifier.notify();
    gated.wait_for_notifications(3).await;
    gate.close().await;
    assert_eq!(gated.notifications(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_server_receives_no_more_notifications() {
    let (former, other) = (Gated::default(), Gated::default());
    let ((gone, gate), (there, _gate)) = (former.open().await, other.open().await);
    let notifier = Notifier::new(Arc::new(TcpTransport));
    notifier.set_servers(BTreeSet::from([gone, there.clone()]));
    former.wait_for_notifications(1).await;
    other.wait_for_notifications(1).await;
    notifier.set_servers(BTreeSet::from([there]));
    notifier.notify();
    other.wait_for_notifications(2).await;
    gate.close().await;
    assert_eq!(former.notifications(), 1);
}
