//! Tests what a rejected record keeps, and how it is listed and replayed.

use rusqlite::Connection;
use serde_json::{Value, json};
use tenure_testbed::{server::Postgres, upstream::Upstream};

use crate::support::{
    cluster::{program, released},
    node::{Node, flow, ingest},
};

/// A record whose value reads like an error of the codec.
const LOG_LINE: &str = r#"{"id":3,"type":"log","data":{"msg":"request body is not JSON"},"host":"a"}"#;
const NARROW_TABLE: &str = "CREATE TABLE t (id int, msg varchar(10), host text)";
const WIDEN: &str = "ALTER TABLE t ALTER msg TYPE text";

fn postgres_flow(url: &str, columns: Value) -> Value {
    let mut document = flow(ingest(), json!({ "where": { "/type": "log" } }), json!({}));
    document["sink"] = json!({ "postgres": { "url": { "value": url }, "table": "t", "columns": columns } });
    document
}

fn log_columns() -> Value {
    json!({ "id": "/id", "msg": "/data/msg" })
}

fn succeeds(node: &Node, line: &str) -> String {
    let (code, output) = node.cli(line);
    assert_eq!(code, 0, "tenure {line}: {output}");
    output
}

fn json_of(node: &Node, line: &str) -> Value {
    serde_json::from_str(&succeeds(node, &format!("{line} --output json"))).expect("JSON")
}

async fn post(node: &Node, body: &str) {
    let (status, response) = node.post(body).await;
    assert_eq!(status, 204, "{response}");
}

fn replay(node: &Node, expected: &str) {
    let output = succeeds(node, "flow rejected f --replay");
    assert!(output.contains(expected), "{output}");
}

#[tokio::test]
async fn replay_preserves_a_value_that_looks_like_an_error_message() {
    let postgres = Postgres::start();
    let url = postgres.database();
    postgres.sql(&url, NARROW_TABLE);
    let node = Node::running(&postgres_flow(&url, log_columns())).await;
    post(&node, LOG_LINE).await;

    postgres.sql(&url, WIDEN);
    replay(&node, "1 replayed, 0 rejected again");
    assert_eq!(postgres.sql(&url, "SELECT id, msg FROM t"), "3|request body is not JSON");
    assert_eq!(postgres.sql(&url, "SELECT count(*) FROM tenure_rejected"), "0");
}

#[tokio::test]
async fn replay_applies_the_current_column_mapping_to_the_original_record() {
    let node = Node::start().await;
    let database = Connection::open(node.path("feeds.db")).expect("a database");
    database.execute_batch("CREATE TABLE t (n INTEGER, price INTEGER NOT NULL, symbol TEXT)").expect("a table");
    let document = |columns: Value| flow(ingest(), json!({ "each": "/trades" }), columns);
    node.apply(&document(json!({ "n": "/n", "price": "/price" }))).await;
    post(&node, r#"{"trades":[{"n":1,"price":5},{"n":2, "px":7}],"symbol":"ACME"}"#).await;

    node.apply(&document(json!({ "n": "/n", "price": "/px", "symbol": "^/symbol" }))).await;
    let page = json_of(&node, "flow rejected f");
    let listed = succeeds(&node, "flow rejected f");
    replay(&node, "1 replayed, 0 rejected again");
    assert_eq!(node.select("n || ' ' || price || ' ' || coalesce(symbol, '-')", "t ORDER BY n"), ["1 5 -", "2 7 ACME"]);

    let record = &page["records"][0];
    assert_eq!(record["stage"], "table");
    assert_eq!(record["record"], r#"{"n":2,"price":null}"#);
    assert_eq!(record["original"], r#"{"n":2, "px":7}"#);
    assert_eq!(record["context"]["index"], 1);
    assert!(listed.contains("[table] NOT NULL") && listed.contains(r#"original: {"n":2, "px":7}"#), "{listed}");
}

#[tokio::test]
async fn replay_does_not_erase_a_value_if_its_column_was_remapped_to_a_missing_field() {
    let node = Node::start().await;
    let database = Connection::open(node.path("feeds.db")).expect("a database");
    database.execute_batch("CREATE TABLE t (n INTEGER, price REAL CHECK (price < 3))").expect("a table");
    let document = |price: &str| flow(ingest(), json!({}), json!({ "n": "/n", "price": price }));
    node.apply(&document("/price")).await;
    post(&node, r#"{"n":1,"price":3.5}"#).await;

    database.execute_batch("DROP TABLE t; CREATE TABLE t (n INTEGER, price REAL)").expect("a table without the check");
    node.apply(&document("/px")).await;
    replay(&node, "1 replayed, 0 rejected again");
    assert_eq!(node.select("n || ' ' || coalesce(price, '-')", "t"), ["1 3.5"]);
}

#[tokio::test]
async fn records_rejected_by_release_0_3_0_can_be_replayed_after_an_upgrade() {
    let (postgres, mut node) = (Postgres::start(), Node::start_as(released("0.3.0")).await);
    let url = postgres.database();
    postgres.sql(&url, NARROW_TABLE);
    node.apply(&postgres_flow(&url, log_columns())).await;
    post(&node, r#"{"type":"log","host":"b"}"#).await;
    post(&node, LOG_LINE).await;

    node.restart_as(program()).await;
    let page = json_of(&node, "flow rejected f");
    assert_eq!([&page["records"][0]["stage"], &page["records"][1]["stage"]], ["table", "codec"]);
    post(&node, &LOG_LINE.replace(":3,", ":4,")).await;
    let stored = postgres.sql(&url, "SELECT coalesce(stage, '-'), original IS NULL FROM tenure_rejected ORDER BY id");
    assert_eq!(stored, "-|t\n-|t\ntable|f");

    postgres.sql(&url, WIDEN);
    node.apply(&postgres_flow(&url, json!({ "id": "/id", "msg": "/data/msg", "host": "/host" }))).await;
    replay(&node, "3 replayed, 0 rejected again");
    let rows = postgres.sql(&url, "SELECT id, msg, host FROM t ORDER BY id");
    assert_eq!(rows, "3|request body is not JSON|\n4|request body is not JSON|a\n||b");
}

#[tokio::test]
async fn a_rejected_row_can_be_replayed_after_a_downgrade_to_release_0_5_0() {
    let postgres = Postgres::start();
    let url = postgres.database();
    postgres.sql(&url, NARROW_TABLE);
    let mut node = Node::start().await;
    node.apply(&postgres_flow(&url, log_columns())).await;
    post(&node, LOG_LINE).await;

    node.restart_as(released("0.5.0")).await;
    postgres.sql(&url, WIDEN);
    replay(&node, "1 replayed, 0 rejected again");
    assert_eq!(postgres.sql(&url, "SELECT id, msg FROM t"), "3|request body is not JSON");
}

#[tokio::test]
async fn replay_works_even_if_the_database_role_cannot_upgrade_the_table_of_rejected_records() {
    let postgres = Postgres::start();
    let url = postgres.database();
    postgres.sql(&url, NARROW_TABLE);
    let node = Node::running(&postgres_flow(&url, log_columns())).await;
    post(&node, r#"{"id":1,"type":"log"}"#).await;
    succeeds(&node, "flow suspend f");
    postgres.sql(
        &url,
        "ALTER TABLE tenure_rejected DROP stage, DROP original, DROP context;
         CREATE ROLE writer LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO writer",
    );
    let (_, address) = url.split_once('@').expect("a URL with a user");
    node.apply(&postgres_flow(&format!("postgres://writer@{address}"), log_columns())).await;
    succeeds(&node, "flow resume f");
    post(&node, LOG_LINE).await;

    let page = json_of(&node, "flow rejected f");
    assert_eq!((&page["records"][0]["stage"], &page["records"][0]["original"]), (&json!("table"), &Value::Null));
    postgres.sql(&url, WIDEN);
    replay(&node, "1 replayed, 0 rejected again");
    assert_eq!(postgres.sql(&url, "SELECT id, msg FROM t ORDER BY id"), "1|\n3|request body is not JSON");
}

#[tokio::test]
async fn the_flows_with_rejected_records_are_listed_and_replayed_by_label() {
    let node = Node::start().await;
    // Each feed sends its records on its first connection only.
    let feed = |lines: &'static str| {
        let is_first = std::sync::atomic::AtomicBool::new(true);
        Upstream::start(move |mut client| {
            if is_first.swap(false, std::sync::atomic::Ordering::Relaxed) {
                client.send(lines);
            }
            client.wait();
        })
    };
    let feeds = [feed("{\"m\":1}\n"), feed("{\"m\":2}\n{\"m\":3}\n"), feed("{\"n\":4}\n"), feed("{\"m\":5}\n")];
    let flows = [("a", "acme"), ("b", "acme"), ("c", "acme"), ("d", "other")];
    let document = |at: usize, pointer: &str| {
        let source = json!({ "tcp": { "address": feeds[at].tcp()["tcp"]["address"] } });
        let mut document = flow(source, json!({}), json!({ "n": pointer }));
        (document["id"], document["labels"]) = (json!(flows[at].0), json!({ "customer": flows[at].1 }));
        document
    };
    for at in 0..flows.len() {
        node.apply(&document(at, "/n")).await;
    }
    node.until("all records have arrived", async || node.rejected().len() == 4 && node.select("n", "t") == ["4"]).await;

    let entry = |flow: &str, records: u64, customer: &str| json!({ "flow": flow, "records": records, "labels": { "customer": customer } });
    let all = json_of(&node, "flow rejected");
    assert_eq!(all["flows"], json!([entry("b", 2, "acme"), entry("a", 1, "acme"), entry("d", 1, "other")]));
    assert_eq!((&all["records"], &all["unread"]), (&json!(4), &json!([])));
    let table = succeeds(&node, "flow rejected -l customer=acme");
    assert!(table.contains("3 rejected records in 2 flows") && !table.contains("other"), "{table}");
    assert_eq!(node.cli("flow rejected -l customer=nobody").0, 3);
    assert_eq!(node.cli("flow rejected --replay").0, 2);

    for at in [0, 1] {
        node.apply(&document(at, "/m")).await;
    }
    let output = succeeds(&node, "flow rejected -l customer=acme --replay --output json");
    let printed = Vec::from_iter(output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()));
    let replayed = |flow: &str, all: u64| json!({ "flow": flow, "records": all, "replayed": all, "rejected_again": 0 });
    assert_eq!(printed, [replayed("b", 2), replayed("a", 1)], "{output}");
    assert_eq!(node.select("n", "t ORDER BY n"), ["1", "2", "3", "4"]);
    assert_eq!(json_of(&node, "flow rejected")["flows"], json!([entry("d", 1, "other")]));

    let mut unreadable = postgres_flow("", log_columns());
    unreadable["sink"]["postgres"]["url"] = json!({ "env": "UNSET_URL" });
    node.apply(&unreadable).await;
    let (code, output) = node.cli("flow rejected");
    assert!(code == 5 && output.contains("customer=other") && output.contains("the postgres sink of f:"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_records_that_are_deleted_beyond_the_limit_are_counted_as_missing() {
    let node = Node::running(&flow(ingest(), json!({}), json!({ "id": "/id" }))).await;
    for request in 0..24 {
        let lines = String::from_iter((0..5_000).map(|line| format!("x{request}.{line}\n")));
        let (status, response) = node.post(format!("{{\"id\":1}}\n{lines}")).await;
        assert!(status < 300, "{status} {response}");
    }
    let number = |column, table| node.select(column, table).concat().parse::<u64>().unwrap();
    let deleted = 120_000 - number("count(*)", "tenure_rejected");
    assert!(deleted > 0);
    let counted = || number("coalesce(sum(missing), 0)", "tenure_gaps WHERE reason = 'rejected_deleted'");
    node.until("the deleted records are counted", async || counted() == deleted).await;
    node.until("the flow warns", async || node.view().await["data_problems"][0]["code"] == "records_missing").await;
}

#[tokio::test]
async fn identical_rejected_records_are_stored_once_and_replayed_as_often_as_they_arrived() {
    let postgres = Postgres::start();
    let url = postgres.database();
    postgres.sql(&url, NARROW_TABLE);
    let node = Node::running(&postgres_flow(&url, log_columns())).await;
    for _ in 0..5 {
        post(&node, &format!("{LOG_LINE}\n{LOG_LINE}\nnot JSON\n")).await;
    }
    assert_eq!(postgres.sql(&url, "SELECT count(*) FROM tenure_rejected"), "2");
    let page = json_of(&node, "flow rejected f");
    assert_eq!([&page["records"][0]["count"], &page["records"][1]["count"]], [10, 5], "{page}");

    postgres.sql(&url, WIDEN);
    replay(&node, "10 replayed, 5 rejected again");
    assert_eq!(postgres.sql(&url, "SELECT count(*) FROM t"), "10");
    assert_eq!(json_of(&node, "flow rejected f")["records"][0]["count"], 5);
}

#[tokio::test]
async fn a_replay_stores_the_exact_values_of_a_record_that_resembles_a_secret() {
    const PATH: &str = "/v1/shipments?status=delivered&key=Zq81hT0pLw93";
    let upstream = Upstream::start(|mut client| {
        client.request();
        let record = r#"{"status":"delivered","note":"Zq81hT0p, Zq81hT0pLw93","day":"13/01/2027"}"#;
        client.respond("200 OK\r\ncontent-type: application/json", record);
    });
    let mut node = Node::start_with(&[("FEED_PATH", PATH)], "").await;
    let document = |order: &str| {
        let source = json!({ "http": { "url": upstream.url("http"), "path": { "env": "FEED_PATH" }, "every": "1h" } });
        let day = json!({ "at": "/day", "type": "date", "date_order": order });
        flow(source, json!({}), json!({ "status": "/status", "note": "/note", "day": day }))
    };
    node.apply(&document("mdy")).await;
    node.until("the record is rejected", async || !node.rejected().is_empty()).await;
    let stored = node.select("cast(raw AS text) || error || coalesce(context, '')", "tenure_rejected").concat();
    assert!(stored.contains("Zq81hT0p, {path}") && !stored.contains("Zq81hT0pLw93"), "{stored}");
    assert!(!succeeds(&node, "flow rejected f").contains("Zq81hT0pLw93"));

    let mut corrected = document("dmy");
    let silent = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", "");
    });
    corrected["source"]["http"]["url"] = json!(silent.url("http"));
    node.apply(&corrected).await;
    node.restart_as(program()).await;
    replay(&node, "1 replayed, 0 rejected again");
    assert_eq!(
        node.select("status || ' ' || note || ' ' || day", "t"),
        ["delivered Zq81hT0p, Zq81hT0pLw93 2027-01-13"]
    );
}

#[tokio::test]
async fn a_polled_line_that_is_too_long_is_stored_once() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond(
            "200 OK\r\ncontent-type: application/x-ndjson",
            format!("{{\"id\":1}}\n{}\n", "1".repeat(1_200_000)),
        );
    });
    let source = json!({ "http": { "url": upstream.url("http"), "every": "1s" } });
    let node = Node::running(&flow(source, json!({}), json!({ "id": "/id", "at": { "meta": "received_at" } }))).await;
    node.rows("id", 4).await;
    assert_eq!(node.select("count(*)", "tenure_rejected"), ["1"]);
}
