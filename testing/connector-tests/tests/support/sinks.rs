//! Helpers shared by the sink tests: databases, handles, grants and batches.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell, Position, Rejected};
use tenure_connector::sink::{ClaimError, Claimed, FlowSink, SinkOpener, Written};
use tenure_document::{
    flow::{OnLeaseLoss, Reason, Spec, reason::Code},
    id::FlowId,
    moment::Moment,
    token::{Holder, Token},
};
use tenure_flow_rules::grant::Grant;
use tenure_sinks::registry::Sinks;

use super::world;

/// Creates the sink registry of one simulated process.
pub(crate) fn sinks(name: &str) -> Sinks {
    Sinks::new(&format!("tenure/{name}"), world())
}

pub(crate) fn spec(flow: &str, sink: Value) -> Arc<Spec> {
    super::spec(&document(flow, sink, json!({"ndjson": {}})).to_string())
}

/// Like [`spec`], for a flow that has no backlog and cannot resume.
pub(crate) fn finite_spec(flow: &str, sink: Value) -> Arc<Spec> {
    let mut document = document(flow, sink, json!({"ndjson": {}}));
    document["source"] = json!({"http": {"url": "http://127.0.0.1:1/"}, "finite": true});
    super::spec(&document.to_string())
}

pub(crate) fn document(flow: &str, sink: Value, codec: Value) -> Value {
    json!({"id": flow, "source": {"tcp": {"address": "127.0.0.1:1"}}, "codec": codec, "sink": sink})
}

pub(crate) fn grant(flow: &str, epoch: u64, holder: u128) -> Grant {
    let flow = FlowId::new(flow).unwrap();
    Grant { flow, holder: Holder(holder), ..super::grant(OnLeaseLoss::RideThrough, epoch) }
}

/// Returns a batch with one single-column row for each integer.
pub(crate) fn rows(numbers: impl IntoIterator<Item = i64>) -> Batch {
    let numbers: Vec<String> = numbers.into_iter().map(|n| n.to_string()).collect();
    Batch { rows: numbers.iter().map(|n| [Cell::Number(n)]).collect(), ..Batch::default() }
}

/// Returns a batch with the given rows of strings.
pub(crate) fn text_rows<'t, const N: usize>(rows: impl IntoIterator<Item = [&'t str; N]>) -> Batch {
    Batch { rows: rows.into_iter().map(|row| row.map(Cell::Text)).collect(), ..Batch::default() }
}

/// Returns the reason why a claim of the flow `f` fails.
pub(crate) async fn claim_failure(sink: &Arc<dyn FlowSink>, epoch: u64) -> Reason {
    match sink.claim(&grant("f", epoch, epoch.into())).await {
        Err(ClaimError::Failed(reason)) => reason,
        other => panic!("the claim did not fail: {other:?}"),
    }
}

/// Returns the reason of a write that must have failed.
pub(crate) fn failure(written: Written) -> Reason {
    let Written::Failed(reason) = written else { panic!("the write did not fail: {written:?}") };
    reason
}

#[track_caller]
pub(crate) fn assert_refuses(reason: &Reason, expected: &str) {
    assert!(reason.code == Code::SinkRefuses && reason.detail.contains(expected), "{expected}: {reason}");
}

/// Starts a write in a task of its own.
pub(crate) fn start_write((sink, grant): &Claim, seq: u64, batch: Batch) -> tokio::task::JoinHandle<Written> {
    tokio::spawn(sink.write(grant.permit(Moment(0)).unwrap(), seq, batch))
}

pub(crate) fn at(position: &str, batch: Batch) -> Batch {
    Batch { position: Some(Position(position.into())), ..batch }
}

/// Returns a batch that contains only `count` rejected records.
pub(crate) fn unreadable(count: usize) -> Batch {
    // Identical records would share one row.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let record = |_| Rejected::new("bad", format!("x{}", NEXT.fetch_add(1, Ordering::Relaxed)).as_bytes());
    Batch { rejected: (0..count).map(record).collect(), ..Batch::default() }
}

pub(crate) fn with_rejected(batch: Batch, raw: &str) -> Batch {
    let rejected = Rejected::valid("bad", raw.as_bytes());
    Batch { rejected: vec![rejected], ..batch }
}

pub(crate) async fn write(sink: &Arc<dyn FlowSink>, grant: &Grant, seq: u64, batch: Batch) -> Written {
    sink.write(grant.permit(Moment(0)).unwrap(), seq, batch).await
}

pub(crate) fn committed(rows: u64, rejected: u64) -> Written {
    Written::Committed { rows, rejected }
}

pub(crate) fn fenced(epoch: u64) -> Written {
    Written::Fenced { by: Token::first(1, epoch) }
}

pub(crate) fn claimed(seq: u64, position: Option<&str>) -> Result<Claimed, ClaimError> {
    Ok(Claimed { seq, position: position.map(|p| Position(p.into())), ..Claimed::default() })
}

pub(crate) fn open(sinks: &Sinks, spec: &Spec) -> Arc<dyn FlowSink> {
    sinks.handle(spec).unwrap()
}

/// A test database in which flows write to a table `t`.
pub(crate) trait Database {
    /// Returns the `sink` section of a flow document for table `t` with the given columns.
    fn sink(&self, columns: Value) -> Value;

    /// Opens a flow's sink for table `t` with one integer column `n`.
    fn handle(&self, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink>;

    /// Returns the values of column `n`, sorted.
    fn numbers(&self) -> Vec<i64>;

    /// Returns these columns of `t` as text, ordered by the first one. A missing value is `NULL`.
    fn select(&self, columns: &[&str]) -> Vec<Vec<String>>;

    /// Returns the sink's key in a flow document.
    fn kind(&self) -> String {
        self.sink(json!({})).as_object().unwrap().keys().next().unwrap().clone()
    }

    /// Returns the names of all tables, sorted.
    fn tables(&self) -> Vec<String>;

    /// Runs a statement in the database's own language directly, bypassing the sink, as an operator might.
    fn run(&self, sql: &str);

    /// Drops `t` and the fence table. Returns true if the sink's next operation fails because of that.
    fn drop_tables(&self) -> bool {
        self.run("DROP TABLE t; DROP TABLE tenure_flow_fence");
        true
    }

    /// Creates a table that has one column and one row.
    fn create_table(&self, name: &str) {
        self.run(&format!("CREATE TABLE {name} (mine bigint); INSERT INTO {name} VALUES (1)"));
    }

    fn drop_table(&self, name: &str) {
        self.run(&format!("DROP TABLE {name}"));
    }

    /// Changes `t` so that every write to it fails, without any row being at fault.
    fn break_table(&self) {
        self.run("ALTER TABLE t RENAME COLUMN n TO renamed");
    }

    /// Makes `t` reject a row whose `n` is already stored.
    fn reject_duplicates(&self) {
        self.run("CREATE UNIQUE INDEX unique_n ON t (n)");
    }

    /// Copies the `origin` column of the fence row of the flow `f` into `t`, so that `numbers` can read it.
    fn store_origin(&self) {
        self.run("INSERT INTO t (n) SELECT origin FROM tenure_flow_fence WHERE flow = 'f'");
    }

    /// Returns a `sink` section that names a column which the table does not have, so that no rows can be written.
    fn unfit(&self) -> Value {
        self.sink(json!({"missing": "/n"}))
    }

    /// Returns the `sink` section for the table `t` under another name, or under the same one if it has no other.
    fn respelled_table(&self, columns: Value) -> Value {
        let sink = self.sink(columns.clone());
        let (kind, settings) = sink.as_object().unwrap().iter().next().unwrap();
        let name = match kind.as_str() {
            "postgres" => "public.t".to_owned(),
            "sqlite" => "T".to_owned(),
            "mysql" => {
                let url = settings["url"]["value"].as_str().unwrap().split('?').next().unwrap();
                format!("{}.t", url.rsplit('/').next().unwrap())
            }
            _ => "t".to_owned(),
        };
        self.other_table(&name, columns)
    }

    /// Returns the `sink` section of a flow document for the given table and columns.
    fn other_table(&self, table: &str, columns: Value) -> Value {
        let mut sink = self.sink(columns);
        let options =
            sink.as_object_mut().unwrap().values_mut().flat_map(|it| it.as_object_mut().unwrap().values_mut());
        options.filter(|option| **option == "t").for_each(|name| *name = json!(table));
        sink
    }
}

/// Implements [`Database::select`] with a function that runs a query and returns its only column. `as_text` returns the
/// SQL that converts a column to text.
pub(crate) fn select_with(
    columns: &[&str],
    table: &str,
    as_text: fn(&str) -> String,
    query: impl FnOnce(&str) -> String,
) -> Vec<Vec<String>> {
    let values = Vec::from_iter(columns.iter().map(|name| format!("coalesce({}, 'NULL')", as_text(name)))).join(", ");
    let lines = query(&format!("SELECT concat_ws('~', {values}, '') FROM {table} ORDER BY {}", columns[0]));
    lines.lines().map(|line| line.split('~').take(columns.len()).map(str::to_owned).collect()).collect()
}

/// A sink handle, and the `Grant` with the fencing token that the handle used to claim its fence.
pub(crate) type Claim = (Arc<dyn FlowSink>, Grant);

/// Claims `handle` as the first holder of the flow `f`.
pub(crate) async fn first_claim(handle: Arc<dyn FlowSink>) -> Claim {
    let grant = grant("f", 1, 1);
    handle.claim(&grant).await.unwrap();
    (handle, grant)
}

/// Opens handles for the flows `f0`, `f1` and so on, and claims them all concurrently as their first holder.
pub(crate) async fn first_claims(database: &impl Database, sinks: &Sinks, flows: usize) -> Vec<Claim> {
    let names = (0..flows).map(|n| format!("f{n}"));
    let handles: Vec<_> = names.map(|name| (database.handle(sinks, &name), grant(&name, 1, 1))).collect();
    join_all(handles.iter().map(|(sink, g)| async { sink.claim(g).await.unwrap() })).await;
    handles
}

/// Reads the fencing token of the flow `f` from the sink.
pub(crate) async fn token_in(database: &dyn Database, sinks: &Sinks) -> Option<Token> {
    let id = FlowId::new("f").unwrap();
    let mut fences = sinks.read_fences(vec![(id.clone(), spec("f", database.sink(json!({}))))]).await;
    fences.remove(&id).unwrap().unwrap().map(|fence| fence.token)
}
