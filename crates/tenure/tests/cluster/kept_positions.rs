//! Tests that a change of a flow's table never discards its position by accident.

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use crate::support::{
    cluster::{Bed, TIMEOUT, until},
    person::{says, write},
};

/// Waits until the feed has ten more rows in `table`, and asserts that its rows start at 1, without holes or duplicates.
async fn assert_continues(bed: &Bed, feed: usize, table: &str) {
    let (client, name) = (bed.database().await, bed.server.name(feed));
    let sql = format!("SELECT count(*), min(seq), max(seq), count(DISTINCT seq) FROM {table} WHERE feed = $1");
    let before = client.query_one(&sql, &[&name]).await.map_or(0, |row| row.get::<_, i64>(0));
    until("the feed has more rows", TIMEOUT, || async {
        let Ok(row) = client.query_one(&sql, &[&name]).await else { return false };
        let rows: i64 = row.get(0);
        if rows > 0 {
            let span: [i64; 3] = [row.get(1), row.get(2), row.get(3)];
            assert_eq!(span, [1, rows, rows], "{name} in {table}: first, last and number of distinct records");
        }
        rows >= before + 10
    })
    .await;
}

/// Writes the document of the first feed to `flow.json`, and returns the file's path.
fn write_flow(bed: &Bed, table: &str) -> String {
    let mut document: Value = bed.document(0);
    document["sink"]["postgres"]["table"] = json!(table);
    write(bed, "flow.json", document)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_stores_each_record_once_under_another_spelling_and_after_a_return() {
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(1)).await;
    let id = bed.server.name(0).to_owned();
    for table in ["deals", "public.deals", "deal", "deals"] {
        write_flow(bed, table);
        says(bed, "apply -f flow.json", 0, " 0 unchanged");
        // Once the flow has stopped, every new row is written under the new document.
        says(bed, &format!("flow suspend {id}"), 0, "suspended");
        says(bed, &format!("flow resume {id}"), 0, "");
        assert_continues(bed, 0, table).await;
    }
}
