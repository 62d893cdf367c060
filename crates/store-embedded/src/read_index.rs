//! Raft's read index. After a request arrives, the leader asks a quorum to confirm that it is still the leader. One
//! confirmation serves all requests that were waiting for it.

use std::time::Duration;

use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use tokio::sync::{mpsc, oneshot};

use crate::{raft::LogId, state_machine::Raft};

const QUEUE_CAPACITY: usize = 4096;

/// The queue of requests that are waiting for a read index.
#[derive(Clone, Debug)]
pub(crate) struct ReadIndexQueue(mpsc::Sender<oneshot::Sender<ReadIndex>>);

/// The log ID that a server must have applied before it serves a read. The ID also identifies the leader and term that
/// the quorum confirmed.
pub(crate) type ReadIndex = Result<LogId, ReadIndexError>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ReadIndexError {
    /// This server is not the leader. `leader` is the leader's address, if known.
    NotLeader { leader: Option<String> },
    /// A quorum did not respond.
    NoQuorum(String),
}

impl ReadIndexQueue {
    /// Spawns the task that serves the queue. The task exits when the last handle is dropped.
    pub(crate) fn start(raft: Raft, timeout: Duration) -> ReadIndexQueue {
        let (requests, waiting) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(serve_queue(raft, waiting, timeout));
        ReadIndexQueue(requests)
    }

    /// Returns a read index. A quorum always confirms the leader after this call has started, so an earlier
    /// confirmation is never reused.
    pub(crate) async fn obtain(&self) -> ReadIndex {
        let (reply, proof) = oneshot::channel();
        let ended = || ReadIndexError::NoQuorum("the server is shutting down".to_owned());
        self.0.send(reply).await.map_err(|_| ended())?;
        proof.await.unwrap_or_else(|_| Err(ended()))
    }
}

async fn serve_queue(raft: Raft, mut waiting: mpsc::Receiver<oneshot::Sender<ReadIndex>>, timeout: Duration) {
    while let Some(first) = waiting.recv().await {
        // Take only the requests that are already queued. A request needs a quorum confirmation that starts after the
        // request arrived, so later requests must wait for the next confirmation.
        let mut waiters = vec![first];
        while let Ok(more) = waiting.try_recv() {
            waiters.push(more);
        }
        let proof = confirm_leadership(&raft, timeout).await;
        for waiter in waiters {
            drop(waiter.send(proof.clone()));
        }
    }
}

async fn confirm_leadership(raft: &Raft, timeout: Duration) -> ReadIndex {
    match tokio::time::timeout(timeout, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await {
        Ok(Ok(linearizer)) => Ok(*linearizer.read_log_id().log_id()),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to)))) => {
            Err(ReadIndexError::NotLeader { leader: to.leader_node.map(|node| node.addr) })
        }
        Ok(Err(e)) => Err(ReadIndexError::NoQuorum(e.to_string())),
        Err(_) => Err(ReadIndexError::NoQuorum(format!("a quorum did not respond within {timeout:?}"))),
    }
}
