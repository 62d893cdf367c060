//! The commands for operators, with each destination.

use std::sync::LazyLock;

use serde_json::json;
use tenure_testbed::{feed::RecordFeed, mysql::MySqlFlavour};

use super::Destination;
use crate::{support::node::Node, verify_offsets::check_two_shares};

/// A feed of the records 1 to 5. Record 3 has an empty price.
static FEED: LazyLock<RecordFeed> = LazyLock::new(|| {
    let feed = RecordFeed::resuming();
    (1..=5).for_each(|seq| feed.send(json!({ "price": if seq == 3 { "" } else { "1.5" } })));
    feed
});

#[track_caller]
fn prints(node: &Node, line: &str, code: i32, expected: &str) {
    let (exit_code, text) = node.cli(line);
    println!("$ tenure {line}\n{text}");
    assert!(
        exit_code == code && Vec::from_iter(text.split_whitespace()).join(" ").contains(expected),
        "exit code {exit_code}"
    );
}

async fn a_flow_is_tried_explained_replayed_sought_and_verified(destination: &Destination, note: &str) -> Node {
    let columns =
        json!({ "seq": { "at": "/seq", "type": "bigint" }, "price": { "at": "/price", "type": "decimal(6,2)" } });
    let codec = json!({ "ndjson": { "position": { "at": "/seq", "order": "increasing" } } });
    let mut flow =
        json!({ "id": "f", "source": FEED.upstream.tcp(), "codec": codec, "sink": destination.sink(&columns) });
    let node = Node::start().await;
    let stores = async |expected: &str| {
        let stored = || destination.query("SELECT seq FROM trades ORDER BY seq").replace('\n', " ");
        node.until(&format!("the rows are {expected}"), async || stored() == expected).await;
    };
    node.write("f.json", flow.to_string());
    prints(&node, "explain f.json", 0, "exactly once");
    prints(&node, "explain f.json", 0, note);
    assert!(node.cli("try f.json --records 4 --timeout 60s").1.contains("empty_as_null"));
    prints(&node, "verify -f f.json", 0, "no flow has ever claimed this sink");

    node.apply(&flow).await;
    node.until("all records are read", async || node.view().await["position"] == "5").await;
    stores("1 2 4 5").await;
    prints(&node, "flow rejected f", 0, "column price");
    prints(&node, "verify -f f.json --sequence seq", 0, "4 rows: no violations");
    prints(&node, "verify -f f.json --sequence number", 3, "has no column number");

    flow["sink"].as_object_mut().expect("a sink").values_mut().for_each(|sink| sink["empty_as_null"] = true.into());
    node.apply(&flow).await;
    prints(&node, "flow rejected f --replay", 0, "");
    stores("1 2 3 4 5").await;
    prints(&node, "verify -f f.json --sequence seq", 0, "5 rows: no violations");

    prints(&node, "flow seek f 3 --yes", 0, "");
    stores("1 2 3 4 4 5 5").await;
    prints(&node, "verify -f f.json --sequence seq", 0, "2 duplicate rows");
    prints(&node, "flow suspend f", 0, "");
    node.until("the history shows the suspension", async || node.cli("flow history f").1.contains("suspended")).await;
    prints(&node, "flow history f", 0, "availab");
    node
}

/// Runs a catalog whose rows choose the table or prefix, and checks the rows of broker flows in the table `trades`.
async fn a_catalog_and_offsets_are_verified(destination: &Destination) {
    let mut sink = destination.sink(&json!({ "seq": "/seq" }));
    let (node, codec) = (Node::start().await, json!({ "ndjson": { "position": "/seq" } }));
    check_two_shares(&sink).await;
    sink = sink.to_string().replace("trades", "of_${customer}").parse().expect("JSON");
    let flow = json!({ "id": "c.${customer}", "source": FEED.upstream.tcp(), "codec": codec, "sink": sink });
    node.write("rows.csv", "customer\nacme\nglobex\n");
    node.write(
        "c.json",
        json!({ "catalog": "c", "from": { "file": { "path": "rows.csv" } }, "flow": flow }).to_string(),
    );
    prints(&node, "explain -f c.json", 0, "exactly once");
    prints(&node, "apply -f c.json", 0, "2 rows");
    for id in ["c.acme", "c.globex"] {
        node.until("all records are stored", async || node.api.flow(id).await.is_ok_and(|it| it["position"] == "5"))
            .await;
    }
    let (code, report) = node.cli("verify -f c.json --sequence seq");
    assert!(code == 0 && report.matches("1..5").count() == 2, "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_supports_catalogs_and_broker_offsets_on_mysql_mariadb_and_s3() {
    a_catalog_and_offsets_are_verified(&Destination::database(MySqlFlavour::MySql)).await;
    a_catalog_and_offsets_are_verified(&Destination::database(MySqlFlavour::MariaDb)).await;
    a_catalog_and_offsets_are_verified(&Destination::bucket()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_that_inspect_and_repair_a_flow_work_on_mysql() {
    a_flow_is_tried_explained_replayed_sought_and_verified(&Destination::database(MySqlFlavour::MySql), "InnoDB").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_that_inspect_and_repair_a_flow_work_on_mariadb() {
    let destination = Destination::database(MySqlFlavour::MariaDb);
    let node = a_flow_is_tried_explained_replayed_sought_and_verified(&destination, "InnoDB").await;
    destination.query("DELETE FROM trades WHERE seq = 2");
    prints(&node, "verify -f f.json --sequence seq", 1, "missing: 2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_that_inspect_and_repair_a_flow_work_on_s3() {
    let destination = Destination::bucket();
    let node = a_flow_is_tried_explained_replayed_sought_and_verified(&destination, "files: 86400 a day").await;
    let Destination::Bucket(server, bucket) = &destination else { unreachable!() };
    let delete = |key: &str| server.request(&["-X", "DELETE"], &format!("{bucket}/{key}"));
    delete(&destination.query("SELECT filename FROM 'trades/*/*.parquet' WHERE seq = 3"));
    prints(&node, "verify -f f.json --sequence seq --per _flow", 1, "missing: 3");

    server.keys(bucket).iter().filter(|key| key.ends_with(".parquet")).for_each(|key| drop(delete(key)));
    prints(&node, "flow resume f", 0, "");
    node.until("the flow runs again", async || node.view().await["state"] == "running").await;
    assert_eq!(node.view().await["position"], "5");
}
