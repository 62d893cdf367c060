//! Constraints, conflicts, and tables that change or cannot be used.

use futures_util::future::{join_all, try_join_all};
use serde_json::json;
use tenure_codec::record::MAX_REJECTED_PER_FLOW;
use tenure_connector::committer::MAX_CONSECUTIVE_REJECTED;
use tenure_document::flow::reason::Code;

use super::Schema;
use crate::support::{
    TIMEOUT,
    archive::{after_failure, gaps_when},
    conflicts::{assert_keys, assert_skips},
    eventually,
    sinks::*,
};

on_both_servers!(
    only_the_rows_that_violate_a_constraint_are_rejected
    a_fault_of_the_table_rejects_no_row
    a_flow_stops_after_100_consecutive_rejected_values
    on_conflict_skips_or_updates_and_never_overwrites_another_key
    skip_applies_only_to_the_flows_key_and_never_to_a_generated_one
    continuity_accepts_only_a_unique_index_on_the_flows_columns
    a_changed_column_applies_to_the_next_batch
    tables_without_transactions_are_refused
    a_batch_without_a_backlog_waits_for_a_locked_table_while_other_tables_are_written
    a_lock_fails_the_write_of_a_live_flow_and_the_next_attempt_stores_it
    claims_do_not_wait_for_each_locked_table
    keys_that_differ_in_case_or_trailing_spaces_are_distinct
    large_batches_are_split_and_an_oversized_row_is_rejected
    old_rejected_records_are_deleted
    the_documented_privileges_are_enough
    the_documented_privileges_for_gaps_and_conflicts_are_enough
);

async fn only_the_rows_that_violate_a_constraint_are_rejected(schema: Schema<'_>) {
    schema.sql(
        "CREATE TABLE known (n bigint PRIMARY KEY); INSERT INTO known VALUES (1), (2), (3), (4);
         CREATE TABLE t (n bigint NOT NULL UNIQUE CHECK (n <> 2), FOREIGN KEY (n) REFERENCES known (n));
         \nDELIMITER //
         CREATE TRIGGER no_3 BEFORE INSERT ON t FOR EACH ROW IF NEW.n = 3 THEN SIGNAL SQLSTATE '45000';
         ELSEIF NEW.n = 6 THEN SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = 30001; END IF//",
    );
    let (sink, g) = first_claim(schema.open(json!({ "empty_as_null": true }))).await;
    let batch = text_rows(["1", "1", "2", "x", "3", "", "4", "5", "6"].map(|n| [n]));
    assert_eq!((write(&sink, &g, 1, batch).await, schema.numbers()), (committed(2, 7), vec![1, 4]));
    assert_eq!(schema.sql("SELECT raw FROM tenure_rejected WHERE error LIKE '%on_conflict%'"), r#"{"n":"1"}"#);
}

async fn a_fault_of_the_table_rejects_no_row(schema: Schema<'_>) {
    let (sink, g) = schema.claim().await;
    for (table, error) in [
        ("(n bigint) PARTITION BY RANGE (n) (PARTITION p VALUES LESS THAN (2))", "no partition"),
        ("(n bigint, required int NOT NULL)", "default value"),
        ("(n bigint, id tinyint AUTO_INCREMENT PRIMARY KEY) AUTO_INCREMENT = 127", "AUTO_INCREMENT"),
        ("(n bigint, id tinyint AUTO_INCREMENT PRIMARY KEY) AUTO_INCREMENT = 125", "AUTO_INCREMENT"),
        ("(other bigint)", "Unknown column"),
    ] {
        schema.sql(&format!("DROP TABLE t; CREATE TABLE t {table}"));
        assert_refuses(&failure(write(&sink, &g, 1, at("2", rows([1, 2]))).await), error);
        let stored =
            "SELECT count(*) FROM t; SELECT count(*) FROM tenure_rejected; SELECT position FROM tenure_flow_fence";
        assert_eq!(schema.sql(stored), "0\n0\nNULL");
    }
}

async fn a_flow_stops_after_100_consecutive_rejected_values(schema: Schema<'_>) {
    let ((sink, g), allowed) = (schema.claim().await, MAX_CONSECUTIVE_REJECTED - 1);
    assert_eq!(write(&sink, &g, 1, text_rows(vec![["7.6"]; allowed])).await, committed(0, allowed as u64));
    assert_refuses(&failure(write(&sink, &g, 2, text_rows([["7.6"]])).await), "100 consecutive records");
}

async fn on_conflict_skips_or_updates_and_never_overwrites_another_key(schema: Schema<'_>) {
    schema.sql("CREATE TABLE t (n bigint PRIMARY KEY, v varchar(3) UNIQUE)");
    let open = |on_conflict| schema.open(json!({ "columns": { "n": "/n", "v": "/v" }, "on_conflict": on_conflict }));
    let (sink, g) = first_claim(open("skip")).await;
    assert_eq!(write(&sink, &g, 1, text_rows([["1", "a"], ["1", "b"], ["2", "long"]])).await, committed(2, 1));
    assert_eq!(schema.sql("SELECT * FROM t"), "1\ta");

    let (sink, g) = first_claim(open("update")).await;
    assert_eq!(write(&sink, &g, 2, text_rows([["1", "b"], ["1", "c"], ["2", "c"], ["3", "d"]])).await, committed(3, 1));
    assert_eq!(schema.sql("SELECT * FROM t ORDER BY n"), "1\tc\n3\td");
    assert!(schema.sql("SELECT error FROM tenure_rejected").contains("another row has the same value"));

    schema.sql("ALTER TABLE t DROP PRIMARY KEY, DROP KEY v");
    assert_refuses(&failure(write(&sink, &g, 3, text_rows([["1", "e"]])).await), "has no primary key among");
}

async fn skip_applies_only_to_the_flows_key_and_never_to_a_generated_one(schema: Schema<'_>) {
    let table = |more: &str| format!("CREATE TABLE t (n bigint, v bigint, {more})");
    let (id, twice) = ("id bigint AUTO_INCREMENT PRIMARY KEY", "twice bigint AS (2 * v) STORED UNIQUE");
    // This default gives every row the same value.
    let same = "same bigint DEFAULT (sign(unix_timestamp())) UNIQUE";
    let cases: [(String, u64, &[i64]); 8] = [
        (table("KEY (n)"), 0, &[1, 1, 2, 3]),
        (table(id), 0, &[1, 1, 2, 3]),
        (table("PRIMARY KEY (n), UNIQUE (v)"), 1, &[1, 3]),
        (table(&format!("{id}, UNIQUE (n), UNIQUE (v)")), 0, &[1, 3]),
        (table(&format!("{id}, {twice}")), 0, &[1, 3]),
        (table(&format!("{same}, UNIQUE (n)")), 2, &[1]),
        (table(same), 3, &[1]),
        (table(&format!("{same}, {twice}")), 3, &[1]),
    ];
    assert_skips(&schema, &cases.each_ref().map(|(create, rejected, stored)| (create.as_str(), *rejected, *stored)))
        .await;
}

async fn continuity_accepts_only_a_unique_index_on_the_flows_columns(schema: Schema<'_>) {
    let cases = [
        ("CREATE TABLE t (id bigint AUTO_INCREMENT PRIMARY KEY, N bigint UNIQUE)", None),
        (
            "CREATE TABLE t (id bigint AUTO_INCREMENT, n bigint, PRIMARY KEY (id, n))",
            Some("the key (id, n) includes id"),
        ),
        ("CREATE TABLE t (n bigint, KEY (n))", Some("run `ALTER TABLE t ADD UNIQUE (COLUMNS)`")),
        ("CREATE TABLE t (n bigint PRIMARY KEY) PARTITION BY HASH (n) PARTITIONS 2", None),
    ];
    assert_keys(&schema, &cases).await;
}

async fn a_changed_column_applies_to_the_next_batch(schema: Schema<'_>) {
    let (sink, g) = schema.claim().await;
    for (seq, (change, expected)) in (1..).zip([
        ("ALTER TABLE t ADD other int FIRST", "1"),
        ("ALTER TABLE t MODIFY n decimal(5,2)", "1.00\n1.25"),
        ("ALTER TABLE t MODIFY n decimal(5,1)", "1.0"),
        ("RENAME TABLE t TO old", "1"),
    ]) {
        schema.sql(&format!("DELETE FROM t; {change}"));
        let stored = expected.lines().count() as u64;
        assert_eq!(
            write(&sink, &g, seq, text_rows([["1"], ["1.25"]])).await,
            committed(stored, 2 - stored),
            "{change}"
        );
        assert_eq!(schema.sql("SELECT n FROM t ORDER BY n"), expected);
    }
}

async fn tables_without_transactions_are_refused(schema: Schema<'_>) {
    let (sink, g) = schema.claim().await;
    assert_eq!(write(&sink, &g, 1, rows([1])).await, committed(1, 0));
    schema.sql("ALTER TABLE t ENGINE = MyISAM; CREATE VIEW v AS SELECT * FROM t");
    assert_refuses(&failure(write(&sink, &g, 2, rows([2])).await), "ALTER TABLE t ENGINE=InnoDB");
    assert_refuses(&claim_failure(&sink, 2).await, "uses the engine MyISAM");
    assert_refuses(&claim_failure(&schema.open(json!({ "table": "v" })), 2).await, "is a view");
    assert_eq!(schema.numbers(), [1]);
}

async fn a_batch_without_a_backlog_waits_for_a_locked_table_while_other_tables_are_written(schema: Schema<'_>) {
    let sinks = sinks("a/1");
    let claim = async |n| {
        let name = format!("t{n}");
        let flow = (open(&sinks, &finite_spec(&name, schema.other_table(&name, json!({})))), grant(&name, 1, 1));
        flow.0.claim(&flow.1).await.map(|_| flow).unwrap()
    };
    let (locked, (other, g)) = (join_all((1..=8).map(claim)).await, claim(0).await);
    let locks =
        schema.lock(&format!("LOCK TABLES {}", Vec::from_iter((1..=8).map(|n| format!("t{n} WRITE"))).join(",")));
    let writes = Vec::from_iter(locked.iter().map(|flow| start_write(flow, 1, rows([1]))));
    let is_reported = |flow: &Claim| flow.0.blocked().is_some_and(|reason| reason.code == Code::SinkSlow);
    eventually("the locks are reported", || locked.iter().all(is_reported)).await;
    let unhindered = async {
        for seq in 1..=50 {
            assert_eq!(write(&other, &g, seq, rows([1])).await, committed(1, 0));
        }
    };
    tokio::time::timeout(TIMEOUT, unhindered).await.expect("the locked tables do not occupy the writers");
    drop(locks);
    for (written, flow) in join_all(writes).await.into_iter().zip(&locked) {
        assert_eq!((written.unwrap(), flow.0.blocked()), (committed(1, 0), None));
    }
}

async fn a_lock_fails_the_write_of_a_live_flow_and_the_next_attempt_stores_it(schema: Schema<'_>) {
    let (sink, g) = schema.claim().await;
    let locks = schema.lock("LOCK TABLES t WRITE");
    let reason = failure(write(&sink, &g, 1, rows([1])).await);
    assert!(reason.code == Code::SinkSlow && reason.detail.contains("is locked by another transaction"), "{reason}");
    let next = grant("f", 2, 1);
    sink.claim(&next).await.unwrap();
    drop(locks);
    assert_eq!((write(&sink, &next, 1, rows([1])).await, schema.numbers()), (committed(1, 0), vec![1]));
}

async fn claims_do_not_wait_for_each_locked_table(schema: Schema<'_>) {
    // One lock timeout for each table would exceed the test's timeout.
    let (sinks, names) = (sinks("a/1"), Vec::from_iter((0..=TIMEOUT.as_secs()).map(|n| format!("t{n}"))));
    let flows = Vec::from_iter(names.iter().map(|name| open(&sinks, &spec(name, schema.other_table(name, json!({}))))));
    let claim_all =
        |epoch| try_join_all(names.iter().zip(&flows).map(move |(name, sink)| sink.claim(&grant(name, epoch, 1))));
    claim_all(1).await.unwrap();
    let _locks = schema.lock(&format!("LOCK TABLES {} WRITE", names.join(" WRITE, ")));
    tokio::time::timeout(TIMEOUT, claim_all(2)).await.expect("the claims are not delayed").unwrap();
}

async fn keys_that_differ_in_case_or_trailing_spaces_are_distinct(schema: Schema<'_>) {
    let columns = json!({ "k": { "at": "/k", "type": "varchar(9) primary key" } });
    let (sink, g) = first_claim(schema.open(json!({ "columns": columns }))).await;
    assert_eq!(write(&sink, &g, 1, text_rows([["a"], ["a "], ["A"], ["ä"], ["a"]])).await, committed(4, 1));
}

async fn large_batches_are_split_and_an_oversized_row_is_rejected(schema: Schema<'_>) {
    let (sink, g) = first_claim(schema.open(json!({ "columns": {} }))).await;
    let (large, oversized) = ("x".repeat(3_000_000), "x".repeat(5_000_000));
    assert_eq!(write(&sink, &g, 1, text_rows([[&*large], [&oversized], [&large]])).await, committed(2, 1));
    assert_eq!(schema.sql("SELECT sum(length(record)) FROM t"), "6000000");
    assert_eq!(schema.sql("SELECT length FROM tenure_rejected WHERE error LIKE '%max_allowed_packet%'"), "5000000");
    assert_eq!(write(&sink, &g, 2, rows(0..6_000)).await, committed(6_000, 0));
    assert_eq!(schema.sql("SELECT count(*), sum(record) FROM t WHERE length(record) < 5"), "6000\t17997000");
}

async fn old_rejected_records_are_deleted(schema: Schema<'_>) {
    let (sink, g) = schema.claim().await;
    let insert = "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length)";
    schema.sql(&format!(
        "{insert} VALUES ('other', 1, 1, 0, 0, 'e', 'r', 1);
         {insert} WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 317)
         SELECT 'f', 1, 1, 0, 0, 'e', 'r', 1 FROM s a, s b"
    ));
    assert_eq!(write(&sink, &g, 1, unreadable(1)).await, committed(0, 1));
    let counts = schema.sql("SELECT count(*) FROM tenure_rejected GROUP BY flow ORDER BY flow");
    assert_eq!(counts, format!("{MAX_REJECTED_PER_FLOW}\n1"));
}

async fn the_documented_privileges_are_enough(schema: Schema<'_>) {
    schema.claim().await;
    let user = &schema.name;
    let (sink, g) = schema.with_least_privileges().claim().await;
    assert_eq!(write(&sink, &g, 1, text_rows([["1"], ["x"]])).await, committed(1, 1));
    schema.sql(&format!("GRANT SELECT ON t TO {user}; REVOKE INSERT ON t FROM {user}"));
    assert_refuses(&failure(write(&sink, &g, 2, rows([2])).await), "INSERT command denied");
    assert_refuses(&sink.check().unwrap().await.unwrap_err(), "INSERT command denied");
}

async fn the_documented_privileges_for_gaps_and_conflicts_are_enough(schema: Schema<'_>) {
    schema.sql("CREATE TABLE t (n bigint PRIMARY KEY)");
    let (owner, _) = first_claims(&schema, &sinks("b/2"), 1).await.remove(0);
    owner.claim(&after_failure("f0", 2)).await.unwrap();
    gaps_when(&owner, &["f0"], |gaps| gaps.len() == 1).await;

    let (limited, user) = (schema.with_least_privileges(), &schema.name);
    schema.sql(&format!("GRANT SELECT, UPDATE ON t TO {user}; GRANT SELECT, INSERT, DELETE ON tenure_gaps TO {user}"));
    let (sink, g) = first_claim(limited.open(json!({ "on_conflict": "update" }))).await;
    assert_eq!((write(&sink, &g, 1, rows([1, 1])).await, schema.numbers()), (committed(2, 0), vec![1]));
    sink.claim(&after_failure("f", 2)).await.unwrap();
    gaps_when(&sink, &["f"], |gaps| gaps.len() == 1).await;
}
