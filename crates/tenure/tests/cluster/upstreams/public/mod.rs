//! Runs the documents for well-known public feeds in `examples/feeds` against mock servers, and compares the tables
//! with `expected.txt`. Only the address in each document is changed.
//!
//! Each mock checks the client against the feed's rules, and sends made-up records in two parts. It disconnects after
//! the first part, so every flow has to log in again, and to resume if the feed can.

mod markets;
mod sessions;
mod shapes;
mod traffic;
mod web;

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tenure_fleet::feeds::FeedPlan;
use tokio::{net::TcpStream, time::sleep};
use tokio_postgres::Client;

use super::host::{Disconnect, UpstreamLog, open};
use crate::support::cluster::{Bed, TIMEOUT, figure};

type Served = Result<(), Disconnect>;
type Mock = fn(TcpStream, Arc<UpstreamLog>) -> BoxFuture<'static, Served>;

/// The name of each example, the address in it, and its mock.
const FEEDS: &[(&str, &str, Mock)] = &[
    ("wikimedia", "https://stream.wikimedia.org", |stream, log| Box::pin(web::wikimedia(stream, log))),
    ("companies-house", "https://{key}:@stream.companieshouse.gov.uk", |stream, log| {
        Box::pin(web::companies_house(stream, log))
    }),
    ("mastodon", "wss://mastodon.example", |stream, log| Box::pin(web::mastodon(stream, log))),
    ("bluesky", "wss://jetstream2.us-east.bsky.network", |stream, log| Box::pin(web::bluesky(stream, log))),
    ("ris-live", "wss://ris-live.ripe.net", |stream, log| Box::pin(web::ris_live(stream, log))),
    ("certstream", "wss://certstream.calidog.io", |stream, log| Box::pin(web::certstream(stream, log))),
    ("alpaca", "wss://stream.data.alpaca.markets", |stream, log| Box::pin(markets::alpaca(stream, log))),
    ("kraken", "wss://ws.kraken.com", |stream, log| Box::pin(markets::kraken(stream, log))),
    ("coinbase", "wss://ws-feed.exchange.coinbase.com", |stream, log| Box::pin(markets::coinbase(stream, log))),
    ("coinbase-book", "wss://ws-feed.exchange.coinbase.com", |stream, log| {
        Box::pin(markets::coinbase_book(stream, log))
    }),
    ("okx", "wss://ws.okx.com:8443", |stream, log| Box::pin(markets::okx(stream, log))),
    ("okx-orders", "wss://ws.okx.com:8443", |stream, log| Box::pin(markets::okx_orders(stream, log))),
    ("htx", "wss://api.huobi.pro", |stream, log| Box::pin(markets::htx(stream, log))),
    ("flightaware", "firehose.flightaware.com:1501", |stream, log| Box::pin(traffic::flightaware(stream, log))),
    ("adsb-sbs1", "receiver.example:30003", |stream, log| Box::pin(traffic::sbs1(stream, log))),
    ("aisstream", "wss://stream.aisstream.io", |stream, log| Box::pin(traffic::aisstream(stream, log))),
    ("norwegian-ais", "153.44.253.27:5631", |stream, log| Box::pin(traffic::norwegian_ais(stream, log))),
    ("aprs-is", "rotate.aprs2.net:14580", |stream, log| Box::pin(traffic::aprs_is(stream, log))),
];

/// The environment variables that the examples read.
const SECRETS: &[(&str, &str)] = &[
    ("COMPANIES_HOUSE_KEY", "stream-key"),
    ("MASTODON_TOKEN", "user-token"),
    ("ALPACA_KEY", "alpaca-key"),
    ("ALPACA_SECRET", "alpaca-secret"),
    ("COINBASE_KEY", "coinbase-key"),
    ("COINBASE_PASSPHRASE", "coinbase-passphrase"),
    ("COINBASE_SECRET", "/wCAY29pbmJhc2U="),
    ("OKX_KEY", "okx-key"),
    ("OKX_PASSPHRASE", "a \"quoted\" passphrase"),
    ("OKX_SECRET", "okx-secret"),
    ("FLIGHTAWARE_USER", "pilot"),
    ("FLIGHTAWARE_KEY", "firehose-key"),
    ("AISSTREAM_KEY", "aisstream-key"),
    ("APRS_CALLSIGN", "N0CALL-7"),
];

/// The time of the first record of every feed: 2026-03-14 09:26:53 UTC.
const START_SECONDS: u64 = 1_773_480_413;

fn secret(variable: &str) -> &'static str {
    SECRETS.iter().find(|(name, _)| *name == variable).expect("a known variable").1
}

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path)
}

/// Loads an example, and points it at a port on loopback, without the TLS of `https` and `wss`.
fn example(name: &str, address: &str, port: u16) -> Value {
    let text = read(&format!("../../examples/feeds/{name}.yaml"));
    assert_eq!(text.matches(address).count(), 1, "{name} has {address}");
    let host = address.rfind(['/', '@']).map_or(0, |at| at + 1);
    let local = format!("{}127.0.0.1:{port}", address[..host].replace("s://", "://"));
    serde_saphyr::from_str(&text.replace(address, &local)).expect(name)
}

/// Returns the section of `expected.txt` for one example.
fn expected(name: &str) -> Vec<String> {
    let (text, heading) = (read("tests/cluster/upstreams/public/expected.txt"), format!("[{name}]"));
    let lines = text.lines().skip_while(|line| *line != heading).skip(1);
    lines.take_while(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// Returns a table as lines of text: first its columns with their types, then its rows in sorted order.
async fn dump(database: &Client, table: &str, start: SystemTime) -> Option<Vec<String>> {
    let sql = "SELECT attname::text, format_type(atttypid, atttypmod) FROM pg_attribute
               WHERE attrelid = to_regclass($1) AND attnum > 0 ORDER BY attname";
    let columns = database.query(sql, &[&table]).await.expect("the columns are listed");
    let columns: Vec<(&str, &str)> = columns.iter().map(|row| (row.get(0), row.get(1))).collect();
    let start = start.duration_since(SystemTime::UNIX_EPOCH).expect("a time after 1970").as_secs();
    let value = |(name, _): &(&str, &str)| match *name {
        "received_at" => {
            format!("CASE WHEN {name} BETWEEN to_timestamp({start}) AND now() THEN '(now)' ELSE '(wrong)' END")
        }
        _ => format!("coalesce(\"{name}\"::text, 'NULL')"),
    };
    let values: Vec<String> = columns.iter().map(value).collect();
    let sql = format!("SELECT concat_ws(' | ', {}) FROM {table}", (!values.is_empty()).then(|| values.join(", "))?);
    let mut lines: Vec<String> = database.query(&sql, &[]).await.expect(table).iter().map(|row| row.get(0)).collect();
    lines.sort();
    let header: Vec<String> = columns.iter().map(|(name, sql_type)| format!("{name} {sql_type}")).collect();
    lines.insert(0, header.join(" | ").replace("timestamp with time zone", "timestamptz"));
    Some(lines)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_flows_for_public_feeds_store_records_in_typed_columns() {
    let start = SystemTime::now();
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
    let trusted = bed.fleet.dir().join("trusted.pem");
    fs::write(&trusted, sessions::certificate()).expect("a file");
    let node = bed.plan("all");
    let env = &mut bed.fleet.plan_mut(node).env;
    env.extend(SECRETS.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
    env.push(("SSL_CERT_FILE".to_owned(), trusted.display().to_string()));
    bed.start(node).await;
    bed.fleet.voters(1, TIMEOUT).await.expect("the server votes");

    let (api, mut flows) = (bed.api(), Vec::new());
    for &(name, address, mock) in FEEDS {
        let (port, log) = open(mock).await;
        let document = example(name, address, port);
        api.put(&document).await.expect(name);
        flows.push((name, document, log));
    }

    let database = bed.database().await;
    database.batch_execute("SET timezone = 'UTC'").await.expect("the time zone is set");
    let (deadline, mut failures) = (Instant::now() + TIMEOUT, Vec::new());
    for (name, document, log) in &flows {
        let (table, expected) = (document["sink"]["postgres"]["table"].as_str().expect("a table"), expected(name));
        let stored = loop {
            let stored = dump(&database, table, start).await.unwrap_or_default();
            let is_complete = stored.len() >= expected.len().max(2) && log.sent() == 2;
            if is_complete || !log.broken().is_empty() || Instant::now() > deadline {
                break stored;
            }
            sleep(Duration::from_millis(50)).await;
        };
        if stored != expected || !log.broken().is_empty() {
            let flow = api.flow(document["id"].as_str().expect("an ID")).await.expect("the flow");
            let (broken, stored) = (log.broken(), stored.join("\n"));
            failures.push(format!("[{name}]\n{stored}\nbroken rules: {broken:?}; reason: {}", flow["reason"]));
            continue;
        }
        let mut types: Vec<&str> =
            stored[0].split(" | ").filter_map(|column| Some(column.split_once(' ')?.1)).collect();
        types.sort_unstable();
        types.dedup();
        figure(format!("{name:<16} {} rows  {}", stored.len() - 1, types.join(", ")));
    }
    let rejected = database.query("SELECT r::text FROM tenure_rejected r", &[]).await.expect("the rejected records");
    failures.extend(rejected.iter().map(|row| format!("rejected: {}", row.get::<_, &str>(0))));
    assert!(failures.is_empty(), "these results differ from expected.txt:\n\n{}", failures.join("\n\n"));
}
