//! Tests a database that is slower than the feed. The flow sends only as much as the database can write promptly, rows
//! are stored steadily, and the flow reports that the sink is slow.

use tenure_fleet::{
    documents::TABLE,
    feeds::{FeedBehaviour, FeedPlan},
};

use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// The table takes at least a millisecond for each row, so a batch of this size would store nothing for ten seconds.
const MAX_BATCH_ROWS: i64 = 10_000;
const BACKLOG_ROWS: i64 = 12_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_keeps_storing_rows_steadily_when_its_database_is_slow() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    bed.run_feeds(0..1).await;
    let database = bed.database().await;
    let slow = format!(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.001); RETURN NEW; END $$;
         CREATE TRIGGER slow BEFORE INSERT ON {TABLE} FOR EACH ROW EXECUTE FUNCTION slow()"
    );
    database.batch_execute(&slow).await.expect("the table becomes slow");
    let count = || async {
        let row = database.query_one(&format!("SELECT count(*) FROM {TABLE}"), &[]).await.expect("a count");
        row.get::<_, i64>(0)
    };
    bed.server.misbehave(0, FeedBehaviour::Flood);
    let mut rows = count().await;
    let goal = rows + BACKLOG_ROWS;
    while rows < goal {
        until("more rows are stored", TIMEOUT, || async { count().await > rows }).await;
        rows = count().await;
    }
    let batches =
        format!("SELECT max(rows) FROM (SELECT count(*) AS rows FROM {TABLE} GROUP BY xmin::text) AS batches");
    let largest: i64 = database.query_one(&batches, &[]).await.expect("a count").get(0);
    assert!(largest < MAX_BATCH_ROWS, "a batch had {largest} rows");
    let (api, name) = (bed.api(), bed.server.name(0).to_owned());
    until("the flow reports that the database is slow", TIMEOUT, || async {
        api.flow(&name).await.is_ok_and(|flow| flow["reason"]["code"] == "sink_slow")
    })
    .await;
    let flow = api.flow(&name).await.expect("the flow");
    figure(format!("{name}: {} {}", flow["state"], flow["reason"]));
    database.batch_execute(&format!("DROP TRIGGER slow ON {TABLE}")).await.expect("the table is quick again");
    bed.close(&[name].into()).await;
}
