//! Measures `script.py`, which stores the same feeds without any of Tenure's guarantees.

use std::{
    env,
    process::Command,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::{
    Figures, WARM_UP_PERIOD, cost_figures,
    database::Database,
    harness::{
        cpu,
        feeds::{Feeds, Plan},
        memory_kib,
        records::Tally,
    },
    until,
};

/// The name of the script in the results.
pub(crate) const SCRIPT: &str = "script";
const PYTHON_VARIABLE: &str = "TENURE_BENCH_PYTHON";

pub(crate) async fn measure(database: &mut impl Database, plan: &Plan, period: Duration) -> Figures {
    let python = env::var_os(PYTHON_VARIABLE)
        .unwrap_or_else(|| panic!("{PYTHON_VARIABLE} is not set; run the benchmark with `cargo xtask bench`"));
    database.create_table().await;
    let feeds = Feeds::start(plan);
    let mut command = Command::new(python);
    command.args(["-c", include_str!("script.py"), &database.url(), &feeds.address().ip().to_string()]);
    command.args([feeds.address().port().into(), plan.feeds.start, plan.feeds.end].map(|number| number.to_string()));
    command.args(plan.is_wss.then(|| feeds.certificate()));
    let mut child = command.spawn().expect("the script starts");
    until("the script connects", async || feeds.readers().feeds_read == plan.feeds.len()).await;
    feeds.produce(u64::MAX);
    sleep(WARM_UP_PERIOD).await;

    let rows_before = database.rows().await;
    let (before, cpu_before, start) = (database.usage().await, cpu::of_process(child.id()), Instant::now());
    sleep(period).await;
    let (elapsed, cpu, after) = (start.elapsed(), cpu::of_process(child.id()) - cpu_before, database.usage().await);
    let (rows, memory) = (database.rows().await - rows_before, memory_kib(child.id(), "VmRSS"));

    let sent = feeds.stop();
    until("the script stores all records", async || database.rows().await >= sent).await;
    assert_eq!(database.tally().await, Tally::of_first(sent, plan.feeds.len()), "the script has stored other rows");
    drop(feeds);
    assert!(child.wait().expect("the script's status").success(), "the script failed");
    cost_figures((&before, &after), rows, elapsed, cpu, memory)
}
