//! Tests the shared cluster secret while feeds are being read: adding it to a cluster that had none, rotating it, and
//! rejecting nodes that do not have it.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
};

use rustix::process::Signal;
use tenure_fleet::feeds::FeedPlan;

use crate::support::cluster::{Bed, TIMEOUT, figure, until};

const FEEDS: usize = 100;
const OLD: &str = "0123456789abcdef0123456789abcdef";
const NEW: &str = "fedcba9876543210fedcba9876543210";

/// Restarts the nodes gracefully, one at a time, with their arguments modified by `change`.
async fn restart_each(bed: &mut Bed, change: impl Fn(&mut Vec<String>)) {
    for node in bed.fleet.awake() {
        bed.fleet.signal(node, Signal::TERM).expect("the signal is sent");
        let process = bed.fleet.process(node).expect("a process");
        process.end_within(TIMEOUT).await.expect("its status").expect("it ends");
        change(&mut bed.fleet.plan_mut(node).extra);
        bed.start(node).await;
        bed.even().await;
    }
}

/// Returns the path of a node's secret file. Each node has its own, as it would on separate hosts.
fn file_of(bed: &Bed, node: usize) -> PathBuf {
    bed.fleet.dir().join(format!("{}.secret", bed.fleet.name(node)))
}

/// Writes `secrets` to each node's secret file in turn, and waits for the node to reload it.
async fn set_secrets(bed: &mut Bed, secrets: &str) {
    let takes = secrets.split_whitespace().count();
    for node in bed.fleet.awake() {
        std::fs::write(file_of(bed, node), secrets).expect("the secret is written");
        let reloads =
            |bed: &Bed| bed.fleet.plan_of(node).last_words(10_000).matches("reloaded the cluster secret").count();
        let before = reloads(bed);
        until("the node has seen its new secret", TIMEOUT, || {
            let seen = reloads(bed) > before;
            async move { seen }
        })
        .await;
    }
    figure(format!("every node knows {takes} secrets"));
}

/// Restarts a node with an outdated secret. The node must log why it cannot reach the other nodes, and must not
/// bootstrap a second cluster. The node then rejoins with the current secret.
async fn rejoin_with_old_secret(bed: &mut Bed, node: usize) {
    bed.fleet.signal(node, Signal::TERM).expect("the signal is sent");
    let process = bed.fleet.process(node).expect("a process");
    process.end_within(TIMEOUT).await.expect("its status").expect("it ends");
    std::fs::write(file_of(bed, node), OLD).expect("the secret is written");
    bed.fleet.start(node).expect("the process starts");
    until("the node logs that its secret differs", TIMEOUT, || {
        let logged = bed.fleet.plan_of(node).last_words(20).lines().any(|line| {
            line.contains("cannot connect to ") && line.contains(": the peer has a different cluster secret")
        });
        async move { logged }
    })
    .await;
    bed.fleet.kill(node).expect("the process is killed");
    bed.fleet.plan_mut(node).extra.push("--force-new-cluster".to_owned());
    bed.fleet.start(node).expect("the process starts");
    let ended = bed.fleet.process(node).expect("a process").end_within(TIMEOUT).await.expect("its status");
    let logged = bed.fleet.plan_of(node).last_words(5);
    assert!(
        ended.is_some_and(|status| !status.success()) && logged.contains("whether the cluster is alive"),
        "{logged}"
    );
    bed.fleet.plan_mut(node).extra.pop();
    std::fs::write(file_of(bed, node), NEW).expect("the secret is written");
    bed.start(node).await;
    bed.even().await;
}

/// Starts a node that tries to join with the given secret, or without one, and waits until its log contains `expected`.
async fn assert_join_rejected(bed: &mut Bed, secret: Option<&str>, expected: &str) {
    let node = bed.plan("all");
    if let Some(secret) = secret {
        bed.fleet.plan_mut(node).env.push(("TENURE_SECRET".to_owned(), secret.to_owned()));
    }
    bed.fleet.start(node).expect("the process starts");
    until("the joining node logs why it is rejected", TIMEOUT, || {
        let logged = bed.fleet.plan_of(node).last_words(1_000).contains(expected);
        async move { logged }
    })
    .await;
    bed.fleet.kill(node).expect("the process is killed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_secret_can_be_added_and_rotated_while_flows_keep_running() {
    let mut bed = Bed::new(3, 0, &FeedPlan::new(FEEDS)).await;
    bed.run_feeds(0..FEEDS).await;
    let begins = bed.server.now();
    for node in bed.fleet.all() {
        let file = file_of(&bed, node);
        std::fs::write(&file, OLD).expect("the secret is written");
        let file = file.display().to_string();
        bed.fleet.plan_mut(node).env.push(("TENURE_SECRET_FILE".to_owned(), file));
    }
    // Switch to TLS in two rolling restarts. After the first, every node accepts both plain and TLS connections. After
    // the second, every node requires TLS.
    restart_each(&mut bed, |extra| extra.push("--insecure".to_owned())).await;
    restart_each(&mut bed, |extra| extra.retain(|argument| argument != "--insecure")).await;
    assert_join_rejected(&mut bed, None, "the peer requires TLS: its cluster has a secret").await;
    assert_join_rejected(&mut bed, Some(NEW), "the peer has a different cluster secret").await;
    assert_http_rejected(bed.fleet.plan_of(0).peer);

    let rotated = bed.server.now();
    set_secrets(&mut bed, &format!("{NEW} {OLD}")).await;
    set_secrets(&mut bed, NEW).await;
    assert_eq!(bed.left_since(rotated), [].into(), "the rotation interrupts no feed");
    assert_join_rejected(&mut bed, Some(OLD), "the peer has a different cluster secret").await;
    rejoin_with_old_secret(&mut bed, 0).await;
    let node = bed.plan("all");
    bed.fleet.plan_mut(node).env.push(("TENURE_SECRET".to_owned(), NEW.to_owned()));
    bed.start(node).await;
    bed.even().await;

    let gaps = bed.server.report().gaps_between(begins, bed.server.now());
    figure(format!("adding and rotating the secret: {gaps}"));
    let logs = bed.fleet.all().map(|node| bed.fleet.plan_of(node).last_words(100_000)).collect::<String>();
    assert!(!logs.contains(OLD) && !logs.contains(NEW), "a log contains a secret");
    assert!(!contains_text(bed.fleet.dir(), NEW), "a data directory contains the secret");
    let all = bed.all_feeds();
    bed.close(&all).await;
    let kinds = bed.postgres.sql(&bed.url, "SELECT DISTINCT kind, reason FROM tenure_gaps");
    assert!(kinds.contains("planned|draining") && !kinds.contains("failure|"), "{kinds}");
}

/// Sends an HTTP request to a peer port and asserts that nothing but a short rejection comes back.
fn assert_http_rejected(peer: std::net::SocketAddr) {
    let mut stream = TcpStream::connect(peer).expect("the port is open");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a deadline");
    stream.write_all(b"GET /v1/flows HTTP/1.1\r\nHost: n1\r\n\r\n").expect("it is sent");
    let mut response = Vec::new();
    let ended = stream.read_to_end(&mut response);
    assert!(response.len() < 16, "{ended:?}: {}", String::from_utf8_lossy(&response));
}

/// Whether any file under `dir`, other than the secret files, contains `text`.
fn contains_text(dir: &Path, text: &str) -> bool {
    let entries = std::fs::read_dir(dir).expect("the directory is read");
    let mut paths = entries.map(|entry| entry.expect("an entry").path());
    paths.any(|path| {
        if path.is_dir() {
            return contains_text(&path, text);
        }
        let bytes = std::fs::read(&path).unwrap_or_default();
        path.extension().is_none_or(|ext| ext != "secret")
            && bytes.windows(text.len()).any(|part| part == text.as_bytes())
    })
}
