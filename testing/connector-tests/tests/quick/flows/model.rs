//! An in-memory model of a fenced sink, and a log of the events in a test.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::{Batch, Cell, Position, PositionTag, Row};
use tenure_connector::sink::{ClaimError, Claimed, FlowSink, Pacing, PendingWrite, Written};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::grant::{Grant, Permit};
use tokio::sync::oneshot;

/// The events of a test, in order.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    pub(crate) fn push(&self, line: impl Into<String>) {
        self.0.lock().unwrap().push(line.into());
    }

    /// Returns the events logged since the last call.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

/// A sink that follows the rules of the fence, in memory.
#[derive(Clone, Default)]
pub(crate) struct ModelSink(Arc<Mutex<Model>>);

#[derive(Default)]
struct Model {
    log: Log,
    fences: BTreeMap<FlowId, Fence>,
    rows: Vec<String>,
    rejected: Vec<String>,
    /// Whether writes stay pending until the test calls [`ModelSink::reply`].
    held: bool,
    waiting: VecDeque<Waiting>,
    claims_fail: bool,
    /// Whether a stopping flow may discard its queued records, as with an `http` sink.
    allows_discard: bool,
    /// Whether the sink is currently allowed to delay the most recent write.
    may_delay: bool,
    table_allowance: Duration,
    file_period: Option<Duration>,
    min_write_interval: Duration,
}

struct Fence {
    token: Token,
    holder: Holder,
    origin: u64,
    seq: u64,
    position: Option<Position>,
    tag: PositionTag,
}

struct Waiting {
    flow: FlowId,
    token: Token,
    seq: u64,
    batch: Batch,
    reply: oneshot::Sender<Written>,
}

impl ModelSink {
    pub(crate) fn new(log: Log) -> ModelSink {
        ModelSink(Arc::new(Mutex::new(Model { log, ..Model::default() })))
    }

    pub(crate) fn hold(&self, held: bool) {
        self.0.lock().unwrap().held = held;
    }

    pub(crate) fn claims_fail(&self) {
        self.0.lock().unwrap().claims_fail = true;
    }

    pub(crate) fn allow_discard(&self) {
        self.0.lock().unwrap().allows_discard = true;
    }

    pub(crate) fn may_delay(&self) -> bool {
        self.0.lock().unwrap().may_delay
    }

    pub(crate) fn set_table_allowance(&self, allowance: Duration) {
        self.0.lock().unwrap().table_allowance = allowance;
    }

    pub(crate) fn set_min_write_interval(&self, interval: Duration) {
        self.0.lock().unwrap().min_write_interval = interval;
    }

    pub(crate) fn set_file_period(&self, period: Duration) {
        self.0.lock().unwrap().file_period = Some(period);
    }

    pub(crate) fn rows(&self) -> Vec<String> {
        self.0.lock().unwrap().rows.clone()
    }

    /// Returns the text of each rejected record.
    pub(crate) fn rejected(&self) -> Vec<String> {
        self.0.lock().unwrap().rejected.clone()
    }

    /// Discards the pending writes, as if their node had crashed.
    pub(crate) fn drop_waiting(&self) {
        self.0.lock().unwrap().waiting.clear();
    }

    pub(crate) fn position(&self, flow: &FlowId) -> Option<Position> {
        self.0.lock().unwrap().fences.get(flow)?.position.clone()
    }

    /// Returns the number of rows in the oldest pending write.
    pub(crate) fn waiting_rows(&self) -> usize {
        self.0.lock().unwrap().waiting.front().expect("a write is pending").batch.rows.len()
    }

    pub(crate) fn waiting(&self) -> usize {
        self.0.lock().unwrap().waiting.len()
    }

    /// Applies the oldest pending write and sends its result. Returns false if the writer is no longer waiting for it.
    pub(crate) fn reply(&self) -> bool {
        let mut model = self.0.lock().unwrap();
        let write = model.waiting.pop_front().expect("a write is pending");
        let written = model.write(&write.flow, write.token, write.seq, write.batch);
        write.reply.send(written).is_ok()
    }

    /// Reports the oldest pending write as failed. If `carried_out` is true, the write is applied first.
    pub(crate) fn fail(&self, carried_out: bool) {
        let mut model = self.0.lock().unwrap();
        let write = model.waiting.pop_front().expect("a write is pending");
        if carried_out {
            model.write(&write.flow, write.token, write.seq, write.batch);
        }
        let reason = Reason::new(Code::SinkUnreachable, "the sink went away");
        assert!(write.reply.send(Written::Failed(reason)).is_ok());
    }

    /// Simulates a claim of the flow's fence by another holder.
    pub(crate) fn claimed_by_another(&self, flow: &FlowId, token: Token) {
        let mut model = self.0.lock().unwrap();
        let fence = model.fences.get_mut(flow).expect("the fence was claimed");
        (fence.token, fence.holder) = (token, Holder(999));
    }
}

impl Model {
    fn claim(&mut self, grant: &Grant) -> Result<Claimed, ClaimError> {
        if self.claims_fail {
            return Err(ClaimError::Failed(Reason::new(Code::SinkUnreachable, "no sink")));
        }
        let Grant { flow, token, holder, origin, .. } = grant;
        let fence = self.fences.entry(flow.clone()).or_insert(Fence {
            token: *token,
            holder: *holder,
            origin: *origin,
            seq: 0,
            position: None,
            tag: PositionTag::default(),
        });
        if fence.token > *token || (fence.token == *token && fence.holder != *holder) {
            return Err(ClaimError::Higher(fence.token));
        }
        (fence.token, fence.holder) = (*token, *holder);
        if *origin > fence.origin {
            (fence.origin, fence.position) = (*origin, None);
        }
        Ok(Claimed { seq: fence.seq, position: fence.position.clone(), tag: fence.tag })
    }

    fn write(&mut self, flow: &FlowId, token: Token, seq: u64, batch: Batch) -> Written {
        let fence = self.fences.get_mut(flow).expect("the fence was claimed");
        if fence.token != token {
            return Written::Fenced { by: fence.token };
        }
        assert_eq!(seq, fence.seq + 1, "sequence numbers have no gaps");
        (fence.seq, fence.tag) = (seq, batch.tag);
        fence.position = batch.position.or(fence.position.take());
        self.rows.extend(batch.rows.iter().map(shown));
        self.rejected.extend(batch.rejected.iter().map(|record| String::from_utf8_lossy(&record.raw).into_owned()));
        Written::Committed { rows: batch.rows.len() as u64, rejected: batch.rejected.len() as u64 }
    }
}

fn shown(row: Row<'_>) -> String {
    let cells = row.iter().map(|cell| match cell {
        Cell::Null => "-".to_owned(),
        Cell::Bool(b) => b.to_string(),
        Cell::Number(t) | Cell::Text(t) | Cell::Json(t) => t.to_owned(),
    });
    cells.collect::<Vec<_>>().join(",")
}

impl FlowSink for ModelSink {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let mut model = self.0.lock().unwrap();
        model.log.push(format!("claim {}", grant.token));
        Box::pin(std::future::ready(model.claim(grant)))
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        let mut model = self.0.lock().unwrap();
        model.log.push(format!("fence {}", grant.token));
        Box::pin(std::future::ready(model.claim(grant).map(drop)))
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> PendingWrite {
        let mut model = self.0.lock().unwrap();
        let rows: Vec<String> = batch.rows.iter().map(shown).collect();
        let bad_records =
            if batch.rejected.is_empty() { String::new() } else { format!(" +{} bad", batch.rejected.len()) };
        let position = batch.position.as_ref().map_or("-", |p| &p.0);
        model.log.push(match rows.len() {
            0..=8 => format!("write {seq}: {}{bad_records} -> {position}", rows.join(" ")),
            n => format!("write {seq}: {n} rows{bad_records} -> {position}"),
        });
        model.may_delay = batch.may_wait;
        let (flow, token) = (permit.grant.flow.clone(), permit.grant.token);
        if !model.held {
            return PendingWrite::done(model.write(&flow, token, seq, batch));
        }
        let (reply, outcome) = oneshot::channel();
        model.waiting.push_back(Waiting { flow, token, seq, batch, reply });
        PendingWrite::running(async move { outcome.await.expect("the model sends a result") })
    }

    fn begin_stop(&self) -> bool {
        self.0.lock().unwrap().allows_discard
    }

    fn pacing(&self) -> &dyn Pacing {
        self
    }
}

impl Pacing for ModelSink {
    fn file_period(&self) -> Option<Duration> {
        self.0.lock().unwrap().file_period
    }

    fn hurry(&self, _: &FlowId) {
        self.0.lock().unwrap().may_delay = false;
    }

    fn min_write_interval(&self) -> Duration {
        self.0.lock().unwrap().min_write_interval
    }

    fn time_for_rows(&self, took: Duration) -> Duration {
        took.saturating_sub(self.0.lock().unwrap().table_allowance)
    }
}
