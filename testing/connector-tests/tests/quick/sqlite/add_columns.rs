//! Tests the parts of `add_columns` that are specific to SQLite.

use serde_json::json;

use super::File;
use crate::support::{
    columns::{adding, adding_failure, checks, entry, predicted_failure},
    sinks::{Database, assert_refuses, committed, first_claim, open, sinks, text_rows, write},
};

#[tokio::test]
async fn the_query_for_missing_columns_does_not_create_the_file() {
    let file = File::new();
    assert_eq!(checks(&[adding(&file, "f", "t", json!({}))]).await, [entry("f", "t", &[], true)]);
    assert_eq!(std::fs::read_dir(file.dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_column_is_added_during_a_long_read_and_names_match_as_in_an_insert() {
    let file = File::new();
    file.run("PRAGMA journal_mode = WAL; CREATE TABLE T (N bigint)");
    let reader = file.connect();
    reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    let flow = adding(&file, "f", "t", json!({"id": {"at": "/id", "type": "uuid"}, "n": "/n", "rowid": "/row"}));
    let (sink, g) = first_claim(open(&sinks("a"), &flow)).await;
    assert_eq!(write(&sink, &g, 1, text_rows([["0012", "1", "2"]])).await, committed(1, 0));
    assert_eq!(file.one("SELECT group_concat(name) FROM pragma_table_info('t')"), r#"Text("N,id")"#);
    assert_eq!(file.one("SELECT id FROM t"), r#"Text("0012")"#);
}

#[tokio::test]
async fn no_column_is_added_if_a_strict_table_refuses_one_of_them() {
    let file = File::new();
    file.run("CREATE TABLE t (n integer) STRICT");
    let reason = adding_failure(&file, "t", json!({"a": {"at": "/a", "type": "text"}, "b": "/b"})).await;
    assert_refuses(&reason, "missing datatype");
    let cause = predicted_failure(&file, "t", json!({"a": {"at": "/a", "type": "text"}, "b": "/b"})).await;
    assert!(cause.contains("\"b\" to table t: a STRICT table"), "{cause}");
    assert_eq!(file.one("SELECT group_concat(name) FROM pragma_table_info('t')"), r#"Text("n")"#);
}
