//! Three nodes follow a catalog in a PostgreSQL table while its rows are added, broken, deleted and restored.
//!
//! The coordinator is killed during each step, unless `TENURE_TEST_KILLS` is 0. `TENURE_TEST_ROWS` sets the number of
//! rows. `cargo xtask catalog` runs the test with 2,000 rows, both with and without kills.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::port::free_port;
use tenure_testbed::size::setting;
use tokio::time::sleep;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{assert_sealed, becomes, customers, rows, says, shows, write},
};

/// How long the test watches an idle cluster to check that it commits nothing to the store.
const IDLE_PERIOD: Duration = Duration::from_secs(20);

fn kills() -> bool {
    setting("TENURE_TEST_KILLS", 1) != 0
}

/// Kills the coordinator with SIGKILL and restarts it. Does nothing if `TENURE_TEST_KILLS` is 0.
async fn kill_coordinator(bed: &mut Bed) {
    if !kills() {
        return;
    }
    let (api, found) = (bed.api(), std::cell::Cell::new(None));
    until("there is a coordinator", TIMEOUT, || async {
        found.set(api.cluster().await.ok().and_then(|cluster| bed.fleet.number(&cluster.coordinator?)));
        found.get().is_some()
    })
    .await;
    let node = found.get().expect("a coordinator was found");
    figure(format!("kill -9 {}", bed.fleet.name(node)));
    bed.kill(node);
    bed.start(node).await;
}

async fn sql(bed: &mut Bed, statement: &str) {
    figure(format!("sql> {statement}"));
    bed.database().await.batch_execute(statement).await.expect("the statement runs");
    kill_coordinator(bed).await;
}

async fn apply(bed: &mut Bed, catalog: &Value, words: &str) {
    write(bed, "customers.json", catalog);
    says(bed, "apply -f customers.json", 0, words);
    kill_coordinator(bed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_keeps_its_flows_in_sync_with_a_postgresql_table() {
    let first = setting("TENURE_TEST_ROWS", 250);
    let all = first + 1;
    let bed = &mut Bed::new(3, 0, &FeedPlan { rate: 0.2, ..FeedPlan::new(all) }).await;
    let tables = format!(
        "CREATE TABLE known AS SELECT * FROM json_to_recordset('{}') AS r (feed_id int, feed text, host text, api_key text);
         CREATE TABLE feeds AS SELECT * FROM known WHERE feed_id <= {first}",
        json!(rows(bed, all))
    );
    bed.database().await.batch_execute(&tables).await.expect("the tables are made");
    let catalog = customers(bed, json!({ "postgres": { "url": { "env": "PG_URL" }, "query": "select * from feeds" } }));

    if kills() {
        // Use the API, because `tenure apply` would wait until all flows exist and the kill must come before that.
        let (api, body) = (bed.api(), Some(("application/json", catalog.to_string())));
        api.call(Method::PUT, "/v1/catalogs/customers", body).await.expect("it is applied");
        until("the first flow is there", TIMEOUT, || async { api.flow("c.1").await.is_ok() }).await;
        kill_coordinator(bed).await;
    } else {
        apply(bed, &catalog, &format!("customers created: {first} rows, {first} flows")).await;
    }
    shows(bed, json!({ "rows": first, "running": first })).await;
    says(bed, "catalog ls", 0, "postgres");
    sql(bed, &format!("INSERT INTO feeds SELECT * FROM known WHERE feed_id = {all}")).await;
    becomes(bed, &format!("/v1/flows/c.{all}"), json!({ "state": "running", "catalog": "customers" })).await;
    says(bed, &format!("flow why c.{all}"), 0, &format!("c.{all} "));

    assert_idle_without_commits(bed, all).await;
    rows_break_go_and_come_back(bed, all).await;
    assert_sealed(bed);
    a_wrong_port(bed, &catalog, all).await;
    manual_changes_are_respected(bed, all).await;
    let feeds = bed.all_feeds();
    bed.close(&feeds).await;
    says(bed, "verify --url-env PG_URL --table trades --sequence seq --per feed", 0, "rows: incomplete check (");
    an_empty_table(bed, all).await;
}

async fn assert_idle_without_commits(bed: &mut Bed, all: usize) {
    bed.even().await;
    let before = bed.metric("tenure_store_commits_total").await;
    sleep(IDLE_PERIOD).await;
    let after = bed.metric("tenure_store_commits_total").await;
    figure(format!("store_commits of all nodes: {before}, and {IDLE_PERIOD:?} later {after}"));
    assert_eq!(before, after);
    assert_eq!(bed.metric("tenure_catalog_rows").await, 3.0 * all as f64, "every server reports the row count");
    assert!(
        bed.metric("tenure_catalog_read_age_seconds").await < 3.0 * IDLE_PERIOD.as_secs_f64(),
        "the catalog was read in the meantime"
    );
}

async fn rows_break_go_and_come_back(bed: &mut Bed, all: usize) {
    sql(bed, "UPDATE feeds SET host = NULL WHERE feed_id = 7").await;
    shows(bed, json!({ "bad_rows": 1, "running": all })).await;
    says(bed, "catalog read customers", 0, "1 bad row");
    says(bed, "catalog show customers", 0, "c.7: source.tcp.address: the row has no host");
    becomes(bed, "/v1/flows/c.7", json!({ "state": "running" })).await;
    sql(bed, "DELETE FROM feeds WHERE feed_id <= 10").await;
    shows(bed, json!({ "flows": all - 10, "running": all - 10 })).await;
    sql(bed, "INSERT INTO feeds SELECT * FROM known WHERE feed_id <= 10").await;
    shows(bed, json!({ "bad_rows": 0, "running": all })).await;
}

async fn a_wrong_port(bed: &mut Bed, catalog: &Value, all: usize) {
    let mut wrong = catalog.clone();
    let port = free_port();
    wrong["flow"]["source"]["tcp"]["address"] = json!(format!("${{host}}:{port}"));
    says(bed, &format!("catalog approve customers --host 127.0.0.1:{port}"), 0, "");
    apply(bed, &wrong, "customers updated").await;
    let failure = "4 flows are not running";
    shows(bed, json!({ "running": all - 4, "held_changes": all - 4, "wave_failure": failure })).await;
    says(bed, "catalog ls", 0, &format!("{} changes", all - 4));
    says(bed, "catalog show customers", 0, "to source.tcp.address, because a wave has failed in c.");
    apply(bed, catalog, "customers updated").await;
    shows(bed, json!({ "running": all, "to_change": 0 })).await;
}

async fn manual_changes_are_respected(bed: &mut Bed, all: usize) {
    bed.even().await;
    says(bed, "flow suspend c.20", 0, "suspended");
    let before = bed.api().flow("c.20").await.expect("the flow")["generation"].as_u64();
    sql(bed, "UPDATE feeds SET api_key = api_key || 'x' WHERE feed_id = 20").await;
    let api = bed.api();
    until("the changed row has been applied to the flow", TIMEOUT, || async {
        api.flow("c.20").await.is_ok_and(|it| it["generation"].as_u64() > before)
    })
    .await;
    let mut other = bed.document(0);
    other["placement"] = json!({ "require": { "zone": "nowhere" } });
    write(bed, "other.json", &other);
    says(bed, "apply -f other.json --prune", 0, "1 created, 0 updated, 0 unchanged\n");
    other["id"] = json!("c.21");
    assert_eq!(api.put(&other).await.expect_err("it is refused").code().as_deref(), Some("owned"));
    says(bed, "flow rm c.21", 4, "belongs to the catalog customers");
    becomes(bed, "/v1/flows/c.20", json!({ "state": "suspended" })).await;
    shows(bed, json!({ "flows": all, "running": all - 1 })).await;
    says(bed, "flow resume c.20", 0, "");
    shows(bed, json!({ "running": all })).await;
}

async fn an_empty_table(bed: &mut Bed, all: usize) {
    sql(bed, "TRUNCATE feeds").await;
    let held = shows(bed, json!({ "rows": 0, "running": all, "held_removals": all })).await;
    let approve = format!("catalog approve customers {}", held["removals"]["digest"].as_str().expect("a digest"));
    says(bed, "catalog show customers", 0, &approve);
    says(
        bed,
        "catalog approve customers 7f3a91c2",
        4,
        "does not match the changes of customers that are waiting for approval",
    );
    says(bed, &approve, 0, "approved");
    kill_coordinator(bed).await;
    shows(bed, json!({ "flows": 0 })).await;
}
