//! Stores the messages of `shapes.yaml`, which have nested arrays or need expressions, and compares the tables.

use std::{collections::BTreeMap, time::SystemTime};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use super::{dump, read};
use crate::support::cluster::{Bed, TIMEOUT, figure, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nested_and_encoded_values_of_public_feeds_are_stored_in_typed_columns() {
    let shapes: BTreeMap<String, Value> =
        serde_saphyr::from_str(&read("tests/cluster/upstreams/public/shapes.yaml")).expect("the shapes");
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let database = bed.database().await;
    database.batch_execute("SET timezone = 'UTC'").await.expect("the time zone is set");
    for (name, shape) in shapes {
        let message = shape["message"].to_string();
        let upstream = Upstream::start(move |mut client| {
            client.request();
            client.respond("200 OK", &message);
        });
        let mut flow: Value = match shape.get("columns") {
            None => serde_saphyr::from_str(&read(&format!("../../examples/feeds/{name}.yaml"))).expect("an example"),
            Some(columns) => {
                let sink = json!({ "url": { "env": "PG_URL" }, "table": name, "columns": columns });
                json!({ "id": name, "codec": { "ndjson": shape["ndjson"] }, "sink": { "postgres": sink } })
            }
        };
        flow["params"] = json!({});
        flow["source"] = json!({ "http": { "url": upstream.url("http") + "?{position}", "every": "1h" } });
        bed.api().put(&flow).await.expect(&name);
        let table = flow["sink"]["postgres"]["table"].as_str().expect("a table");
        let stored = async || dump(&database, table, SystemTime::now()).await.unwrap_or_default();
        until(&format!("{name} has rows"), TIMEOUT, async || stored().await.len() > 1).await;
        let stored = stored().await;
        assert_eq!(json!(stored), shape["table"], "{name}");
        figure(format!("{name:<18} {} rows", stored.len() - 1));
    }
    assert_eq!(database.execute("SELECT FROM tenure_rejected", &[]).await.expect("the rejected records"), 0);
}
