//! Backlogs whose node exits or whose flow is stopped.
//!
//! In most tests the feeds pause before a reader ends, because nobody can count the records that are in a socket when it
//! closes.

use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::json;
use tenure_testbed::live_feeds::LiveFeedCounts;
use tokio::time::sleep;

use super::{LiveBed, LivePlan, Tally};
use crate::support::{
    cluster::{LONG_SESSIONS, TIMEOUT, figure, program, released, until},
    person::says,
};

/// The node that holds all flows at first.
const WORKER: usize = 1;
const FEEDS: usize = 3;
const RATE: f64 = 20.0;
/// Makes each backlog larger than a parcel.
const PADDING: usize = 20_000;

fn plan() -> LivePlan {
    LivePlan { roles: &["server", "worker"], feeds: FEEDS, rate: RATE, ..LivePlan::default() }
}

/// A request to stop a flow times out after twice the session TTL, which a busy machine can exceed by default.
fn plan_with_long_stop_timeout() -> LivePlan {
    LivePlan { arguments: LONG_SESSIONS, ..plan() }
}

fn sent(live: &LiveBed) -> u64 {
    live.feeds.counts().iter().map(|feed| feed.sent).sum()
}

/// Lets each feed send at least 40 records, and pauses the feeds again.
async fn produce(live: &LiveBed) {
    (0..FEEDS).for_each(|feed| live.feeds.set_pace(feed, RATE, PADDING));
    live.wait_for_records(40).await;
    live.feeds.stop_production();
}

/// Stops PostgreSQL, and returns the number of records that are then written to the worker's spool.
async fn fill_backlogs(live: &mut LiveBed) -> u64 {
    live.feeds.stop_production();
    wait_for_rows(live, sent(live)).await;
    let stored = sent(live);
    live.bed.postgres.stop();
    produce(live).await;
    let waiting = sent(live) - stored;
    wait_for_metric(live, WORKER, "tenure_backlog_records", |records| records == waiting).await;
    wait_for_spool(live, waiting).await;
    waiting
}

async fn wait_for_spool(live: &LiveBed, records: u64) {
    until(&format!("the spool has {records} records"), TIMEOUT, || async {
        let files = spool_files(live).into_iter().filter_map(|path| fs::read(path).ok());
        files.map(|bytes| String::from_utf8_lossy(&bytes).matches("\"seq\":").count() as u64).sum::<u64>() >= records
    })
    .await;
}

/// Waits until the spool has the latest record of each feed. It can also have records that are stored, so a count would
/// not show that.
async fn wait_until_spooled(live: &LiveBed) {
    let start =
        |(feed, counts): (usize, &LiveFeedCounts)| format!(r#""feed":{feed},"seq":{},"#, counts.sent + counts.unsent);
    let latest = Vec::from_iter(live.feeds.counts().iter().enumerate().map(start));
    until("the spool has the latest records", TIMEOUT, || async {
        let files = Vec::from_iter(spool_files(live).into_iter().filter_map(|path| fs::read(path).ok())).concat();
        let text = String::from_utf8_lossy(&files);
        latest.iter().all(|record| text.contains(record))
    })
    .await;
}

fn spool_files(live: &LiveBed) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(live.bed.fleet.plan_of(WORKER).data.join("spool")).unwrap();
    entries.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|it| it == "spool")).collect()
}

async fn wait_for_rows(live: &LiveBed, rows: u64) {
    until(&format!("{rows} rows are stored"), TIMEOUT, || async { live.number("SELECT count(*) FROM trades") == rows })
        .await;
}

async fn wait_for_metric(live: &LiveBed, node: usize, name: &str, is_expected: impl Fn(u64) -> bool) {
    let start = Instant::now();
    loop {
        let value = live.bed.fleet.api(node).metric(name).await.ok().flatten();
        if value.is_some_and(|value| is_expected(value as u64)) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "{name} is {value:?}:\n{}", log(live, node));
        sleep(Duration::from_millis(200)).await;
    }
}

async fn wait_for_report(live: &LiveBed, flow: &str, has_backlog: bool) {
    until(&format!("the backlog of {flow} is reported: {has_backlog}"), TIMEOUT, || async {
        live.bed.fleet.api(0).flow(flow).await.is_ok_and(|view| view["backlog"].is_object() == has_backlog)
    })
    .await;
}

fn log(live: &LiveBed, node: usize) -> String {
    live.bed.fleet.plan_of(node).last_words(200)
}

/// Runs `tenure flow` with these arguments, and returns its output as an error if it fails.
fn flow_command(live: &LiveBed, arguments: &str) -> Result<String, String> {
    let mut command = Command::new(program());
    command.arg("flow").args(arguments.split(' ')).env("TENURE_SERVER", live.bed.fleet.api(0).address().to_string());
    let output = command.output().expect("the command runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Stops the worker with SIGTERM, and deletes its disk.
async fn retire_worker(live: &mut LiveBed) {
    let start = Instant::now();
    live.bed.end(WORKER, Signal::TERM).await;
    figure(format!("a node with backlogs exited {:.1?} after SIGTERM", start.elapsed()));
    live.bed.discard(WORKER);
}

#[track_caller]
fn assert_stored_in_order(tally: Tally) {
    Tally { unsent: 0, reconnects: 0, ..tally }.assert_intact();
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_passes_the_backlogs_to_the_next_holder() {
    let mut live = LiveBed::start(plan()).await;
    let waiting = fill_backlogs(&mut live).await;
    let next = live.bed.add("worker").await;
    retire_worker(&mut live).await;
    wait_for_metric(&live, next, "tenure_backlog_records", |records| records == waiting).await;
    produce(&live).await;
    live.bed.postgres.start_again();
    assert_stored_in_order(live.finish("SIGTERM and a new empty disk").await);
}

/// Runs the feeds on a server and a worker that have a cluster secret. A second worker is configured, but not started.
async fn with_a_secret() -> LiveBed {
    let mut live = LiveBed::without_flows(LivePlan { roles: &[], ..plan() }).await;
    for role in ["server", "worker", "worker"] {
        let node = live.bed.plan(role);
        live.bed.fleet.plan_mut(node).env.push(("TENURE_SECRET".to_owned(), "0123456789abcdef".repeat(2)));
    }
    live.bed.start(0).await;
    live.bed.start(WORKER).await;
    live.run(0..FEEDS).await;
    live
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_hands_over_backlogs_in_a_cluster_that_uses_a_cluster_secret() {
    let mut live = with_a_secret().await;
    let waiting = fill_backlogs(&mut live).await;
    live.bed.start(2).await;
    retire_worker(&mut live).await;
    wait_for_metric(&live, 2, "tenure_backlog_records", |records| records == waiting).await;
    live.bed.postgres.start_again();
    assert_stored_in_order(live.finish("SIGTERM with a cluster secret").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_passes_the_backlogs_to_a_node_of_release_0_5_0_and_back() {
    let (mut live, old) = (with_a_secret().await, 2);
    let waiting = fill_backlogs(&mut live).await;
    live.bed.fleet.plan_mut(old).program = released("0.5.0");
    live.bed.start(old).await;
    retire_worker(&mut live).await;
    wait_for_metric(&live, old, "tenure_backlog_records", |records| records == waiting).await;

    live.bed.start(WORKER).await;
    live.bed.end(old, Signal::TERM).await;
    wait_for_metric(&live, WORKER, "tenure_backlog_records", |records| records == waiting).await;
    live.bed.postgres.start_again();
    assert_stored_in_order(live.finish("SIGTERM beside release 0.5.0").await);
}

/// The feeds keep sending, so each loses what it produces between two readers, and perhaps one record in the old socket.
/// A kill also loses the records that have not reached the spool.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_restart_during_a_sink_outage_loses_only_the_newest_records() {
    for (signal, situation) in [
        (Signal::TERM, "SIGTERM and a new empty disk, while the feeds send"),
        (Signal::KILL, "SIGKILL and the same disk, while the feeds send"),
    ] {
        let mut live = LiveBed::start(plan()).await;
        let mut max_lost = FEEDS as i64;
        live.bed.postgres.stop();
        live.wait_for_records(60).await;
        if signal == Signal::TERM {
            live.bed.add("worker").await;
            retire_worker(&mut live).await;
        } else {
            let safe = sent(&live);
            wait_until_spooled(&live).await;
            live.bed.kill(WORKER);
            until("no feed has a reader", TIMEOUT, || async { live.feeds.counts().iter().all(|it| it.readers == 0) })
                .await;
            max_lost += (sent(&live) - safe) as i64;
            live.bed.start(WORKER).await;
        }
        live.wait_for_records(60).await;
        live.bed.postgres.start_again();
        live.feeds.stop_production();
        let counts = live.feeds.counts();
        let newest = Vec::from_iter(counts.iter().map(|feed| feed.sent + feed.unsent));
        let stored_newest =
            || live.number("SELECT sum(seq) FROM (SELECT max(seq) seq FROM trades GROUP BY feed) feeds");
        until("the newest records are stored", TIMEOUT, || async { stored_newest() == newest.iter().sum::<u64>() })
            .await;
        let tally = live.finish_when(situation, |tally| tally.lost() <= max_lost).await;
        assert_eq!((tally.doubled, tally.rejected), (0, 0), "{tally}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_passes_the_backlogs_to_another_node_while_the_store_is_down() {
    let mut live = LiveBed::start(LivePlan { is_store_in_database: true, ..plan() }).await;
    let waiting = fill_backlogs(&mut live).await;
    retire_worker(&mut live).await;
    wait_for_metric(&live, 0, "tenure_backlog_records", |records| records == waiting).await;
    live.bed.postgres.start_again();
    live.bed.add("worker").await;
    assert_stored_in_order(live.finish("SIGTERM and a new empty disk, with the store down").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_hands_over_the_backlog_of_a_flow_that_is_being_suspended() {
    let mut live = LiveBed::start(plan()).await;
    let waiting = fill_backlogs(&mut live).await;
    let error = flow_command(&live, "suspend f000").unwrap_err();
    assert!(error.contains("is kept until it is resumed"), "{error}");
    retire_worker(&mut live).await;
    wait_for_metric(&live, 0, "tenure_backlog_records", |records| records == waiting).await;
    live.bed.postgres.start_again();
    live.bed.add("worker").await;
    flow_command(&live, "resume f000").unwrap();
    assert_stored_in_order(live.finish("SIGTERM during a suspend").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_hands_over_many_backlogs_even_if_writes_to_the_sink_hang() {
    let mut live = LiveBed::start(LivePlan { feeds: 300, rate: 1.0, ..plan() }).await;
    let database = live.bed.database().await;
    database.batch_execute("BEGIN; LOCK TABLE trades").await.unwrap();
    live.wait_for_records(5).await;
    live.feeds.stop_production();
    wait_for_report(&live, "f299", true).await;
    live.bed.add("worker").await;
    retire_worker(&mut live).await;
    database.batch_execute("COMMIT").await.unwrap();
    assert_stored_in_order(live.finish("SIGTERM with 300 flows and a locked table").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_node_to_shut_down_logs_how_many_records_remain_in_its_spool() {
    let mut live = LiveBed::start(plan()).await;
    let waiting = fill_backlogs(&mut live).await;
    live.bed.end(0, Signal::TERM).await;
    live.bed.end(WORKER, Signal::TERM).await;
    let (log, count) = (log(&live, WORKER), format!("records={waiting}"));
    assert!(log.lines().any(|line| line.contains("remain in the spool") && line.contains(&count)), "{log}");
    live.bed.postgres.start_again();
    live.bed.start(0).await;
    live.bed.start(WORKER).await;
    assert_stored_in_order(live.finish("SIGTERM to all nodes, and the same disks").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_node_writes_its_spooled_records_to_the_sink_after_a_restart() {
    let mut live = LiveBed::start(plan()).await;
    fill_backlogs(&mut live).await;
    live.bed.kill(WORKER);
    live.bed.start(WORKER).await;
    produce(&live).await;
    live.bed.postgres.start_again();
    assert_stored_in_order(live.finish("SIGKILL and the same disk").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_delivers_its_backlog_even_if_another_holder_has_written_newer_rows() {
    let mut live = LiveBed::start(plan()).await;
    let waiting = fill_backlogs(&mut live).await;
    // Keep the flows from moving back to the restarted worker. After a second move, a flow's failed write would be
    // rejected as a possible duplicate.
    says(&mut live.bed, "node cordon n2", 0, "");
    live.bed.kill(WORKER);
    live.bed.postgres.start_again();
    live.bed.add("worker").await;
    produce(&live).await;
    wait_for_rows(&live, sent(&live) - waiting).await;
    live.bed.start(WORKER).await;
    let situation = "SIGKILL and the same disk, after another holder has written";
    let tally = live.finish_when(situation, |tally| tally.stored >= tally.sent).await;
    assert_eq!((tally.stored, tally.doubled, tally.out_of_order), (tally.sent, 0, waiting), "{tally}");
}

/// Starts the cluster with three flows, of which only `f000` has no position.
async fn start_with_positions() -> LiveBed {
    let mut live = LiveBed::without_flows(plan()).await;
    let mut documents = Vec::from_iter((0..FEEDS).map(|feed| live.document(feed)));
    for (document, order) in documents[1..].iter_mut().zip(["increasing", "consecutive"]) {
        document["codec"]["ndjson"]["position"] = json!({ "at": "/seq", "order": order });
    }
    live.apply(&documents).await;
    let feeds = || live.number("SELECT count(DISTINCT feed) FROM trades");
    until("each flow has stored a row", TIMEOUT, || async { feeds() == FEEDS as u64 }).await;
    live
}

/// Like [`fill_backlogs`], and also waits until the server knows the final size of each backlog.
async fn fill_and_report_backlogs(live: &mut LiveBed) -> u64 {
    let waiting = fill_backlogs(live).await;
    let reported = async || {
        let mut total = 0;
        for feed in 0..FEEDS {
            let view = live.bed.fleet.api(0).flow(&format!("f{feed:03}")).await.unwrap_or_default();
            total += view["backlog"]["records"].as_u64().unwrap_or(0);
        }
        total
    };
    until("the backlogs are reported", TIMEOUT, || async { reported().await == waiting }).await;
    waiting
}

async fn wait_for_missing(live: &LiveBed, records: u64) {
    until(&format!("the ledger counts {records} records"), TIMEOUT, || async { live.tally().dropped == records }).await;
    wait_for_metric(live, 0, "tenure_cluster_records_missing", |missing| missing == records).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_of_a_dead_node_is_counted_as_missing_until_it_arrives() {
    let mut live = start_with_positions().await;
    let waiting = fill_and_report_backlogs(&mut live).await;
    says(&mut live.bed, "node cordon n2", 0, "");
    live.bed.kill(WORKER);
    live.bed.postgres.start_again();
    live.bed.add("worker").await;
    wait_for_readers(&live).await;
    produce(&live).await;
    wait_for_missing(&live, waiting).await;

    live.bed.start(WORKER).await;
    wait_for_rows(&live, sent(&live)).await;
    wait_for_missing(&live, 0).await;
    let verdicts =
        live.sql("SELECT string_agg(records, ' ' ORDER BY flow) FROM tenure_gaps WHERE reason = 'holder_gone'");
    assert_eq!(verdicts, "unknown delayed delayed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_of_a_stopped_node_is_counted_as_missing_if_it_never_reaches_the_next_holder() {
    let mut live = start_with_positions().await;
    let waiting = fill_backlogs(&mut live).await;
    retire_worker(&mut live).await;
    // No other worker is left, so the server has received the backlogs.
    live.bed.kill(0);
    fs::remove_dir_all(live.bed.fleet.plan_of(0).data.join("spool")).unwrap();
    live.bed.start(0).await;
    live.bed.postgres.start_again();
    live.bed.add("worker").await;
    wait_for_readers(&live).await;
    produce(&live).await;
    wait_for_missing(&live, waiting).await;
}

async fn wait_for_readers(live: &LiveBed) {
    let has_readers = || live.feeds.counts().iter().all(|feed| feed.readers == 1 && feed.connections > 1);
    until("each feed has a new reader", TIMEOUT, || async { has_readers() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_spool_loses_only_the_damaged_records() {
    let mut live = LiveBed::start(plan()).await;
    let waiting = fill_backlogs(&mut live).await;
    live.bed.kill(WORKER);
    let path = spool_files(&live).into_iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let record = (bytes.len() / 2..bytes.len()).find(|at| bytes[*at..].starts_with(b"\"pad\":")).unwrap();
    bytes[record] ^= 1;
    fs::write(path, bytes).unwrap();
    live.bed.start(WORKER).await;
    wait_for_metric(&live, WORKER, "tenure_spool_damaged_bytes_total", |bytes| bytes > 0).await;
    live.bed.postgres.start_again();
    let tally = live.finish("a damaged spool").await;
    assert!((1..waiting / 4).contains(&tally.dropped), "{tally}");
    assert_eq!((tally.stored + tally.dropped, tally.doubled, tally.out_of_order), (tally.sent, 0, 0), "{tally}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_flow_keeps_its_backlog_until_it_is_resumed() {
    let mut live = LiveBed::start(plan_with_long_stop_timeout()).await;
    let waiting = fill_backlogs(&mut live).await;
    flow_command(&live, "suspend f000 f001 f002 --force").unwrap();
    live.bed.postgres.start_again();
    flow_command(&live, "suspend f000 f001 f002").unwrap();
    assert_eq!(live.tally().stored, sent(&live) - waiting);
    flow_command(&live, "resume f000 f001 f002").unwrap();
    produce(&live).await;
    assert_stored_in_order(live.finish("suspend and resume").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn terminating_or_removing_a_flow_with_a_backlog_requires_force() {
    let mut live = LiveBed::start(plan_with_long_stop_timeout()).await;
    fill_backlogs(&mut live).await;
    for (verb, flow) in [("terminate", "f000"), ("rm", "f001"), ("terminate", "f002")] {
        wait_for_report(&live, flow, true).await;
        let error = flow_command(&live, &format!("{verb} {flow}")).unwrap_err();
        assert!(error.contains("has a backlog of") && error.contains("--force"), "{error}");
    }
    for command in ["terminate f000 --force", "rm f001 --force"] {
        let output = flow_command(&live, command).unwrap();
        assert!(output.contains("discarded its remaining backlog"), "{output}");
    }
    live.bed.postgres.start_again();
    let tally = live.finish("terminate and rm, with and without force").await;
    assert!(tally.dropped >= 80 && tally.lost() == 0 && tally.doubled == 0, "{tally}");
    assert_eq!(live.number("SELECT count(*) FROM trades WHERE feed = 2"), live.feeds.counts()[2].sent);
    wait_for_metric(&live, WORKER, "tenure_records_dropped_total", |dropped| dropped == tally.dropped).await;
    wait_for_report(&live, "f002", false).await;
    assert_eq!(flow_command(&live, "terminate f002").unwrap().trim(), "f002 terminated");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_on_a_dead_node_is_discarded_only_with_force() {
    let mut live = LiveBed::start(plan()).await;
    fill_backlogs(&mut live).await;
    wait_for_report(&live, "f002", true).await;
    live.bed.kill(WORKER);
    live.bed.postgres.start_again();
    wait_for_report(&live, "f002", false).await;
    let error = flow_command(&live, "rm f002").unwrap_err();
    assert!(error.contains("when that node died") && error.contains("--force"), "{error}");
    for command in ["terminate f000", "terminate f001 --force", "rm f002 --force"] {
        flow_command(&live, command).unwrap();
    }
    let [kept, terminated, removed] = [0, 1, 2].map(|feed| {
        live.feeds.counts()[feed].sent - live.number(&format!("SELECT count(*) FROM trades WHERE feed = {feed}"))
    });
    live.bed.start(WORKER).await;
    wait_for_metric(&live, WORKER, "tenure_records_dropped_total", |dropped| dropped == terminated + removed).await;
    wait_for_metric(&live, WORKER, "tenure_backlog_records", |records| records == kept).await;
    let discards = || log(&live, WORKER).matches("its backlog was discarded").count();
    until("both discarded backlogs are logged", TIMEOUT, || async { discards() >= 2 }).await;
    assert_eq!(discards(), 2);
    flow_command(&live, "resume f000").unwrap();
    // No document names the sink of the removed flow any more, so its records are not in the ledger.
    let situation = format!("stops while the backlogs' node is down ({removed} counted only in the metric)");
    let tally = live.finish_when(&situation, |tally| tally.lost() <= removed as i64).await;
    assert_eq!((tally.dropped, tally.rejected, tally.doubled), (terminated, 0, 0), "{tally}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_whose_backlog_has_only_just_formed_cannot_be_removed_without_force() {
    let live = LiveBed::start(plan_with_long_stop_timeout()).await;
    let database = live.bed.database().await;
    database.batch_execute("BEGIN; LOCK TABLE trades").await.unwrap();
    live.wait_for_records(2).await;
    live.feeds.stop_production();
    let error = flow_command(&live, "rm f000").unwrap_err();
    assert!(error.contains("has a backlog") && error.contains("--force"), "{error}");
    database.batch_execute("COMMIT").await.unwrap();
    flow_command(&live, "resume f000").unwrap();
    let tally = live.finish("rm just after the table was locked").await;
    assert_eq!((tally.lost(), tally.dropped, tally.rejected, tally.doubled), (0, 0, 0, 0), "{tally}");
}
