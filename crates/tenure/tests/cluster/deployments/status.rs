//! Tests how the status commands report lost quorum, dead nodes and expiring certificates.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use rustix::process::Signal;
use tenure_fleet::feeds::FeedPlan;

use super::operator::{run, set_variable, shows};
use crate::support::cluster::{Bed, NodeKind, TIMEOUT, until};

const FEEDS: usize = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_status_reports_that_flows_cannot_move_without_quorum() {
    let mut bed = Bed::new(3, 0, &FeedPlan::new(FEEDS)).await;
    bed.run_feeds(0..FEEDS).await;
    let (leader, _) = bed.pick(NodeKind::Leader).await;
    let (other, survivor) = ((leader + 1) % 3, (leader + 2) % 3);
    let flows = bed.flows().await;
    let orphan = bed.of(&flows, leader).pop_first().expect("a flow of the leader");
    bed.kill(leader);
    bed.kill(other);

    let status = shows(&bed, survivor, "cluster status", "flows of dead nodes cannot move until more servers").await;
    assert!(status.contains("no_quorum"), "{status}");
    let cluster = bed.fleet.api(survivor).cluster().await.expect("the cluster's status");
    assert_eq!(cluster.leader(), None);
    let status = shows(&bed, survivor, "cluster status", "are gone").await;
    // The status also gives the reason why a member cannot be reached.
    assert!(status.contains(&format!("cannot reach {} at", bed.fleet.name(leader))), "{status}");
    shows(&bed, survivor, &format!("flow why {orphan}"), "provided that the cluster has quorum").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_node_stays_listed_as_dead_until_it_is_back() {
    let mut bed = Bed::new(1, 2, &FeedPlan::new(FEEDS)).await;
    bed.run_feeds(0..FEEDS).await;
    bed.kill(1);
    bed.end(2, Signal::TERM).await;
    let nodes = shows(&bed, 0, "node ls", "gone").await;
    assert!(nodes.lines().any(|line| line.contains("n2") && line.contains("gone")), "{nodes}");
    assert!(!nodes.contains("n3"), "a node that was stopped is not dead:\n{nodes}");
    shows(&bed, 0, "cluster status", "gone nodes").await;

    bed.start(1).await;
    until("the node is live again", TIMEOUT, || async { !run(&bed, 0, "node ls").1.contains("gone") }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_expires_soon_is_reported_until_it_is_renewed() {
    const SECRET: &str = "a-made-up-secret-for-this-test-0123456789";
    let mut bed = Bed::with_roles(&[], &FeedPlan::new(1)).await;
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| bed.fleet.dir().join(name));
    let key_pair = rcgen::KeyPair::generate().expect("a key");
    fs::write(&key, key_pair.serialize_pem()).expect("the file is written");
    let issue = |days: u64| {
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
        params.not_after = (SystemTime::now() + Duration::from_secs(days * 86_400)).into();
        fs::write(&cert, params.self_signed(&key_pair).expect("a certificate").pem()).expect("the file is written");
    };
    issue(3);
    let node = bed.plan("all");
    for (name, path) in [("TENURE_TLS_CERT", &cert), ("TENURE_TLS_KEY", &key)] {
        set_variable(&mut bed, node, name, path.to_str());
    }
    set_variable(&mut bed, node, "TENURE_SECRET", Some(SECRET));
    bed.start(node).await;

    shows(&bed, node, "cluster status", "node n1: the certificate in --tls-cert or --tls-ca expires in less than")
        .await;
    let expiry = bed.fleet.api(node).metric("tenure_certificate_expiry_timestamp_seconds").await.expect("metrics");
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("the time").as_secs_f64();
    assert_eq!(expiry.map(|expiry| ((expiry - now) / 86_400.0).round()), Some(3.0));
    assert!(bed.fleet.plan_of(node).last_words(100).contains("expires in less than"));
    issue(90);
    let api = bed.api();
    let has_ended = || async { api.metric("tenure_cluster_complaints").await.is_ok_and(|count| count == Some(0.0)) };
    until("the problem is no longer reported", TIMEOUT, has_ended).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_blocked_by_a_fence_from_a_newer_lineage_recovers_when_restarted() {
    let mut bed = Bed::with_arguments(&[], &["--store", "memory"], &FeedPlan::new(FEEDS)).await;
    let node = bed.add("all").await;
    bed.run_feeds(0..FEEDS).await;
    bed.end(node, Signal::TERM).await;
    bed.postgres.sql(&bed.url, "UPDATE tenure_flow_fence SET lineage = lineage + 600");
    bed.start(node).await;
    let (api, documents) = (bed.api(), (0..FEEDS).map(|feed| bed.document(feed)).collect::<Vec<_>>());
    api.apply(&documents).await.expect("the flows are applied");
    for flow in bed.all_feeds() {
        shows(&bed, node, &format!("flow show {flow}"), "COORD_STORE_REGRESSED").await;
        let (code, output) = run(&bed, node, &format!("flow restart {flow}"));
        assert_eq!(code, 0, "{output}");
    }
    bed.even().await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}
