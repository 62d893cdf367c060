//! A flow that gets another table gets its whole feed there, whichever way it came to it; one that was
//! elsewhere for a while goes on where it was. What a person wants from the beginning comes from there even if
//! the flow is removed before it could.

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::{documents::TABLE, feeds::FeedPlan};

use crate::support::cluster::{Bed, PATIENCE, figure, until};

/// Far enough into the feed that its beginning is missed where it is resumed.
const ROWS: i64 = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_begins_anew_in_another_table_and_goes_on_after_a_detour() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(3)).await;
    bed.run_feeds(0..3).await;
    for feed in 0..3 {
        is_whole(&bed, feed, TABLE).await;
    }

    let elsewhere = into(&bed, 0, "updated");
    change(&mut bed, 0, &elsewhere).await;
    is_whole(&bed, 0, "updated").await;

    // What a flow of that name had stored is still known.
    let gone = format!("/v1/flows/{}", bed.server.name(1));
    bed.api().call(Method::DELETE, &gone, None).await.expect("it is forgotten");
    bed.api().put(&into(&bed, 1, "applied_again")).await.expect("it is applied again");
    is_whole(&bed, 1, "applied_again").await;

    let mut printed = bed.document(2);
    printed["sink"] = json!({ "stdout": {} });
    change(&mut bed, 2, &printed).await;
    let stored = bed.document(2);
    change(&mut bed, 2, &stored).await;
    let detour = [bed.server.name(2).to_owned()].into();
    bed.close(&detour).await;
    figure("two feeds began anew in another table, one went on after a detour over standard output");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_that_shall_begin_anew_does_so_after_its_flow_was_removed() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    bed.run_feeds(0..1).await;
    is_whole(&bed, 0, TABLE).await;

    let (id, database) = (bed.server.name(0).to_owned(), bed.database().await);
    let alter = |change: &str| format!("ALTER TABLE {TABLE} RENAME COLUMN {change}");
    database.batch_execute(&alter("seq TO elsewhere")).await.expect("the table no longer fits");
    until("nobody can claim the table", PATIENCE, || async {
        let flows = bed.fleet.api(0).flows().await.unwrap_or_default();
        flows.get(&id).is_some_and(|flow| flow.state != "running")
    })
    .await;
    let (api, path) = (bed.api(), format!("/v1/flows/{id}"));
    let from_start = ("application/json", json!({ "from_start": true }).to_string());
    api.call(Method::POST, &format!("{path}/restart"), Some(from_start)).await.expect("it shall begin anew");
    api.call(Method::DELETE, &path, None).await.expect("it is removed");

    database.batch_execute(&alter("elsewhere TO seq")).await.expect("the table fits again");
    api.put(&bed.document(0)).await.expect("it is applied again");
    let firsts = format!("SELECT count(*) FROM {TABLE} WHERE seq = 1");
    until("the feed's first record is there again", PATIENCE, || async {
        database.query_one(&firsts, &[]).await.is_ok_and(|row| row.get::<_, i64>(0) == 2)
    })
    .await;
    figure("a feed began anew although its flow was removed first");
}

fn into(bed: &Bed, feed: usize, table: &str) -> Value {
    let mut document = bed.document(feed);
    document["sink"]["postgres"]["table"] = json!(table);
    document
}

/// Applies a document, and waits until the flow runs by it.
async fn change(bed: &mut Bed, feed: usize, document: &Value) {
    let id = bed.server.name(feed).to_owned();
    let former = bed.flows().await.remove(&id).expect("the flow").token;
    let api = bed.api();
    api.put(document).await.expect("it is applied");
    until("it runs by the new document", PATIENCE, || async {
        let flows = api.flows().await.unwrap_or_default();
        flows.get(&id).is_some_and(|flow| flow.state == "running" && flow.token != former)
    })
    .await;
}

/// Waits until the table has some rows of the feed: all from the first on, each once.
async fn is_whole(bed: &Bed, feed: usize, table: &str) {
    let (client, name) = (bed.database().await, bed.server.name(feed));
    let sql = format!("SELECT count(*), min(seq), max(seq), count(DISTINCT seq) FROM {table} WHERE feed = $1");
    until("the feed has rows", PATIENCE, || async {
        let Ok(row) = client.query_one(&sql, &[&name]).await else { return false };
        let rows: i64 = row.get(0);
        if rows > 0 {
            let span: [i64; 3] = [row.get(1), row.get(2), row.get(3)];
            assert_eq!(span, [1, rows, rows], "{name} in {table}: first, last, different ones");
        }
        rows >= ROWS
    })
    .await;
}
