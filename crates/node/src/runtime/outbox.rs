//! Batches a node's writes about its flows, so that many flows share one commit.
//!
//! A drain hands over hundreds of flows at once, and a separate commit for each would cost one disk sync per flow.
//! Every write carries its own guards, so batching does not change the outcome. If a guard fails, only the writes that
//! depend on it are rejected, and the rest are sent again.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tenure_connector::world::World;
use tenure_control::node::CommitResult;
use tenure_document::id::{FlowId, Revision};
use tenure_store::{Committed, Guard, Key, MAX_TXN_OPS, Store, Txn};
use tokio::sync::mpsc;

use crate::records::join;

/// A pending write for one flow.
#[derive(Debug, Clone)]
pub struct FlowWrite {
    /// The flow that the write is for.
    pub flow: FlowId,
    /// The revision of the inbox order that this write carries out. An inbox order tells the node to run, hand over or
    /// stop the flow.
    pub revision: Revision,
    /// The transaction, including its guards.
    pub txn: Txn,
    /// For a handover, the store key of the next holder's node record. If the transaction's guard on this key fails,
    /// the next holder's session has ended.
    pub target: Option<Key>,
}

/// Maximum number of concurrent commits.
const MAX_CONCURRENT_COMMITS: usize = 4;
/// Timeout for a commit, after which its outcome counts as unknown. Scaled with the RPC timeout.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Commits writes until all senders have been dropped. `on_result` is called with the result of each write.
pub async fn run(
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    mut writes: mpsc::UnboundedReceiver<FlowWrite>,
    on_result: impl Fn(FlowId, Revision, CommitResult) + Clone,
) {
    let mut in_flight = FuturesUnordered::new();
    let (mut waiting, mut received) = (Queue::default(), Vec::new());
    loop {
        tokio::select! {
            biased;
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            count = writes.recv_many(&mut received, MAX_TXN_OPS) => {
                if count == 0 && in_flight.is_empty() && waiting.is_empty() {
                    return;
                }
            }
        }
        for FlowWrite { flow, revision, .. } in received.drain(..).filter_map(|write| waiting.push(write)) {
            on_result(flow, revision, CommitResult::NotNow);
        }
        while !waiting.is_empty() && in_flight.len() < MAX_CONCURRENT_COMMITS {
            let batch = waiting.take_batch();
            in_flight.push(send(Arc::clone(&world), Arc::clone(&store), batch, on_result.clone()));
        }
        if writes.is_closed() && waiting.is_empty() && writes.is_empty() {
            while in_flight.next().await.is_some() {}
            return;
        }
    }
}

/// The writes that are waiting to be committed, in order of arrival. Only the newest write for each flow is kept,
/// because no two of them could both pass their guards.
#[derive(Default)]
struct Queue {
    writes: BTreeMap<u64, FlowWrite>,
    /// The key in `writes` of each flow's write.
    numbers: HashMap<FlowId, u64>,
    last_number: u64,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns the write that this one replaces, if the node may be waiting for its result. A result names only the
    /// flow and the revision, so writes with the same revision share one.
    fn push(&mut self, write: FlowWrite) -> Option<FlowWrite> {
        self.last_number += 1;
        let (earlier, revision) = (self.numbers.insert(write.flow.clone(), self.last_number), write.revision);
        self.writes.insert(self.last_number, write);
        self.writes.remove(&earlier?).filter(|replaced| replaced.revision != revision)
    }

    /// Takes as many of the oldest writes as fit in one commit.
    fn take_batch(&mut self) -> Vec<FlowWrite> {
        let (mut all, mut batch) = (Txn::new(), Vec::new());
        while let Some(next) =
            self.writes.first_entry().filter(|it| batch.is_empty() || all.has_room_for(&it.get().txn))
        {
            let write = next.remove();
            self.numbers.remove(&write.flow);
            join(&mut all, &write.txn);
            batch.push(write);
        }
        batch
    }
}

async fn send(
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    mut batch: Vec<FlowWrite>,
    on_result: impl Fn(FlowId, Revision, CommitResult),
) {
    while !batch.is_empty() {
        let committed = commit(&*world, &*store, joined(&batch)).await;
        // Reject only the writes that have the failed guard (precondition). Nothing was committed, so send the other
        // writes again.
        let rest = match &committed {
            Committed::Refused(guard) => {
                let (rejected, rest) = batch.into_iter().partition(|write| write.txn.guards.contains(guard));
                batch = rejected;
                rest
            }
            Committed::Done(_) | Committed::Unavailable(_) | Committed::Unknown(_) => Vec::new(),
        };
        for write in batch {
            on_result(write.flow.clone(), write.revision, result_of(&write, &committed));
        }
        batch = rest;
    }
}

fn joined(batch: &[FlowWrite]) -> Txn {
    let mut all = Txn::new();
    batch.iter().for_each(|write| join(&mut all, &write.txn));
    all
}

async fn commit(world: &dyn World, store: &dyn Store, txn: Txn) -> Committed {
    let result = world.timeout(store.scale_timeout(COMMIT_TIMEOUT), store.commit(txn)).await;
    result.unwrap_or_else(|| Committed::Unknown("the commit timed out".to_owned()))
}

fn result_of(write: &FlowWrite, committed: &Committed) -> CommitResult {
    match committed {
        Committed::Done(_) => CommitResult::Done,
        Committed::Refused(Guard::CreatedAt(key, _)) if write.target.as_ref() == Some(key) => CommitResult::TargetGone,
        Committed::Refused(_) => CommitResult::Refused,
        Committed::Unavailable(_) | Committed::Unknown(_) => CommitResult::NotNow,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_write_needs_a_result_unless_its_successor_has_the_same_revision() {
        let mut queue = Queue::default();
        let replaced = [("a", 1), ("b", 1), ("a", 2), ("a", 2)].map(|(flow, revision)| {
            let (flow, revision) = (FlowId::new(flow).unwrap(), Revision(revision));
            queue.push(FlowWrite { flow, revision, txn: Txn::new(), target: None }).map(|write| write.revision.0)
        });
        assert_eq!(replaced, [None, None, Some(1), None]);
        assert_eq!(Vec::from_iter(queue.take_batch().iter().map(|write| write.revision.0)), [1, 2]);
    }
}
