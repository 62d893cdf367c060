//! Tests of servers that keep the store in a database. All servers are identical and replaceable, and the database may
//! become unavailable or lose data.

use std::{collections::BTreeSet, process::Command, time::Duration};

use reqwest::Method;
use rustix::process::Signal;
use serde_json::Value;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::server::Postgres;
use tokio::time::{Instant, sleep};

use crate::support::cluster::{Bed, LONG_SESSIONS, NodeKind, OBSERVATION_PERIOD, TIMEOUT, figure, until};

/// Number of flows that run from the start. After each step, the test adds another `MORE` flows to check that the store
/// accepts writes.
const FEEDS: usize = 60;
const MORE: usize = 5;
/// Length of an outage, either of all nodes or of the database.
const OUTAGE_PERIOD: Duration = Duration::from_secs(10);
/// Time for which the journal of an idle cluster is watched for new entries.
const IDLE_PERIOD: Duration = Duration::from_secs(20);

/// Starts one node per role at the same time, each with its own name, ports and directory, and waits until all are
/// ready.
async fn start(bed: &mut Bed, roles: &[&str]) -> Vec<usize> {
    let new: Vec<usize> = roles.iter().map(|role| bed.plan(role)).collect();
    for node in &new {
        bed.fleet.start(*node).expect("the process starts");
    }
    for node in &new {
        bed.fleet.ready(*node, TIMEOUT).await.expect("the node serves");
    }
    new
}

/// Returns the cluster status that the given node reports.
async fn cluster_status(bed: &Bed, node: usize) -> Value {
    let cluster_status = bed.fleet.api(node).call(Method::GET, "/v1/cluster", None).await.expect("the cluster");
    serde_json::from_str(&cluster_status).expect("JSON")
}

/// Waits until the cluster has recovered from a data loss, and the first part of its fencing tokens (the lineage) is
/// higher than `lineage`.
async fn wait_for_new_lineage(bed: &Bed, node: usize, lineage: Option<u64>) {
    until("the cluster has a new lineage", TIMEOUT, || async {
        cluster_status(bed, node).await["lineage"].as_u64() > lineage
    })
    .await;
}

/// Returns the index of the last entry in the journal.
fn last_entry(store: &Postgres, url: &str) -> u64 {
    store.sql(url, "SELECT max(at) FROM tenure_journal WHERE space = 0").parse().expect("an entry")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identical_processes_that_start_concurrently_form_one_cluster() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS));
    let begin = Instant::now();
    let nodes = start(&mut bed, &["all"; 3]).await;
    let ready = begin.elapsed();
    let mut ids = BTreeSet::new();
    for node in nodes {
        ids.insert(cluster_status(&bed, node).await["cluster_id"].as_str().expect("an id").to_owned());
    }
    assert_eq!(ids.len(), 1, "{ids:?}");
    bed.run_feeds(0..FEEDS).await;
    let flows = bed.flows().await;
    let counts = bed.counts(&flows);
    figure(format!("three identical processes formed the cluster {ids:?} after {ready:.1?}, with {counts:?} flows"));
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_row_is_lost_when_servers_are_replaced_one_by_one_and_then_all_at_once() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS + 4 * MORE));
    let first = start(&mut bed, &["all"; 3]).await;
    bed.run_feeds(0..FEEDS).await;
    let mut written = FEEDS;
    for (old, signal) in first.into_iter().zip([Signal::TERM, Signal::KILL, Signal::TERM]) {
        start(&mut bed, &["all"]).await;
        let since = Instant::now();
        bed.end(old, signal).await;
        bed.discard(old);
        // Check that writes work and that every flow runs.
        bed.run_feeds(written..written + MORE).await;
        written += MORE;
        let name = bed.fleet.name(old);
        figure(format!("{signal:?} to {name}: everything runs on three others after {:.1?}", since.elapsed()));
    }
    for node in bed.fleet.awake() {
        bed.end(node, Signal::KILL).await;
        bed.discard(node);
    }
    sleep(OUTAGE_PERIOD).await;
    let since = Instant::now();
    start(&mut bed, &["all"]).await;
    bed.even().await;
    figure(format!(
        "no node for {OUTAGE_PERIOD:?}, then one node: it runs all {written} flows {:.1?} after starting",
        since.elapsed()
    ));
    bed.run_feeds(written..written + MORE).await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_finds_replacement_servers_using_only_the_store_url() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS + MORE));
    let nodes = start(&mut bed, &["worker", "server", "server"]).await;
    let (worker, servers) = (nodes[0], &nodes[1..]);
    bed.run_feeds(0..FEEDS).await;
    let connections = |name: &str| {
        let count = format!("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'tenure/{name}'");
        store.sql(&store.url(), &count).parse::<usize>().expect("a number")
    };
    let of = |bed: &Bed| nodes.iter().map(|node| connections(bed.fleet.name(*node))).collect::<Vec<_>>();
    assert_eq!(of(&bed)[0], 0);
    figure(format!("{FEEDS} flows run on a worker; it and two servers have {:?} connections to the store", of(&bed)));

    let (since, ended) = (Instant::now(), bed.server.now());
    for server in servers {
        bed.end(*server, Signal::KILL).await;
        bed.discard(*server);
    }
    let new = start(&mut bed, &["server", "server"]).await;
    let served = since.elapsed();
    // Apply more flows. Only the worker can run them, so they start only if the worker finds the new servers and
    // reports to them.
    let more: Vec<Value> = (FEEDS..FEEDS + MORE).map(|feed| bed.document(feed)).collect();
    assert_eq!(bed.fleet.api(new[0]).apply(&more).await.expect("applied").failed, 0);
    bed.even().await;
    let found = since.elapsed();
    figure(format!(
        "all servers were replaced after {served:.1?}; the worker runs {MORE} more flows after {found:.1?}"
    ));
    let flows = bed.flows().await;
    assert_eq!(bed.of(&flows, worker).len(), FEEDS + MORE);
    assert_eq!(of(&bed)[0], 0);
    assert_eq!(bed.left_since(ended), BTreeSet::new(), "the worker kept its session");
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_adds_nothing_to_the_journal() {
    let (feeds, store) = (100, Postgres::start());
    let url = store.database();
    let mut bed = Bed::in_database(url.clone(), &[], &FeedPlan::new(feeds));
    start(&mut bed, &["all"; 3]).await;
    bed.run_feeds(0..feeds).await;
    // Wait until the writes caused by start-up have finished.
    let mut calm = (last_entry(&store, &url), Instant::now());
    while calm.1.elapsed() < OBSERVATION_PERIOD {
        sleep(Duration::from_millis(100)).await;
        let now = last_entry(&store, &url);
        if now != calm.0 {
            calm = (now, Instant::now());
        }
    }
    sleep(IDLE_PERIOD).await;
    let after = last_entry(&store, &url);
    figure(format!(
        "{feeds} unchanged flows for {IDLE_PERIOD:?}: {} new entries after entry {}",
        after - calm.0,
        calm.0
    ));
    assert_eq!(after, calm.0);
    assert_eq!(bed.server.read_now(), feeds);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_row_is_lost_when_a_store_failover_loses_recent_changes() {
    let primary = Postgres::start();
    let url = primary.database();
    let standby = primary.standby();
    let (hosts, database) = url.rsplit_once('/').expect("a database");
    let both = format!("{hosts},127.0.0.1:{}/{database}", standby.port());
    let mut bed = Bed::in_database(both, &[], &FeedPlan::new(FEEDS + MORE));
    let first = start(&mut bed, &["all", "all", "worker"]).await[0];
    bed.run_feeds(0..FEEDS).await;
    standby.catch_up_with(&primary);
    standby.stop_following();
    let before = bed.even().await;

    start(&mut bed, &["all"]).await;
    let moved = bed.even().await.values().filter(|flow| flow.token != before[&flow.id].token).count();
    for feed in 0..MORE {
        bed.api().tell(bed.server.name(feed), "suspend").await.expect("it is stopped");
    }
    bed.run_feeds(FEEDS..FEEDS + MORE).await;
    let lineage = cluster_status(&bed, first).await["lineage"].as_u64();

    let since = Instant::now();
    primary.kill9();
    standby.promote();
    wait_for_new_lineage(&bed, first, lineage).await;
    let restored = since.elapsed();
    let left = bed.even().await;
    figure(format!(
        "{moved} moves, {MORE} stops and {MORE} new flows were forgotten; a new lineage after {restored:.1?}, and all {} \
         flows that are left run after {:.1?}",
        left.len(),
        since.elapsed()
    ));
    assert!(moved > 0 && left.keys().eq(before.keys()), "{:?}", left.keys());
    bed.run_feeds(FEEDS..FEEDS + MORE).await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}

/// Checks that failover does not wait for the killed node's session to expire. The session TTL is so long that such a
/// wait would make the test time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flows_of_a_killed_node_fail_over_without_waiting_for_its_session_to_expire() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), LONG_SESSIONS, &FeedPlan::new(FEEDS));
    let worker = start(&mut bed, &["all", "all", "all", "worker"]).await[3];
    bed.run_feeds(0..FEEDS).await;
    for what in ["the worker", "the coordinator"] {
        bed.wait_until_monitored().await;
        let node = if what == "the worker" { worker } else { bed.pick(NodeKind::Coordinator).await.0 };
        let flows = bed.flows().await;
        let victims = bed.of(&flows, node);
        let killed = bed.kill(node);
        bed.wait_for_disconnects(&victims, killed).await;
        bed.all_read(FEEDS).await;
        let gaps = bed.server.report().gaps_between(killed, bed.server.now());
        figure(format!("SIGKILL to {what} with {} flows: {gaps}", victims.len()));
        assert_eq!(bed.left_since(killed), victims, "only the dead node's feeds lost their reader");
        bed.even().await;
    }
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_keep_running_during_a_store_outage() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS + MORE));
    let nodes = start(&mut bed, &["all", "all", "worker"]).await;
    bed.run_feeds(0..FEEDS).await;
    let (before, gone, since) = (bed.even().await, bed.server.now(), Instant::now());
    store.kill9();
    sleep(OUTAGE_PERIOD / 2).await;
    for node in &nodes {
        let server = format!("http://{}", bed.fleet.api(*node).address());
        until(&format!("{server} reports the outage"), TIMEOUT, || async {
            tenure(&["cluster", "status", "--server", &server]).contains("the store's database is unavailable")
        })
        .await;
    }
    sleep(OUTAGE_PERIOD.saturating_sub(since.elapsed())).await;
    store.start_again();
    let back = Instant::now();
    let more: Vec<Value> = (FEEDS..FEEDS + MORE).map(|feed| bed.document(feed)).collect();
    let api = bed.api();
    until("a write succeeds", TIMEOUT, || async { api.apply(&more).await.is_ok_and(|more| more.failed == 0) }).await;
    let after = bed.even().await;
    figure(format!("without the database for {OUTAGE_PERIOD:?}; {:.1?} later new flows run, too", back.elapsed()));
    assert_eq!(bed.left_since(gone), BTreeSet::new(), "no feed lost its reader");
    assert!(before.iter().all(|(id, flow)| after[id].token == flow.token), "no flow was touched");
    let all = bed.all_feeds();
    bed.close(&all).await;
}

/// Runs `tenure` with the given arguments and returns all its output.
fn tenure(words: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_tenure")).args(words).output().expect("it runs");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_exits_with_instructions_if_it_lacks_permission_to_create_the_journal_table() {
    let store = Postgres::start();
    let url = store.database();
    store.sql(&url, "CREATE ROLE guest LOGIN");
    let theirs = url.replace("postgres@", "guest@");
    let mut bed = Bed::in_database(theirs, &[], &FeedPlan::new(1));
    let node = bed.plan("all");
    bed.fleet.start(node).expect("the process starts");
    let status = bed.fleet.process(node).expect("a process").end_within(TIMEOUT).await.expect("its status");
    let log = bed.fleet.plan_of(node).last_words(5);
    assert!(status.is_some_and(|status| !status.success()), "{log}");
    assert!(log.contains("permission denied") && log.contains("`tenure schema store postgres`"), "{log}");
    figure(log);

    let schema = tenure(&["schema", "store", "postgres"]);
    let grant = schema.lines().find_map(|line| line.strip_prefix("-- GRANT")).expect("the GRANT statement");
    store.sql(&url, &format!("{schema}GRANT{}", grant.replace("role", "guest")));
    bed.start(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_restores_its_flows_and_loses_no_row_after_the_journal_is_truncated() {
    let store = Postgres::start();
    let url = store.database();
    let mut bed = Bed::in_database(url.clone(), &[], &FeedPlan::new(FEEDS));
    let nodes = start(&mut bed, &["all", "all", "worker"]).await;
    bed.run_feeds(0..FEEDS).await;
    let since = Instant::now();
    store.sql(&url, "TRUNCATE tenure_journal");
    for node in &nodes {
        let api = bed.fleet.api(*node).clone();
        until("the flows are written back", TIMEOUT, || is_written_back(&api)).await;
    }
    figure(format!("{:.1?} after its database was emptied the cluster serves again", since.elapsed()));
    // This also tests that the nodes' status reports reach the servers, because a flow only shows as running once its
    // node has reported it.
    bed.even().await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}

async fn is_written_back(api: &tenure_fleet::client::Api) -> bool {
    api.call(Method::GET, "/v1/cluster", None)
        .await
        .is_ok_and(|cluster| cluster.contains("the servers have since restored"))
}

/// Tests servers that find another cluster's data in their database. This happens, for example, when a backup of
/// another cluster is restored into the database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_restore_their_flows_after_another_cluster_overwrites_the_journal() {
    let store = Postgres::start();
    let (url, other) = (store.database(), store.database());
    let mut bed = Bed::in_database(url.clone(), &[], &FeedPlan::new(FEEDS));
    let foreign_server = bed.plan("server");
    bed.fleet.plan_mut(foreign_server).env = vec![("TENURE_STORE".to_owned(), other.clone())];
    bed.start(foreign_server).await;
    bed.end(foreign_server, Signal::KILL).await;
    bed.discard(foreign_server);
    let first_entry = store.sql(&other, "SELECT tag, body FROM tenure_journal WHERE space = 0 AND at = 0");
    let (tag, body) = first_entry.split_once('|').expect("two columns");

    let nodes = start(&mut bed, &["all", "all"]).await;
    bed.run_feeds(0..FEEDS).await;
    let before = cluster_status(&bed, nodes[0]).await["lineage"].as_u64();
    store.sql(&url, &format!("TRUNCATE tenure_journal; INSERT INTO tenure_journal VALUES (0, 0, {tag}, '{body}')"));
    wait_for_new_lineage(&bed, nodes[0], before).await;
    until("the flows are written back", TIMEOUT, || is_written_back(bed.fleet.api(nodes[0]))).await;
    // This also tests that the nodes' status reports reach the servers, because a flow only shows as running once its
    // node has reported it.
    bed.even().await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}
