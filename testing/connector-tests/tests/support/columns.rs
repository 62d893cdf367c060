//! Contract tests for `add_columns` and for the query for missing columns, which every SQL sink must pass.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell};
use tenure_connector::sink::{ClaimError, FlowSink, archive::TableCheck};
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::FlowId,
};
use tenure_sinks::registry::Sinks;
use tokio::task::JoinHandle;

use super::{
    TIMEOUT,
    conflicts::number_column,
    sinks::{
        Claim, Database, assert_refuses, at, claim_failure, claimed, committed, document, first_claim, grant, open,
        rows, sinks, spec, text_rows, write,
    },
};

/// Defines a module `adding_columns` with one test for each guarantee below. The expression must create an empty
/// database for each test.
#[macro_export]
macro_rules! columns_contract {
    ($database:expr) => {
        $crate::columns_contract!($database;
            a_flow_adds_nullable_columns_and_keeps_its_position
            many_flows_on_several_nodes_add_the_same_column
            a_key_is_not_added_and_a_view_is_not_altered
            missing_tables_and_columns_are_reported_but_not_created
        );
    };
    ($database:expr; $($promise:ident)+) => {
        mod adding_columns {
            $(
                #[tokio::test]
                async fn $promise() {
                    $crate::support::columns::$promise(&$database).await;
                }
            )+
        }
    };
}

/// Returns a flow with `add_columns`.
pub(crate) fn adding(database: &dyn Database, flow: &str, table: &str, columns: Value) -> Arc<Spec> {
    let mut sink = database.other_table(table, columns);
    for settings in sink.as_object_mut().unwrap().values_mut() {
        settings["add_columns"] = json!(true);
    }
    spec(flow, sink)
}

/// Returns the reason why the flow `f` with `add_columns` cannot claim its fence.
pub(crate) async fn adding_failure(database: &dyn Database, table: &str, columns: Value) -> Reason {
    claim_failure(&open(&sinks("a/1"), &adding(database, "f", table, columns)), 1).await
}

/// Returns the checks of the flows' tables without their causes, which [`predicted_failure`] returns.
pub(crate) async fn checks(flows: &[Arc<Spec>]) -> Vec<TableCheck> {
    full_checks(flows).await.into_iter().map(|check| TableCheck { cause: None, ..check }).collect()
}

/// Returns the cause that a dry run reports for the flow of [`adding_failure`].
pub(crate) async fn predicted_failure(database: &dyn Database, table: &str, columns: Value) -> String {
    let check = full_checks(&[adding(database, "f", table, columns)]).await.remove(0);
    assert!(!check.is_fixed_by_flow, "{check:?}");
    check.cause.expect("a cause")
}

async fn full_checks(flows: &[Arc<Spec>]) -> Vec<TableCheck> {
    open(&sinks("checks/1"), &flows[0]).archive().unwrap().missing_columns(flows.to_vec()).await.unwrap()
}

/// Returns the expected entry for a table that lacks the columns `missing`, or is absent if there are none.
pub(crate) fn entry(flow: &str, table: &str, missing: &[&str], is_fixed_by_flow: bool) -> TableCheck {
    TableCheck {
        flow: FlowId::new(flow).unwrap(),
        table: table.to_owned(),
        is_absent: missing.is_empty(),
        missing: missing.iter().map(|name| (*name).to_owned()).collect(),
        is_fixed_by_flow,
        cause: None,
    }
}

/// Repeats a claim for as long as it reports a lock, as a node does.
async fn claim_when_unlocked((sink, grant): Claim) -> Claim {
    let start = Instant::now();
    while let Err(error) = sink.claim(&grant).await {
        let is_locked = matches!(&error, ClaimError::Failed(reason) if reason.code == Code::SinkSlow);
        assert!(is_locked && start.elapsed() < TIMEOUT, "{error}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    (sink, grant)
}

async fn start(sink: Arc<dyn FlowSink>, flow: &str) -> Claim {
    claim_when_unlocked((sink, grant(flow, 1, 1))).await
}

pub(crate) async fn a_flow_adds_nullable_columns_and_keeps_its_position(database: &dyn Database) {
    let node = sinks("a/1");
    let (sink, g) = first_claim(database.handle(&node, "f")).await;
    assert_eq!(write(&sink, &g, 1, at("p", rows([1]))).await, committed(1, 0));
    let (other, h) = start(database.handle(&node, "other"), "other").await;
    assert_eq!(write(&other, &h, 1, rows([2])).await, committed(1, 0));

    let columns = json!({"n": "/n", "order": "/order", "price": {"at": "/price", "type": "bigint not null"}});
    let unchanged = open(&node, &spec("f", database.sink(columns.clone())));
    assert_refuses(&claim_failure(&unchanged, 2).await, "set `add_columns: true`");

    let (sink, g) = (open(&node, &adding(database, "f", "t", columns)), grant("f", 2, 2));
    assert_eq!(sink.claim(&g).await, claimed(1, Some("p")));
    let cells = [[Cell::Number("3"), Cell::Text("a"), Cell::Number("70")], [Cell::Number("4"), Cell::Null, Cell::Null]];
    let batch = Batch { rows: cells.into_iter().collect(), ..Batch::default() };
    assert_eq!(write(&sink, &g, 2, batch).await, committed(2, 0));
    assert_eq!(write(&other, &h, 2, rows([5])).await, committed(1, 0));
    // As text, 70 would be less than 9.
    database.run("UPDATE t SET n = n + price WHERE price > 9");
    assert_eq!(database.numbers(), [1, 2, 4, 5, 73]);
}

pub(crate) async fn many_flows_on_several_nodes_add_the_same_column(database: &dyn Database) {
    database.run("CREATE TABLE t (n bigint)");
    first_claim(database.handle(&sinks("first/1"), "f")).await;
    let nodes = ["a/1", "b/2", "c/3"].map(sinks);
    let flow = |n: usize| {
        let (name, mut columns) = (format!("f{n}"), json!({"n": "/n", "price": "/price"}));
        columns[format!("volume{}", n % nodes.len())] = json!("/volume");
        (open(&nodes[n % nodes.len()], &adding(database, &name, "t", columns)), grant(&name, 1, 1))
    };
    let flows = join_all((0..15).map(flow).map(claim_when_unlocked)).await;
    let written = join_all(flows.iter().map(|(sink, g)| write(sink, g, 1, text_rows([["1", "2", "3"]])))).await;
    assert_eq!((written, database.numbers()), (vec![committed(1, 0); 15], vec![1; 15]));
}

pub(crate) async fn a_key_is_not_added_and_a_view_is_not_altered(database: &dyn Database) {
    database.run("CREATE TABLE t (n bigint); CREATE VIEW v AS SELECT n FROM t");
    let columns = json!({"extra": "/extra", "id": {"at": "/id", "type": "bigint primary key"}});
    let reason = adding_failure(database, "t", columns.clone()).await;
    assert_refuses(&reason, "cannot add the column \"id\" to table t: the document makes it a key");
    assert!(predicted_failure(database, "t", columns.clone()).await.contains("the document makes it a key"));
    assert_refuses(&adding_failure(database, "v", json!({"extra": "/extra"})).await, "is a view");
    let flows = [adding(database, "key", "t", columns), adding(database, "view", "v", json!({"extra": "/extra"}))];
    assert_eq!(
        checks(&flows).await,
        [entry("key", "t", &["extra", "id"], false), entry("view", "v", &["extra"], false)]
    );
}

pub(crate) async fn missing_tables_and_columns_are_reported_but_not_created(database: &dyn Database) {
    database.run("CREATE TABLE t (n bigint, unused bigint)");
    let wider = || json!({"n": "/n", "price": "/price", "volume": "/volume"});
    let mut keyless = document("keyless", database.other_table("absent", number_column()), json!({"ndjson": {}}));
    keyless["continuity"] = json!({"mode": "overlap"});
    for settings in keyless["sink"].as_object_mut().unwrap().values_mut() {
        settings["on_conflict"] = json!("skip");
    }
    let flows = [
        spec("complete", database.sink(number_column())),
        spec("respelled", database.respelled_table(number_column())),
        spec("stuck", database.sink(wider())),
        adding(database, "adding", "t", wider()),
        spec("record", database.sink(json!({}))),
        spec("creating", database.other_table("absent", wider())),
        super::spec(&keyless.to_string()),
    ];
    let expected = [
        entry("stuck", "t", &["price", "volume"], false),
        entry("adding", "t", &["price", "volume"], true),
        entry("record", "t", &["record"], false),
        entry("creating", "absent", &[], true),
        entry("keyless", "absent", &[], false),
    ];
    for _ in 0..2 {
        assert_eq!(checks(&flows).await, expected);
    }
    assert_eq!(database.tables(), ["t"]);
}

/// A flow that writes to the table `t`, one that writes to another table, and many that need a new column in `t`.
pub(crate) struct BusyTable {
    writers: [Claim; 2],
    seq: u64,
    adders: Vec<Claim>,
    adder: Arc<Spec>,
}

impl BusyTable {
    pub(crate) async fn start(database: &dyn Database, node: &Sinks) -> BusyTable {
        let writers = [
            start(database.handle(node, "same"), "same").await,
            start(open(node, &spec("other", database.other_table("other", number_column()))), "other").await,
        ];
        let adder = |name: &str| adding(database, name, "t", json!({"n": "/n", "price": "/price"}));
        let names = (0..20).map(|n| format!("f{n}"));
        let adders = names.map(|name| (open(node, &adder(&name)), grant(&name, 1, 1))).collect();
        BusyTable { writers, seq: 0, adders, adder: adder("f") }
    }

    /// Call this while a transaction that has read `t` is open.
    pub(crate) async fn assert_only_new_columns_wait(&mut self) {
        let claims = join_all(self.adders.iter().map(|(sink, grant)| sink.claim(grant)));
        for result in self.write_during(tokio::spawn(claims)).await {
            let Err(ClaimError::Failed(reason)) = result else { panic!("the claim did not fail: {result:?}") };
            let expected = "cannot add the column \"price\" to table t: another transaction";
            assert!(reason.code == Code::SinkSlow && reason.detail.contains(expected), "{reason}");
        }
        assert_eq!(checks(std::slice::from_ref(&self.adder)).await, [entry("f", "t", &["price"], true)]);
    }

    /// Call this after that transaction has ended.
    pub(crate) async fn assert_column_is_added(mut self) {
        let claims = join_all(std::mem::take(&mut self.adders).into_iter().map(claim_when_unlocked));
        let (sink, g) = self.write_during(tokio::spawn(claims)).await.remove(0);
        assert_eq!(write(&sink, &g, 1, text_rows([["1", "2"]])).await, committed(1, 0));
    }

    /// Commits batches of both writers until `task` has finished, and once more after that.
    async fn write_during<T>(&mut self, task: JoinHandle<T>) -> T {
        let (start, mut is_finished) = (Instant::now(), false);
        while !is_finished {
            assert!(start.elapsed() < TIMEOUT, "the claims did not finish");
            is_finished = task.is_finished();
            self.seq += 1;
            let writes = self.writers.iter().map(|(sink, grant)| write(sink, grant, self.seq, rows([1])));
            assert_eq!(join_all(writes).await, [committed(1, 0), committed(1, 0)]);
        }
        task.await.unwrap()
    }
}
