//! Benchmarks the resource use of directors and the time for a change to reach all of them: `cargo xtask bench
//! directors`.

#[path = "../tests/support/mod.rs"]
mod support;

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::support::federation::{Federation, ad};

#[tokio::main]
async fn main() {
    println!(
        "| directors | services | requests/s | kB/s | change reaches all (median, max) | memory per director \
         | restart time |"
    );
    for (directors, services) in [(3, 1_000), (3, 10_000), (8, 1_000), (8, 10_000)] {
        let mut all = Federation::planned(directors).started().await;
        let _crowd = all.simulate_services(services);
        all.all_have("offered", services).await;
        all.all_have("settled", 1).await;
        let sum = async |name| join_all((0..directors).map(|n| all.metric(n, name))).await.iter().sum::<f64>();
        let (start, pages, bytes) = (Instant::now(), sum("pages_total").await, sum("page_bytes_total").await);
        let mut known = Vec::new();
        for change in 0..15 {
            let path = format!("/new/{change}");
            all.advertise(change % directors, "changing", &ad("changing", &path)).await;
            known.push(all.all_say(&path, "307").await);
            // Vary the delay, so that changes are not synchronised with the directors' polling.
            tokio::time::sleep(Duration::from_millis(70 * change as u64)).await;
        }
        known.sort();
        let seconds = start.elapsed().as_secs_f64();
        let (pages, kb) =
            ((sum("pages_total").await - pages) / seconds, (sum("page_bytes_total").await - bytes) / seconds / 1e3);
        let mib = all.processes.iter().flatten().filter_map(|process| process.memory()).max().unwrap_or(0) >> 20;
        let [median, most, back] = [known[7], known[14], all.restart(0).await].map(|span| span.as_secs_f64());
        println!(
            "| {directors} | {services} | {pages:.0} | {kb:.0} | {median:.1} s, {most:.1} s | {mib} MiB | {back:.2} s |"
        );
    }
}
