//! The parts of `add_columns` that depend on the server's locks, privileges and algorithms.

use serde_json::json;

use super::Schema;
use crate::support::{
    columns::{BusyTable, adding, adding_failure, checks, entry},
    sinks::{assert_refuses, sinks},
};

on_both_servers!(
    other_flows_keep_committing_while_a_long_transaction_delays_a_new_column
    a_missing_privilege_or_a_rebuild_leaves_the_statement_to_an_administrator
);

async fn other_flows_keep_committing_while_a_long_transaction_delays_a_new_column(schema: Schema<'_>) {
    let node = sinks("a/1");
    let mut table = BusyTable::start(&schema, &node).await;
    let backup = schema.lock("BEGIN; SELECT count(*) FROM t");
    table.assert_only_new_columns_wait().await;
    drop(backup);
    table.assert_column_is_added().await;
}

async fn a_missing_privilege_or_a_rebuild_leaves_the_statement_to_an_administrator(schema: Schema<'_>) {
    schema.sql("CREATE TABLE t (N bigint) ROW_FORMAT = COMPRESSED");
    schema.claim().await;
    let limited = schema.with_least_privileges();
    let columns = json!({"n": "/n", "seen": {"at": "/seen", "type": "timestamp not null"}});
    let flows = ["t", "hidden"].map(|table| adding(&limited, table, table, columns.clone()));
    assert_eq!(checks(&flows).await, [entry("t", "t", &["seen"], true), entry("hidden", "hidden", &[], false)]);

    let statement = "ALTER TABLE `t` ADD COLUMN `seen` timestamp(6) null";
    for (user, cause) in [(&limited, "ALTER command denied"), (&schema, "ALGORITHM=INSTANT is not supported")] {
        let reason = adding_failure(user, "t", columns.clone()).await;
        assert_refuses(&reason, cause);
        assert!(reason.detail.ends_with(statement), "{reason}");
    }
    schema.sql(statement);
    assert_eq!(checks(&flows[..1]).await, []);
}
