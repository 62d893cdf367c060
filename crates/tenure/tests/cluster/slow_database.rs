//! Tests a database that is slower than the feed. The flow sends only as much as the database can write promptly, rows
//! are stored steadily, and the flow reports that the sink is slow.

use std::time::{Duration, Instant};

use tenure_fleet::{
    documents::TABLE,
    feeds::{FeedBehaviour, FeedPlan},
};
use tenure_testbed::size::setting;
use tokio::time::sleep;

use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// Maximum time that may pass without a new row in the table.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_keeps_storing_rows_steadily_when_its_database_is_slow() {
    let backlog = setting("TENURE_TEST_BACKLOG", 12_000) as i64;
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    bed.run_feeds(0..1).await;
    let database = bed.database().await;
    let slow = format!(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.0005); RETURN NEW; END $$;
         CREATE TRIGGER slow BEFORE INSERT ON {TABLE} FOR EACH ROW EXECUTE FUNCTION slow()"
    );
    database.batch_execute(&slow).await.expect("the table becomes slow");
    let count = || async {
        let row = database.query_one(&format!("SELECT count(*) FROM {TABLE}"), &[]).await.expect("a count");
        row.get::<_, i64>(0)
    };
    bed.server.misbehave(0, FeedBehaviour::Flood);
    let (start, first) = (Instant::now(), count().await);
    let (mut rows, mut since, mut still) = (first, Instant::now(), Duration::ZERO);
    while rows - first < backlog {
        sleep(Duration::from_millis(200)).await;
        let now = count().await;
        still = still.max(since.elapsed());
        assert!(still < STALL_THRESHOLD, "nothing was stored for {still:?}, after {} rows", rows - first);
        if now > rows {
            (rows, since) = (now, Instant::now());
        }
    }
    let rate = (rows - first) as f64 / start.elapsed().as_secs_f64();
    figure(format!(
        "{} rows at {rate:.0} per second; the longest time without a new row was {still:.1?}",
        rows - first
    ));
    let (api, name) = (bed.api(), bed.server.name(0).to_owned());
    until("the flow reports that the database is slow", TIMEOUT, || async {
        api.flow(&name).await.is_ok_and(|flow| flow["reason"]["code"] == "sink_slow")
    })
    .await;
    let flow = api.flow(&name).await.expect("the flow");
    figure(format!("{name}: {} {}", flow["state"], flow["reason"]));
    database.batch_execute(&format!("DROP TRIGGER slow ON {TABLE}")).await.expect("the table is quick again");
    // The flood has left many records behind, and a busy machine needs a while for them.
    let feeds = [name].into();
    bed.server.stop_production();
    until("the flow has caught up", TIMEOUT, || async { bed.count(&feeds).await.missing(1).is_empty() }).await;
    bed.close(&feeds).await;
}
