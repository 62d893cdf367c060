//! A simulated standard output, which is a sink without a fence or a stored position. Only sessions prevent two holders
//! from printing at the same time. The real sink needs a thread, so it is tested in its own crate instead.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::{BoxFuture, ready};
use tenure_codec::record::{Batch, Cell, Row};
use tenure_connector::{
    sink::{ClaimError, Claimed, FlowSink, PendingWrite, Written},
    world::World,
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::grant::{Grant, Permit};

use crate::{event::Event, executor::lock, sinks::Line};

/// How long the consumer of the output takes to read a batch.
const READS: Duration = Duration::from_millis(2);

/// The last record of each flow that any process has printed. Clones share the same state.
#[derive(Clone, Default)]
pub struct Paper(Arc<Mutex<BTreeMap<FlowId, u64>>>);

impl Paper {
    /// Returns the number of a flow's last printed record.
    pub fn last(&self, flow: &FlowId) -> Option<u64> {
        lock(&self.0).get(flow).copied()
    }
}

/// One process's standard output. Clones write to the same output.
#[derive(Clone)]
pub struct SimStdout {
    /// The process that owns the output.
    pub line: Line,
    /// The process's clock.
    pub world: Arc<dyn World>,
    /// Where the printed records are noted.
    pub paper: Paper,
}

impl FlowSink for SimStdout {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (pid, flow, token) = (self.line.pid, grant.flow.clone(), grant.token);
        self.line.history.record(Event::ClaimSent { pid, flow: flow.clone(), token, runs: true });
        self.line.history.record(Event::Unfenced { pid, flow, token });
        Box::pin(ready(Ok(Claimed::default())))
    }

    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(ready(Ok(())))
    }

    fn write(&self, permit: Permit<'_>, _: u64, batch: Batch) -> PendingWrite {
        let (this, flow, token) = (self.clone(), permit.grant.flow.clone(), permit.grant.token);
        let until = permit.until.cloned();
        PendingWrite::running(async move {
            this.world.sleep(READS).await;
            if until.is_some_and(|until| this.world.now() >= until.get()) {
                return Written::Failed(Reason::new(Code::LeaseDoubtful, "the session's validity ended before"));
            }
            let last = batch.rows.iter().last().and_then(number);
            lock(&this.paper.0).extend(last.map(|last| (flow.clone(), last)));
            this.line.history.record(Event::Printed { pid: this.line.pid, flow, token });
            Written::Committed { rows: batch.rows.len() as u64, rejected: batch.rejected.len() as u64 }
        })
    }
}

/// Extracts a record's number from its row, which holds the record's original JSON text.
fn number(row: Row<'_>) -> Option<u64> {
    let Some(Cell::Json(text)) = row.iter().next() else { return None };
    text.chars().filter(char::is_ascii_digit).collect::<String>().parse().ok()
}
