//! A whole cluster is upgraded and rolled back while its flows run, with both kinds of commit in PostgreSQL.

use std::{path::Path, process::Command};

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use super::VERSION;
use crate::support::cluster::{Bed, TIMEOUT, program, released, until};

const SERVERS: usize = 3;
const FEEDS: usize = 6;
const ROLE: &str = "writer";

fn bed() -> Bed {
    Bed::without_nodes(&[], &FeedPlan { rate: 50.0, ..FeedPlan::new(FEEDS) })
}

/// Creates a role that may not create tables, and the tables that `binary` describes for it. Returns the role's URL.
fn create_role(bed: &Bed, binary: &Path) -> String {
    let sql = |sql: &str| bed.postgres.sql(&bed.url, sql);
    sql(&format!(
        "REVOKE CREATE ON SCHEMA public FROM PUBLIC; CREATE ROLE {ROLE} LOGIN;
         CREATE TABLE trades (feed text, seq bigint, at bigint, price numeric); GRANT INSERT ON trades TO {ROLE}"
    ));
    let script = Command::new(binary).args(["schema", "sink", "postgres", "--role", ROLE]).output().expect("it runs");
    sql(&String::from_utf8(script.stdout).expect("UTF-8"));
    let url = bed.url.replace("//postgres@", &format!("//{ROLE}@"));
    assert!(bed.postgres.psql(&url, "CREATE TABLE t ()").unwrap_err().contains("permission denied"));
    url
}

/// Waits until the flows are spread over all nodes, and until each flow has stored more rows.
async fn wait_for_rows(bed: &mut Bed) {
    bed.even().await;
    let before = bed.rows().await;
    until("every flow stores more rows", TIMEOUT, async || {
        let now = bed.rows().await;
        now.len() == FEEDS && now.iter().all(|(feed, rows)| Some(rows) > before.get(feed))
    })
    .await;
}

async fn assert_round_trip_keeps_each_record_once(mut bed: Bed, sink_url: String) {
    for _ in 0..SERVERS {
        let node = bed.plan("all");
        bed.fleet.plan_mut(node).program = released(VERSION);
        bed.start(node).await;
    }
    bed.fleet.voters(SERVERS, TIMEOUT).await.expect("all servers vote");
    let document = |feed: usize| -> Value {
        let mut document = bed.document(feed);
        let sink = &mut document["sink"]["postgres"];
        (sink["url"], sink["commits"]) = (json!({ "value": sink_url }), json!(["per_flow", "packed"][feed % 2]));
        document
    };
    let documents = Vec::from_iter((0..FEEDS).map(document));
    assert_eq!(bed.api().apply(&documents).await.expect("the flows are applied").failed, 0);
    wait_for_rows(&mut bed).await;

    for binary in [program(), released(VERSION)] {
        // In each direction, one node cannot hand its flows over, and leaves their positions in packed entries.
        for (node, signal) in [(2, Signal::TERM), (1, Signal::KILL), (0, Signal::TERM)] {
            bed.end(node, signal).await;
            bed.fleet.plan_mut(node).program.clone_from(&binary);
            bed.start(node).await;
            wait_for_rows(&mut bed).await;
        }
        let packed = "SELECT count(DISTINCT flow) FROM tenure_packed_slots WHERE flow NOT LIKE 'tenure%'";
        let is_packed = async || bed.postgres.sql(&bed.url, packed) == (FEEDS / 2).to_string();
        until("half of the flows pack their commits", TIMEOUT, is_packed).await;
    }
    bed.close(&bed.all_feeds()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_is_lost_or_doubled_if_the_role_owns_the_tables() {
    let bed = bed();
    let url = bed.url.clone();
    assert_round_trip_keeps_each_record_once(bed, url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_is_lost_or_doubled_if_the_role_may_not_create_tables() {
    let bed = bed();
    let url = create_role(&bed, &released(VERSION));
    assert_round_trip_keeps_each_record_once(bed, url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_previous_release_can_use_the_tables_that_this_one_describes() {
    let bed = bed();
    let url = create_role(&bed, &program());
    assert_round_trip_keeps_each_record_once(bed, url).await;
}
