//! Tests what happens when SQLite cannot store a row. The tests check whether the error is attributed to the row or to
//! the table, and which flows are affected.

use serde_json::json;
use tenure_codec::record::{Batch, Cell};
use tenure_connector::sink::Written;
use tenure_document::flow::reason::Code;

use super::File;
use crate::support::sinks::{Database, claimed, committed, first_claim, first_claims, open, rows, sinks, spec, write};

#[tokio::test]
async fn a_constraint_violation_rejects_only_the_offending_row() {
    let rules = [
        ("CREATE TABLE t (n CHECK (n <> 13))", "CHECK constraint failed"),
        ("CREATE TABLE t (n UNIQUE); INSERT INTO t VALUES (13)", "UNIQUE constraint failed"),
        (
            "CREATE TABLE t (n INTEGER, other GENERATED ALWAYS AS (nullif(n, 13)) NOT NULL)",
            "NOT NULL constraint failed",
        ),
        ("CREATE TABLE t (n); CREATE INDEX i ON t (json_extract(iif(n = 13, '{', '{}'), '$'))", "malformed JSON"),
        (
            "CREATE TABLE parent (n PRIMARY KEY); INSERT INTO parent VALUES (12), (14);
             CREATE TABLE t (n REFERENCES parent)",
            "FOREIGN KEY constraint failed",
        ),
        // SQLite only checks a deferred constraint when the transaction commits.
        (
            "CREATE TABLE parent (n PRIMARY KEY); INSERT INTO parent VALUES (12), (14);
             CREATE TABLE t (n REFERENCES parent DEFERRABLE INITIALLY DEFERRED)",
            "FOREIGN KEY constraint failed",
        ),
        (
            "CREATE TABLE t (n); CREATE TRIGGER no BEFORE INSERT ON t WHEN new.n = 13
             BEGIN SELECT RAISE(ABORT, 'not thirteen'); END",
            "not thirteen",
        ),
        // `ROLLBACK` aborts the whole transaction, including the writes of other flows.
        (
            "CREATE TABLE t (n); CREATE TRIGGER no BEFORE INSERT ON t WHEN new.n = 13
             BEGIN SELECT RAISE(ROLLBACK, 'not thirteen'); END",
            "not thirteen",
        ),
        ("CREATE TABLE t (n UNIQUE ON CONFLICT ROLLBACK); INSERT INTO t VALUES (13)", "UNIQUE constraint failed"),
    ];
    for (create, expected_error) in rules {
        let file = File::new();
        file.run(create);
        let sinks = sinks("a");
        let handles = first_claims(&file, &sinks, 3).await;
        let all = handles.iter().zip([rows(12..15), rows([12]), rows([14])]);
        // If the column is unique, give the other two flows empty batches. Their rows repeat values from the first
        // flow's batch, and would be rejected as duplicates.
        let unique = create.contains("UNIQUE");
        let all = all.map(|((sink, g), batch)| {
            write(sink, g, 1, if unique && batch.rows.len() == 1 { rows([]) } else { batch })
        });
        let written = futures_util::future::join_all(all).await;
        let others = if unique { committed(0, 0) } else { committed(1, 0) };
        assert_eq!(written, [committed(2, 1), others.clone(), others], "{create}");
        let rejected = file.one("SELECT flow || ' ' || raw || ' ' || error FROM tenure_rejected");
        assert!(rejected.contains(r#"f0 {\"n\":13} "#) && rejected.contains(expected_error), "{rejected}");
        assert_eq!(file.one("SELECT group_concat(seq, '') FROM tenure_flow_fence"), r#"Text("111")"#);
    }
}

#[tokio::test]
async fn a_flow_stops_without_losing_records_if_its_table_has_a_broken_trigger() {
    let file = File::new();
    file.run("CREATE TABLE t (n); CREATE TABLE log (n); CREATE TABLE u (n)");
    file.run("CREATE TRIGGER copy AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.n); END");
    let sinks = sinks("a");
    let (sink, g) = first_claim(file.handle(&sinks, "f")).await;
    let other = json!({"sqlite": {"path": file.path(), "table": "u", "columns": {"n": "/n"}}});
    let (beside, h) = (open(&sinks, &spec("g", other)), crate::support::sinks::grant("g", 1, 1));
    beside.claim(&h).await.unwrap();
    file.run("DROP TABLE log");
    let (stopped, written) = tokio::join!(write(&sink, &g, 1, rows(0..3)), write(&beside, &h, 1, rows(0..3)));
    let Written::Failed(reason) = stopped else { panic!("{stopped:?}") };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert!(reason.detail.contains("no such table: main.log"), "{reason}");
    assert_eq!(written, committed(3, 0));
    assert!(sink.claim(&g).await.is_err(), "the flow does not start while its table is broken");
    file.run("CREATE TABLE log (n)");
    assert_eq!(sink.claim(&g).await, claimed(0, None), "the flow continues where it stopped");
    assert_eq!(write(&sink, &g, 1, rows(0..3)).await, committed(3, 0));
    assert_eq!(file.numbers(), [0, 1, 2]);
}

#[tokio::test]
async fn a_non_integer_value_for_an_integer_primary_key_is_rejected() {
    let file = File::new();
    file.run("CREATE TABLE t (n INTEGER PRIMARY KEY)");
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    let cells = [Cell::Number("1"), Cell::Text("x"), Cell::Number("2.5"), Cell::Text("7")];
    let batch = Batch { rows: cells.into_iter().map(|cell| [cell]).collect(), ..Batch::default() };
    assert_eq!(write(&sink, &g, 1, batch).await, committed(2, 2));
    assert_eq!(file.numbers(), [1, 7]);
}

#[tokio::test]
async fn a_flow_stops_after_its_table_rejects_100_consecutive_records() {
    let file = File::new();
    file.run("CREATE TABLE t (n INTEGER CHECK (n < 0))");
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(file.handle(&sinks, "f")).await;
    for seq in 1..100 {
        assert_eq!(write(&sink, &g, seq, rows([seq as i64])).await, committed(0, 1));
    }
    for _ in 0..2 {
        // The count of rejected rows is kept when the flow restarts.
        let sink = file.handle(&sinks, "f");
        let Written::Failed(reason) = write(&sink, &g, 100, rows([100])).await else { panic!() };
        assert!(reason.detail.contains("has rejected 100 consecutive records"), "{reason}");
    }
    file.run("DROP TABLE t; CREATE TABLE t (n INTEGER)");
    assert_eq!(write(&sink, &g, 100, rows([100])).await, committed(1, 0));
}

#[tokio::test]
async fn a_row_may_reference_a_later_row_of_the_same_batch() {
    let file = File::new();
    file.run("CREATE TABLE t (n INTEGER PRIMARY KEY, up INTEGER REFERENCES t DEFERRABLE INITIALLY DEFERRED)");
    let columns = json!({"n": "/n", "up": "/up"});
    let (sink, g) = first_claim(open(&sinks("a"), &spec("f", file.sink(columns)))).await;
    let rows = [["1", "2"], ["2", "1"], ["3", "9"]].map(|row| row.map(Cell::Number));
    let batch = Batch { rows: rows.into_iter().collect(), ..Batch::default() };
    let written = write(&sink, &g, 1, batch).await;
    assert!(matches!(written, Written::Committed { .. }), "{written:?}");
    file.run("DELETE FROM t");
    let pair = [["1", "2"], ["2", "1"]].map(|row| row.map(Cell::Number));
    let batch = Batch { rows: pair.into_iter().collect(), ..Batch::default() };
    assert_eq!(write(&sink, &g, 2, batch).await, committed(2, 0));
}
