//! Tests that `tenure verify` excuses only the damage that it can explain, and reports what it could not check.

use serde_json::{Value, json};
use tenure_testbed::{server::Postgres, upstream::Upstream};

use crate::support::node::{Node, flow, increasing, records};

/// Runs a command, and asserts that it exits with `code` and prints each of `expected`. Returns its output.
#[track_caller]
fn prints(node: &Node, line: &str, code: i32, expected: &[&str]) -> String {
    let (exit_code, output) = node.cli(line);
    let is_expected = exit_code == code && expected.iter().all(|part| output.contains(part));
    assert!(is_expected, "tenure {line}: exit code {exit_code}\n{output}");
    output
}

fn run_sql(node: &Node, sql: &str) {
    let database = rusqlite::Connection::open(node.path("feeds.db")).expect("the sink");
    database.execute_batch(sql).expect("the statement runs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_mode_fails_if_a_shared_table_could_not_be_checked() {
    let (upstream, node) = (Upstream::sending(records(1..=5)), Node::start().await);
    let documents = ["f", "g"].map(|id| {
        let mut document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq", "feed": { "param": "feed" } }));
        (document["id"], document["params"]) = (json!(id), json!({ "feed": id }));
        document
    });
    for document in &documents {
        node.apply(document).await;
    }
    node.write("flows.ndjson", documents.each_ref().map(Value::to_string).join("\n"));
    node.rows("seq", 10).await;

    let verify = "verify -f flows.ndjson --sequence seq";
    let expected = ["unchecked: t: 2 flows share", "pass --per", "10 rows: incomplete check (1 unchecked item)"];
    assert!(!prints(&node, verify, 0, &expected).contains("no violations"));
    prints(&node, &format!("{verify} --strict"), 6, &expected);
    let report = prints(&node, &format!("{verify} --strict --output json"), 6, &[]);
    let report: Value = serde_json::from_str(&report).expect("JSON");
    assert_eq!(["violations", "notes", "unchecked"].map(|name| report[name].as_u64()), [Some(0), Some(1), Some(1)]);
    let finding = &report["sinks"][0]["findings"][0];
    assert_eq!((&finding["weight"], &finding["unchecked"]), (&json!("note"), &json!(true)));
    prints(&node, &format!("{verify} --strict --per feed"), 0, &["10 rows: no violations\n"]);

    run_sql(&node, "UPDATE tenure_flow_fence SET holder = 'me' WHERE flow = 'g'");
    prints(&node, &format!("{verify} --strict"), 1, &["1 violation; incomplete check (1 unchecked item)"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_checks_catalog_flows_separately_when_they_share_a_table() {
    let upstream = Upstream::start(|mut client| {
        let symbol = client.line();
        for seq in 1..=5 {
            client.send(format!("{}\n", json!({ "symbol": symbol.trim(), "seq": seq })));
        }
        client.wait();
    });
    let source = json!({ "tcp": { "address": upstream.address.to_string(), "hello": "{customer}\n" } });
    let mut template = flow(source, increasing(), json!({ "customer": "/symbol", "seq": "/seq" }));
    (template["id"], template["params"]) = (json!("trades.${customer}"), json!({ "customer": "${customer}" }));
    let catalog = json!({ "catalog": "customers", "from": { "file": { "path": "feeds.csv" } }, "flow": template });
    let node = Node::start().await;
    node.write("feeds.csv", "customer\nacme\nglobex\n");
    node.write("catalog.json", catalog.to_string());
    prints(&node, "apply -f catalog.json", 0, &["2 rows"]);
    node.rows("seq", 10).await;

    let verify = "verify -f catalog.json --sequence seq";
    prints(&node, verify, 0, &["by the column customer", "10 rows: no violations\n"]);
    run_sql(&node, "INSERT INTO t (customer, seq) VALUES ('globex', 3)");
    prints(&node, verify, 1, &["violation: trades.globex: t.seq: 1 duplicate row, the first at 3"]);
}

/// Waits until the gap ledger has a gap with this reason and position, which it records in the background.
async fn ledger_shows(node: &Node, reason_and_position: &str) {
    let gaps = || node.select("reason || ' ' || position_after", "tenure_gaps");
    node.until("the ledger has the gap", async || gaps().iter().any(|gap| gap == reason_and_position)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_allows_the_duplicate_rows_that_a_backward_seek_causes() {
    let upstream = Upstream::start(|mut client| {
        let position = client.position();
        client.send(records(position + 1..=if position == 0 { 155 } else { 600 })).wait();
    });
    let document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
    let node = Node::running(&document).await;
    node.write("flow.json", document.to_string());
    node.rows("seq", 155).await;
    prints(&node, "flow seek f 50 --yes", 0, &[]);
    node.rows("seq", 705).await;
    ledger_shows(&node, "seek 51").await;

    let verify = "verify -f flow.json --sequence seq";
    let rewound = "note: f: t.seq: 105 duplicate rows, the first at 51";
    prints(&node, verify, 0, &[rewound, "705 rows: no violations, 1 note"]);
    run_sql(&node, "INSERT INTO t (seq) SELECT seq FROM t WHERE seq BETWEEN 500 AND 520");
    prints(&node, verify, 1, &[rewound, "violation: f: t.seq: 21 duplicate rows, the first at 500"]);
    run_sql(&node, "INSERT INTO t (seq) VALUES (60)");
    prints(&node, "verify -f flow.json", 1, &[rewound, "violation: f: t.seq: 22 duplicate rows, the first at 60"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_rows_are_a_violation_even_if_unrelated_records_were_rejected() {
    let upstream = Upstream::sending("invalid api key\n".repeat(40) + &records(1..=100));
    let document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
    let node = Node::running(&document).await;
    node.write("flow.json", document.to_string());
    node.rows("seq", 100).await;
    prints(&node, "flow rejected f", 0, &["f has 40 rejected records"]);

    let verify = "verify -f flow.json --sequence seq";
    prints(&node, verify, 0, &["100 rows: no violations\n"]);
    run_sql(&node, "DELETE FROM t WHERE seq BETWEEN 30 AND 40");
    prints(&node, verify, 1, &["violation: f: t.seq: missing: 30..40 (11 numbers)"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_reports_duplicate_rows_caused_by_changing_the_position_field_of_a_flow() {
    let upstream = Upstream::sending(String::from_iter((1..=20).map(|n| format!("{}\n", json!({ "a": n, "b": n })))));
    let document = |field: &str| {
        flow(upstream.tcp(), json!({ "position": { "at": field, "order": "increasing" } }), json!({ "seq": field }))
    };
    let node = Node::running(&document("/a")).await;
    node.rows("seq", 20).await;
    node.apply(&document("/b")).await;
    node.rows("seq", 40).await;
    ledger_shows(&node, "updated 1").await;

    node.write("flow.json", document("/b").to_string());
    let expected = ["violation: f: t.seq: 20 duplicate rows, the first at 1", "40 rows: 1 violation"];
    prints(&node, "verify -f flow.json --sequence seq", 1, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_reports_an_incomplete_check_if_row_level_security_may_hide_rows() {
    let (upstream, postgres) = (Upstream::sending(records(1..=5)), Postgres::start());
    let url = postgres.database();
    postgres.sql(&url, "CREATE TABLE t (seq bigint); CREATE ROLE auditor LOGIN");
    let connecting_as = |role: &str| {
        let url = url.replace("//postgres@", &format!("//{role}@"));
        let mut document = flow(upstream.tcp(), increasing(), json!({}));
        document["sink"] =
            json!({ "postgres": { "url": { "value": url }, "table": "t", "columns": { "seq": "/seq" } } });
        document
    };
    let node = Node::running(&connecting_as("postgres")).await;
    node.until("all rows are stored", async || postgres.sql(&url, "SELECT count(*) FROM t") == "5").await;
    node.write("flow.json", connecting_as("auditor").to_string());
    postgres.sql(
        &url,
        "GRANT SELECT ON ALL TABLES IN SCHEMA public TO auditor; INSERT INTO t VALUES (3);
         CREATE POLICY partial ON t USING (seq NOT IN (3, 5)); ALTER TABLE t ENABLE ROW LEVEL SECURITY",
    );

    let (verify, hidden) = ("verify -f flow.json --sequence seq", "unchecked: t: row-level security may hide rows");
    prints(&node, verify, 0, &[hidden, "incomplete check"]);
    prints(&node, &format!("{verify} --strict"), 6, &[hidden]);
    postgres.sql(&url, "ALTER POLICY partial ON t USING (true)");
    prints(&node, verify, 1, &[hidden, "1 duplicate row, the first at 3", "1 violation"]);
    // Without a policy, no row of these tables is visible.
    for table in ["tenure_rejected", "tenure_flow_fence"] {
        postgres.sql(&url, &format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"));
        prints(&node, verify, 1, &[&format!("unchecked: {table}: row-level security"), "1 violation"]);
    }
    postgres.sql(&url, "REVOKE SELECT ON t FROM auditor");
    assert!(!node.cli(verify).1.contains(hidden), "a missing privilege is a different problem");
    postgres.sql(&url, "GRANT SELECT ON t TO auditor; ALTER ROLE auditor BYPASSRLS");
    assert!(!prints(&node, verify, 1, &["1 violation"]).contains("row-level security"));
}
