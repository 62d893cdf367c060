//! Contract tests for `on_conflict: skip`, which every sink with that setting must pass.

use std::sync::Arc;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell};
use tenure_connector::sink::{FlowSink, Written};
use tenure_sinks::registry::Sinks;

use super::sinks::{
    Database, assert_refuses, at, claim_failure, claimed, committed, document, first_claim, grant, open, rows, sinks,
    spec, write,
};

/// Defines a module `skipping` with one test for each guarantee below. The expression must create an empty database for
/// each test.
#[macro_export]
macro_rules! conflict_contract {
    ($database:expr) => {
        $crate::conflict_contract!($database;
            a_batch_of_repeats_commits_its_position_and_counts_no_row
            a_flow_without_continuity_counts_skipped_rows_as_stored
            in_a_shared_commit_only_flows_with_continuity_count_skipped_rows
            continuity_is_refused_until_the_table_has_a_key_but_the_fence_can_be_raised
            continuity_is_refused_if_the_key_does_not_come_from_the_record
            continuity_rejects_a_row_with_null_in_its_key
            a_conflict_outside_the_declared_key_is_rejected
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

pub(crate) fn number_column() -> Value {
    json!({"n": {"at": "/n", "type": "bigint"}})
}

/// Returns the document of a flow that writes to the table `t`, and skips conflicts.
fn skipping_document(database: &dyn Database, flow: &str, columns: Value) -> Value {
    let mut sink = database.sink(columns);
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
    let mut document = skipping_document(database, flow, number_column());
    document["continuity"] = json!({"mode": "overlap"});
    open_document(sinks, &document)
}

pub(crate) fn skipping_handle(database: &dyn Database, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
    open_document(sinks, &skipping_document(database, flow, number_column()))
}

/// Opens the flow `f` with `continuity` and the given columns. It has the parameter `feed`.
pub(crate) fn overlapping_handle(database: &dyn Database, sinks: &Sinks, columns: Value) -> Arc<dyn FlowSink> {
    let mut document = skipping_document(database, "f", columns);
    (document["continuity"], document["params"]) = (json!({"mode": "overlap"}), json!({"feed": "1"}));
    open_document(sinks, &document)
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

pub(crate) async fn continuity_is_refused_until_the_table_has_a_key_but_the_fence_can_be_raised(
    database: &dyn Database,
) {
    let sink = overlapping_handle(database, &sinks("a/1"), number_column());
    // The second error shows that the first claim has not created the table.
    for epoch in [1, 2] {
        assert_refuses(&claim_failure(&sink, epoch).await, "t does not exist, and is not created");
    }
    assert_eq!(sink.fence(&grant("f", 3, 3)).await, Ok(()));

    database.handle(&sinks("owner/1"), "owner").claim(&grant("owner", 1, 1)).await.unwrap();
    assert_refuses(&claim_failure(&sink, 4).await, "t has no unique key that recognises the repeats of `continuity`");

    database.reject_duplicates();
    let g = grant("f", 5, 5);
    assert_eq!(sink.claim(&g).await, claimed(0, None));
    assert_eq!((write(&sink, &g, 1, rows([1, 1, 2])).await, database.numbers()), (committed(2, 0), vec![1, 2]));
}

pub(crate) async fn continuity_is_refused_if_the_key_does_not_come_from_the_record(database: &dyn Database) {
    create_keyed_table(database).await;
    for (column, cause) in [
        (json!({"param": "feed"}), "the key (n) has only parameters"),
        (json!({"meta": "received_at"}), "the key (n) includes the arrival time n"),
    ] {
        let sink = overlapping_handle(database, &sinks("a/1"), json!({"n": column}));
        assert_refuses(&claim_failure(&sink, 1).await, cause);
    }
}

pub(crate) async fn continuity_rejects_a_row_with_null_in_its_key(database: &dyn Database) {
    create_keyed_table(database).await;
    let (sink, g) = first_claim(overlapping_handle(database, &sinks("a/1"), number_column())).await;
    let cells = [[Cell::Number("2")], [Cell::Null], [Cell::Number("3")]];
    assert_eq!(
        write(&sink, &g, 1, Batch { rows: cells.into_iter().collect(), ..Batch::default() }).await,
        committed(1, 1)
    );
    assert_eq!(database.numbers(), [1, 2, 3]);
}

/// Writes pairs of numbers to the columns `n` and `v` of `t`, as a new flow with `on_conflict: skip` and this `key`.
pub(crate) async fn skip_pairs(database: &dyn Database, flow: &str, key: &[&str], pairs: &[[&str; 2]]) -> Written {
    let mut sink = database.sink(json!({"n": {"at": "/n", "type": "bigint"}, "v": {"at": "/v", "type": "bigint"}}));
    let settings = &mut sink[database.kind()];
    settings["on_conflict"] = json!("skip");
    if !key.is_empty() {
        settings["key"] = json!(key);
    }
    let (sink, g) = (open(&sinks("a/1"), &spec(flow, sink)), grant(flow, 1, 1));
    sink.claim(&g).await.unwrap();
    let batch = Batch { rows: pairs.iter().map(|pair| pair.map(Cell::Number)).collect(), ..Batch::default() };
    write(&sink, &g, 1, batch).await
}

pub(crate) async fn a_conflict_outside_the_declared_key_is_rejected(database: &dyn Database) {
    assert_eq!(skip_pairs(database, "first", &["v"], &[["1", "1"]]).await, committed(1, 0));
    database.reject_duplicates();
    let pairs = [["1", "1"], ["1", "2"], ["2", "1"], ["3", "3"]];
    assert_eq!(skip_pairs(database, "second", &["v"], &pairs).await, committed(3, 1));
    assert_eq!(database.numbers(), [1, 3]);
}

/// Checks a flow without `key` on the tables `t` that these statements create. Each table has the columns `n` and `v`,
/// and gets the rows (1, 1), (1, 1), (2, 1) and (3, 3). Each case has the number of rejected rows and the stored `n`.
pub(crate) async fn assert_skips(database: &dyn Database, cases: &[(&str, u64, &[i64])]) {
    for (at, &(create, rejected, stored)) in cases.iter().enumerate() {
        database.run(create);
        let pairs = [["1", "1"], ["1", "1"], ["2", "1"], ["3", "3"]];
        let written = skip_pairs(database, &format!("f{at}"), &[], &pairs).await;
        assert_eq!((written, database.numbers()), (committed(4 - rejected, rejected), stored.to_vec()), "{create}");
        database.drop_table("t");
    }
}

/// Creates the table `t` with each of the statements, and checks whether a flow with `continuity` may write its column
/// `n`. Each case has the expected part of the error, or `None` if the claim must succeed. Finally checks
/// that a document with a key creates the table.
pub(crate) async fn assert_keys(database: &dyn Database, cases: &[(&str, Option<&str>)]) {
    let sink = overlapping_handle(database, &sinks("a/1"), number_column());
    for (create, error) in cases {
        database.run(create);
        match error {
            Some(error) => assert_refuses(&claim_failure(&sink, 1).await, error),
            None => assert_eq!(sink.claim(&grant("f", 1, 1)).await, claimed(0, None), "{create}"),
        }
        database.drop_table("t");
    }
    let keyed = overlapping_handle(database, &sinks("a/1"), json!({"n": {"at": "/n", "type": "bigint primary key"}}));
    assert_eq!(keyed.claim(&grant("f", 2, 2)).await, claimed(0, None));
}
