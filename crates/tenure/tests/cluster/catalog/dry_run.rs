//! Tests that a dry run shows the old and new values and the consequences, hides secrets, and changes nothing.

use std::path::Path;

use serde_json::{Value, json};
use tenure_fleet::{
    documents::{self, TABLE, Way},
    feeds::{FeedPlan, FeedServer},
};

use super::one_node::{apply, json_of, prints};
use crate::support::{
    cluster::{Bed, TIMEOUT, until},
    node::Node,
    person::{self, MARKER, customers, rows, run_from_a_file, says, tenure, write},
};

#[tokio::test]
async fn a_dry_run_of_flows_shows_the_changed_values_the_reconnects_and_the_lost_positions() {
    let (node, plan) = (Node::start().await, FeedPlan { live_feeds: 1, ..FeedPlan::new(2) });
    let feeds = FeedServer::start(&plan).expect("a feed server");
    let [mut resumable, mut live] = [0, 1].map(|feed| {
        let mut flow = documents::flow(&feeds, feed, Way::Tcp, &documents::sqlite(Path::new("feeds.db")));
        flow.as_object_mut().expect("a document").remove("continuity");
        flow["params"]["key"] = json!({ "value": format!("{MARKER}-old") });
        flow
    });
    apply(&node, &json!([resumable, live]), "");
    node.until("both flows store rows", async || node.select("count(DISTINCT feed)", TABLE) == ["2"]).await;
    let generations = async || node.api.flows().await.expect("the flows").into_values().map(|flow| flow.generation);
    let before = Vec::from_iter(generations().await);

    // A secret that stays the same is no difference, and a live feed stays connected if only a column changes.
    live["sink"]["sqlite"]["columns"]["price"] = json!("/cost");
    let output = apply(&node, &json!([resumable, live]), "--dry-run");
    let expected = "  sink.sqlite.columns.price: \"/price\" -> \"/cost\"  (f001)\n0 flows would reconnect\n";
    assert!(output.starts_with(expected), "{output}");

    resumable["sink"]["sqlite"]["table"] = json!("other");
    for flow in [&mut resumable, &mut live] {
        flow["params"]["key"] = json!({ "value": format!("{MARKER}-new") });
    }
    node.write("flows.json", json!([resumable, live]).to_string());
    let expected = [
        r#"params.key: "***" -> "***"  (f000, f001)"#,
        r#"sink.sqlite.table: "trades" -> "other"  (f000)"#,
        "2 flows would reconnect; 1 of them cannot resume",
        "the table other does not exist, and would be created  (f000)",
        "1 flow would start again without a position",
    ];
    prints(&node, "apply -f flows.json --dry-run", 0, &expected);
    let field = |old: &str, new: &str, flows: &[&str]| -> Value {
        json!({ "count": flows.len(), "values": [{ "old": old, "new": new, "count": flows.len(), "flows": flows }] })
    };
    let fields = json!({
        "params.key": field("***", "***", &["f000", "f001"]),
        "sink.sqlite.columns.price": field("/price", "/cost", &["f001"]),
        "sink.sqlite.table": field("trades", "other", &["f000"]),
    });
    let table = json!({
        "table": "other", "is_absent": true, "missing_columns": [], "is_fixed_by_flows": true,
        "count": 1, "flows": ["f000"],
    });
    let forecast = json_of(&node, "apply -f flows.json --dry-run");
    let diff = json!({ "fields": fields, "reconnects": 2, "cannot_resume": 1, "tables": [table], "unread": [] });
    assert_eq!(forecast["diff"], diff);
    assert_eq!(forecast["outcomes"][0]["position"]["effect"], "starts_again");

    assert_eq!(Vec::from_iter(generations().await), before);
    assert_eq!(node.select("count(*)", "sqlite_master WHERE name = 'other'"), ["0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_of_a_catalog_finds_a_missing_column_in_a_database_that_only_a_worker_can_reach() {
    let bed = &mut Bed::without_nodes(&[], &FeedPlan::new(2));
    bed.postgres.sql(&bed.url, "CREATE ROLE writer LOGIN; GRANT CREATE ON SCHEMA public TO writer");
    let url = ("PG_URL".to_owned(), bed.url.replace("//postgres@", "//writer@"));
    for (role, env) in [("server", Vec::new()), ("worker", vec![url])] {
        let node = bed.plan(role);
        bed.fleet.plan_mut(node).env = env;
        bed.start(node).await;
    }
    run_from_a_file(bed, 2).await;
    until("the table exists", TIMEOUT, async || bed.postgres.psql(&bed.url, "SELECT FROM trades").is_ok()).await;

    let other_keys = json!(rows(bed, 2)).to_string().replace(MARKER, &format!("{MARKER}-new"));
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "other-rows.json", other_keys) } }));
    catalog["every"] = json!("3s");
    catalog["flow"]["sink"]["postgres"]["columns"]["price"] = json!("/price");
    write(bed, "next.json", &catalog);
    for (line, expected_code) in [("apply -f next.json --dry-run", 0), ("catalog check next.json", 1)] {
        let (code, output) = tenure(bed, line);
        for expected in [
            r#"every: "2s" -> "3s""#,
            r#"params.key: "***" -> "***"  (c.1, c.2)"#,
            r#"sink.postgres.columns.price: (not set) -> "/price"  (c.1, c.2)"#,
            "2 flows would reconnect\n",
            "the table trades lacks the column price, so 2 flows would store nothing",
        ] {
            assert!(code == expected_code && output.contains(expected), "tenure {line}: {code}, {expected}: {output}");
        }
    }
    let preview = person::json_of(bed, "apply -f next.json --dry-run")["catalogs"][0]["preview"].take();
    let change = json!({ "field": "flow.sink.postgres.columns.price", "old": null, "new": "/price" });
    assert!(preview["changes"].as_array().expect("changes").contains(&change), "{preview}");
    let table = json!({
        "table": "trades", "is_absent": false, "missing_columns": ["price"], "is_fixed_by_flows": false,
        "count": 2, "flows": ["c.1", "c.2"],
    });
    assert_eq!(json!([preview["diff"]["tables"], preview["diff"]["unread"]]), json!([[table], []]));

    catalog["flow"]["sink"]["postgres"]["add_columns"] = json!(true);
    write(bed, "next.json", catalog);
    says(bed, "catalog check next.json", 0, "the table trades lacks the column price, which would be added");
    assert!(bed.postgres.psql(&bed.url, "SELECT price FROM trades").is_err(), "a dry run must not add the column");
    assert_eq!(person::json_of(bed, "catalog show customers")["version"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catalog_check_fails_until_the_role_has_the_privileges_from_the_printed_sql() {
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(2)).await;
    let sql = |bed: &Bed, text: &str| bed.postgres.sql(&bed.url, text);
    sql(
        bed,
        "CREATE ROLE \"feed writer\" LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC; CREATE TABLE trades (feed text, seq bigint)",
    );
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "rows.json", json!(rows(bed, 2))) } }));
    let sink = &mut catalog["flow"]["sink"]["postgres"];
    (sink["url"], sink["commits"]) =
        (json!({ "value": bed.url.replace("//postgres@", "//feed%20writer@") }), json!("packed"));
    write(bed, "customers.json", &catalog);
    says(bed, "catalog check customers.json", 1, "tenure schema sink postgres --role ");

    let script = person::command(bed, 0, "schema sink postgres --role").arg("feed writer").output().expect("it runs");
    let (script, backup) = (String::from_utf8_lossy(&script.stdout), bed.database().await);
    bed.database().await.batch_execute(&script).await.expect("the script runs");
    sql(bed, "ALTER TABLE tenure_rejected DROP COLUMN context");
    backup.batch_execute("BEGIN; SELECT FROM tenure_usage").await.expect("a lock");
    bed.database().await.batch_execute(&script).await.expect("the script runs again");
    backup.batch_execute("COMMIT; SELECT context FROM tenure_rejected").await.expect("the column is back");
    says(bed, "catalog check customers.json", 1, "lacks INSERT");
    sql(bed, "GRANT INSERT ON trades TO \"feed writer\"");
    says(bed, "catalog check customers.json", 0, "");

    says(bed, "apply -f customers.json", 0, "");
    until("both flows store rows", TIMEOUT, async || sql(bed, "SELECT count(DISTINCT feed) FROM trades") == "2").await;
    assert!(person::json_of(bed, "usage --since 1d")["records"].as_u64() > Some(0));
    assert_eq!(sql(bed, "SELECT count(*) > 0 FROM tenure_packed_writers"), "t");
    says(bed, "flow history c.1", 0, "");

    sql(bed, "REVOKE INSERT ON trades FROM \"feed writer\"");
    let fails = || std::future::ready(tenure(bed, "catalog check customers.json").0 == 1);
    until("the check of the unchanged catalog fails", TIMEOUT, fails).await;
}
