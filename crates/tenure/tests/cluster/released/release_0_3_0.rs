//! Processes of release 0.3.0 and of this one work together for as long as an upgrade takes.

#[cfg(all(
    feature = "kafka",
    feature = "mongodb",
    feature = "mqtt",
    feature = "mysql",
    feature = "nats",
    feature = "s3"
))]
mod connectors;
mod pulls;

use reqwest::Method;
use serde_json::json;
use tenure_fleet::feeds::FeedPlan;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    time::timeout,
};

use super::{
    command_line::{assert_command_line_works, run},
    upgrade::upgrade_tests,
};
use crate::{
    support::{
        cluster::{Bed, TIMEOUT, program, released, until},
        federation::{Federation, ad},
        person::{customers, json_of, move_to, rows, run_from_a_file, says, write},
    },
    verify_bed,
};

const VERSION: &str = "0.3.0";
const OLD: usize = 0;
const NEW: usize = 1;

upgrade_tests!(VERSION);

/// Starts a cluster of the servers [`OLD`] and [`NEW`].
async fn mixed_cluster() -> Bed {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
    for program in [released(VERSION), program()] {
        let node = bed.plan("all");
        bed.fleet.plan_mut(node).program = program;
        bed.start(node).await;
    }
    bed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_0_3_0_resumes_a_flow_from_its_packed_position() {
    let (database, upstream) = (verify_bed::Db::new(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let _dead_holder = database.fill_packed().await;
    let mut flow = verify_bed::document("a", &verify_bed::Bed::sink(&database));
    flow["source"]["tcp"]["address"] = json!(upstream.local_addr().unwrap().to_string());
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
    let node = bed.plan("all");
    bed.fleet.plan_mut(node).program = released(VERSION);
    bed.start(node).await;
    let body = Some(("application/x-ndjson", flow.to_string()));
    bed.fleet.api(node).call(Method::POST, "/v1/flows", body).await.unwrap();

    let (connection, _) = timeout(TIMEOUT, upstream.accept()).await.unwrap().unwrap();
    assert_eq!(BufReader::new(connection).lines().next_line().await.unwrap().as_deref(), Some("FROM 30"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cli_of_0_3_0_works_against_a_new_server() {
    assert_command_line_works(VERSION).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_catalog_gap_and_export_commands_of_0_3_0_work_against_a_new_server() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(2)).await;
    run_from_a_file(&mut bed, 2).await;
    let (server, dir) = (format!("http://{}", bed.api().address()), bed.fleet.dir().display());
    for (line, expected) in [
        ("cluster wait", ""),
        ("cluster members", "n1"),
        ("node show n1", env!("CARGO_PKG_VERSION")),
        ("catalog ls", "customers"),
        ("catalog show customers", "2 flows"),
        (&format!("catalog check {dir}/customers.json"), "0 bad rows"),
        ("flow tail c.1 --records 1", "seq"),
        ("flow rejected c.1", "no rejected records"),
        ("flow seek c.1 1 --yes", "c.1"),
        ("flow history c.1", "c.1"),
        ("events --since 1h", "c.1"),
        (&format!("cluster export -f {dir}/export.json"), "2 flows"),
        (&format!("cluster import -f {dir}/export.json"), "2 unchanged"),
    ] {
        let output = run(VERSION, &server, line, 0);
        assert!(output.contains(expected), "tenure {line}: {output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tail_and_seek_commands_work_if_the_server_and_the_holder_run_different_releases() {
    let mut bed = mixed_cluster().await;
    let mut document = bed.document(0);
    document["id"] = json!("f");
    write(&bed, "f.json", document);
    says(&mut bed, "apply -f f.json", 0, "created");
    let database = bed.database().await;
    let first_record_is_stored = async |times: u64| {
        let count = async || database.execute("SELECT FROM trades WHERE seq = 1", &[]).await.ok();
        until(&format!("record 1 is stored {times} times"), TIMEOUT, async || count().await == Some(times)).await;
    };
    first_record_is_stored(1).await;
    for (holder, server, times, too_old) in
        [("n1", NEW, 2, "runs on n1, whose release 0.3.0"), ("n2", OLD, 3, "the server runs a release that")]
    {
        move_to(&mut bed, "f", holder).await;
        let server = bed.fleet.api(server).address();
        says(&mut bed, &format!("flow tail f --records 1 --server {server}"), 0, "seq");
        let refusal = format!("{too_old} cannot show raw records");
        says(&mut bed, &format!("flow tail f --raw --records 1 --server {server}"), 4, &refusal);
        says(&mut bed, &format!("flow seek f 0 --yes --server {server}"), 0, "");
        first_record_is_stored(times).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_a_rollback_and_a_hold_are_refused_while_a_node_of_0_3_0_remains() {
    let bed = &mut mixed_cluster().await;
    let [old, new] = [OLD, NEW].map(|node| format!("--server {}", bed.fleet.api(node).address()));
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "rows.json", json!(rows(bed, 1))) } }));
    for customer in ["other", "acme"] {
        catalog["flow"]["labels"] = json!({ "customer": customer });
        write(bed, "customers.json", &catalog);
        says(bed, &format!("apply -f customers.json {new}"), 0, "1 row");
    }
    let api = bed.fleet.api(NEW).clone();
    until("the flow has its label", TIMEOUT, async || {
        api.flow("c.1").await.is_ok_and(|flow| flow["labels"]["customer"] == "acme")
    })
    .await;

    for (line, request, action) in [
        ("catalog pause customers", "a request to pause or roll back a catalog", "pause a catalog"),
        ("catalog rollback customers", "a request to pause or roll back a catalog", "roll a catalog back"),
        ("flow suspend -l customer=acme --hold", "a hold", "keep holds"),
    ] {
        says(bed, &format!("{line} {new}"), 4, &format!("n1 (release 0.3.0) cannot read {request}"));
        says(bed, &format!("{line} {old}"), 4, &format!("the server runs a release that cannot {action}"));
    }
    says(bed, &format!("flow suspend c.1 --note why {old}"), 2, "the server is too old for --note");
    assert_eq!(json_of(bed, &format!("flow show c.1 {new}"))["desired"], "run");

    // Without a hold, both commands still work. `resume` asks for the holds, which the old server does not know.
    says(bed, &format!("flow suspend -l customer=acme {old}"), 0, "1 to suspend");
    says(bed, &format!("flow resume -l customer=acme {old}"), 0, "1 to resume");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_does_not_become_an_origin_by_way_of_a_director_of_0_3_0() {
    let mut all = Federation::planned(2);
    all.fleet.plan_mut(OLD).program = released(VERSION);
    let mut all = all.started().await;
    // As an origin, the cache would get every request, because it has the longer prefix.
    let cache = json!({
        "url": "http://cache.example", "serves": ["/data/eu"], "role": "cache", "instance": "i", "generation": 1
    });
    let rejected = all.advertise(OLD, "cache", &cache).await;
    assert!(rejected.starts_with("422") && rejected.contains("unknown field"), "{rejected}");
    all.advertise(NEW, "cache", &cache).await;
    all.advertise(NEW, "origin", &ad("origin", "/data")).await;
    all.all_say("/v1/ads", "origin.example").await;
    all.all_say("/v1/ads", "cache.example").await;

    // After its restart, the new director has only what the old one passes on.
    all.restart(NEW).await;
    all.all_say("/v1/ads", "cache.example").await;
    for director in [OLD, NEW] {
        let response = all.ask(director, "/data/eu/a?directread").await;
        assert!(response.starts_with("307 http://origin.example/") && !response.contains("cache"), "{response}");
    }
    assert!(all.advertise(NEW, "cache", &cache).await.starts_with("200"));
    assert!(all.ask(NEW, "/data/eu/a").await.starts_with("307 http://cache.example/"));
}
