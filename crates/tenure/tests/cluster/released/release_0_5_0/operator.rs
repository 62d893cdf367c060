//! An operator's commands and the dashboard in a cluster of both releases.

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use super::{NEW, OLD, VERSION, command_line::run, mixed_cluster};
use crate::support::{
    cluster::{Bed, TIMEOUT, released, until},
    page::Page,
    person::{customers, json_of, move_to, rows, says, shows, write},
    upgraded::get,
};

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
    for (holder, server, times) in [("n1", NEW, 2), ("n2", OLD, 3)] {
        move_to(&mut bed, "f", holder).await;
        let server = bed.fleet.api(server).address();
        says(&mut bed, &format!("flow tail f --records 1 --server {server}"), 0, "seq");
        says(&mut bed, &format!("flow tail f --raw --records 1 --server {server}"), 0, "seq");
        says(&mut bed, &format!("flow seek f 0 --yes --server {server}"), 0, "");
        first_record_is_stored(times).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_release_follows_the_pauses_rollbacks_and_holds_of_the_other() {
    let bed = &mut mixed_cluster().await;
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "rows.json", json!(rows(bed, 1))) } }));
    catalog["flow"]["labels"] = json!({ "customer": "acme" });
    write(bed, "customers.json", &catalog);
    says(bed, "apply -f customers.json", 0, "1 row");
    shows(bed, json!({ "running": 1 })).await;

    for (round, (writer, reader)) in [(NEW, OLD), (OLD, NEW)].into_iter().enumerate() {
        // The old command line sends its requests to the new server, and the new command line to the old server.
        let (server, dir) = (format!("http://{}", bed.fleet.api(writer).address()), bed.fleet.dir().to_owned());
        let api = bed.fleet.api(reader).clone();
        let mut send = |line: &str| match writer {
            NEW => drop(run(&server, line, 0)),
            _ => says(bed, &format!("{line} --server {server}"), 0, ""),
        };
        let shows_at = async |path: &str, pointer: &str, expected: Value| {
            until(&format!("{path} has {expected} at {pointer}"), TIMEOUT, async || {
                get(&api, path).await.pointer(pointer) == Some(&expected)
            })
            .await;
        };

        catalog["flow"]["labels"]["round"] = json!(round.to_string());
        std::fs::write(dir.join("customers.json"), catalog.to_string()).expect("the catalog is written");
        send(&format!("apply -f {}/customers.json", dir.display()));
        shows_at("/v1/flows/c.1", "/labels/round", json!(round.to_string())).await;
        send("catalog rollback customers --to 1");
        shows_at("/v1/flows/c.1", "/labels", json!({ "customer": "acme" })).await;

        send("catalog pause customers");
        shows_at("/v1/catalogs/customers", "/paused", json!(true)).await;
        send("catalog resume customers");

        send(&format!("flow suspend -l customer=acme --hold --note unpaid-{round}"));
        shows_at("/v1/holds", "/holds/0/note", json!(format!("unpaid-{round}"))).await;
        shows_at("/v1/flows/c.1", "/state", json!("suspended")).await;
        send("flow resume -l customer=acme");
        shows_at("/v1/holds", "/holds", json!([])).await;
        shows_at("/v1/flows/c.1", "/state", json!("running")).await;
    }
    let history = json_of(bed, "catalog history customers --limit 100").to_string();
    assert!(history.contains("unpaid-0") && history.contains("unpaid-1"), "{history}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_of_a_new_worker_works_with_an_old_server() {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(4));
    let server = bed.plan("all");
    bed.fleet.plan_mut(server).program = released(VERSION);
    bed.start(server).await;
    let worker = bed.add("worker").await;
    bed.run_feeds(0..4).await;
    let mut page =
        Page::open(&format!("http://{}/#flow={}", bed.fleet.api(worker).address(), bed.server.name(0))).await;
    page.shows("headline", &["All 4 flows run", "2 of 2 nodes live"], TIMEOUT).await;
    page.shows("panel", &["running on"], TIMEOUT).await;
    page.shows("activity", &["4 flows created"], TIMEOUT).await;
    page.eval("location.hash = 'node=n1'").await;
    page.shows("panel", &[VERSION], TIMEOUT).await;
    assert!(page.complaints.is_empty(), "{:?}", page.complaints);
}
