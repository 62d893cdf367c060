//! Tests of `tenure usage`.

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    node::{Node, flow, increasing, ingest},
    person::{json_of, says},
};

const FEEDS: usize = 30;
const KILLS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_equals_the_rows_in_the_table_after_twenty_kills() {
    let bed = &mut Bed::new(3, 0, &FeedPlan { rate: 50.0, ..FeedPlan::new(FEEDS) }).await;
    for feed in 0..FEEDS {
        let mut document = bed.document(feed);
        document["labels"] = json!({ "customer": if feed % 3 == 0 { "acme" } else { "globex" } });
        if feed % 2 == 0 {
            document["sink"]["postgres"]["commits"] = json!("packed");
        }
        bed.api().put(&document).await.expect("the flow is applied");
    }
    for kill in 0..KILLS {
        let (api, node) = (bed.fleet.api(kill % 3).clone(), kill % 3);
        let stores = async || api.metric("tenure_records_settled_total").await.ok().flatten() > Some(200.0);
        until("the node stores records", TIMEOUT, stores).await;
        bed.kill(node);
        bed.start(node).await;
    }
    let feeds = bed.all_feeds();
    bed.close(&feeds).await;

    let (rows, usage) = (bed.rows().await, json_of(bed, "usage --since 1d"));
    let counted =
        usage["flows"].as_array().expect("flows").iter().map(|it| (it["flow"].clone(), it["records"].clone()));
    assert_eq!(Vec::from_iter(counted), Vec::from_iter(rows.iter().map(|(feed, count)| (json!(feed), json!(count)))));
    let of_acme: i64 = rows.values().step_by(3).sum();
    assert_eq!(json_of(bed, "usage --since 1d --label customer=acme")["records"], of_acme);
    says(bed, "usage --since 1d --by customer", 0, &of_acme.to_string());
    let table_rows = bed.postgres.sql(&bed.url, "SELECT count(*) FROM tenure_usage");
    figure(format!(
        "{KILLS} kills: {} records counted, {} rows stored, {table_rows} rows in tenure_usage",
        usage["records"],
        rows.values().sum::<i64>()
    ));
}

#[tokio::test]
async fn usage_counts_the_stored_values_and_outlives_the_flow() {
    let node = Node::running(&flow(ingest(), increasing(), json!({ "seq": "/seq", "name": "/name" }))).await;
    node.post("{\"seq\":1,\"name\":\"ab\"}\nnot JSON\n{\"seq\":22,\"unused\":7}\n").await;
    node.rows("seq", 2).await;
    let (code, output) = node.cli("usage --since 1d --output json");
    let usage: Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!((code, &usage["records"], &usage["bytes"]), (0, &json!(2), &json!(5)), "{output}");

    node.apply(&json!({ "id": "g", "source": ingest(), "codec": { "ndjson": {} }, "sink": { "sqlite": { "path": "feeds.db", "table": "u", "columns": { "seq": "/seq" } } } })).await;
    assert_eq!(node.cli("flow rm f").0, 0);
    node.until("the flow is gone", async || node.cli("usage --since 1d --by customer").1.contains("(removed flows)"))
        .await;
    assert_eq!(node.cli("usage --from 2027-02-30").0, 2);
}
