//! Tests an upstream that stops sending without closing the connection.

use std::time::Duration;

use serde_json::json;
use tenure_fleet::feeds::FeedPlan;
use tokio::time::Instant;

use super::host::{Peer, open};
use crate::support::cluster::{Bed, TIMEOUT, figure, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_reconnects_if_its_upstream_hangs_after_one_record() {
    let (port, _) = open(|stream, log| async move {
        let mut peer = Peer::accept(stream, "/").await?;
        if let Some(n) = log.next(2) {
            peer.send_json(json!({ "n": n })).await?;
        }
        peer.stay().await
    })
    .await;
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let document = json!({
        "id": "hangs",
        "source": { "websocket": { "url": format!("ws://127.0.0.1:{port}") } },
        "codec": { "ndjson": { "position": "/n" } },
        "sink": { "postgres": { "url": { "env": "PG_URL" }, "table": "hung",
                                "columns": { "n": { "at": "/n", "type": "bigint" } } } },
        "supervision": { "freshness": "1s", "reconnect": "5s" },
    });
    let start = Instant::now();
    let applied = bed.api().apply(&[document]).await.expect("the flow is applied");
    assert_eq!(applied.applied, 1, "{:?}", applied.outcomes);
    let (api, database) = (bed.api(), bed.database().await);
    let rows = async || {
        let row = database.query_one("SELECT count(*) FROM hung", &[]).await;
        row.map_or(0, |row| row.get::<_, i64>(0))
    };
    until("the first record is stored", TIMEOUT, || async { rows().await >= 1 }).await;
    until("the flow reports that its feed is quiet", TIMEOUT, || async {
        api.flow("hangs").await.is_ok_and(|flow| flow["reason"]["code"] == "quiet")
    })
    .await;
    let flow = api.flow("hangs").await.expect("the flow");
    figure(format!("meanwhile: {} {}", flow["state"], flow["reason"]));
    until("data flows again", TIMEOUT, || async { rows().await == 2 }).await;
    let after = start.elapsed();
    figure(format!("data flows again {after:.1?} after the flow was applied"));
    assert!(after >= Duration::from_secs(5), "the first connection was not closed early");
}
