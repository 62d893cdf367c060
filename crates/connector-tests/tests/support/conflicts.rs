//! Contract tests for `on_conflict: skip`, which every sink with that setting must pass.

use std::sync::Arc;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_pipeline::sink::FlowSink;
use tenure_sinks::registry::Sinks;

use super::sinks::{Database, at, claimed, committed, document, first_claim, grant, open, rows, sinks, write};

/// Defines a module `skipping` with one test for each guarantee below. The expression must create an empty database for
/// each test.
#[macro_export]
macro_rules! conflict_contract {
    ($database:expr) => {
        $crate::conflict_contract!($database;
            a_batch_of_repeats_commits_its_position_and_counts_no_row
            a_flow_without_continuity_counts_skipped_rows_as_stored
            in_a_shared_commit_only_flows_with_continuity_count_skipped_rows
        );
    };
    ($database:expr; $($promise:ident)+) => {
        mod skipping {
            $(
                #[tokio::test]
                async fn $promise() {
                    $crate::support::conflicts::$promise(&$database).await;
                }
            )+
        }
    };
}

/// Returns the document of a flow that writes the column `n` of the table `t`, and skips conflicts.
fn skipping_document(database: &dyn Database, flow: &str) -> Value {
    let mut sink = database.sink(json!({"n": {"at": "/n", "type": "bigint"}}));
    for settings in sink.as_object_mut().unwrap().values_mut() {
        settings["on_conflict"] = json!("skip");
    }
    document(flow, sink, json!({"ndjson": {}}))
}

fn open_document(sinks: &Sinks, document: &Value) -> Arc<dyn FlowSink> {
    open(sinks, &super::spec(&document.to_string()))
}

/// Like [`skipping_handle`], but the flow has `continuity`.
pub(crate) fn counting_handle(database: &dyn Database, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
    let mut document = skipping_document(database, flow);
    document["continuity"] = json!({"mode": "overlap"});
    open_document(sinks, &document)
}

pub(crate) fn skipping_handle(database: &dyn Database, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
    open_document(sinks, &skipping_document(database, flow))
}

/// Creates the table `t` with a unique key on `n`, and stores the numbers 1 and 2.
pub(crate) async fn create_keyed_table(database: &dyn Database) {
    let (sink, g) = (database.handle(&sinks("owner/1"), "owner"), grant("owner", 1, 1));
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 1, rows([1, 2])).await, committed(2, 0));
    database.reject_duplicates();
}

pub(crate) async fn a_batch_of_repeats_commits_its_position_and_counts_no_row(database: &dyn Database) {
    create_keyed_table(database).await;
    let (sink, g) = first_claim(counting_handle(database, &sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rows([2, 3, 3, 4])).await, committed(2, 0));
    assert_eq!(write(&sink, &g, 2, at("p", rows(1..=4))).await, committed(0, 0));
    assert_eq!(sink.claim(&grant("f", 2, 2)).await, claimed(2, Some("p")));
    assert_eq!(database.numbers(), [1, 2, 3, 4]);
}

pub(crate) async fn a_flow_without_continuity_counts_skipped_rows_as_stored(database: &dyn Database) {
    create_keyed_table(database).await;
    let (sink, g) = first_claim(skipping_handle(database, &sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rows([2, 3, 3, 4])).await, committed(4, 0));
    assert_eq!(database.numbers(), [1, 2, 3, 4]);
}

pub(crate) async fn in_a_shared_commit_only_flows_with_continuity_count_skipped_rows(database: &dyn Database) {
    create_keyed_table(database).await;
    let (sinks, mut flows) = (sinks("a/1"), Vec::new());
    for (flow, has_continuity) in [("a", true), ("b", false), ("c", true), ("d", true), ("e", false)] {
        let handle = if has_continuity { counting_handle } else { skipping_handle };
        let (sink, g) = (handle(database, &sinks, flow), grant(flow, 1, 1));
        sink.claim(&g).await.unwrap();
        flows.push((sink, g));
    }
    // The test has one thread, so all five batches are submitted before the committer runs.
    let batches = [vec![1, 10, 11], vec![20, 1, 21], vec![1, 2], vec![30, 2, 30], vec![2, 22]];
    let writes = flows.iter().zip(batches).map(|((sink, g), numbers)| write(sink, g, 1, rows(numbers)));
    assert_eq!(join_all(writes).await, [2, 3, 0, 1, 2].map(|stored| committed(stored, 0)));
    assert_eq!(database.numbers(), [1, 2, 10, 11, 20, 21, 22, 30]);
}
