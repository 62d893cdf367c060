//! Tests `add_columns` in PostgreSQL, with roles that are not superusers.

use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::json;

use super::database::{Db, with_role};
use crate::support::{
    columns::{BusyTable, adding, adding_failure, checks, entry, predicted_failure},
    sinks::{assert_refuses, committed, first_claim, open, sinks, text_rows, write},
};

crate::columns_contract!(super::databases().1);

/// Returns a new database as the superuser and as a new ordinary role.
fn databases() -> (Db, Db) {
    static ROLES: AtomicU32 = AtomicU32::new(0);
    with_role(&format!("adder{}", ROLES.fetch_add(1, Ordering::Relaxed)))
}

#[tokio::test]
async fn other_flows_keep_committing_while_a_long_transaction_delays_a_new_column() {
    let ((admin, db), node) = (databases(), sinks("a/1"));
    let mut table = BusyTable::start(&db, &node).await;
    let backup = admin.session("pg_dump").await;
    backup.batch_execute("BEGIN; LOCK TABLE t IN ACCESS SHARE MODE").await.unwrap();
    table.assert_only_new_columns_wait().await;
    backup.batch_execute("COMMIT").await.unwrap();
    table.assert_column_is_added().await;
}

#[tokio::test]
async fn a_role_that_does_not_own_the_table_gets_the_statement_for_an_administrator() {
    let (admin, db) = databases();
    admin.sql(r#"CREATE TABLE "Trades" (n bigint); GRANT INSERT ON "Trades" TO PUBLIC"#);
    let columns = json!({"Price": {"at": "/price", "type": "numeric(10,2) not null"}, "n": "/n"});
    let flow = adding(&db, "f", "public.Trades", columns.clone());
    assert_eq!(checks(std::slice::from_ref(&flow)).await, [entry("f", "public.Trades", &["Price"], false)]);
    let statement = r#"ALTER TABLE "public"."Trades" ADD COLUMN IF NOT EXISTS "Price" numeric(10,2)"#;
    let reason = adding_failure(&db, "public.Trades", columns).await;
    assert_refuses(&reason, "does not own the table");
    assert!(reason.detail.ends_with(statement), "{reason}");
    admin.sql(statement);
    let (sink, g) = first_claim(open(&sinks("a/1"), &flow)).await;
    assert_eq!(write(&sink, &g, 1, text_rows([["1", "2"]])).await, committed(1, 0));
}

#[tokio::test]
async fn a_partitioned_table_gets_a_column_unless_the_change_is_unsafe() {
    let (_, db) = databases();
    db.sql(
        "CREATE TABLE t (n bigint) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF t DEFAULT;
         CREATE DOMAIN positive AS int CHECK (VALUE > 0)",
    );
    for (table, columns, expected) in [
        ("part", json!({"price": "/price"}), "it is a partition"),
        ("t", json!({"N": "/n"}), "the table has the column \"n\"; use that spelling"),
        ("t", json!({"price": {"at": "/price", "type": "positive"}}), "the type positive is a domain"),
        ("t", json!({"price": {"at": "/price", "type": "unknown_type"}}), "does not exist"),
    ] {
        let cause = predicted_failure(&db, table, columns.clone()).await;
        assert!(cause.contains(expected), "{cause}");
        assert_refuses(&adding_failure(&db, table, columns).await, expected);
    }
    let (sink, g) = first_claim(open(&sinks("a/1"), &adding(&db, "f", "t", json!({"n": "/n", "price": "/p"})))).await;
    assert_eq!(write(&sink, &g, 1, text_rows([["1", "2"]])).await, committed(1, 0));
    assert_eq!(db.sql("SELECT * FROM part"), "1|2");
}

#[tokio::test]
async fn a_table_that_the_flow_cannot_create_is_reported_while_another_table_is_locked() {
    let (admin, db) = databases();
    admin.sql("CREATE TABLE trades (n bigint); CREATE SCHEMA private; CREATE TABLE private.t (n bigint)");
    admin.sql("GRANT INSERT ON trades TO PUBLIC");
    let migration = admin.session("psql").await;
    migration.batch_execute("BEGIN; LOCK TABLE trades").await.unwrap();
    let absent = ["Trades", "private.t", "unknown.t"];
    let flows =
        Vec::from_iter(absent.iter().chain(&["trades"]).map(|table| adding(&db, "f", table, json!({"n": "/n"}))));
    assert_eq!(checks(&flows).await, absent.map(|table| entry("f", table, &[], false)));
}
