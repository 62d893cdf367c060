//! Tests flows that look healthy but store only some of their feed's records, or none. Each must report why.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tokio::{io::AsyncWriteExt, time::sleep};

use super::host::open;
use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// Generates the text of a feed's `n`th write.
type Generator = fn(u64) -> String;

const FEEDS: [(&str, Generator, &str, &str); 4] = [
    ("twice", |n| format!("{{\"n\":{n}}}\n{{\"n\":{n},\"other\":1}}\n"), "notice", "differs for each record"),
    ("anew", |n| format!("{{\"n\":{}}}\n", if n < 9 { n } else { n % 5 }), "counts_anew", "stored position 8 no"),
    ("endless", |n| format!("{{\"n\":{n}}} "), "quiet", "the current record has been incomplete"),
    (
        "unwanted",
        |n| format!("{{\"n\":{n},\"type\":\"Trade\"}}\n"),
        "notice",
        "the codec has filtered out every record",
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_flow_reports_why_records_are_not_being_stored() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let mut documents: Vec<Value> = Vec::new();
    for (id, generate, ..) in FEEDS {
        let (port, _) = open(move |mut stream, _| async move {
            for n in 1.. {
                stream.write_all(generate(n).as_bytes()).await?;
                sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        })
        .await;
        let wanted = if id == "unwanted" { json!({ "/type": "trade" }) } else { json!({}) };
        documents.push(json!({
            "id": id, "source": { "tcp": { "address": format!("127.0.0.1:{port}") } },
            "codec": { "ndjson": { "position": { "at": "/n", "order": "increasing" }, "where": wanted } },
            "sink": { "postgres": { "url": { "env": "PG_URL" }, "table": "told", "columns": { "n": "/n" } } },
        }));
    }
    let applied = bed.api().apply(&documents).await.expect("the flows are applied");
    assert_eq!(applied.applied, 4, "{:?}", applied.outcomes);
    let api = bed.api();
    for (id, _, code, expected) in FEEDS {
        let generate = async || {
            let flow = api.flow(id).await.unwrap_or_default();
            let detail = flow["reason"]["detail"].as_str().unwrap_or_default().to_owned();
            (flow["state"] == "running" && flow["reason"]["code"] == code && detail.contains(expected))
                .then_some(detail)
        };
        until(&format!("{id} reports the reason"), TIMEOUT, || async { generate().await.is_some() }).await;
        figure(format!("{id}: {code}, {}", generate().await.unwrap_or_default()));
    }
}
