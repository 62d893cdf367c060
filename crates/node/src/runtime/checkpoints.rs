//! Writes a node's checkpoints to the store. Changed checkpoints are written once a second, with many flows in each
//! commit.
//!
//! The writer first reads the stored checkpoint, and replaces it only with a newer one. It is therefore safe to retry
//! after a lost response, and a newer holder's checkpoint is never overwritten.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use tenure_connector::{push::Checkpoints, world::World};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::{
    checkpoint::Checkpoint,
    grant::{Grant, Validity},
};
use tenure_store::{Store, Txn};
use tokio::sync::{Notify, watch};

use super::calls;
use crate::{
    backend::BackendError,
    records::{handover, join, keys},
};

const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum time to wait for a flow's final checkpoint to be written. It is shorter than the five seconds that a
/// pipeline is given to shut down. If the wait times out, the records from the last second may be sent again.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of checkpoints in one commit. A commit has fewer if their positions are large, as a broker's can be.
const MAX_CHECKPOINTS_PER_COMMIT: usize = 40;
const MAX_CONCURRENT_COMMITS: usize = 8;

/// Writes checkpoints to the store. Each node has one, and clones share its state.
#[derive(Clone)]
pub struct CheckpointWriter {
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    unwritten: watch::Sender<BTreeMap<FlowId, PendingCheckpoint>>,
    flush_requested: Arc<Notify>,
}

struct PendingCheckpoint {
    checkpoint: Checkpoint,
    session: Validity,
    /// Whether a pipeline that is starting or shutting down is waiting for this checkpoint to be written.
    is_awaited: bool,
}

impl CheckpointWriter {
    /// Creates the writer. It writes nothing until [`CheckpointWriter::run`] is called.
    pub fn new(world: Arc<dyn World>, store: Arc<dyn Store>) -> CheckpointWriter {
        CheckpointWriter { world, store, unwritten: watch::Sender::default(), flush_requested: Arc::default() }
    }

    /// Writes checkpoints until the process exits.
    pub async fn run(self) {
        let (mut next, mut next_warning) = (Moment(0), Moment(0));
        loop {
            self.world.timeout(next.since(self.world.now()), self.flush_requested.notified()).await;
            let now = self.world.now();
            let due = self.due(now, now >= next);
            next = if now >= next { now.after(WRITE_INTERVAL) } else { next };
            let writes: Vec<_> = due.chunks(MAX_CHECKPOINTS_PER_COMMIT).map(|some| self.write(some)).collect();
            let ends: Vec<_> = stream::iter(writes).buffer_unordered(MAX_CONCURRENT_COMMITS).collect().await;
            if let Some(error) = ends.into_iter().find_map(Result::err) {
                if now >= next_warning {
                    next_warning = now.after(WARNING_INTERVAL);
                    tracing::warn!(%error, "cannot save the positions of flows with an http sink; retrying");
                }
                self.world.sleep(RETRY_DELAY).await;
                self.flush_requested.notify_one();
            }
        }
    }

    /// Returns the checkpoints to write now. Discards checkpoints that were taken during a node session that has since
    /// been lost, because their flows may have been deleted in the meantime.
    fn due(&self, now: Moment, all: bool) -> Vec<(FlowId, Checkpoint)> {
        self.unwritten.send_modify(|pending| pending.retain(|_, it| it.session.get() > Moment(0)));
        let pending = self.unwritten.borrow();
        let due = pending.iter().filter(|(_, it)| (all || it.is_awaited) && now < it.session.get());
        due.map(|(flow, it)| (flow.clone(), it.checkpoint.clone())).collect()
    }

    async fn write(&self, some: &[(FlowId, Checkpoint)]) -> Result<(), BackendError> {
        let (world, store) = (&*self.world, &*self.store);
        let snapshot =
            calls::read_all(world, store, some.iter().map(|(flow, _)| keys::checkpoint(flow)).collect()).await?;
        let mut txn = Txn::new();
        for (flow, ours) in some {
            let stored = calls::record::<Checkpoint>(&snapshot, keys::checkpoint(flow))?;
            if stored.as_ref().is_none_or(|stored| ours.is_after(&stored.value)) {
                let update = handover::checkpoint(flow, stored.map(|stored| stored.modified), ours);
                if !txn.has_room_for(&update) {
                    calls::commit(world, store, std::mem::replace(&mut txn, Txn::new())).await?;
                }
                join(&mut txn, &update);
            }
        }
        if !txn.ops.is_empty() {
            calls::commit(world, store, txn).await?;
        }
        self.unwritten.send_modify(|pending| {
            for (flow, written) in some {
                if pending.get(flow).is_some_and(|it| it.checkpoint == *written) {
                    pending.remove(flow);
                }
            }
        });
        Ok(())
    }
}

impl Checkpoints for CheckpointWriter {
    fn latest(&self, flow: FlowId) -> BoxFuture<'static, Result<Option<Checkpoint>, Reason>> {
        let (this, pending) = (self.clone(), self.unwritten.borrow().get(&flow).map(|it| it.checkpoint.clone()));
        Box::pin(async move {
            let stored = calls::read::<Checkpoint>(&*this.world, &*this.store, keys::checkpoint(&flow)).await;
            let stored = stored
                .map_err(|why| Reason::new(Code::SinkUnreachable, format!("cannot read the flow's position: {why}")))?;
            let both = stored.map(|stored| stored.value).into_iter().chain(pending);
            Ok(both.reduce(|stored, pending| if pending.is_after(&stored) { pending } else { stored }))
        })
    }

    fn committed(&self, grant: &Grant, checkpoint: Checkpoint) {
        // Do not notify the watch channel's receivers, because none of them waits for new checkpoints.
        self.unwritten.send_if_modified(|pending| {
            pending.insert(
                grant.flow.clone(),
                PendingCheckpoint { checkpoint, session: grant.validity.clone(), is_awaited: false },
            );
            false
        });
    }

    fn flush(&self, flow: FlowId) -> BoxFuture<'static, bool> {
        self.unwritten.send_if_modified(|pending| {
            pending.entry(flow.clone()).and_modify(|it| it.is_awaited = true);
            false
        });
        self.flush_requested.notify_one();
        let (world, mut unwritten) = (Arc::clone(&self.world), self.unwritten.subscribe());
        Box::pin(async move {
            let is_over = |pending: &BTreeMap<FlowId, PendingCheckpoint>| {
                pending.get(&flow).is_none_or(|it| world.now() >= it.session.get())
            };
            world.timeout(FLUSH_TIMEOUT, unwritten.wait_for(is_over)).await.is_some()
        })
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::{flow::broker_position::MAX_BROKER_POSITION_BYTES, token::Token};
    use tenure_store::memory::Memory;
    use tokio::runtime::Handle;

    use super::*;
    use crate::runtime::tokio_world::TokioWorld;

    #[tokio::test]
    async fn all_checkpoints_are_saved_even_if_they_do_not_fit_in_one_commit() {
        let writer = CheckpointWriter::new(Arc::new(TokioWorld::on(Handle::current())), Arc::new(Memory::new()));
        let (token, position) = (Token { lineage: 1, epoch: 1, attempt: 0 }, "\"".repeat(MAX_BROKER_POSITION_BYTES));
        let checkpoint = Checkpoint { token, seq: 1, origin: 0, about: String::new(), position, former: Vec::new() };
        let flows = (0..MAX_CHECKPOINTS_PER_COMMIT).map(|n| FlowId::new(&format!("f{n}")).unwrap());
        let all = Vec::from_iter(flows.map(|flow| (flow, checkpoint.clone())));
        writer.write(&all).await.unwrap();
        for (flow, checkpoint) in all {
            assert!(writer.latest(flow.clone()).await == Ok(Some(checkpoint)), "{flow}");
        }
    }
}
