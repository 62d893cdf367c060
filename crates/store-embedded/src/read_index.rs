//! Raft's read index: a quorum's confirmation, obtained after a request arrived, that this server is still the leader.
//! One confirmation serves all waiting requests.

use std::time::Duration;

use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use tokio::sync::{mpsc, oneshot};

use crate::raft::{LogId, Raft};

const WAITING: usize = 4096;

/// The queue of requests that are waiting for a read index.
#[derive(Clone, Debug)]
pub(crate) struct ReadIndexQueue(mpsc::Sender<oneshot::Sender<ReadIndex>>);

/// The log ID that a server must have applied before it serves a read. The ID also names the confirmed leadership.
pub(crate) type ReadIndex = Result<LogId, NoProof>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum NoProof {
    /// This server is not the leader. `leader` is the leader's address, if known.
    NotLeader { leader: Option<String> },
    /// A quorum did not respond.
    NoQuorum(String),
}

impl ReadIndexQueue {
    /// Spawns the task that serves the queue. The task exits when the last handle is dropped.
    pub(crate) fn start(raft: Raft, deadline: Duration) -> ReadIndexQueue {
        let (ask, waiting) = mpsc::channel(WAITING);
        tokio::spawn(prove(raft, waiting, deadline));
        ReadIndexQueue(ask)
    }

    /// Returns a read index whose leadership was confirmed after this call started.
    pub(crate) async fn obtain(&self) -> ReadIndex {
        let (tell, proof) = oneshot::channel();
        let ended = || NoProof::NoQuorum("the server is shutting down".to_owned());
        self.0.send(tell).await.map_err(|_| ended())?;
        proof.await.unwrap_or_else(|_| Err(ended()))
    }
}

async fn prove(raft: Raft, mut waiting: mpsc::Receiver<oneshot::Sender<ReadIndex>>, deadline: Duration) {
    while let Some(first) = waiting.recv().await {
        // Requests that arrive after this batch wait for the next round, because this round may have started before
        // them.
        let mut askers = vec![first];
        while let Ok(more) = waiting.try_recv() {
            askers.push(more);
        }
        let proof = one(&raft, deadline).await;
        for asker in askers {
            drop(asker.send(proof.clone()));
        }
    }
}

async fn one(raft: &Raft, deadline: Duration) -> ReadIndex {
    match tokio::time::timeout(deadline, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await {
        Ok(Ok(linearizer)) => Ok(*linearizer.read_log_id().log_id()),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to)))) => {
            Err(NoProof::NotLeader { leader: to.leader_node.map(|node| node.addr) })
        }
        Ok(Err(e)) => Err(NoProof::NoQuorum(e.to_string())),
        Err(_) => Err(NoProof::NoQuorum(format!("a quorum did not respond within {deadline:?}"))),
    }
}
