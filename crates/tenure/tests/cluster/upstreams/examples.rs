//! Runs five documents of `examples/feeds` against mock servers that enforce the real feeds' rules. No record may be
//! lost and no client may be banned. The module `public` runs the other documents.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use serde_json::{Value, json};
use tenure_document::flow::{Document, guarantees::sends_position};
use tenure_fleet::feeds::FeedPlan;

use super::{
    host::{UpstreamLog, open},
    rules::{self, RECORDS, SECRET},
};
use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// An example flow document, with its sink table, the column that numbers its records, and the log of its mock
/// upstream.
struct Example {
    document: Value,
    table: &'static str,
    number: &'static str,
    log: Arc<UpstreamLog>,
}

/// Loads an example document with some text replaced, to point it at the mock server and to shorten its intervals.
fn example(name: &str, changes: &[(&str, String)]) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/feeds").join(name);
    let mut text = fs::read_to_string(path).expect("an example");
    for (from, to) in changes {
        assert!(text.contains(from), "{name} has {from}");
        text = text.replace(from, to);
    }
    serde_saphyr::from_str(&text).expect("a document")
}

async fn examples(dir: &Path) -> Vec<Example> {
    let (acceptor, authority, client) = rules::with_certificates();
    let (trusted, own) = (dir.join("authority.pem"), dir.join("client.pem"));
    fs::write(&trusted, authority).expect("a file");
    fs::write(&own, client).expect("a file");
    let (deribit, deribit_book) = open(rules::deribit).await;
    let (upbit, upbit_book) = open(rules::upbit).await;
    let (massive, massive_book) = open(rules::massive).await;
    let (binance, binance_book) = open(rules::binance).await;
    let (betfair, betfair_book) = open(move |stream, log| rules::betfair(acceptor.clone(), stream, log)).await;
    let at = |port: u16| format!("ws://127.0.0.1:{port}");
    let tls = format!("tls: true\n    tls_ca: {}", trusted.display());
    vec![
        Example {
            document: example("deribit.yaml", &[("wss://www.deribit.com", at(deribit))]),
            table: "deribit_trades",
            number: "seq",
            log: deribit_book,
        },
        Example {
            document: example("upbit.yaml", &[("wss://sg-api.upbit.com", at(upbit)), ("60s", "1s".to_owned())]),
            table: "upbit_trades",
            number: "id",
            log: upbit_book,
        },
        Example {
            document: example("massive.yaml", &[("wss://socket.massive.com", at(massive))]),
            table: "stock_trades",
            number: "seq",
            log: massive_book,
        },
        Example {
            document: example("binance.yaml", &[("wss://stream.binance.com:9443", at(binance))]),
            table: "binance_trades",
            number: "id",
            log: binance_book,
        },
        Example {
            document: example(
                "betfair.yaml",
                &[
                    ("stream-api.betfair.com:443", format!("localhost:{betfair}")),
                    ("tls: true", tls),
                    ("/etc/tenure/betfair.pem", own.display().to_string()),
                ],
            ),
            table: "betfair_prices",
            number: "published",
            log: betfair_book,
        },
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_flows_store_every_record_from_their_mock_upstreams() {
    let dir = tempfile::tempdir().expect("a directory");
    let examples = examples(dir.path()).await;
    let mut bed = Bed::with_roles(&["server"], &FeedPlan::new(1)).await;
    let node = bed.plan("worker");
    let secrets = ["DERIBIT_ID", "DERIBIT_SECRET", "MASSIVE_KEY", "BETFAIR_APP", "BETFAIR_SESSION"];
    bed.fleet.plan_mut(node).env.extend(secrets.map(|name| (name.to_owned(), SECRET.to_owned())));
    bed.start(node).await;
    let documents: Vec<Value> = examples.iter().map(|example| example.document.clone()).collect();
    let applied = bed.api().apply(&documents).await.expect("the flows are applied");
    assert_eq!((applied.applied, applied.failed), (5, 0), "{:?}", applied.outcomes);
    let database = bed.database().await;
    for Example { document, table, number, log } in &examples {
        let sql = format!("SELECT count(*), count(DISTINCT {number}), min({number}), max({number}) FROM {table}");
        let found = async || {
            let row = database.query_one(&sql, &[]).await.ok()?;
            Some([0, 1, 2, 3].map(|at| row.get::<_, Option<i64>>(at)))
        };
        until(&format!("{table} has all records"), TIMEOUT, || async {
            assert_eq!(log.broken(), [""; 0], "{table}");
            found().await.is_some_and(|[count, ..]| count >= Some(RECORDS as i64))
        })
        .await;
        let all = RECORDS as i64;
        assert_eq!(found().await, Some([all, all, 1, all].map(Some)), "{table}: each once");
        let connections = log.connections.load(std::sync::atomic::Ordering::Relaxed);
        assert!(connections > 1, "{table}: the flow had to reconnect");
        figure(format!("{}: {all} records on {connections} connections, each once; no rule broken", document["id"]));
    }
}

#[test]
fn every_live_example_can_have_a_standby_unless_its_upstream_allows_only_one_connection() {
    let files = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/feeds")).expect("a directory");
    let names = files.map(|file| file.expect("a file").file_name().into_string().expect("UTF-8"));
    let (mut accepted, mut refused) = (0, BTreeSet::new());
    for name in names.filter(|name| name.ends_with(".yaml")) {
        let mut document = example(&name, &[]);
        let polls = document["source"]["http"]["every"].is_string();
        if polls || sends_position(&serde_json::from_value(document.clone()).expect("a document")) {
            continue;
        }
        document["continuity"] = json!({ "mode": "standby", "repeats": "sequence" });
        match serde_json::from_value::<Document>(document.clone()).expect("a document").check() {
            Ok(_) => accepted += 1,
            Err(problems) => {
                assert_eq!(document["source"]["readers"], "one", "{name}: {problems:?}");
                refused.insert(name);
            }
        }
    }
    assert_eq!((accepted, refused), (18, ["alpaca.yaml", "massive.yaml"].map(String::from).into()));
}
