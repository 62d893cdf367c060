//! Request handling of one server. The leader handles requests itself; other servers forward them to the leader.

pub(crate) mod members;
mod status;
pub(crate) mod survey;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, RaftError},
};
use parking_lot::Mutex;
use tenure_store::{
    Committed, LeaseId, Revision, Snapshot, Unavailable,
    prefixes::Prefixes,
    state::{Command, Reply},
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use self::{members::Members, survey::Survey};
use crate::{
    accept,
    lessor::{Lessor, NotRenewed},
    log::Log,
    raft::{Leadership, LogId, Metrics, Outcome, Proposal},
    read_index::{ReadIndexError, ReadIndexQueue},
    rpc::{RpcError, RpcPool},
    snapshot::Snapshots,
    state_machine::{Progress, Raft, Shared},
    status::EngineStatus,
    timing::RaftTiming,
    transport::Transport,
    wire::{Request, RequestEnvelope, Response},
};

/// Delay before retrying a request that is known not to have been executed.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The shared state of one running server.
pub(crate) struct Core {
    pub(crate) me: u64,
    pub(crate) cluster: u128,
    pub(crate) name: String,
    pub(crate) addr: String,
    pub(crate) transport: Arc<dyn Transport>,
    /// Addresses to try if no known cluster member is still at its recorded address.
    pub(crate) fallback_addrs: Vec<String>,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) log: Log,
    pub(crate) lessor: Lessor,
    pub(crate) proofs: ReadIndexQueue,
    pub(crate) rpc_pool: RpcPool<RequestEnvelope, Response>,
    pub(crate) timing: RaftTiming,
    pub(crate) members: Members,
    pub(crate) survey: Arc<Survey>,
    pub(crate) started: Instant,
    /// Wakes the task that maintains the membership.
    pub(crate) wake_membership: Notify,
    /// The last status received from the leader, and the time at which it arrived.
    pub(crate) leader_status: Mutex<Option<(Instant, EngineStatus)>>,
    /// Set by each request of another server.
    pub(crate) was_called: AtomicBool,
    pub(crate) stopping: watch::Sender<bool>,
}

/// The result of proposing a log entry.
pub(crate) enum Proposed {
    Applied(Outcome),
    /// The entry was definitely not proposed, because this server is not the leader. Holds the leader's address, if
    /// known.
    NotLeader(Option<String>),
    /// The entry was proposed, but it is unknown whether it was committed.
    Unknown(String),
}

impl Core {
    /// Proposes one log entry and waits until this server has applied it.
    pub(crate) async fn propose(&self, proposal: Proposal) -> Proposed {
        match tokio::time::timeout(self.timing.commit, self.raft.client_write(proposal)).await {
            Ok(Ok(written)) => Proposed::Applied(written.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Proposed::NotLeader(to.leader_node.map(|node| node.addr))
            }
            Ok(Err(e)) => Proposed::Unknown(e.to_string()),
            Err(_) => Proposed::Unknown(format!("a quorum did not confirm the write within {:?}", self.timing.commit)),
        }
    }

    /// Returns openraft's current metrics.
    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the ID (term and leader) of this server's current leadership. Returns `None` unless this server is the
    /// leader and has applied all entries from earlier terms.
    pub(crate) fn leadership(&self) -> Option<Leadership> {
        let leader = self.raft.as_leader().ok()?;
        let leadership = leader.to_committed_leader_id();
        (self.shared.progress().leadership() == Some(leadership)).then_some(leadership)
    }

    /// Executes a request locally if this server is the leader, and forwards it to the leader otherwise. A failed
    /// request is retried for a while if it definitely had no effect, or if it is idempotent. Other requests are never
    /// retried.
    pub(crate) async fn execute_on_leader(&self, request: Request, relayed: bool) -> Response {
        let until = Instant::now() + self.timing.retry_window;
        loop {
            let leader = match self.execute_locally(request.clone()).await {
                Response::NotLeader { leader } => leader,
                reply => return reply,
            };
            if relayed {
                return Response::NotLeader { leader };
            }
            if let Some(reply) = self.relay(leader, &request).await {
                return reply;
            }
            if Instant::now() >= until || *self.stopping.borrow() {
                return Response::Unavailable(
                    "the store has no leader: quorum is lost, or an election is in progress".to_owned(),
                );
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Forwards a request to the leader. Returns `None` if the request failed but is safe to retry. A retry is safe if
    /// the request was definitely not executed, or is idempotent.
    async fn relay(&self, leader: Option<String>, request: &Request) -> Option<Response> {
        let addr = leader.or_else(|| self.leader_addr()).filter(|addr| *addr != self.addr)?;
        let timeout = if request.is_idempotent() { self.timing.rpc } else { self.timing.commit + self.timing.rpc };
        match self.call_leader(&addr, request.clone(), timeout).await {
            Ok(Response::NotLeader { .. }) | Err(RpcError::NotSent(_)) => None,
            Ok(reply) => Some(reply),
            Err(RpcError::Lost(_)) if request.is_idempotent() => None,
            Err(RpcError::Lost(why)) => {
                Some(Response::Unknown(format!("the request to the leader at {addr} failed: {why}")))
            }
        }
    }

    /// Sends a request to the leader at `addr`. Gives up an idempotent request as soon as another server is elected. A
    /// frozen leader would otherwise hold it for the entire `timeout`, which grows with the session TTL.
    pub(crate) async fn call_leader(
        &self,
        addr: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, RpcError> {
        let (rpc, is_idempotent) = (self.rpc_pool.to(addr), request.is_idempotent());
        let former = self.raft.metrics().borrow_watched().current_leader;
        // Poll in a fixed order so that simulation runs are deterministic.
        tokio::select! {
            biased;
            response = rpc.call(RequestEnvelope { relayed: true, request }, timeout) => response,
            Some(leader) = self.leader_other_than(former), if is_idempotent => {
                Err(RpcError::Lost(format!("member {leader} has become the leader")))
            }
        }
    }

    /// Waits until this server knows a leader other than `former`, and returns it. Returns `None` if Raft has stopped.
    async fn leader_other_than(&self, former: Option<u64>) -> Option<u64> {
        let mut metrics_rx = self.raft.metrics();
        loop {
            let leader = metrics_rx.borrow_watched().current_leader.filter(|leader| Some(*leader) != former);
            if leader.is_some() {
                return leader;
            }
            metrics_rx.changed().await.ok()?;
        }
    }

    pub(crate) fn leader_addr(&self) -> Option<String> {
        let metrics = self.metrics();
        let leader = metrics.current_leader?;
        metrics.membership_config.get_node(&leader).map(|node| node.addr.clone())
    }

    /// Executes a request if this server is the leader.
    pub(crate) async fn execute_locally(&self, request: Request) -> Response {
        match request {
            Request::Commit(txn) => self.write(Command::Txn(txn)).await,
            Request::Grant(ttl) => self.write(Command::grant(ttl)).await,
            Request::Revoke(lease) => self.write(Command::Revoke(lease)).await,
            Request::KeepAlive(lease) => self.renew(lease).await,
            Request::ReadIndex => match self.proofs.obtain().await {
                Ok(index) => Response::ReadIndex(index.into()),
                Err(e) => e.into(),
            },
            Request::Join { name, addr } => self.join(name, addr).await,
            Request::Move { member, name, addr } => self.relocate(member, name, addr).await,
            Request::Remove { member } => self.remove(member).await,
            Request::Read(_) | Request::Status => {
                Response::Unavailable("read and status requests are served locally, not by the leader".to_owned())
            }
        }
    }

    async fn write(&self, command: Command) -> Response {
        match self.propose(command.into()).await {
            Proposed::Applied(Outcome::Reply(reply)) => reply.into(),
            Proposed::Applied(Outcome::Stale | Outcome::Nothing) => {
                Response::Unavailable("the store did not execute the command, so nothing was changed".to_owned())
            }
            Proposed::NotLeader(leader) => Response::NotLeader { leader },
            Proposed::Unknown(why) => Response::Unknown(why),
        }
    }

    /// Renews a lease. First asks a quorum to confirm that this server is still the leader, because a server that has
    /// been replaced as leader must not extend leases.
    async fn renew(&self, lease: LeaseId) -> Response {
        let proof = match self.proofs.obtain().await {
            Ok(proof) => proof,
            Err(e) => return e.into(),
        };
        if !self.wait_applied(proof, self.timing.rpc).await {
            return Response::Unavailable(
                "cannot renew the lease because the store's leader has not caught up with its Raft log yet".to_owned(),
            );
        }
        // Check that the quorum confirmed this server's leadership for the current Raft term. Lease deadlines are
        // tracked per term, so a confirmation from an earlier term is not valid even if this server was re-elected.
        if self.leadership() != Some(proof.leader_id) {
            return Response::NotLeader { leader: self.leader_addr() };
        }
        let renewed = self
            .shared
            .with_applied(|applied| self.lessor.renew(lease, proof.leader_id, &applied.state, Instant::now()));
        match renewed {
            Ok(renewal) => Response::Renewed(renewal),
            Err(NotRenewed::Deposed) => Response::NotLeader { leader: self.leader_addr() },
            Err(NotRenewed::Expiring) => Response::Unavailable(format!(
                "cannot renew {lease} because it has passed its deadline and is being revoked"
            )),
        }
    }

    /// Handles any store request, local or remote.
    pub(crate) async fn reply(&self, RequestEnvelope { relayed, request }: RequestEnvelope) -> Response {
        self.was_called.fetch_or(relayed, Ordering::Relaxed);
        match request {
            Request::Status => Response::Status(Box::new(self.status())),
            Request::Read(prefixes) => match self.read(&Prefixes::new(prefixes)).await {
                Ok(Snapshot { at, entries }) => Response::Snapshot { at, entries },
                Err(Unavailable { why }) => Response::Unavailable(why),
            },
            request => {
                let reply = self.execute_on_leader(request, relayed).await;
                self.catch_up_with(&reply).await;
                reply
            }
        }
    }

    /// Waits until a commit is applied locally, so that later reads and watches on this server see it.
    async fn catch_up_with(&self, reply: &Response) {
        if let Response::Committed(Committed::Done(at)) = reply {
            self.wait(self.timing.rpc, |mark| mark.revision >= *at).await;
        }
    }

    /// Performs a linearizable read: the snapshot includes every commit that was acknowledged before the call.
    pub(crate) async fn read(&self, prefixes: &Prefixes) -> Result<Snapshot, Unavailable> {
        self.catch_up().await?;
        Ok(self.shared.with_applied(|applied| applied.state.read(prefixes)))
    }

    /// Waits until this server has applied every commit that was acknowledged before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Unavailable> {
        let why = match self.execute_on_leader(Request::ReadIndex, false).await {
            Response::ReadIndex(id) if self.wait_applied(id.into(), self.timing.retry_window).await => return Ok(()),
            Response::ReadIndex(_) => "this server's copy of the store has not caught up with the leader".to_owned(),
            other => other.unexpected(),
        };
        Err(Unavailable { why })
    }

    /// Waits until this server is up to date enough to open a watch. Otherwise the watch could report older state than
    /// its caller has already seen.
    pub(crate) async fn ready_to_watch(&self, from: Option<Revision>) -> Result<(), Unavailable> {
        match from {
            Some(seen) if self.has_history_since(seen) => Ok(()),
            // The watch will start with a full listing. Catch up first, because the listing must include every
            // acknowledged commit.
            _ => self.catch_up().await,
        }
    }

    fn has_history_since(&self, seen: Revision) -> bool {
        self.shared.with_applied(|applied| applied.state.changes_since(seen, &Prefixes::default()).is_some())
    }

    /// Waits until this server has applied the given entry. Returns `false` on timeout.
    async fn wait_applied(&self, id: LogId, timeout: Duration) -> bool {
        self.wait(timeout, |mark| mark.index() >= Some(id.index)).await
    }

    async fn wait(&self, timeout: Duration, reached: impl Fn(&Progress) -> bool) -> bool {
        let mut progress = self.shared.subscribe();
        tokio::time::timeout(timeout, progress.wait_for(reached)).await.is_ok_and(|waited| waited.is_ok())
    }

    /// Completes when the server shuts down.
    pub(crate) async fn stopped(&self) {
        accept::stopped(self.stopping.subscribe()).await;
    }

    pub(crate) fn leader_status(&self) -> Option<(Instant, EngineStatus)> {
        self.leader_status.lock().clone()
    }
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Response {
        match reply {
            Reply::Committed(committed) => Response::Committed(committed),
            Reply::Granted(lease) => Response::Granted(lease),
            Reply::Id(_) => Response::Done,
        }
    }
}

impl From<ReadIndexError> for Response {
    fn from(none: ReadIndexError) -> Response {
        match none {
            ReadIndexError::NotLeader { leader } => Response::NotLeader { leader },
            ReadIndexError::NoQuorum(why) => Response::Unavailable(why),
        }
    }
}
