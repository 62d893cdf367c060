//! Servers that keep their store in a database: all are alike, all may be replaced, and the database may go away or
//! forget.

use std::{collections::BTreeSet, process::Command, time::Duration};

use reqwest::Method;
use rustix::process::Signal;
use serde_json::Value;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::server::Postgres;
use tokio::time::{Instant, sleep};

use crate::support::cluster::{Bed, CALM, PATIENCE, Part, figure, until};

/// Flows that run from the start; and how many more are applied after every step, to see writes.
const FEEDS: usize = 60;
const MORE: usize = 5;
/// How long nobody is there, and how long the database is away.
const AWAY: Duration = Duration::from_secs(10);
/// How long the journal is watched at rest.
const REST: Duration = Duration::from_secs(20);

/// Starts a node for each role at the same moment, each with a name, ports and a directory of its own, and waits until
/// all serve.
async fn start(bed: &mut Bed, roles: &[&str]) -> Vec<usize> {
    let new: Vec<usize> = roles.iter().map(|role| bed.plan(role)).collect();
    for node in &new {
        bed.fleet.start(*node).expect("the process starts");
    }
    for node in &new {
        bed.fleet.ready(*node, PATIENCE).await.expect("the node serves");
    }
    new
}

/// What that node says of the cluster.
async fn told(bed: &Bed, node: usize) -> Value {
    let told = bed.fleet.api(node).call(Method::GET, "/v1/cluster", None).await.expect("the cluster");
    serde_json::from_str(&told).expect("JSON")
}

/// Waits until the cluster goes on after a loss, under a greater lineage than that.
async fn goes_on(bed: &Bed, node: usize, lineage: Option<u64>) {
    until("the cluster goes on", PATIENCE, || async { told(bed, node).await["lineage"].as_u64() > lineage }).await;
}

/// The last entry of the journal.
fn last_entry(store: &Postgres, url: &str) -> u64 {
    store.sql(url, "SELECT max(at) FROM tenure_journal WHERE space = 0").parse().expect("an entry")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identical_processes_that_start_at_once_are_one_cluster() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS));
    let begin = Instant::now();
    let nodes = start(&mut bed, &["all"; 3]).await;
    let ready = begin.elapsed();
    let mut ids = BTreeSet::new();
    for node in nodes {
        ids.insert(told(&bed, node).await["cluster_id"].as_str().expect("an id").to_owned());
    }
    assert_eq!(ids.len(), 1, "{ids:?}");
    bed.run_feeds(0..FEEDS).await;
    let flows = bed.flows().await;
    let counts = bed.counts(&flows);
    figure(format!("three identical processes are the cluster {ids:?} after {ready:.1?}, with {counts:?} flows"));
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_server_is_replaced_and_then_all_at_once_and_no_row_is_lost() {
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
        // A write, and everything runs.
        bed.run_feeds(written..written + MORE).await;
        written += MORE;
        let name = bed.fleet.name(old);
        figure(format!("{signal:?} to {name}: everything runs on three others after {:.1?}", since.elapsed()));
    }
    for node in bed.fleet.awake() {
        bed.end(node, Signal::KILL).await;
        bed.discard(node);
    }
    sleep(AWAY).await;
    let since = Instant::now();
    start(&mut bed, &["all"]).await;
    bed.even().await;
    figure(format!(
        "nobody for {AWAY:?}, then one: it runs all {written} flows {:.1?} after its start",
        since.elapsed()
    ));
    bed.run_feeds(written..written + MORE).await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_knows_only_the_store_leaves_it_alone_and_finds_servers_at_other_addresses() {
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
    // Only the worker can run them: it hears of the new servers, and is heard.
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
    assert_eq!(bed.left_since(ended), BTreeSet::new(), "the worker's session went on");
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_rest_nothing_is_added_to_the_journal() {
    let (feeds, store) = (100, Postgres::start());
    let url = store.database();
    let mut bed = Bed::in_database(url.clone(), &[], &FeedPlan::new(feeds));
    start(&mut bed, &["all"; 3]).await;
    bed.run_feeds(0..feeds).await;
    // What follows from the beginning comes to an end.
    let mut calm = (last_entry(&store, &url), Instant::now());
    while calm.1.elapsed() < CALM {
        sleep(Duration::from_millis(100)).await;
        let now = last_entry(&store, &url);
        if now != calm.0 {
            calm = (now, Instant::now());
        }
    }
    sleep(REST).await;
    let after = last_entry(&store, &url);
    figure(format!("{feeds} flows at rest for {REST:?}: {} new entries after {}", after - calm.0, calm.0));
    assert_eq!(after, calm.0);
    assert_eq!(bed.server.read_now(), feeds);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_that_forgets_moves_stops_and_new_flows_loses_no_row() {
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
    let lineage = told(&bed, first).await["lineage"].as_u64();

    let since = Instant::now();
    primary.kill9();
    standby.promote();
    goes_on(&bed, first, lineage).await;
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

/// Sessions last so long here that whoever waited for one would fail the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feeds_of_a_killed_process_are_read_elsewhere_at_once() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &["--session-ttl", "600s"], &FeedPlan::new(FEEDS));
    let worker = start(&mut bed, &["all", "all", "all", "worker"]).await[3];
    bed.run_feeds(0..FEEDS).await;
    for what in ["the worker", "the coordinator"] {
        // Every server has to have heard and reached a node before it can find it gone.
        sleep(CALM).await;
        let node = if what == "the worker" { worker } else { bed.pick(Part::Coordinator).await.0 };
        let flows = bed.flows().await;
        let victims = bed.of(&flows, node);
        let killed = bed.kill(node);
        bed.seen_gone(&victims, killed).await;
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
async fn flows_go_on_while_the_database_is_away_and_the_status_says_that_it_is() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS + MORE));
    let nodes = start(&mut bed, &["all", "all", "worker"]).await;
    bed.run_feeds(0..FEEDS).await;
    let (before, gone, since) = (bed.even().await, bed.server.now(), Instant::now());
    store.kill9();
    sleep(AWAY / 2).await;
    for node in &nodes {
        let status = tenure(&["cluster", "status", "--server", &format!("http://{}", bed.fleet.api(*node).address())]);
        assert!(status.contains("the store's database is unavailable"), "{status}");
    }
    sleep(AWAY.saturating_sub(since.elapsed())).await;
    store.start_again();
    let back = Instant::now();
    let more: Vec<Value> = (FEEDS..FEEDS + MORE).map(|feed| bed.document(feed)).collect();
    let api = bed.api();
    until("a write is taken", PATIENCE, || async { api.apply(&more).await.is_ok_and(|more| more.failed == 0) }).await;
    let after = bed.even().await;
    figure(format!("without the database for {AWAY:?}; {:.1?} later new flows run, too", back.elapsed()));
    assert_eq!(bed.left_since(gone), BTreeSet::new(), "no feed lost its reader");
    assert!(before.iter().all(|(id, flow)| after[id].token == flow.token), "no flow was touched");
    let all = bed.all_feeds();
    bed.close(&all).await;
}

/// What the program prints.
fn tenure(words: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_tenure")).args(words).output().expect("it runs");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_may_not_make_the_table_is_told_what_makes_it() {
    let store = Postgres::start();
    let url = store.database();
    store.sql(&url, "CREATE ROLE guest LOGIN");
    let theirs = url.replace("postgres@", "guest@");
    let mut bed = Bed::in_database(theirs, &[], &FeedPlan::new(1));
    let node = bed.plan("all");
    bed.fleet.start(node).expect("the process starts");
    let status = bed.fleet.process(node).expect("a process").end_within(PATIENCE).await.expect("its status");
    let told = bed.fleet.plan_of(node).last_words(5);
    assert!(status.is_some_and(|status| !status.success()), "{told}");
    assert!(told.contains("permission denied") && told.contains("`tenure schema store postgres`"), "{told}");
    figure(told);

    let schema = tenure(&["schema", "store", "postgres"]);
    let rights = schema.lines().find_map(|line| line.strip_prefix("-- GRANT")).expect("the rights");
    store.sql(&url, &format!("{schema}GRANT{}", rights.replace("role", "guest")));
    bed.start(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_that_was_emptied_is_a_cluster_again_and_its_sinks_know_the_rest() {
    let store = Postgres::start();
    let url = store.database();
    let mut bed = Bed::in_database(url.clone(), &[], &FeedPlan::new(FEEDS));
    let nodes = start(&mut bed, &["all", "all", "worker"]).await;
    bed.run_feeds(0..FEEDS).await;
    let since = Instant::now();
    store.sql(&url, "TRUNCATE tenure_journal");
    for node in &nodes {
        let api = bed.fleet.api(*node).clone();
        until("the flows are written back", PATIENCE, || is_written_back(&api)).await;
    }
    figure(format!("{:.1?} after its database was emptied the cluster serves again", since.elapsed()));
    // Whether a flow runs is news, which its node has to get to the servers.
    bed.even().await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}

async fn is_written_back(api: &tenure_fleet::client::Api) -> bool {
    api.call(Method::GET, "/v1/cluster", None).await.is_ok_and(|cluster| cluster.contains("written back"))
}

/// A backup of another cluster was restored into the database, for instance.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_whose_database_is_another_clusters_hear_each_other_there() {
    let store = Postgres::start();
    let (url, other) = (store.database(), store.database());
    let mut bed = Bed::in_database(url.clone(), &[], &FeedPlan::new(FEEDS));
    let stranger = bed.plan("server");
    bed.fleet.plan_mut(stranger).env = vec![("TENURE_STORE".to_owned(), other.clone())];
    bed.start(stranger).await;
    bed.end(stranger, Signal::KILL).await;
    bed.discard(stranger);
    let founded = store.sql(&other, "SELECT tag, body FROM tenure_journal WHERE space = 0 AND at = 0");
    let (tag, body) = founded.split_once('|').expect("two columns");

    let nodes = start(&mut bed, &["all", "all"]).await;
    bed.run_feeds(0..FEEDS).await;
    let before = told(&bed, nodes[0]).await["lineage"].as_u64();
    store.sql(&url, &format!("TRUNCATE tenure_journal; INSERT INTO tenure_journal VALUES (0, 0, {tag}, '{body}')"));
    goes_on(&bed, nodes[0], before).await;
    until("the flows are written back", PATIENCE, || is_written_back(bed.fleet.api(nodes[0]))).await;
    // Whether a flow runs is news, which its node has to get to the servers.
    bed.even().await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}
