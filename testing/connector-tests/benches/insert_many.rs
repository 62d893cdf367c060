//! Benchmarks exactly-once writes to MongoDB, and compares them with a plain `insertMany` of the same documents. Run it
//! with `cargo xtask bench insert_many`.
//!
//! The sink starts from JSON text, whereas the driver is given ready-made BSON. Both use the write concern `majority`.

#[path = "../tests/support/mod.rs"]
mod support;

use std::{error::Error, time::Instant};

use futures_util::future::join_all;
use mongodb::{Client, bson::rawdoc};
use serde_json::json;
use support::{grant, spec, world};
use tenure_codec::record::{Batch, Cell, Position};
use tenure_connector::sink::Written;
use tenure_document::{flow::OnLeaseLoss::RideThrough, moment::Moment};
use tenure_flow_rules::grant::Grant;
use tenure_sinks::registry::Sinks;
use tenure_testbed::mongodb::MongoDb;

const PAIRS: u64 = 9;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let server = MongoDb::for_benchmark();
    let url = format!("{}/bench?w=majority", server.url());
    let bare = Client::with_uri_str(&url).await?.database("bench").collection::<mongodb::bson::RawDocumentBuf>("bare");
    let sinks = Sinks::new("tenure/bench/1", world());
    let record = r#"{"seq":1234567,"price":101.25,"size":7,"symbol":"ACME","note":"a record of usual size"}"#;
    let document = rawdoc! { "seq": 1_234_567_i64, "price": 101.25, "size": 7_i64, "symbol": "ACME", "note": "a record of usual size" };
    println!("| flows x rows | sink, rows/s | insertMany, rows/s | ratio (min to max) |");
    for (flows, rows) in [(1, 10_000), (200, 100), (1_000, 10)] {
        let handles = join_all((0..flows).map(async |n| {
            let flow = json!({
                "id": format!("f{flows}.{n}"), "source": { "exec": { "name": "none" } }, "codec": { "ndjson": {} },
                "sink": { "mongodb": { "url": { "value": url }, "collection": "sink" } },
            });
            let flow = spec(&flow.to_string());
            let (handle, grant) = (
                sinks.handle(&flow).expect("the sink can be opened"),
                Grant { flow: flow.id.clone(), ..grant(RideThrough, 1) },
            );
            handle.claim(&grant).await.expect("the claim succeeds");
            (handle, grant)
        }))
        .await;
        let batch = Batch {
            rows: (0..rows).map(|_| [Cell::Json(record)]).collect(),
            position: Some(Position("1".into())),
            ..Batch::default()
        };
        let rate = |since: Instant| (flows * rows) as f64 / since.elapsed().as_secs_f64();
        let mut pairs = Vec::new();
        for seq in 1..=PAIRS {
            let start = Instant::now();
            bare.insert_many(std::iter::repeat_n(&document, flows * rows)).await?;
            let (theirs, start) = (rate(start), Instant::now());
            let writes = handles.iter().map(|(handle, grant)| {
                handle.write(grant.permit(Moment(0)).expect("the grant is valid"), seq, batch.clone())
            });
            for written in join_all(writes.map(tokio::spawn)).await {
                assert_eq!(written?, Written::Committed { rows: rows as u64, rejected: 0 });
            }
            pairs.push((rate(start) / theirs, theirs));
        }
        pairs.sort_by(|one, other| one.0.total_cmp(&other.0));
        let ((ratio, theirs), least, most) = (pairs[pairs.len() / 2], pairs[0].0, pairs[pairs.len() - 1].0);
        println!("| {flows} x {rows} | {:.0} | {theirs:.0} | {ratio:.2} ({least:.2} to {most:.2}) |", ratio * theirs);
    }
    Ok(())
}
