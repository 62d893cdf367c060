//! Tests that an error of one table, or of one record, affects no other table or record.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_testbed::{server::Postgres, upstream::Upstream};

use crate::support::node::{Node, flow, increasing, records};

/// Fails a statement that inserts more than 100 rows into `t`, as TimescaleDB does if it must decompress too many.
const LIMITED_TABLE: &str = "CREATE TABLE t (seq bigint);
    CREATE FUNCTION limited() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF (SELECT count(*) FROM added) > 100 THEN RAISE 'tuple limit exceeded' USING ERRCODE = '53400'; END IF;
        RETURN NULL;
    END $$;
    CREATE TRIGGER limited AFTER INSERT ON t REFERENCING NEW TABLE AS added EXECUTE FUNCTION limited()";

/// Starts a feed that resumes and has the records 1 to `last`.
fn feed(last: u64) -> Upstream {
    Upstream::start(move |mut client| {
        let position = client.position();
        client.send(records(position + 1..=last)).wait();
    })
}

fn document(feed: &Upstream, url: &str, table: &str, columns: Value) -> Value {
    let mut document = flow(feed.tcp(), increasing(), json!({}));
    document["sink"] = json!({ "postgres": { "url": { "value": url }, "table": table, "columns": columns } });
    document
}

#[tokio::test]
async fn a_table_that_limits_the_size_of_a_write_gets_smaller_batches() {
    let (postgres, feed) = (Postgres::start(), feed(5_000));
    let url = postgres.database();
    postgres.sql(&url, LIMITED_TABLE);
    let node = Node::running(&document(&feed, &url, "t", json!({ "seq": "/seq" }))).await;
    let stored = || postgres.sql(&url, "SELECT count(*), count(DISTINCT seq) FROM t");
    node.until("all records are stored", async || stored() == "5000|5000").await;
}

#[tokio::test]
async fn a_table_that_reports_a_server_error_does_not_interrupt_the_flows_of_other_tables() {
    for code in ["53400", "53100", "58030", "08006"] {
        let (postgres, few) = (Postgres::start(), feed(10));
        let url = postgres.database();
        postgres.sql(&url, &LIMITED_TABLE.replace("> 100", "> 0").replace("53400", code));
        let node = Node::running(&document(&few, &url, "t", json!({ "seq": "/seq" }))).await;
        node.reports("tuple limit exceeded").await;
        let many = feed(50_000);
        let mut other = document(&many, &url, "other", json!({ "seq": { "at": "/seq", "type": "bigint" } }));
        other["id"] = json!("other");
        node.apply(&other).await;
        let stored = || postgres.psql(&url, "SELECT count(*) FROM other");
        node.until("the other table has all records", async || stored().is_ok_and(|it| it == "50000")).await;
        let view = node.api.flow("other").await.expect("the other flow");
        assert_eq!((&view["last_error"], many.connections()), (&Value::Null, 1), "{code}");
    }
}

#[tokio::test]
async fn a_record_without_a_partition_is_rejected_if_later_records_fit() {
    let year = |seq: u64| format!("{{\"seq\":{seq},\"year\":{}}}\n", if seq == 33 { 1970 } else { 2027 });
    // The bad record is the last one of the first batch, and is alone in each later connection's first packet.
    let feed = Upstream::start(move |mut client| {
        for seq in client.position() + 1..=300 {
            client.send(year(seq));
            std::thread::sleep(Duration::from_millis(if seq == 33 { 500 } else { 0 }));
        }
        client.wait();
    });
    let postgres = Postgres::start();
    let url = postgres.database();
    let partition = |year| format!("CREATE TABLE t{year} PARTITION OF t FOR VALUES IN ({year})");
    postgres.sql(&url, &format!("CREATE TABLE t (seq bigint, year int) PARTITION BY LIST (year); {}", partition(2027)));
    let node = Node::running(&document(&feed, &url, "t", json!({ "seq": "/seq", "year": "/year" }))).await;
    let stored = || postgres.sql(&url, "SELECT count(*) FROM t");
    node.until("the other records are stored", async || stored() == "299").await;
    let error = postgres.sql(&url, "SELECT error FROM tenure_rejected");
    assert!(error.contains("no partition") && error.contains("(year) = (1970)"), "{error}");

    postgres.sql(&url, &partition(1970));
    let (code, output) = node.cli("flow rejected f --replay");
    assert_eq!((code, stored()), (0, "300".to_owned()), "{output}");
}
