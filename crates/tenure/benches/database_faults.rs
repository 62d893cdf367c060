//! Benchmarks how much a fault of the database slows one node down. The baseline is the current build without the fault.
//!
//! ```console
//! $ cargo xtask bench database_faults
//! ```
//!
//! Twenty feeds that resume send records of 500 bytes as fast as they can, into a table each. The figure is the number
//! of rows that they store per second. `TENURE_BENCH_SHAPES` selects some of these faults:
//!
//! - `hang`: a proxy holds the database's traffic for 12 seconds. The rate is measured from the end of that time.
//! - `failing_table`: another flow writes to a table that fails every write with SQLSTATE 53400.
//!
//! `TENURE_BENCH_SECONDS` is the length of a measurement, and is 10 by default. Also see `harness/mod.rs`.

#[path = "harness/mod.rs"]
mod harness;

use std::{
    sync::{Arc, RwLock},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_testbed::{proxy::FaultProxy, server::Postgres};
use tokio::time::sleep;

use crate::harness::{
    contestants::{BASELINE, Contestant, in_turn},
    flood::{FIRST_SEQ, Flood},
    nodes::{Nodes, URL_VARIABLE},
    postgres::SinkDatabase,
    results::{Goal, Results},
};

const FEEDS: usize = 20;
const PADDING_BYTES: usize = 470;
const HANG_PERIOD: Duration = Duration::from_secs(12);
/// For how long the flows run before the fault or the measurement, so that their batches have their usual size.
const WARM_UP_PERIOD: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RATE: &str = "rows per second";
const FAILING_TABLE: &str = "CREATE TABLE failing (seq bigint, pad text);
    CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'limit' USING ERRCODE = '53400'; END $$;
    CREATE TRIGGER fail BEFORE INSERT ON failing FOR EACH ROW EXECUTE FUNCTION fail()";

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    Hang,
    FailingTable,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    let (contestants, rounds) = (Contestant::all(&[]), harness::rounds());
    let mut database = SinkDatabase::new(Postgres::start()).await;
    let known = ["hang", "failing_table"];
    for shape in harness::shapes(&known, &known) {
        let (fault, goal) = if shape == "hang" { (Fault::Hang, 0.8) } else { (Fault::FailingTable, 0.95) };
        let mut runs = vec![(BASELINE, &contestants[0], Fault::None)];
        runs.extend(contestants.iter().map(|contestant| (contestant.name.as_str(), contestant, fault)));
        let mut results = Results::default();
        for round in 0..rounds {
            eprintln!("{shape}: round {} of {rounds}", round + 1);
            for (name, contestant, fault) in in_turn(&runs, round) {
                results.record(name, &[(RATE, run(&mut database, contestant, *fault).await)]);
            }
        }
        let title = format!("{shape}; baseline: the current build without the fault");
        results.print(&title, &[(RATE, Goal::MinRatio(goal, BASELINE))]);
    }
}

async fn run(database: &mut SinkDatabase, contestant: &Contestant, fault: Fault) -> f64 {
    database.reset().await;
    let padding = "x".repeat(PADDING_BYTES);
    let flood = Flood::of_records(|n| format!(r#"{{"seq":{},"pad":"{padding}"}}"#, FIRST_SEQ + n)).await;
    let hangs_until = Arc::new(RwLock::new(Instant::now()));
    let shared = Arc::clone(&hangs_until);
    let proxy = FaultProxy::scripted(database.server.port(), move |link| {
        loop {
            let (towards, bytes) = link.receive()?;
            let until = *shared.read().expect("no thread has panicked");
            std::thread::sleep(until.saturating_duration_since(Instant::now()));
            link.send(towards, &bytes)?;
        }
    });
    let mut tables = Vec::from_iter((0..FEEDS).map(|feed| format!("feed_{feed}")));
    if fault == Fault::FailingTable {
        database.execute(FAILING_TABLE).await;
        tables.push("failing".to_owned());
    }
    let mut nodes = Nodes::single(contestant, &proxy.url(&database.url)).await;
    nodes.apply(tables.iter().map(|table| flow(&flood, table))).await;
    let api = nodes.api();
    let have_started = async || {
        let flows = api.flows().await.unwrap_or_default();
        flows.values().filter(|flow| flow.id != "failing" && flow.state == "running").count() == FEEDS
    };
    nodes.until("the flows run", POLL_INTERVAL, have_started).await;
    sleep(WARM_UP_PERIOD).await;
    if fault == Fault::Hang {
        *hangs_until.write().expect("no thread has panicked") = Instant::now() + HANG_PERIOD;
        sleep(HANG_PERIOD).await;
    }
    let stored = format!("SELECT coalesce(sum(position::bigint - {FIRST_SEQ}), 0)::bigint FROM tenure_flow_fence");
    let (start, before) = (Instant::now(), database.number(&stored).await);
    sleep(harness::period(10)).await;
    (database.number(&stored).await - before) as f64 / start.elapsed().as_secs_f64()
}

fn flow(flood: &Flood, table: &str) -> Value {
    let hello = format!("FROM {FIRST_SEQ} TO {} AFTER {{position}}\n", 2 * FIRST_SEQ);
    let columns = json!({ "seq": { "at": "/seq", "type": "bigint" }, "pad": "/pad" });
    json!({
        "id": table.replace('_', "-"),
        "source": { "tcp": { "address": flood.address().to_string(), "hello": hello } },
        "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
        "sink": { "postgres": { "url": { "env": URL_VARIABLE }, "table": table, "columns": columns } },
    })
}
