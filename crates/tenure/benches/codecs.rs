//! Benchmarks the `regex` codec. The baseline is the `csv` codec of the same binary, which extracts the same four
//! fields from the same 95-byte lines.
//!
//! One node reads one fast TCP feed into PostgreSQL. Only the node's CPU time counts, and the sink adds little to it,
//! because three of the four columns are text.
//!
//! ```console
//! $ cargo xtask bench codecs
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, `TENURE_BENCH_ROWS` sets the number of lines in one run. The
//! default is 1,000,000.

#[path = "harness/mod.rs"]
mod harness;

use std::time::Duration;

use serde_json::{Value, json};
use tenure_testbed::server::Postgres;

use crate::harness::{
    contestants::{CURRENT, Contestant, RELEASE, in_turn},
    flood::{FIRST_SEQ, Flood},
    nodes::{Nodes, URL_VARIABLE},
    postgres::SinkDatabase,
    results::{Goal, Results},
};

const LINE_BYTES: usize = 95;
const PATTERN: &str = r"^(?<seq>\d+),(?<at>[^,]+),(?<level>\w+),(?<message>.*)$";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const CSV_CPU: &str = "node CPU per line with csv (µs)";
const REGEX_CPU: &str = "node CPU per line with regex (µs)";
const RATIO: &str = "regex relative to csv";

#[derive(Clone, Copy)]
enum Codec {
    Csv,
    Regex,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    let (lines, rounds) = (harness::positive("TENURE_BENCH_ROWS", 1_000_000) as u64, harness::rounds());
    let (contestants, mut results) = (Contestant::selected(&[CURRENT, RELEASE], &[]), Results::default());
    let mut database = SinkDatabase::new(Postgres::start_durable()).await;
    let title = format!("{lines} lines of {LINE_BYTES} bytes with four fields, into PostgreSQL");
    for round in 0..rounds {
        eprintln!("{title}: round {} of {rounds}", round + 1);
        for contestant in in_turn(&contestants, round) {
            let mut micros = [0.0; 2];
            for &codec in in_turn(&[Codec::Csv, Codec::Regex], round) {
                database.reset().await;
                let cpu = run(&database, contestant, codec, lines).await;
                micros[codec as usize] = cpu.as_secs_f64() * 1e6 / lines as f64;
            }
            let [csv, regex] = micros;
            results.record(&contestant.name, &[(CSV_CPU, csv), (REGEX_CPU, regex), (RATIO, regex / csv)]);
        }
    }
    results.print(&title, &[(RATIO, Goal::Max(3.0))]);
}

/// Returns the node's CPU time from the creation of the flow until the last line is committed.
async fn run(database: &SinkDatabase, contestant: &Contestant, codec: Codec, lines: u64) -> Duration {
    let (flood, last) = (Flood::of_records(line).await, FIRST_SEQ + lines - 1);
    let mut nodes = Nodes::single(contestant, &database.url).await;
    let before = nodes.cpu_time();
    nodes.apply([flow(&flood, codec, last)].into_iter()).await;
    nodes.until("the feed has a reader", POLL_INTERVAL, async || flood.first_connection().is_some()).await;
    nodes.until("all lines are stored", POLL_INTERVAL, async || database.position_sum().await >= last).await;
    let cpu = nodes.cpu_time() - before;
    let intact = format!(
        "SELECT count(DISTINCT seq) FROM log WHERE length(concat_ws(',', seq, at, level, message)) = {LINE_BYTES}"
    );
    let stored = [database.number("SELECT count(*) FROM log").await, database.number(&intact).await];
    assert_eq!(stored, [lines, lines], "the stored rows differ from the sent lines");
    cpu
}

fn line(n: u64) -> String {
    let (seq, second, level) = (FIRST_SEQ + n, n % 60, if n.is_multiple_of(10) { "WARN" } else { "INFO" });
    format!("{seq},2026-01-31T12:00:{second:02}.{n:06}Z,{level},order {n:06} of account 47110 was filled in Hamburg")
}

fn flow(flood: &Flood, codec: Codec, last: u64) -> Value {
    let position = json!({ "at": "/seq", "order": "increasing" });
    let codec = match codec {
        Codec::Csv => json!({ "csv": { "fields": ["seq", "at", "level", "message"], "position": position } }),
        Codec::Regex => json!({ "regex": { "pattern": PATTERN, "position": position } }),
    };
    let hello = format!("FROM {FIRST_SEQ} TO {last} AFTER {{position}}\n");
    json!({
        "id": "log",
        "source": { "tcp": { "address": flood.address().to_string(), "hello": hello } },
        "codec": codec,
        "sink": { "postgres": { "url": { "env": URL_VARIABLE }, "table": "log", "columns": {
            "seq": { "at": "/seq", "type": "bigint" },
            "at": { "at": "/at", "type": "text" },
            "level": { "at": "/level", "type": "text" },
            "message": { "at": "/message", "type": "text" },
        }}},
    })
}
