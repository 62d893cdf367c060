//! Rolling upgrades of nodes, data planes and directors.

use reqwest::Method;
use rustix::process::Signal;
use serde_json::json;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{dynamodb::DynamoDbLocal, server::Postgres};

use super::VERSION;
use crate::support::{
    cluster::{Bed, TIMEOUT, program, released, until},
    federation::{Federation, ad},
    person::{assert_sealed, run_from_a_file, says, write},
    plane::data_plane_of,
};

const FEEDS: usize = 9;

async fn request_move(bed: &Bed, by: usize, flow: &str, to: usize) {
    let (path, body) = (format!("/v1/flows/{flow}/move"), json!({ "to": bed.fleet.name(to) }).to_string());
    bed.fleet.api(by).call(Method::POST, &path, Some(("application/json", body))).await.expect("the move is accepted");
}

async fn runs_on(bed: &mut Bed, flow: &str, node: usize) {
    let (api, name) = (bed.api(), bed.fleet.name(node).to_owned());
    until(&format!("{flow} runs on {name}"), TIMEOUT, || async {
        api.flow(flow).await.is_ok_and(|flow| flow["state"] == "running" && flow["node"] == *name)
    })
    .await;
}

/// Starts three old servers with a cluster secret and a catalog, and upgrades them one at a time.
async fn upgrade_one_at_a_time(mut bed: Bed, env: &[(String, String)]) {
    let secret = write(&bed, "secret", "s".repeat(32));
    for _ in 0..3 {
        let node = bed.plan("all");
        let plan = bed.fleet.plan_mut(node);
        plan.program = released(VERSION);
        plan.extra.extend(["--secret-file".to_owned(), secret.clone()]);
        plan.env.extend_from_slice(env);
        bed.start(node).await;
    }
    if bed.fleet.cluster().await.expect("a cluster").raft.is_some() {
        bed.fleet.voters(3, TIMEOUT).await.expect("all servers vote");
    }
    run_from_a_file(&mut bed, FEEDS).await;
    says(&mut bed, "flow suspend c.1", 0, "suspended");
    let suspended = bed.server.name(0).to_owned();
    let rows_when_suspended = bed.rows().await.remove(&suspended);

    for node in [2, 1, 0] {
        bed.end(node, Signal::TERM).await;
        bed.fleet.plan_mut(node).program = program();
        bed.start(node).await;
        bed.even().await;
        if node == 0 {
            break;
        }
        // Each release reads what the other one writes, whichever of them is the coordinator.
        for (to, by) in [(0, node), (node, 0)] {
            request_move(&bed, by, "c.2", to).await;
            runs_on(&mut bed, "c.2", to).await;
        }
        let mut sealed = bed.document(FEEDS);
        sealed["params"]["feed"] = json!({ "value": bed.server.name(FEEDS) });
        sealed["sink"]["postgres"]["table"] = json!("sealed");
        bed.fleet.api(node).put(&sealed).await.expect("a secret is sealed beside an older node");
        let id = bed.server.name(FEEDS).to_owned();
        bed.even().await;
        request_move(&bed, node, &id, 0).await;
        runs_on(&mut bed, &id, 0).await;
    }

    assert_eq!(bed.flows().await["c.1"].state, "suspended");
    assert_eq!(bed.rows().await.remove(&suspended), rows_when_suspended);
    says(&mut bed, "flow resume c.1", 0, "c.1");
    bed.even().await;
    assert_sealed(&bed);
    let feeds = bed.server.names().take(FEEDS).map(str::to_owned).collect();
    bed.close(&feeds).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_on_the_embedded_store_keeps_everything() {
    upgrade_one_at_a_time(Bed::with_roles(&[], &FeedPlan::new(FEEDS + 1)).await, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_on_a_store_in_postgresql_keeps_everything() {
    let store = Postgres::start();
    upgrade_one_at_a_time(Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS + 1)), &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_on_a_store_in_dynamodb_keeps_everything() {
    let local = DynamoDbLocal::start();
    let store = format!("dynamodb://tenure?region=eu-west-1&endpoint={}", local.url());
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.to_owned(), "local".to_owned()));
    upgrade_one_at_a_time(Bed::in_database(store, &[], &FeedPlan::new(FEEDS + 1)), &keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_is_started_at_one_release_and_continued_and_ended_at_the_other() {
    let nodes = [("all", released(VERSION)), ("all", program()), ("all", program())];
    let (mut bed, plane) = data_plane_of(&nodes, &FeedPlan::new(2), true).await;
    for (first, second) in [(0, 1), (1, 0)] {
        let id = bed.server.name(first).to_owned();
        let flow = format!("dps.{id}");
        plane.ok(first, "start", &plane.start_message(&id, &id)).await;
        bed.even().await;
        for node in [first, second] {
            request_move(&bed, node, &flow, node).await;
            runs_on(&mut bed, &flow, node).await;
            plane.partner.gets(&id, plane.partner.posts(&id).len() + 1).await;
        }
        assert_eq!(plane.tell(second, &id, "terminate").await, "TERMINATED");
        assert_eq!(plane.tell(first, &id, "status").await, "TERMINATED");
        let numbers = plane.partner.numbers(&id);
        assert_eq!(numbers, Vec::from_iter(1..=numbers.len() as i64), "each record arrives once");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directors_of_both_releases_share_services_and_downtimes() {
    let mut directors = Federation::planned(2);
    directors.fleet.plan_mut(0).program = released(VERSION);
    let mut directors = directors.started().await;
    for at in 0..2 {
        let (name, path) = (format!("service-{at}"), format!("/data/{at}"));
        let advertise = async || directors.advertise(at, &name, &ad(&name, &path)).await;
        until("the service is accepted", TIMEOUT, async || advertise().await.starts_with("200")).await;
        directors.all_say(&path, &format!("307 http://{name}.example{path}")).await;
        let downtime = directors.http.put(format!("{}/v1/downtimes/{name}", directors.urls[at]));
        downtime.json(&json!({ "for": "1h", "reason": "new disks" })).send().await.expect("a response");
        directors.all_say(&path, "new disks").await;
    }

    // The older director also finds a node that has the name of a service.
    let flows = json!({ "f": { "lineage": 1, "epoch": 1, "attempt": 0 } });
    let node = json!({ "url": "http://node.example", "serves": [], "instance": "tenure-node:1", "flows": flows });
    assert!(directors.advertise(1, "service-1", &node).await.starts_with("200"));
    directors.all_say("/v1/locate/f", "307 http://node.example/v1/flows/f").await;

    // Both releases tell a cache from an origin.
    let cache = json!({ "url": "http://cache.example", "serves": ["/files"], "role": "cache" });
    assert!(directors.advertise(1, "cache", &cache).await.starts_with("200"));
    directors.advertise(0, "origin", &ad("origin", "/files")).await;
    directors.all_say("/files/a", "307 http://cache.example/").await;
    directors.all_say("/files/a?directread", "307 http://origin.example/").await;

    // The older release opens the downtimes that this release has saved.
    directors.processes.fill_with(|| None);
    directors.fleet.plan_mut(1).program = released(VERSION);
    directors.restart(1).await;
    assert!(directors.ask(1, "/v1/ads").await.contains("new disks"));
}
