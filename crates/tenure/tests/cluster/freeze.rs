//! Freezes a node under load, up to 20 times. Each time, its flows fail over to other nodes. The node then resumes with
//! open connections and buffered rows, and none of those stale rows may reach the database.

use std::time::{Duration, Instant};

use tenure_fleet::feeds::{FeedPlan, GapStats};
use tenure_testbed::size::size;

use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// Creates the sink table with an extra column, in which the database records the name of the connection that wrote
/// each row.
const TABLE: &str = "CREATE TABLE trades (feed text, seq bigint, at bigint, price numeric,
    writer text DEFAULT current_setting('application_name'))";

/// Counts, for each feed, the runs of consecutive records that have the same writer.
const RUNS: &str = "SELECT feed, count(*) FROM (
    SELECT feed, lag(writer) OVER (PARTITION BY feed ORDER BY seq) IS DISTINCT FROM writer AS starts FROM trades) AS rows
    WHERE starts GROUP BY feed";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_node_writes_no_stale_rows_after_it_wakes_up() {
    let feeds = size(60, 1_000);
    let freezes = size(6, 20);
    let mut bed = Bed::new(3, 0, &FeedPlan::new(feeds)).await;
    bed.database().await.batch_execute(TABLE).await.expect("the table");
    bed.run_feeds(0..feeds).await;

    let (mut resumed, mut rejoined) = (Vec::new(), Vec::new());
    for freeze in 0..freezes {
        bed.even().await;
        resumed.push(freeze_once(&mut bed, freeze % 3).await);
        let woken = Instant::now();
        bed.even().await;
        rejoined.push(woken.elapsed());
    }
    let refused = bed.metric("tenure_writes_fenced_total").await;
    figure(format!("{freezes} freezes: all flows of the frozen node had a new reader after {}", spans(&resumed)));
    figure(format!("rejoined, running and rebalanced after {}", spans(&rejoined)));
    figure(format!("writes rejected by the fence: {refused}"));
    let all = bed.all_feeds();
    bed.close(&all).await;
    no_writer_came_back(&mut bed).await;
}

/// Asserts that no holder wrote a row after its successor had started. For each feed, this counts the runs of
/// consecutive rows with the same writer. Each holder has its own epoch and should write at most one run. More runs
/// than epochs therefore mean that an old holder wrote late.
async fn no_writer_came_back(bed: &mut Bed) {
    let flows = bed.flows().await;
    let rows = bed.database().await.query(RUNS, &[]).await.expect("the writers");
    let (mut runs, mut epochs) = (0, 0);
    for row in rows {
        let (feed, writers): (String, i64) = (row.get(0), row.get(1));
        let epoch = flows[&feed].epoch().expect("a token") as i64;
        assert!(writers <= epoch, "{feed}: {writers} runs of writers in {epoch} epochs");
        runs += writers;
        epochs += epoch;
    }
    figure(format!("{epochs} epochs across all flows; the database recorded {runs} runs of rows with the same writer"));
    assert!(runs as usize > flows.len(), "the database distinguishes the writers");
}

/// Freezes a node until other nodes have stored rows of all its feeds. Returns the time that they took to connect.
async fn freeze_once(bed: &mut Bed, node: usize) -> Duration {
    let flows = bed.flows().await;
    let victims = bed.of(&flows, node);
    assert!(!victims.is_empty());
    let (at, start) = (bed.server.now(), Instant::now());
    bed.fleet.freeze(node).expect("the process is stopped");
    // The frozen node's sockets stay open, so the feed server sees no disconnects. Wait for other nodes to connect
    // instead.
    until("other nodes read the feeds", TIMEOUT, || async { victims.is_subset(&bed.came_since(at)) }).await;
    let (resumed, before) = (start.elapsed(), bed.rows().await);
    until("other nodes store the records", TIMEOUT, || async {
        let rows = bed.rows().await;
        victims.iter().all(|feed| rows.get(feed) > before.get(feed))
    })
    .await;
    bed.fleet.thaw(node).expect("the process goes on");
    resumed
}

fn spans(spans: &[Duration]) -> String {
    let GapStats { p50, longest, .. } = GapStats::of(spans.to_vec());
    format!("{} ms (median), {} ms (longest)", p50.as_millis(), longest.as_millis())
}
