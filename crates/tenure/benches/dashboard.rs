//! Benchmarks the cost of an open dashboard with 10,000 running flows, by alternately measuring a server's CPU time
//! with and without the page open.
//!
//! ```console
//! $ cargo xtask bench dashboard
//! ```

#[path = "../tests/support/mod.rs"]
mod support;

use std::time::Duration;

use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::size::setting;

use crate::support::{
    cluster::{Bed, TIMEOUT},
    page::Page,
};

const ROUNDS: usize = 2;
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(30);

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test --benches` also runs this binary; skip the measurement in that case.
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    let flows = setting("TENURE_BENCH_FLOWS", 10_000);
    // The server runs no flows, because their CPU use would mask the dashboard's.
    let mut bed = Bed::with_roles(&["server", "worker"], &FeedPlan { rate: 0.05, ..FeedPlan::new(flows) }).await;
    bed.run_feeds(0..flows).await;
    let pid = bed.fleet.process(0).expect("a process").id();
    for _ in 0..ROUNDS {
        let without = percent_busy(pid).await;
        let mut page = Page::open(&format!("http://{}/", bed.fleet.api(0).address())).await;
        page.shows("headline", &["flows running"], TIMEOUT).await;
        let with = percent_busy(pid).await;
        page.shows("freshness", &["Live"], TIMEOUT).await;
        let cost = with - without;
        println!("{flows} flows: {without:.2} % of a core without the page, {with:.2} % with it; it costs {cost:.2} %");
    }
}

async fn percent_busy(pid: u32) -> f64 {
    let before = cpu_time(pid);
    tokio::time::sleep(MEASUREMENT_PERIOD).await;
    100.0 * (cpu_time(pid) - before).div_duration_f64(MEASUREMENT_PERIOD)
}

/// Returns the CPU time that a process has used.
fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process is there");
    let fields: Vec<&str> = stat.rsplit_once(')').expect("a name").1.split_whitespace().collect();
    let ticks: u64 = fields[11..13].iter().map(|ticks| ticks.parse::<u64>().expect("ticks")).sum();
    Duration::from_millis(ticks * 10)
}
