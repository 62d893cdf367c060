//! Tests `on_conflict` in PostgreSQL.

use futures_util::future::{join, join_all};
use serde_json::json;
use tenure_codec::record::{Batch, Cell};

use super::{
    commit_faults::{CommitFaults, Cut},
    database::{Db, server},
};
use crate::support::{
    conflicts::{
        assert_keys, assert_skips, counting_handle, create_keyed_table, number_column, overlapping_handle,
        skipping_handle,
    },
    eventually,
    sinks::{
        Database, assert_refuses, committed, failure, first_claim, grant, open, rows, sinks, spec, start_write,
        text_rows, write,
    },
    tables::decoded,
};

crate::conflict_contract!(super::Db::new());
crate::latest_contract!(super::Db::new());

#[tokio::test]
async fn a_flow_with_continuity_does_not_share_its_insert_statement_with_other_flows() {
    let (db, sinks, mut flows) = (Db::new(), sinks("a/1"), Vec::new());
    create_keyed_table(&db).await;
    for flow in ["a", "b", "c"] {
        let handle = if flow == "b" { counting_handle } else { skipping_handle };
        let (sink, g) = (handle(&db, &sinks, flow), grant(flow, 1, 1));
        sink.claim(&g).await.unwrap();
        flows.push((sink, g));
    }
    // The test has one thread, so all three batches are submitted before the committer runs.
    let writes = flows.iter().zip([3, 4, 5]).map(|((sink, g), number)| write(sink, g, 1, rows([1, number])));
    assert_eq!(join_all(writes).await, [2, 1, 2].map(|stored| committed(stored, 0)));
    // `xmin` identifies the transaction that inserted a row, and `cmin` the statement within it.
    let statements = "SELECT count(DISTINCT (xmin::text, cmin::text)) FROM t WHERE n IN";
    assert_eq!(["(3, 5)", "(3, 4, 5)"].map(|numbers| db.sql(&format!("{statements} {numbers}"))), ["1", "2"]);
}

/// The retry waits for the first attempt's rows, and then skips all of them.
#[tokio::test(flavor = "multi_thread")]
async fn a_retried_write_reports_the_correct_row_count_if_the_first_attempt_commits_late() {
    let (direct, faults) = (Db::new(), CommitFaults::start(server().port()));
    let db = Db::at(&faults.proxy.url(&direct.url));
    create_keyed_table(&direct).await;
    let claim = first_claim(counting_handle(&db, &sinks("a/1"), "f")).await;
    let other_client = direct.fence_locked("f").await;
    faults.cut_once(Cut::LeavingAZombie);
    let writing = start_write(&claim, 1, rows(2..=4));
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'tenure/a/1'
        AND wait_event_type = 'Lock' AND datname = current_database()";
    eventually("both attempts to wait", || direct.sql(waiting) == "2").await;
    other_client.batch_execute("ROLLBACK").await.unwrap();
    assert_eq!((writing.await.unwrap(), direct.numbers()), (committed(2, 0), vec![1, 2, 3, 4]));
}

#[tokio::test]
async fn continuity_requires_a_non_deferrable_unique_index_that_covers_all_rows() {
    let indexed = |index: &str| format!("CREATE TABLE t (n bigint, id serial); CREATE UNIQUE INDEX ON t {index}");
    let partitioned = |index: &str| {
        format!("CREATE TABLE t (n bigint) PARTITION BY RANGE (n); CREATE TABLE p PARTITION OF t DEFAULT; {index}")
    };
    let cases = [
        (indexed("(n) INCLUDE (id)"), None),
        (indexed("(n, id)"), Some("the key (n, id) includes id, which the flow does not fill")),
        (indexed("(n) WHERE n > 0"), Some("the key (n) is a partial index")),
        (indexed("(abs(n))"), Some("an index on an expression")),
        (indexed("(n); ALTER TABLE t ADD UNIQUE (id) DEFERRABLE"), Some("the key (id) is deferrable")),
        (indexed("(n); ALTER TABLE t ADD PRIMARY KEY (id)"), None),
        (partitioned("CREATE UNIQUE INDEX ON t (n)"), None),
        (partitioned("CREATE UNIQUE INDEX ON ONLY t (n)"), Some("the key (n) is an invalid index")),
    ];
    assert_keys(&Db::new(), &cases.each_ref().map(|(create, error)| (create.as_str(), *error))).await;
}

#[tokio::test]
async fn skipping_duplicate_rows_requires_only_the_insert_privilege_on_the_table() {
    let owner = Db::new();
    create_keyed_table(&owner).await;
    owner.sql(
        "CREATE ROLE only_insert LOGIN; GRANT INSERT ON t TO only_insert;
         GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_flow_fence, tenure_rejected TO only_insert",
    );
    let (db, sinks) = (Db::at(&owner.url.replace("postgres@", "only_insert@")), sinks("a/1"));
    let (first, g) = first_claim(overlapping_handle(&db, &sinks, number_column())).await;
    let (second, h) = (counting_handle(&db, &sinks, "other"), grant("other", 1, 1));
    second.claim(&h).await.unwrap();
    let written = join(write(&first, &g, 1, rows([1, 3])), write(&second, &h, 1, rows([2, 4, 5]))).await;
    assert_eq!((written, owner.numbers()), ((committed(1, 0), committed(2, 0)), vec![1, 2, 3, 4, 5]));
}

#[tokio::test]
async fn skip_applies_only_to_the_flows_key_and_never_to_a_generated_one() {
    let table = |more: &str| format!("CREATE TABLE t (n bigint, v bigint{more}");
    // Every new row conflicts on `id`, as it does after a migration that has not copied the sequence.
    let behind = |index: &str| {
        let rows = "INSERT INTO t SELECT -i, -i, i FROM generate_series(1, 999) i";
        table(&format!(", id serial PRIMARY KEY); {index}; {rows}"))
    };
    let old: Vec<i64> = (-999..0).collect();
    let cases: [(String, u64, &[i64]); 9] = [
        (table(")"), 0, &[1, 1, 2, 3]),
        (table(", id serial PRIMARY KEY)"), 0, &[1, 1, 2, 3]),
        (table(", PRIMARY KEY (n), UNIQUE (v))"), 1, &[1, 3]),
        (table(", UNIQUE (n), UNIQUE (v))"), 0, &[1, 3]),
        (table(", id serial PRIMARY KEY); CREATE UNIQUE INDEX ON t ((v + 1)) WHERE n > 0"), 0, &[1, 3]),
        (table(", id serial PRIMARY KEY, twice bigint GENERATED ALWAYS AS (2 * v) STORED UNIQUE)"), 0, &[1, 3]),
        (behind("CREATE UNIQUE INDEX ON t (v)"), 4, &old),
        (behind("CREATE UNIQUE INDEX ON t (abs(v + 1000))"), 4, &old),
        (behind("CREATE INDEX ON t (v)"), 4, &old),
    ];
    assert_skips(&Db::new(), &cases.each_ref().map(|(create, rejected, stored)| (create.as_str(), *rejected, *stored)))
        .await;
}

#[tokio::test]
async fn a_repeat_is_skipped_although_the_primary_key_includes_its_time_of_arrival() {
    let db = Db::new();
    db.run("CREATE TABLE t (at timestamptz, n bigint UNIQUE, PRIMARY KEY (at, n))");
    let columns = json!({"at": {"meta": "received_at"}, "n": {"at": "/n", "type": "bigint"}});
    let (sink, g) = first_claim(overlapping_handle(&db, &sinks("a/1"), columns)).await;
    let arrival =
        |time| Batch { rows: [[Cell::Text(time), Cell::Number("1")]].into_iter().collect(), ..Batch::default() };
    assert_eq!(write(&sink, &g, 1, arrival("2026-03-01T00:00:01Z")).await, committed(1, 0));
    assert_eq!(write(&sink, &g, 2, arrival("2026-03-01T00:00:02Z")).await, committed(0, 0));
}

#[tokio::test]
async fn skip_warns_if_the_role_may_not_read_one_of_several_keys() {
    let (admin, db) = super::database::with_role("blind");
    admin.sql(
        "CREATE TABLE t (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n bigint UNIQUE);
         GRANT INSERT ON t TO blind",
    );
    let (sink, g) = first_claim(skipping_handle(&db, &sinks("a/1"), "f")).await;
    assert_eq!((write(&sink, &g, 1, rows([1, 1, 2])).await, admin.numbers()), (committed(3, 0), vec![1, 2]));
    let warning = sink.warnings().remove(0);
    assert!(warning.detail.contains("may not read its key (n)"), "{warning}");

    admin.sql("GRANT SELECT (n) ON t TO blind");
    let (sink, g) = first_claim(skipping_handle(&db, &sinks("a/1"), "f")).await;
    assert!(sink.warnings().iter().all(|warning| !warning.detail.contains("may not read")));
    admin.sql("INSERT INTO t OVERRIDING SYSTEM VALUE SELECT i, -i FROM generate_series(4, 99) i");
    assert_eq!(write(&sink, &g, 2, rows([2, 3])).await, committed(1, 1));
}

#[tokio::test]
async fn the_permission_error_names_the_privileges_that_updating_rows_requires() {
    let owner = Db::new();
    create_keyed_table(&owner).await;
    owner.sql(
        "ALTER TABLE t ADD v text; CREATE ROLE updater LOGIN; GRANT INSERT ON t TO updater;
         GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_flow_fence, tenure_rejected TO updater",
    );
    let db = Db::at(&owner.url.replace("postgres@", "updater@"));
    let mut settings = db.sink(json!({"n": "/n", "v": "/v"}));
    settings["postgres"]["on_conflict"] = json!("update");
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", settings))).await;
    assert_refuses(&failure(write(&sink, &g, 1, text_rows([["1", "a"]])).await), "also SELECT and UPDATE");
    owner.sql("GRANT SELECT, UPDATE ON t TO updater");
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 1, text_rows([["1", "a"]])).await, committed(1, 0));
}

#[tokio::test]
async fn merge_and_newer_by_work_for_an_ordinary_role_on_a_partitioned_table_with_unusual_types() {
    let (admin, db) = super::database::with_role("merger");
    admin.sql(
        "CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
         CREATE TYPE stage AS ENUM ('packed', 'shipped');
         CREATE TABLE t (id text COLLATE loose PRIMARY KEY, note json, stage stage, tags text[]) PARTITION BY HASH (id);
         CREATE TABLE t0 PARTITION OF t FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         GRANT SELECT, INSERT, UPDATE ON t TO merger",
    );
    let mut sink =
        db.sink(json!({ "id": "/id", "note": "/note", "stage": { "at": "/stage", "type": "stage" }, "tags": "/tags" }));
    (sink["postgres"]["on_conflict"], sink["postgres"]["newer_by"]) = (json!("merge"), json!("stage"));
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", sink))).await;
    let batch = |rows: &[[&str; 4]]| {
        let mut batch = Batch::default();
        for row in rows {
            batch.rows.add(row.len());
            row.iter()
                .enumerate()
                .filter(|(_, it)| !it.is_empty())
                .for_each(|(at, it)| batch.rows.set(at, Cell::Text(it)));
        }
        batch
    };
    assert_eq!(
        write(&sink, &g, 1, batch(&[["ABC", "x", "packed", ""], ["abc", "", "packed", "{a}"]])).await,
        committed(2, 0)
    );
    let late = batch(&[["abc", "y", "packed", ""], ["Abc", "", "shipped", ""], ["ABC", "z", "packed", "{b}"]]);
    assert_eq!(write(&sink, &g, 2, late).await, committed(2, 0));
    assert_eq!(admin.sql("SELECT lower(id), note, stage, tags FROM t"), r#"abc|"y"|shipped|{a}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn merge_clears_a_column_when_its_insert_finds_a_conflict() {
    let db = Db::new();
    db.sql("CREATE TABLE t (id text PRIMARY KEY, a text, b text)");
    let mut sink = db.sink(json!({ "id": "/id", "a": "/a", "b": "/b" }));
    sink["postgres"]["on_conflict"] = json!("merge");
    let flow = spec("f", sink);
    let claim = first_claim(open(&sinks("a/1"), &flow)).await;
    let other_client = db.session("other").await;
    other_client.batch_execute("BEGIN; INSERT INTO t VALUES ('w', 1, 2)").await.unwrap();
    let writing = start_write(&claim, 1, decoded(&flow, [json!({ "id": "w", "a": null }), json!({ "id": "x" })]));
    let waiting =
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
    eventually("the insert to wait", || db.sql(waiting) == "1").await;
    other_client.batch_execute("COMMIT").await.unwrap();
    assert_eq!(writing.await.unwrap(), committed(2, 0));
    assert_eq!(db.sql("SELECT a IS NULL, b FROM t WHERE id = 'w'"), "t|2");
}

#[tokio::test]
async fn records_with_null_in_a_key_are_the_same_row_only_if_the_index_has_nulls_not_distinct() {
    let cases = [
        ("update", "NULLS NOT DISTINCT", false, 4, "1||d"),
        ("update", "NULLS NOT DISTINCT", true, 2, "3||c"),
        ("merge", "NULLS NOT DISTINCT", true, 2, "3|b|c"),
        ("merge", "", true, 4, "0|a|\n1||d\n2|b|\n2|z|z\n3||c"),
    ];
    for (on_conflict, nulls, has_newer_by, applied, expected) in cases {
        let db = Db::new();
        db.sql(&format!(
            "CREATE TABLE t (site text, id text, v bigint, a text, b text, UNIQUE {nulls} (site, id));
             INSERT INTO t VALUES ('s', NULL, 2, 'z', 'z')"
        ));
        let version = json!({ "at": "/v", "type": "bigint" });
        let mut sink = db.sink(json!({ "site": "/site", "id": "/id", "v": version, "a": "/a", "b": "/b" }));
        sink["postgres"]["on_conflict"] = json!(on_conflict);
        if has_newer_by {
            sink["postgres"]["newer_by"] = json!("v");
        }
        let flow = spec("f", sink);
        let (sink, g) = first_claim(open(&sinks("a/1"), &flow)).await;
        let records = [(0, "a", "a"), (2, "a", "b"), (3, "b", "c"), (1, "b", "d")];
        let records = records.map(|(v, field, value)| json!({ "site": "s", "id": null, "v": v, field: value }));
        let case = format!("{on_conflict} {nulls}, newer_by: {has_newer_by}");
        assert_eq!(write(&sink, &g, 1, decoded(&flow, records)).await, committed(applied, 0), "{case}");
        assert_eq!(db.sql("SELECT v, a, b FROM t ORDER BY v, a"), expected, "{case}");
    }
}

#[tokio::test]
async fn records_with_null_in_a_key_are_all_kept_once_the_index_with_nulls_not_distinct_is_replaced() {
    let db = Db::new();
    db.sql("CREATE TABLE t (id text, a text, CONSTRAINT old UNIQUE NULLS NOT DISTINCT (id))");
    let mut sink = db.sink(json!({ "id": "/id", "a": "/a" }));
    sink["postgres"]["on_conflict"] = json!("update");
    let flow = spec("f", sink);
    let (sink, g) = first_claim(open(&sinks("a/1"), &flow)).await;
    let batch = |values: [&str; 2]| decoded(&flow, values.map(|value| json!({ "a": value })));
    assert_eq!(write(&sink, &g, 1, batch(["a", "b"])).await, committed(2, 0));
    db.sql("ALTER TABLE t DROP CONSTRAINT old, ADD UNIQUE (id)");
    assert_eq!(write(&sink, &g, 2, batch(["c", "d"])).await, committed(2, 0));
    assert_eq!(db.sql("SELECT string_agg(a, '' ORDER BY a) FROM t"), "bcd");
}

#[tokio::test]
async fn merge_stores_null_in_place_of_a_default_that_the_role_may_not_use() {
    let (admin, db) = super::database::with_role("no_defaults");
    admin.sql(
        "CREATE SCHEMA hidden; CREATE FUNCTION hidden.one() RETURNS int LANGUAGE sql RETURN 1;
         CREATE FUNCTION two() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 2; END';
         REVOKE EXECUTE ON FUNCTION two FROM PUBLIC; CREATE SEQUENCE numbers; CREATE DOMAIN four AS int DEFAULT 4;
         CREATE TABLE t (a int PRIMARY KEY, b int DEFAULT hidden.one(), c int DEFAULT two(),
                         d int DEFAULT nextval('numbers'), e four);
         GRANT SELECT, INSERT, UPDATE ON t TO no_defaults",
    );
    let mut sink = db.sink(json!({ "a": "/a", "b": "/b", "c": "/c", "d": "/d", "e": "/e" }));
    sink["postgres"]["on_conflict"] = json!("merge");
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", sink))).await;
    let mut batch = Batch::default();
    batch.rows.add(5);
    batch.rows.set(0, Cell::Number("7"));
    assert_eq!(write(&sink, &g, 1, batch).await, committed(1, 0));
    assert_eq!(admin.sql("SELECT t::text FROM t"), "(7,,,,4)");
}
