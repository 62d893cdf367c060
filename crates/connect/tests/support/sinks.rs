//! What every sink test needs: databases, handles, a grant, a batch.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_connect::{
    connectors::SinkOpener,
    record::{Batch, Cell, Position, Rejected},
    sink::{ClaimError, Claimed, FlowSink, Written, registry::Sinks},
};
use tenure_core::{
    flow::{OnLeaseLoss, Spec},
    grant::Grant,
    id::FlowId,
    moment::Moment,
    token::{Holder, Token},
};

use super::world;

/// One process's sinks.
pub(crate) fn sinks(name: &str) -> Sinks {
    Sinks::new(&format!("tenure/{name}"), world())
}

pub(crate) fn spec(flow: &str, sink: Value) -> Arc<Spec> {
    super::spec(&document(flow, sink, json!({"ndjson": {}})).to_string())
}

pub(crate) fn document(flow: &str, sink: Value, codec: Value) -> Value {
    json!({"id": flow, "source": {"tcp": {"address": "127.0.0.1:1"}}, "codec": codec, "sink": sink})
}

pub(crate) fn grant(flow: &str, epoch: u64, holder: u128) -> Grant {
    let flow = FlowId::new(flow).unwrap();
    Grant { flow, holder: Holder(holder), ..super::grant(OnLeaseLoss::RideThrough, epoch) }
}

/// Rows of whole numbers, one column each.
pub(crate) fn rows(numbers: impl IntoIterator<Item = i64>) -> Batch {
    let numbers: Vec<String> = numbers.into_iter().map(|n| n.to_string()).collect();
    Batch { rows: numbers.iter().map(|n| [Cell::Number(n)]).collect(), ..Batch::default() }
}

pub(crate) fn at(position: &str, batch: Batch) -> Batch {
    Batch { position: Some(Position(position.into())), ..batch }
}

/// Records that nobody can read.
pub(crate) fn unreadable(count: usize) -> Batch {
    let rejected = Rejected { error: "bad".into(), raw: Bytes::from_static(b"x"), length: 1 };
    Batch { rejected: vec![rejected; count], ..Batch::default() }
}

pub(crate) fn with_rejected(batch: Batch, raw: &str) -> Batch {
    let rejected =
        Rejected { error: "bad".into(), raw: Bytes::copy_from_slice(raw.as_bytes()), length: raw.len() as u64 };
    Batch { rejected: vec![rejected], ..batch }
}

pub(crate) async fn write(sink: &Arc<dyn FlowSink>, grant: &Grant, seq: u64, batch: Batch) -> Written {
    sink.write(grant.permit(Moment(0)).unwrap(), seq, batch).await
}

pub(crate) fn settled(rows: u64, rejected: u64) -> Written {
    Written::Settled { rows, rejected }
}

pub(crate) fn fenced(epoch: u64) -> Written {
    Written::Fenced { by: Token::first(1, epoch) }
}

pub(crate) fn claimed(seq: u64, position: Option<&str>) -> Result<Claimed, ClaimError> {
    Ok(Claimed { seq, position: position.map(|p| Position(p.into())) })
}

pub(crate) fn open(sinks: &Sinks, spec: &Spec) -> Arc<dyn FlowSink> {
    sinks.handle(spec).unwrap()
}

/// Where flows write into a table `t`.
pub(crate) trait Database {
    /// The sink of a flow's document: that table, with those columns.
    fn sink(&self, columns: Value) -> Value;

    /// A flow's handle into that table with a column `n` of whole numbers.
    fn handle(&self, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink>;

    /// What is in that column, in order.
    fn numbers(&self) -> Vec<i64>;

    /// The names of all tables, in order.
    fn tables(&self) -> Vec<String>;

    /// What an operator does behind the sink's back, in the database's language.
    fn run(&self, sql: &str);

    /// Removes `t` and the fences. True if the sink learns of that by an error.
    fn drop_tables(&self) -> bool {
        self.run("DROP TABLE t; DROP TABLE tenure_flow_fence");
        true
    }

    /// Stores the origin of the one fence as a number of `t`.
    fn store_origin(&self) {
        self.run("INSERT INTO t (n) SELECT origin FROM tenure_flow_fence");
    }

    /// A sink whose rows cannot go into its table.
    fn unfit(&self) -> Value {
        self.sink(json!({"missing": "/n"}))
    }

    /// The same sink with another table.
    fn other_table(&self, table: &str, columns: Value) -> Value {
        let mut sink = self.sink(columns);
        let options =
            sink.as_object_mut().unwrap().values_mut().flat_map(|it| it.as_object_mut().unwrap().values_mut());
        options.filter(|option| **option == "t").for_each(|name| *name = json!(table));
        sink
    }
}

/// A handle with the grant that it was claimed under.
pub(crate) type Claim = (Arc<dyn FlowSink>, Grant);

/// The handle of the flow `f`, claimed by its first holder.
pub(crate) async fn first_claim(handle: Arc<dyn FlowSink>) -> Claim {
    let grant = grant("f", 1, 1);
    handle.claim(&grant).await.unwrap();
    (handle, grant)
}

/// The handles of the flows `f0`, `f1`, ..., claimed together by their first holder.
pub(crate) async fn first_claims(database: &impl Database, sinks: &Sinks, flows: usize) -> Vec<Claim> {
    let names = (0..flows).map(|n| format!("f{n}"));
    let handles: Vec<_> = names.map(|name| (database.handle(sinks, &name), grant(&name, 1, 1))).collect();
    join_all(handles.iter().map(|(sink, g)| async { sink.claim(g).await.unwrap() })).await;
    handles
}

/// The greatest token that claimed the flow `f`, as the sink tells it.
pub(crate) async fn token_in(database: &dyn Database, sinks: &Sinks) -> Option<Token> {
    let id = FlowId::new("f").unwrap();
    let mut looked = sinks.look(vec![(id.clone(), spec("f", database.sink(json!({}))))]).await;
    looked.remove(&id).unwrap().unwrap()
}
