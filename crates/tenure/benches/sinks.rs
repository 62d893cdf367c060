//! Benchmarks the throughput of one node that stores a fast TCP feed of JSON in MySQL, MariaDB and MinIO.
//!
//! The baseline of a database is its own client, which sends the same rows from a prepared file, in statements and
//! transactions of the largest sizes that the sink uses. The baseline of MinIO is DuckDB's `COPY` from a file with the
//! same JSON to Parquet, followed by an upload with curl.
//!
//! Tenure's time runs from its connection to the feed until the sink holds the last position. A database's client uses
//! a Unix socket. All servers have their default settings.
//!
//! ```console
//! $ cargo xtask bench sinks
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, these environment variables apply:
//!
//! - `TENURE_BENCH_SHAPES`: the sinks, separated by commas. The default is `mysql,mariadb,s3`.
//! - `TENURE_BENCH_ROWS`: the number of rows in one run. The default is 500,000 for a database and 4,000,000 for S3.

mod harness;

use std::{
    fs::{self, File},
    io::Write,
    net::TcpStream,
    path::Path,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_pipeline::pipeline::{BATCH_RECORDS, MAX_WINDOW_FACTOR};
use tenure_testbed::{
    minio::{ACCESS_KEY, Minio, SECRET_KEY, duckdb},
    mysql::{MySqlFlavour, MySqlServer},
};

use crate::harness::{
    contestants::{BASELINE, Contestant, in_turn},
    flood::{FIRST_SEQ, FeedFormat, Flood},
    nodes::Nodes,
    results::{Goal, Results},
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const THROUGHPUT: &str = "rows per second";
/// The number of these rows in one of the sink's statements.
const STATEMENT_ROWS: usize = 2_500;
const COLUMNS: [(&str, &str); 5] =
    [("seq", "bigint"), ("at", "timestamptz"), ("pair", "text"), ("price", "double"), ("amount", "decimal(18,8)")];
const TALLY: &str = "SELECT count(*), count(DISTINCT seq), min(seq), max(seq) FROM";

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    let contestants = Contestant::all(&[]);
    let rows = |default| harness::positive("TENURE_BENCH_ROWS", default) as u64;
    for shape in std::env::var("TENURE_BENCH_SHAPES").as_deref().unwrap_or("mysql,mariadb,s3").split(',') {
        match shape.trim() {
            "mysql" => compare_database(MySqlFlavour::MySql, rows(500_000), &contestants).await,
            "mariadb" => compare_database(MySqlFlavour::MariaDb, rows(500_000), &contestants).await,
            "s3" => compare_files(rows(4_000_000), &contestants).await,
            other => {
                panic!("TENURE_BENCH_SHAPES has the unknown shape {other:?}; the shapes are mysql, mariadb and s3")
            }
        }
    }
}

async fn compare_database(flavour: MySqlFlavour, rows: u64, contestants: &[Contestant]) {
    let (server, dir) = (MySqlServer::start_durable(flavour, &[]), tempfile::tempdir().expect("a directory"));
    let (records, script) = (dir.path().join("feed.csv"), dir.path().join("inserts.sql"));
    save_feed(FeedFormat::Csv, rows, &records).await;
    fs::write(&script, inserts(&fs::read_to_string(records).expect("the records"))).expect("the script is written");
    let run = async |contestant: Option<&Contestant>| {
        let database = server.database();
        server.sql(
            &database,
            "CREATE TABLE trades (seq bigint, at datetime(6), pair text, price double, amount decimal(18,8)) \
         CHARSET utf8mb4",
        );
        let elapsed = if let Some(contestant) = contestant {
            let url = server.url(&database) + "?ssl-mode=DISABLED";
            let sink = json!({ "mysql": { "url": { "value": url }, "table": "trades", "columns": columns() } });
            run_node(contestant, sink, rows, || server.sql(&database, "SELECT position FROM tenure_flow_fence")).await
        } else {
            let (script, start) = (File::open(&script).expect("the script"), Instant::now());
            assert!(server.client(&database).stdin(script).status().expect("the client runs").success());
            start.elapsed()
        };
        (elapsed, server.sql(&database, &format!("{TALLY} trades; DROP TABLE trades")))
    };
    compare(&format!("{flavour:?}; baseline: its own client with the same INSERTs"), rows, 0.8, contestants, run).await;
}

async fn compare_files(rows: u64, contestants: &[Contestant]) {
    let (server, dir) = (Minio::start(), tempfile::tempdir().expect("a directory"));
    save_feed(FeedFormat::Ndjson, rows, &dir.path().join("feed.json")).await;
    let types = COLUMNS.map(|(name, kind)| format!("'{name}': '{kind}'")).join(", ");
    let copy = format!("COPY (FROM read_ndjson('feed.json', columns = {{{types}}})) TO 'all.parquet'");
    let run = async |contestant: Option<&Contestant>| {
        let (bucket, start) = (server.bucket(), Instant::now());
        let elapsed = if let Some(contestant) = contestant {
            // With a longer period, the last records would wait for some seconds while the flow tries to reconnect.
            let sink = json!({ "s3": {
                "url": format!("s3://{bucket}"), "endpoint": server.endpoint(), "columns": columns(), "every": "1s",
                "access_key": { "value": ACCESS_KEY }, "secret_key": { "value": SECRET_KEY },
            } });
            let position = || {
                let newest = server.request(&[], &format!("{bucket}/_tenure/f/newest.json"));
                serde_json::from_str::<Value>(&newest).expect("JSON")["position"]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned()
            };
            run_node(contestant, sink, rows, position).await
        } else {
            duckdb(dir.path(), &copy);
            server.request(
                &["-T", &dir.path().join("all.parquet").to_string_lossy()],
                &format!("{bucket}/f/all.parquet"),
            );
            start.elapsed()
        };
        (elapsed, server.query(&bucket, &format!("{TALLY} '*/*.parquet'")))
    };
    compare("MinIO; baseline: DuckDB's COPY to Parquet, and an upload", rows, 0.6, contestants, run).await;
}

/// Measures the baseline and all contestants in each round. `run` takes `None` for the baseline. It returns a run's
/// duration, and the result of [`TALLY`].
async fn compare(
    destination: &str,
    rows: u64,
    goal: f64,
    contestants: &[Contestant],
    run: impl AsyncFn(Option<&Contestant>) -> (Duration, String),
) {
    let all = Vec::from_iter([None].into_iter().chain(contestants.iter().map(Some)));
    let mut results = Results::default();
    for round in 0..harness::rounds() {
        for &contestant in in_turn(&all, round) {
            let (elapsed, tally) = run(contestant).await;
            assert_eq!(
                tally,
                format!("{rows}\t{rows}\t{FIRST_SEQ}\t{}", FIRST_SEQ + rows - 1),
                "each row is stored once"
            );
            let name = contestant.map_or(BASELINE, |contestant| &contestant.name);
            results.record(name, &[(THROUGHPUT, rows as f64 / elapsed.as_secs_f64())]);
        }
    }
    results.print(&format!("{rows} records into {destination}"), &[(THROUGHPUT, Goal::MinRatio(goal, BASELINE))]);
}

/// Measures from the connection to the feed until the sink's `position` is that of the last row. The node's metrics
/// would show that up to a second later.
async fn run_node(contestant: &Contestant, sink: Value, rows: u64, position: impl Fn() -> String) -> Duration {
    let (flood, mut nodes) = (Flood::start(FeedFormat::Ndjson).await, Nodes::single(contestant, "").await);
    let source = json!({ "tcp": { "address": flood.address().to_string(), "hello": hello(rows) } });
    let codec = json!({ "ndjson": { "position": { "at": "/seq", "order": "increasing" } } });
    nodes.apply([json!({ "id": "f", "source": source, "codec": codec, "sink": sink })].into_iter()).await;
    let is_stored = async || flood.has_closed() && position() == (FIRST_SEQ + rows - 1).to_string();
    nodes.until("all records are stored", POLL_INTERVAL, is_stored).await;
    flood.first_connection().expect("the feed has a reader").elapsed()
}

fn hello(rows: u64) -> String {
    format!("FROM {FIRST_SEQ} TO {} AFTER {{position}} CLOSE\n", FIRST_SEQ + rows - 1)
}

fn columns() -> Value {
    Value::from_iter(COLUMNS.map(|(name, kind)| (name, json!({ "at": format!("/{name}"), "type": kind }))))
}

async fn save_feed(format: FeedFormat, rows: u64, path: &Path) {
    let (flood, mut file) = (Flood::start(format).await, File::create(path).expect("a file"));
    let save = move || {
        let mut feed = TcpStream::connect(flood.address())?;
        feed.write_all(hello(rows).as_bytes())?;
        std::io::copy(&mut feed, &mut file).and_then(|_| file.sync_all())
    };
    tokio::task::spawn_blocking(save).await.expect("no panic").expect("the feed is saved");
}

fn inserts(csv: &str) -> String {
    let rows = Vec::from_iter(csv.lines().map(|line| {
        let [seq, at, pair, price, amount] = Vec::from_iter(line.split(','))[..] else {
            panic!("not a record: {line}")
        };
        format!("({seq},'{}','{pair}',{price}e0,{amount})", at.trim_end_matches('Z').replace('T', " "))
    }));
    let statement = |rows: &[String]| format!("INSERT INTO trades VALUES {};\n", rows.join(","));
    let transaction =
        |rows: &[String]| format!("BEGIN;\n{}COMMIT;\n", String::from_iter(rows.chunks(STATEMENT_ROWS).map(statement)));
    rows.chunks(BATCH_RECORDS * MAX_WINDOW_FACTOR).map(transaction).collect()
}
