//! Tests with several servers: joining, elections, leaving and partitions.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use tenure_store::{Change, Committed, Guard, Renewal, Store, Txn, Watch};
use tenure_store_embedded::{
    AppInbox, AppSender, Embedded, EngineConfig, EngineError, Incoming, RaftTiming, Remote, TcpTransport,
};

use crate::support::{self, Cluster, done, get, put, wait_for};

const LONG_TIMEOUT: Duration = Duration::from_secs(60);

fn voters(server: &Embedded) -> BTreeSet<u64> {
    server.status().voters().map(|member| member.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_voters_stays_odd_as_servers_join() {
    let mut cluster = Cluster::of(1).await;
    put(&cluster.store(0), "a", "1").await;
    for (servers, voting) in [(2, 1), (3, 3), (4, 3), (5, 5)] {
        cluster.grow().await;
        wait_for(&format!("{servers} members"), || async {
            let all = cluster.servers.iter().all(|server| server.status().members.len() == servers);
            all.then_some(())
        })
        .await;
        cluster.wait_for_voters(voting).await;
        assert_eq!(get(&cluster.store(servers - 1), "a").await.map(|entry| entry.value.to_vec()), Some(b"1".to_vec()));
    }
    let ids: Vec<u64> = cluster.servers.iter().map(|server| server.status().id).collect();
    assert_eq!(ids, [1, 2, 3, 4, 5]);
    wait_for("everybody agrees", || async {
        let digests: BTreeSet<u64> = cluster.servers.iter().map(|server| server.digest().1).collect();
        (digests.len() == 1).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_lost_its_disk_rejoins_with_a_new_member_id() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let old = cluster.servers[lost].status().id;
    let config = cluster.configs.remove(lost);
    cluster.servers.remove(lost).shutdown().await;
    std::fs::remove_dir_all(&config.data_dir).expect("the disk is lost");
    let join: Vec<String> = cluster.servers.iter().map(|server| server.addr().to_owned()).collect();
    let back = Embedded::start(EngineConfig { join, ..config }).await.expect("it joins as somebody else");
    assert!(back.status().id > 3, "id {} was used before", back.status().id);
    cluster.servers.push(back);
    // An operator can remove the old member right away, while it is still a Raft voter.
    let leader = cluster.leader().await;
    cluster.servers[leader].remove_member(old).await.expect("removed");
    cluster.wait_for_voters(3).await;
    assert!(!voters(&cluster.servers[0]).contains(&old));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_cannot_take_the_name_of_a_running_learner() {
    let mut cluster = Cluster::of(2).await;
    let learner = cluster.servers[1].status().id;
    let join = vec![cluster.servers[0].addr().to_owned()];
    let namesake =
        EngineConfig { join, ..support::config(&cluster.root().join("other"), "server-2", &cluster.network) };
    match Embedded::start(namesake.clone()).await {
        Err(EngineError::Join { why }) => assert!(why.contains("is alive in this cluster"), "{why}"),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("a learner that is alive was put out"),
    }
    let members = cluster.servers[0].status().members;
    assert!(members.iter().any(|member| member.id == learner), "{members:?}");
    cluster.servers.remove(1).shutdown().await;
    let back = Embedded::start(namesake).await.expect("it takes the place of the silent one");
    assert_ne!(back.status().id, learner);
    wait_for("the leader knows only the new one", || async {
        let ids: Vec<u64> = cluster.servers[0].status().members.iter().map(|member| member.id).collect();
        (ids == [1, back.status().id]).then_some(())
    })
    .await;
    cluster.servers.push(back);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_through_any_server_is_visible_to_the_next_read_on_that_server() {
    let cluster = Cluster::of(3).await;
    for n in 0..30 {
        let store = cluster.store(n % 3);
        let at = put(&store, "a", &n.to_string()).await;
        assert_eq!(get(&store, "a").await.map(|entry| entry.modified), Some(at));
        let mut watch = store.watch(vec!["a".into()], None).await.expect("a watch");
        let list = watch.next().await.expect("a list");
        assert!(list.iter().any(|change| matches!(change, Change::Has(entry) if entry.modified == at)), "{list:?}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_survives_the_loss_of_its_leader() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let at = put(&cluster.store(leader), "a", "1").await;
    let config = cluster.configs.remove(leader);
    let addr = cluster.servers[leader].addr().to_owned();
    cluster.servers.remove(leader).shutdown().await;
    let next = wait_for("a new leader", || async { cluster.leader_now() }).await;
    let store = cluster.store(next);
    assert_eq!(get(&store, "a").await.map(|entry| entry.modified), Some(at));
    put(&store, "b", "1").await;
    let back = Embedded::start(EngineConfig { bind: addr, ..config }).await.expect("it starts again");
    assert!(get(&back.store(), "b").await.is_some());
    cluster.servers.push(back);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_data_survives_a_restart_of_all_servers() {
    let mut cluster = Cluster::of(3).await;
    for n in 0..20 {
        put(&cluster.store(n % 3), &format!("k/{n}"), "1").await;
    }
    for server in cluster.servers.drain(..) {
        server.shutdown().await;
    }
    // Restart one server on a new port, which it must announce to the others. The other servers keep their addresses,
    // because they must be able to find each other to form a quorum.
    for (n, config) in cluster.configs.iter_mut().enumerate() {
        config.join.clear();
        if n == 2 {
            config.bind = support::free_addr();
            config.transport = cluster.network.at(&config.bind);
        }
    }
    for config in &cluster.configs {
        cluster.servers.push(Embedded::start(config.clone()).await.expect("it starts again"));
    }
    cluster.leader().await;
    for server in &cluster.servers {
        let found = server.store().read(vec!["k/".into()]).await.expect("a read");
        assert_eq!(found.entries.len(), 20);
    }
    let moved = cluster.configs[2].bind.clone();
    wait_for("the new address is known", || async {
        let known = cluster.servers.iter().all(|server| server.status().members[2].addr == moved);
        known.then_some(())
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_becomes_leader_at_a_new_address_is_reachable_at_once() {
    let mut cluster = Cluster::of(3).await;
    put(&cluster.store(0), "a", "1").await;
    for server in cluster.servers.drain(..) {
        server.shutdown().await;
    }
    // Set the election timeouts so that only the third server starts an election. That server's timeout is longer than
    // the time for which requests are retried, so all retries end before the election starts.
    let offer = RaftTiming::default().retry_window;
    for (config, election) in cluster.configs.iter_mut().zip([20, 20, 3].map(Duration::from_secs)) {
        config.timing = RaftTiming { election_min: election, election_max: election + offer / 10, ..config.timing };
    }
    let moved = support::free_addr();
    cluster.configs[2].transport = cluster.network.at(&moved);
    cluster.configs[2].bind = moved;
    for config in &cluster.configs {
        cluster.servers.push(Embedded::start(config.clone()).await.expect("it starts again"));
    }
    assert_eq!(cluster.leader().await, 2);
    assert!(get(&cluster.store(0), "a").await.is_some());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_without_an_election_timeout() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let old = cluster.servers[leader].status().id;
    let new = cluster.servers[leader].transfer_leadership().await.expect("handed over");
    assert!(new.is_some_and(|new| new != old));
    put(&cluster.store(leader), "a", "1").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_gets_its_full_ttl_under_a_new_leader() {
    const TTL: Duration = Duration::from_secs(6);
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let store = cluster.store((leader + 1) % 3);
    let lease = store.grant(TTL).await.expect("a lease");
    done(store.commit(Txn::new().put_leased("a", *b"1", lease)).await);
    tokio::time::sleep(TTL / 6).await;
    let before = Instant::now();
    cluster.servers[leader].transfer_leadership().await.expect("handed over");
    // The lease must last a full TTL from the change of leader. Under the old leader, it had a second less.
    loop {
        let there = get(&store, "a").await.is_some();
        if !there {
            assert!(before.elapsed() >= TTL, "it ended after {:?}", before.elapsed());
            break;
        }
        assert!(before.elapsed() < support::WAIT_TIMEOUT, "it never ended");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(store.keep_alive(lease).await, Ok(Renewal::Gone));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_neither_renews_nor_expires_leases() {
    const TTL: Duration = Duration::from_secs(5);
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let old = cluster.store(leader);
    let lease = old.grant(TTL).await.expect("a lease");
    done(old.commit(Txn::new().put_leased("a", *b"1", lease)).await);
    cluster.network.isolate(cluster.servers[leader].addr());
    // The renewal must fail even right after the partition, because a leader must contact a quorum for every renewal.
    let response = tokio::time::timeout(LONG_TIMEOUT, old.keep_alive(lease)).await.expect("an answer");
    assert!(response.is_err(), "{response:?}");
    let other = cluster.store((leader + 1) % 3);
    wait_for("a new leader", || async {
        let new = cluster.servers.iter().position(|server| {
            let status = server.status();
            status.leader == Some(status.id) && status.has_quorum
        });
        new.filter(|new| *new != leader)
    })
    .await;
    // Keep renewing the lease through another server, until well after the old leader would have expired it.
    let until = Instant::now() + TTL * 2;
    while Instant::now() < until {
        let renewed = other.keep_alive(lease).await;
        assert!(matches!(renewed, Ok(Renewal::Alive { .. })), "{renewed:?}");
        tokio::time::sleep(TTL / 10).await;
    }
    assert!(old.keep_alive(lease).await.is_err());
    cluster.network.heal();
    wait_for("the old leader follows", || async { old.keep_alive(lease).await.ok() }).await;
    assert!(get(&old, "a").await.is_some());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_writes_fail_without_a_quorum() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let store = cluster.store(leader);
    let at = put(&store, "a", "1").await;
    let mut watch = store.watch(vec!["a".into()], Some(at)).await.expect("a watch");
    cluster.network.isolate(cluster.servers[leader].addr());
    wait_for("it notices", || async { (!cluster.servers[leader].status().has_quorum).then_some(()) }).await;
    assert!(matches!(store.commit(Txn::new().put("a", *b"2")).await, Committed::Unavailable(_)));
    assert!(store.read(vec!["a".into()]).await.is_err());
    assert!(store.watch(vec!["a".into()], None).await.is_err());
    // A watch from a revision that this server has already reached can be opened without a quorum.
    assert!(store.watch(vec!["a".into()], Some(at)).await.is_ok());
    cluster.network.heal();
    wait_for("the quorum is back", || async {
        matches!(store.commit(Txn::new().put("a", *b"3")).await, Committed::Done(_)).then_some(())
    })
    .await;
    wait_for_put(&mut watch, "3").await;
    cluster.shutdown().await;
}

/// Waits until the watch reports a put of this value.
async fn wait_for_put(watch: &mut Box<dyn Watch>, value: &str) {
    let received = async {
        while let Some(batch) = watch.next().await {
            if batch.iter().any(|change| matches!(change, Change::Put(entry) if *entry.value == *value.as_bytes())) {
                return;
            }
        }
        panic!("the watch ended");
    };
    tokio::time::timeout(support::WAIT_TIMEOUT, received).await.expect("in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_commit_is_applied_only_once_if_its_response_is_lost() {
    let cluster = Cluster::of(3).await;
    let store = cluster.store(cluster.follower().await);
    put(&store, "a", "1").await;
    cluster.network.lose_next_response();
    let committed = store.commit(Txn::new().guard(Guard::Absent("b".into())).put("b", *b"1")).await;
    assert!(matches!(committed, Committed::Unknown(_)), "{committed}");
    let first = wait_for("it happened", || get(&store, "b")).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(get(&store, "b").await, Some(first));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_far_behind_catches_up_from_a_snapshot() {
    let cluster = Cluster::with(3, |config| EngineConfig { snapshot_entries: 50, ..config }).await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    let mut watch = cluster.store(away).watch(vec!["k/".into()], None).await.expect("a watch");
    cluster.network.isolate(cluster.servers[away].addr());
    for n in 0..400 {
        put(&cluster.store(leader), &format!("k/{n}"), &"x".repeat(1_000)).await;
    }
    let digest = cluster.servers[leader].digest();
    cluster.network.heal();
    wait_for("it has caught up", || async { (cluster.servers[away].digest() == digest).then_some(()) }).await;
    // The server caught up by installing a snapshot. A watch that was open at the time must either deliver every change
    // or close. It must not skip changes.
    let mut delivered = 0;
    let across = async {
        while let Some(batch) = watch.next().await {
            delivered += batch.iter().filter(|change| matches!(change, Change::Put(_))).count();
            if delivered == 400 {
                return;
            }
        }
    };
    tokio::time::timeout(support::WAIT_TIMEOUT, across).await.expect("the watch delivers everything or closes");
    assert!(get(&cluster.store(away), "k/399").await.is_some());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_fails_over_to_another_server_when_its_server_dies_or_hangs() {
    let mut cluster = Cluster::of(3).await;
    let addrs: Vec<String> = vec![cluster.servers[0].addr().to_owned()];
    let remote = Remote::connect_by(cluster.network.at("client"), addrs, RaftTiming::default());
    wait_for("it knows all servers", || async { (remote.members().len() == 3).then_some(()) }).await;
    let store: Arc<dyn Store> = Arc::new(remote);
    let lease = store.grant(LONG_TIMEOUT).await.expect("a lease");
    put(&store, "a", "1").await;
    // The client's server hangs: it is running but never responds.
    cluster.network.isolate(cluster.servers[0].addr());
    wait_for("renewed elsewhere", || async { store.keep_alive(lease).await.ok() }).await;
    wait_for("a commit elsewhere", || async {
        matches!(store.commit(Txn::new().put("a", *b"2")).await, Committed::Done(_)).then_some(())
    })
    .await;
    cluster.network.heal();
    cluster.leader().await;
    // Now a server dies.
    cluster.servers.remove(1).shutdown().await;
    wait_for("a read elsewhere", || async { store.read(vec!["a".into()]).await.ok() }).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_can_resume_a_watch_on_another_server_when_its_server_hangs() {
    let cluster = Cluster::of(3).await;
    let follower = cluster.follower().await;
    let addr = cluster.servers[follower].addr().to_owned();
    let remote = Remote::connect_by(cluster.network.at("client"), vec![addr.clone()], RaftTiming::default());
    let seen = put(&cluster.store(follower), "a", "1").await;
    let mut watch = remote.watch(vec!["a".into()], Some(seen)).await.expect("a watch");
    wait_for("it knows all servers", || async { (remote.members().len() == 3).then_some(()) }).await;
    cluster.network.isolate(&addr);
    let ends = async { while watch.next().await.is_some() {} };
    tokio::time::timeout(support::WAIT_TIMEOUT, ends).await.expect("a silent watch ends");
    let leader = cluster.leader().await;
    put(&cluster.store(leader), "a", "2").await;
    let mut again = wait_for("another watch", || async { remote.watch(vec!["a".into()], Some(seen)).await.ok() }).await;
    wait_for_put(&mut again, "2").await;
    cluster.network.heal();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sender_drops_its_oldest_queued_frames_while_the_receiver_is_down() {
    let dir = tempfile::tempdir().expect("a directory");
    let addr = support::free_addr();
    let sender = AppSender::connect(Arc::new(TcpTransport), addr.clone(), 4, || ());
    (0..10u8).for_each(|n| sender.send(vec![n]));
    assert!(!sender.take_gap(), "no frame has been sent since the oldest were dropped");
    let (inlet, mut inbox) = AppInbox::new(16);
    let config = EngineConfig { app: Some(inlet), ..EngineConfig::new(dir.path().join("data"), "one", addr) };
    let server = Embedded::start(config).await.expect("it starts");
    let mut received = Vec::new();
    while received.last() != Some(&9) {
        let next = tokio::time::timeout(support::WAIT_TIMEOUT, inbox.next()).await.expect("in time");
        let Some(Incoming::Frame { frame, .. }) = next else { panic!("{next:?} is no frame") };
        received.extend(frame);
    }
    // The oldest frames are dropped when the queue is full. One of them may still arrive, if the sender took it from
    // the queue first.
    assert!(received.ends_with(&[6, 7, 8, 9]) && received.len() <= 5, "{received:?}");
    assert_eq!(sender.dropped() as usize + received.len(), 10);
    assert_eq!([sender.take_gap(), sender.take_gap()], [true, false]);
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_sender_reconnects_after_the_receiver_restarts() {
    let dir = tempfile::tempdir().expect("a directory");
    let addr = support::free_addr();
    let (opened, mut openings) = tokio::sync::mpsc::unbounded_channel();
    let sender = AppSender::connect(Arc::new(TcpTransport), addr.clone(), 4, move || {
        opened.send(()).expect("the test is still receiving")
    });
    for life in 0..2 {
        let (inlet, mut inbox) = AppInbox::new(16);
        let config =
            EngineConfig { app: Some(inlet), ..EngineConfig::new(dir.path().join("data"), "one", addr.clone()) };
        let server = Embedded::start(config).await.expect("it starts");
        let mut next = async || tokio::time::timeout(support::WAIT_TIMEOUT, inbox.next()).await.expect("in time");
        tokio::time::timeout(support::WAIT_TIMEOUT, openings.recv()).await.expect("in time").expect("a connection");
        sender.send(vec![life]);
        let Some(Incoming::Frame { connection: line, frame }) = next().await else { panic!("no frame") };
        assert_eq!(frame, [life], "nothing was sent into the connection that had ended");
        if life == 1 {
            drop(sender);
            assert_eq!(next().await, Some(Incoming::Closed { connection: line }));
            return server.shutdown().await;
        }
        server.shutdown().await;
    }
}
