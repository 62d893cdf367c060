//! Benchmarks large catalogs. Measures reading 100,000 rows, starting 10,000 new flows (compared with applying the same
//! flows in one request), and the store's commits while nothing changes.
//!
//! ```console
//! $ cargo xtask bench catalog
//! ```

#[path = "../tests/support/mod.rs"]
mod support;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_document::list::MAX_LIST_ROWS;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::size::setting;

use crate::support::{
    cluster::{Bed, TIMEOUT},
    person::{customers, says, write},
};

const IDLE_PERIOD: Duration = Duration::from_secs(20);

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test --benches` also runs this binary; skip the measurement in that case.
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    longest_list().await;
    let flows = setting("TENURE_BENCH_FLOWS", 10_000);
    let plan = FeedPlan { rate: 0.05, ..FeedPlan::new(flows) };
    let by_hand = applied_by_hand(&plan).await;

    let bed = &mut Bed::new(3, 0, &plan).await;
    table(bed, flows).await;
    let start = Instant::now();
    says(bed, "apply -f customers.json", 0, "created");
    bed.all_read(flows).await;
    let took = start.elapsed();
    let (ratio, budget) = (took.div_duration_f64(by_hand), flows as f64 / 1500.0);
    println!(
        "{flows} new rows have readers after {took:.1?}, {ratio:.2} times as long as one apply; the start \
         rate limit alone needs {budget:.1} s"
    );
    bed.even().await;
    let before = bed.metric("tenure_store_commits_total").await;
    tokio::time::sleep(IDLE_PERIOD).await;
    let commits = bed.metric("tenure_store_commits_total").await - before;
    println!("{flows} unchanged rows, read every 2 s for {IDLE_PERIOD:?}: {commits} commits");
}

/// Creates the table of feeds and writes the catalog document.
async fn table(bed: &Bed, rows: usize) {
    let width = bed.server.name(0).len() - 1;
    let table = format!(
        "CREATE TABLE feeds AS SELECT n AS feed_id, 'f' || lpad(n::text, {width}, '0') AS feed, '127.0.0.1' AS host,
         md5(n::text) AS api_key FROM generate_series(0, {rows} - 1) n"
    );
    bed.database().await.batch_execute(&table).await.expect("the table is made");
    let from = json!({ "postgres": { "url": { "env": "PG_URL" }, "query": "select * from feeds" } });
    write(bed, "customers.json", customers(bed, from));
}

async fn longest_list() {
    let bed = &mut Bed::with_roles(&["server"], &FeedPlan::new(1)).await;
    table(bed, MAX_LIST_ROWS).await;
    let status = format!("/proc/{}/status", bed.fleet.process(0).expect("a process").id());
    for (command, what) in [
        ("apply --dry-run -f customers.json", "read, rendered and sealed"),
        ("apply -f customers.json", "stored as flows"),
        ("catalog read customers", "read again and compared"),
    ] {
        let start = Instant::now();
        says(bed, command, 0, &format!("{MAX_LIST_ROWS} rows, {MAX_LIST_ROWS} flows"));
        let text = std::fs::read_to_string(&status).expect("the process is there");
        let peak = text.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("its peak").trim();
        println!("{MAX_LIST_ROWS} rows are {what} in {:.1?}; the server's peak memory is {peak}", start.elapsed());
    }
}

async fn applied_by_hand(plan: &FeedPlan) -> Duration {
    let mut bed = Bed::new(3, 0, plan).await;
    let documents: Vec<Value> = (0..plan.feeds).map(|feed| bed.document(feed)).collect();
    let start = Instant::now();
    bed.api().with_timeout(TIMEOUT).apply(&documents).await.expect("they are applied");
    bed.all_read(plan.feeds).await;
    start.elapsed()
}
