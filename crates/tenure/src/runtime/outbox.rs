//! Batches a node's writes about its flows, so that many flows share one commit.
//!
//! A drain hands over hundreds of flows at once, and a separate commit for each would cost one disk sync per flow.
//! Every write carries its own guards, so batching does not change the outcome. If a guard fails, only the writes that
//! depend on it are rejected, and the rest are sent again.

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tenure_connect::world::World;
use tenure_core::{
    id::{FlowId, Revision},
    node::CommitResult,
};
use tenure_store::{Committed, Guard, Key, Store, TXN_OPS_MAX, Txn};
use tokio::sync::mpsc;

use crate::records::join;

/// A pending write for one flow.
#[derive(Debug, Clone)]
pub struct FlowWrite {
    /// The flow that the write is for.
    pub flow: FlowId,
    /// The revision of the inbox order that the write carries out.
    pub revision: Revision,
    /// The transaction, including its guards.
    pub txn: Txn,
    /// For a handover, the key of the target's node record. If the guard on this key fails, the target's session has
    /// ended.
    pub target: Option<Key>,
}

/// Maximum number of concurrent commits.
const COMMITS_MAX: usize = 4;
/// Timeout for a commit, after which its outcome counts as unknown. Scaled with the RPC timeout.
const COMMIT_PATIENCE: Duration = Duration::from_secs(3);

/// Commits writes until all senders have been dropped. `on_result` is called with the result of each write.
pub async fn run(
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    mut letters: mpsc::UnboundedReceiver<FlowWrite>,
    answer: impl Fn(FlowId, Revision, CommitResult) + Clone,
) {
    let mut under_way = FuturesUnordered::new();
    let mut waiting: Vec<FlowWrite> = Vec::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = under_way.next(), if !under_way.is_empty() => {}
            count = letters.recv_many(&mut waiting, TXN_OPS_MAX) => {
                if count == 0 && under_way.is_empty() && waiting.is_empty() {
                    return;
                }
            }
        }
        drop_superseded(&mut waiting);
        while !waiting.is_empty() && under_way.len() < COMMITS_MAX {
            let envelope = take_envelope(&mut waiting);
            under_way.push(send(Arc::clone(&world), Arc::clone(&store), envelope, answer.clone()));
        }
        if letters.is_closed() && waiting.is_empty() && letters.is_empty() {
            while under_way.next().await.is_some() {}
            return;
        }
    }
}

/// Keeps only the newest queued write for each flow, because the node has abandoned the older ones.
fn drop_superseded(waiting: &mut Vec<FlowWrite>) {
    let mut seen = HashSet::new();
    let mut newest_first: Vec<FlowWrite> =
        waiting.drain(..).rev().filter(|letter| seen.insert(letter.flow.clone())).collect();
    newest_first.reverse();
    *waiting = newest_first;
}

/// Takes as many queued writes as fit in one commit.
fn take_envelope(waiting: &mut Vec<FlowWrite>) -> Vec<FlowWrite> {
    let mut all = Txn::new();
    let mut count = 0;
    for letter in waiting.iter() {
        if count > 0 && !all.has_room_for(&letter.txn) {
            break;
        }
        join(&mut all, &letter.txn);
        count += 1;
    }
    waiting.drain(..count).collect()
}

async fn send(
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    mut envelope: Vec<FlowWrite>,
    answer: impl Fn(FlowId, Revision, CommitResult),
) {
    while !envelope.is_empty() {
        let committed = commit(&*world, &*store, joined(&envelope)).await;
        // Only the writes that depend on the failed guard are rejected. Nothing was committed, so the rest are sent
        // again.
        let rest = match &committed {
            Committed::Refused(guard) => {
                let (struck, rest) = envelope.into_iter().partition(|letter| letter.txn.guards.contains(guard));
                envelope = struck;
                rest
            }
            Committed::Done(_) | Committed::Unavailable(_) | Committed::Unknown(_) => Vec::new(),
        };
        for letter in envelope {
            answer(letter.flow.clone(), letter.revision, judge(&letter, &committed));
        }
        envelope = rest;
    }
}

fn joined(envelope: &[FlowWrite]) -> Txn {
    let mut all = Txn::new();
    envelope.iter().for_each(|letter| join(&mut all, &letter.txn));
    all
}

async fn commit(world: &dyn World, store: &dyn Store, txn: Txn) -> Committed {
    let answered = world.within(store.scale_timeout(COMMIT_PATIENCE), store.commit(txn)).await;
    answered.unwrap_or_else(|| Committed::Unknown("the commit timed out".to_owned()))
}

fn judge(letter: &FlowWrite, committed: &Committed) -> CommitResult {
    match committed {
        Committed::Done(_) => CommitResult::Done,
        Committed::Refused(Guard::CreatedAt(key, _)) if letter.target.as_ref() == Some(key) => CommitResult::TargetGone,
        Committed::Refused(_) => CommitResult::Refused,
        Committed::Unavailable(_) | Committed::Unknown(_) => CommitResult::NotNow,
    }
}
