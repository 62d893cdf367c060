//! A server hangs without closing its connections. The other servers must continue without it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tenure_store_embedded::{EngineConfig, LogBackend, RaftTiming, WriterMode};
use tokio::time::timeout;

use crate::support::{Cluster, WAIT_TIMEOUT, put, wait_for};

/// A time that no test waits for.
const FOREVER: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_stops_waiting_for_a_hung_leader_once_another_server_is_elected() {
    let timing = RaftTiming { rpc: FOREVER, ..RaftTiming::default() };
    let cluster = Cluster::with(3, |config| EngineConfig { timing, ..config }).await;
    put(&cluster.store(0), "kept", "1").await;
    wait_for("a quorum on every server", || async {
        cluster.servers.iter().all(|server| server.status().has_quorum).then_some(())
    })
    .await;
    let hung = &cluster.servers[cluster.leader().await];
    cluster.network.isolate(hung.addr());

    let survivors = cluster.servers.iter().filter(|server| server.addr() != hung.addr());
    let checks = survivors.map(async |server| {
        let store = server.store();
        let read = wait_for("a read", || async { store.read(vec!["kept".into()]).await.ok() });
        assert_eq!(timeout(WAIT_TIMEOUT, read).await.expect("the read does not hang").entries.len(), 1);
        // Only a report of the new leader can say that the old one is unreachable.
        wait_for("the new leader's report", || async {
            let status = server.status();
            let is_reported = status.members.iter().any(|it| it.addr == hung.addr() && it.reachable == Some(false));
            (status.has_quorum && is_reported).then_some(())
        })
        .await;
    });
    futures_util::future::join_all(checks).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_takes_the_vote_of_a_follower_whose_disk_hangs() {
    let timing = RaftTiming { voter_timeout: Duration::from_secs(2), ..RaftTiming::default() };
    let disks: [Arc<AtomicBool>; 3] = Default::default();
    let mut cluster = Cluster::empty();
    for is_hung in disks.clone() {
        let delay = move || if is_hung.load(Ordering::SeqCst) { FOREVER } else { Duration::ZERO };
        let log_backend = LogBackend::default().with_delay(delay);
        let adjust =
            |config| EngineConfig { timing, log_backend: log_backend.clone(), log_writer: WriterMode::Task, ..config };
        cluster.grow_with(adjust).await;
    }
    cluster.wait_for_voters(3).await;
    cluster.grow_with(|config| EngineConfig { timing, ..config }).await;

    let is_voter = |server: usize| {
        let id = cluster.servers[server].status().id;
        Some(cluster.servers[cluster.leader_now()?].status().voters().any(|voter| voter.id == id))
    };
    let leader = cluster.leader().await;
    let hung = (0..3).find(|server| *server != leader && is_voter(*server) != Some(false)).expect("a voting follower");
    disks[hung].store(true, Ordering::SeqCst);
    put(&cluster.store(leader), "written", "then").await;
    wait_for("the loss of the vote", || async { (!is_voter(hung)? && is_voter(3)?).then_some(()) }).await;
    // The cluster is not shut down, because that would wait for the disk.
}
