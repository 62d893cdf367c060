//! Tests a flow that stores one feed in several tables.

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use crate::support::{
    cluster::{Bed, TIMEOUT, until},
    person::{customers, json_of, rows, says, write},
};

/// Returns the first number, the last number, the number of rows and the number of distinct rows of a table.
async fn span(bed: &Bed, table: &str) -> [i64; 4] {
    let sql =
        format!("SELECT coalesce(min(seq), 0), coalesce(max(seq), 0), count(*), count(DISTINCT seq) FROM {table}");
    bed.database().await.query_one(&sql, &[]).await.map_or([0; 4], |row| [0, 1, 2, 3].map(|at| row.get(at)))
}

async fn wait_for_more(bed: &Bed, table: &str) {
    let wanted = span(bed, table).await[2] + 10;
    until("the table has more rows", TIMEOUT, || async { span(bed, table).await[2] >= wanted }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_table_gets_each_record_once_after_a_change_to_tables_and_a_killed_holder() {
    let bed = &mut Bed::new(3, 0, &FeedPlan { rate: 100.0, ..FeedPlan::new(1) }).await;
    let path = write(bed, "rows.json", json!(rows(bed, 1)));
    let mut catalog = customers(bed, json!({ "file": { "path": path } }));
    write(bed, "catalog.json", &catalog);
    says(bed, "apply -f catalog.json", 0, "customers created");
    wait_for_more(bed, "trades").await;

    let columns: Value = catalog["flow"]["sink"]["postgres"]["columns"].clone();
    let tables = json!([
        { "table": "trades", "columns": columns },
        { "table": "feed_${feed_id}", "where": { "/feed": "${feed}" }, "columns": columns },
        { "table": "latest", "key": ["feed"], "on_conflict": "update", "columns": columns },
        { "table": "unused", "where": { "/feed": "another" }, "columns": columns },
    ]);
    catalog["flow"]["sink"]["postgres"] = json!({ "url": { "env": "PG_URL" }, "tables": tables });
    write(bed, "catalog.json", &catalog);
    says(bed, "apply -f catalog.json --dry-run", 0, "feed_1");
    says(bed, "apply -f catalog.json", 0, "customers updated");
    wait_for_more(bed, "feed_1").await;

    let flows = bed.flows().await;
    let holder = (0..3).find(|node| bed.of(&flows, *node).contains("c.1")).expect("the flow has a holder");
    bed.kill(holder);
    wait_for_more(bed, "feed_1").await;
    says(bed, "flow tail c.1 --records 1", 0, "\"latest.seq\":");
    says(bed, "flow suspend c.1", 0, "suspended");

    let ([first, last, ..], trades) = (span(bed, "feed_1").await, span(bed, "trades").await);
    assert_eq!(trades, [1, last, last, last]);
    assert!(first > 10, "the new table starts at the flow's position, not at {first}");
    assert_eq!(span(bed, "feed_1").await, [first, last, last - first + 1, last - first + 1]);
    assert_eq!((span(bed, "latest").await, span(bed, "unused").await), ([last, last, 1, 1], [0; 4]));
    says(bed, "verify -f catalog.json --sequence seq --strict", 0, "feed_1");

    let mut flow = bed.document(0);
    flow["sink"] = json!({ "sqlite": { "path": "x.db", "tables": [
        { "table": "first", "where": { "/seq": 1 }, "columns": { "seq": "/seq" } },
        { "table": "none", "where": { "/seq": 0 }, "columns": { "seq": "/seq" } },
        { "table": "every" },
    ] } });
    write(bed, "flow.json", flow);
    says(bed, "try flow.json --records 2", 0, "Rows of first (1)");
    let report = json_of(bed, "try flow.json --records 2");
    assert_eq!(report["tables"][0], json!({ "table": "first", "columns": ["seq"], "rows": [[1]], "count": 1 }));
    assert_eq!(report["warnings"], json!(["no record would be stored in none; check its `where`"]));
}
