//! Writes a node's checkpoints to the store. Changed checkpoints are written once a second, with many flows in each
//! commit. Every write first reads the stored checkpoint, so neither a lost response nor a newer holder needs special
//! handling.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use tenure_connect::{sink::http::Checkpoints, world::World};
use tenure_core::{
    checkpoint::Checkpoint,
    flow::{Reason, reason::Code},
    grant::{Grant, Validity},
    id::FlowId,
    moment::Moment,
};
use tenure_store::{Store, Txn};
use tokio::sync::{Notify, watch};

use super::calls;
use crate::{
    api::backend::Refusal,
    records::{handover, join, keys},
};

const EVERY: Duration = Duration::from_secs(1);
const AFTER_FAILURE: Duration = Duration::from_millis(50);
/// Maximum time to wait for a flow's final checkpoint to be written. It is below the five seconds that a pipeline has
/// to shut down. After a timeout, the last second of records may be sent again.
const FLUSH_WITHIN: Duration = Duration::from_secs(4);
/// Number of checkpoints that fit in one commit, even if every position has the maximum length and every byte is
/// escaped.
const PER_COMMIT: usize = 40;
const COMMITS_AT_ONCE: usize = 8;

/// Writes checkpoints to the store. Each node has one, and clones share its state.
#[derive(Clone)]
pub struct CheckpointWriter {
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    unwritten: watch::Sender<BTreeMap<FlowId, Noted>>,
    hurry: Arc<Notify>,
}

struct Noted {
    checkpoint: Checkpoint,
    session: Validity,
    /// Whether a pipeline that is shutting down is waiting for this checkpoint to be written.
    is_awaited: bool,
}

impl CheckpointWriter {
    /// Creates the writer. It writes nothing until [`CheckpointWriter::run`] is called.
    pub fn new(world: Arc<dyn World>, store: Arc<dyn Store>) -> CheckpointWriter {
        CheckpointWriter { world, store, unwritten: watch::Sender::default(), hurry: Arc::default() }
    }

    /// Writes checkpoints until the process exits.
    pub async fn run(self) {
        let mut next = Moment(0);
        loop {
            self.world.within(next.since(self.world.now()), self.hurry.notified()).await;
            let now = self.world.now();
            let due = self.due(now, now >= next);
            next = if now >= next { now.after(EVERY) } else { next };
            let writes: Vec<_> = due.chunks(PER_COMMIT).map(|some| self.write(some)).collect();
            let ends: Vec<_> = stream::iter(writes).buffer_unordered(COMMITS_AT_ONCE).collect().await;
            if ends.iter().any(Result::is_err) {
                self.world.sleep(AFTER_FAILURE).await;
                self.hurry.notify_one();
            }
        }
    }

    /// Returns the checkpoints to write now. Checkpoints from a lost session are dropped, because their flow and all
    /// its records may have been removed since.
    fn due(&self, now: Moment, all: bool) -> Vec<(FlowId, Checkpoint)> {
        self.unwritten.send_modify(|noted| noted.retain(|_, it| it.session.get() > Moment(0)));
        let noted = self.unwritten.borrow();
        let due = noted.iter().filter(|(_, it)| (all || it.is_awaited) && now < it.session.get());
        due.map(|(flow, it)| (flow.clone(), it.checkpoint.clone())).collect()
    }

    async fn write(&self, some: &[(FlowId, Checkpoint)]) -> Result<(), Refusal> {
        let (world, store) = (&*self.world, &*self.store);
        let there =
            calls::read_all(world, store, some.iter().map(|(flow, _)| keys::checkpoint(flow)).collect()).await?;
        let mut txn = Txn::new();
        for (flow, ours) in some {
            let stored = calls::record::<Checkpoint>(&there, keys::checkpoint(flow))?;
            if stored.as_ref().is_none_or(|stored| ours.is_after(&stored.value)) {
                join(&mut txn, &handover::checkpoint(flow, stored.map(|stored| stored.modified), ours));
            }
        }
        if !txn.ops.is_empty() {
            calls::commit(world, store, txn).await?;
        }
        self.unwritten.send_modify(|noted| {
            for (flow, written) in some {
                if noted.get(flow).is_some_and(|it| it.checkpoint == *written) {
                    noted.remove(flow);
                }
            }
        });
        Ok(())
    }
}

impl Checkpoints for CheckpointWriter {
    fn latest(&self, flow: FlowId) -> BoxFuture<'static, Result<Option<Checkpoint>, Reason>> {
        let (this, noted) = (self.clone(), self.unwritten.borrow().get(&flow).map(|it| it.checkpoint.clone()));
        Box::pin(async move {
            let stored = calls::read::<Checkpoint>(&*this.world, &*this.store, keys::checkpoint(&flow)).await;
            let stored = stored
                .map_err(|why| Reason::new(Code::SinkUnreachable, format!("cannot read the flow's position: {why}")))?;
            let both = stored.map(|stored| stored.value).into_iter().chain(noted);
            Ok(both.reduce(|stored, noted| if noted.is_after(&stored) { noted } else { stored }))
        })
    }

    fn settled(&self, grant: &Grant, checkpoint: Checkpoint) {
        // No task waits for new checkpoints, so there is no need to notify the receivers.
        self.unwritten.send_if_modified(|noted| {
            noted.insert(grant.flow.clone(), Noted { checkpoint, session: grant.validity.clone(), is_awaited: false });
            false
        });
    }

    fn flush(&self, flow: FlowId) -> BoxFuture<'static, ()> {
        self.unwritten.send_if_modified(|noted| {
            noted.entry(flow.clone()).and_modify(|it| it.is_awaited = true);
            false
        });
        self.hurry.notify_one();
        let (world, mut unwritten) = (Arc::clone(&self.world), self.unwritten.subscribe());
        Box::pin(async move {
            let is_over =
                |noted: &BTreeMap<FlowId, Noted>| noted.get(&flow).is_none_or(|it| world.now() >= it.session.get());
            drop(world.within(FLUSH_WITHIN, unwritten.wait_for(is_over)).await);
        })
    }
}
