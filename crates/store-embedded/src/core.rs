//! Request handling of one server. The leader handles requests itself; other servers forward them to the leader.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use tenure_store::{
    Committed, LeaseId, Revision, Snapshot, Unavailable,
    prefixes::Prefixes,
    state::{Command, Reply},
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{
    accept,
    lessor::{Lessor, NotRenewed},
    log::Log,
    members::Members,
    raft::{Leadership, LogId, Metrics, Outcome, Proposal, Raft},
    read_index::{NoProof, ReadIndexQueue},
    rpc::{NoAnswer, Rpcs},
    snapshot::Snapshots,
    state_machine::{Mark, Shared},
    status::EngineStatus,
    survey::Survey,
    timing::RaftTiming,
    transport::Transport,
    wire::{Ask, Request, Response},
};

/// Delay before retrying a request that is known not to have been executed.
const AGAIN: Duration = Duration::from_millis(20);

/// The shared state of one running server.
pub(crate) struct Core {
    pub(crate) me: u64,
    pub(crate) cluster: u128,
    pub(crate) name: String,
    pub(crate) addr: String,
    pub(crate) transport: Arc<dyn Transport>,
    /// Fallback addresses to try if all known members have changed their addresses.
    pub(crate) hints: Vec<String>,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) log: Log,
    pub(crate) lessor: Lessor,
    pub(crate) proofs: ReadIndexQueue,
    pub(crate) lines: Rpcs<Ask, Response>,
    pub(crate) timing: RaftTiming,
    pub(crate) members: Members,
    pub(crate) survey: Arc<Survey>,
    pub(crate) started: Instant,
    /// Wakes the task that maintains the membership.
    pub(crate) nudge: Notify,
    /// The last status received from the leader, and the time at which it arrived.
    pub(crate) heard: Mutex<Option<(Instant, EngineStatus)>>,
    pub(crate) stopping: watch::Sender<bool>,
}

/// The result of proposing a log entry.
pub(crate) enum Proposed {
    Applied(Outcome),
    /// The entry was definitely not proposed, because this server is not the leader. Holds the leader's address, if
    /// known.
    Elsewhere(Option<String>),
    /// The entry was proposed, but it is unknown whether it was committed.
    Unknown(String),
}

impl Core {
    /// Proposes one log entry and waits until this server has applied it.
    pub(crate) async fn propose(&self, proposal: Proposal) -> Proposed {
        match tokio::time::timeout(self.timing.commit, self.raft.client_write(proposal)).await {
            Ok(Ok(written)) => Proposed::Applied(written.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Proposed::Elsewhere(to.leader_node.map(|node| node.addr))
            }
            Ok(Err(e)) => Proposed::Unknown(e.to_string()),
            Err(_) => Proposed::Unknown(format!("a quorum did not confirm the write within {:?}", self.timing.commit)),
        }
    }

    /// Returns openraft's current metrics.
    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns this server's leadership, if it is the leader and has applied all entries from earlier terms.
    pub(crate) fn leadership(&self) -> Option<Leadership> {
        let leader = self.raft.as_leader().ok()?;
        let leadership = leader.to_committed_leader_id();
        (self.shared.mark().leadership() == Some(leadership)).then_some(leadership)
    }

    /// Executes a request locally if this server is the leader, and forwards it to the leader otherwise. A request that
    /// definitely had no effect is retried for a while. A request that may have had an effect is never retried.
    pub(crate) async fn lead(&self, request: Request, relayed: bool) -> Response {
        let until = Instant::now() + self.timing.offer;
        loop {
            let leader = match self.here(request.clone()).await {
                Response::NotLeader { leader } => leader,
                answer => return answer,
            };
            if relayed {
                return Response::NotLeader { leader };
            }
            if let Some(answer) = self.relay(leader, &request).await {
                return answer;
            }
            if Instant::now() >= until || *self.stopping.borrow() {
                return Response::Unavailable(
                    "the store has no leader: quorum is lost, or an election is in progress".to_owned(),
                );
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Forwards a request to the leader. Returns `None` if it is safe to retry, because the request was definitely not
    /// executed or is idempotent.
    async fn relay(&self, leader: Option<String>, request: &Request) -> Option<Response> {
        let addr = leader.or_else(|| self.leader_addr()).filter(|addr| *addr != self.addr)?;
        let patience = if request.is_repeatable() { self.timing.rpc } else { self.timing.commit + self.timing.rpc };
        let ask = Ask { relayed: true, request: request.clone() };
        match self.lines.to(&addr).call(ask, patience).await {
            Ok(Response::NotLeader { .. }) | Err(NoAnswer::NotSent(_)) => None,
            Ok(answer) => Some(answer),
            Err(NoAnswer::Lost(_)) if request.is_repeatable() => None,
            Err(NoAnswer::Lost(why)) => {
                Some(Response::Unknown(format!("the request to the leader at {addr} failed: {why}")))
            }
        }
    }

    pub(crate) fn leader_addr(&self) -> Option<String> {
        let metrics = self.metrics();
        let leader = metrics.current_leader?;
        metrics.membership_config.get_node(&leader).map(|node| node.addr.clone())
    }

    /// Executes a request if this server is the leader.
    pub(crate) async fn here(&self, request: Request) -> Response {
        match request {
            Request::Commit(txn) => self.write(Command::Txn(txn)).await,
            Request::Grant(ttl) => self.write(Command::grant(ttl)).await,
            Request::Revoke(lease) => self.write(Command::Revoke(lease)).await,
            Request::KeepAlive(lease) => self.renew(lease).await,
            Request::ReadIndex => match self.proofs.obtain().await {
                Ok(index) => Response::ReadIndex(index),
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
                Response::Unavailable("the command had no effect".to_owned())
            }
            Proposed::Elsewhere(leader) => Response::NotLeader { leader },
            Proposed::Unknown(why) => Response::Unknown(why),
        }
    }

    /// Renews a lease. Leadership is confirmed after the request arrives, because a deposed leader must not extend
    /// leases.
    async fn renew(&self, lease: LeaseId) -> Response {
        let proof = match self.proofs.obtain().await {
            Ok(proof) => proof,
            Err(e) => return e.into(),
        };
        if !self.reach(proof, self.timing.rpc).await {
            return Response::Unavailable("this server has not caught up with the log".to_owned());
        }
        // The confirmation may be stale. A later leadership, even of this same server, tracks its own deadlines.
        if self.leadership() != Some(proof.leader_id) {
            return Response::NotLeader { leader: self.leader_addr() };
        }
        let renewed =
            self.shared.look(|applied| self.lessor.renew(lease, proof.leader_id, &applied.state, Instant::now()));
        match renewed {
            Ok(renewal) => Response::Renewed(renewal),
            Err(NotRenewed::Deposed) => Response::NotLeader { leader: self.leader_addr() },
            Err(NotRenewed::Ending) => Response::Unavailable(format!("{lease} is already being expired")),
        }
    }

    /// Handles any store request, local or remote.
    pub(crate) async fn answer(&self, Ask { relayed, request }: Ask) -> Response {
        match request {
            Request::Status => Response::Status(Box::new(self.status())),
            Request::Read(prefixes) => match self.read(&Prefixes::new(prefixes)).await {
                Ok(Snapshot { at, entries }) => Response::Snapshot { at, entries },
                Err(Unavailable { why }) => Response::Unavailable(why),
            },
            request => {
                let answer = self.lead(request, relayed).await;
                self.catch_up_with(&answer).await;
                answer
            }
        }
    }

    /// Waits until a commit is applied locally, so that later reads and watches on this server see it.
    async fn catch_up_with(&self, answer: &Response) {
        if let Response::Committed(Committed::Done(at)) = answer {
            self.wait(self.timing.rpc, |mark| mark.revision >= *at).await;
        }
    }

    /// Performs a linearizable read: the snapshot includes every commit that was acknowledged before the call.
    pub(crate) async fn read(&self, prefixes: &Prefixes) -> Result<Snapshot, Unavailable> {
        self.catch_up().await?;
        Ok(self.shared.look(|applied| applied.state.read(prefixes)))
    }

    /// Waits until this server has applied every commit that was acknowledged before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Unavailable> {
        let why = match self.lead(Request::ReadIndex, false).await {
            Response::ReadIndex(index) if self.reach(index, self.timing.offer).await => return Ok(()),
            Response::ReadIndex(_) => "this server has not caught up with the leader".to_owned(),
            other => other.unexpected(),
        };
        Err(Unavailable { why })
    }

    /// Ensures that a watch opened now does not report older state than its reader has already seen.
    pub(crate) async fn ready_to_watch(&self, from: Option<Revision>) -> Result<(), Unavailable> {
        match from {
            Some(seen) if self.remembers(seen) => Ok(()),
            // The watch will start with a full listing, which must be as current as a read.
            _ => self.catch_up().await,
        }
    }

    fn remembers(&self, seen: Revision) -> bool {
        self.shared.look(|applied| applied.state.changes_since(seen, &Prefixes::default()).is_some())
    }

    /// Waits until this server has applied the given entry. Returns `false` on timeout.
    async fn reach(&self, id: LogId, patience: Duration) -> bool {
        self.wait(patience, |mark| mark.index() >= Some(id.index)).await
    }

    async fn wait(&self, patience: Duration, reached: impl Fn(&Mark) -> bool) -> bool {
        let mut progress = self.shared.follow();
        tokio::time::timeout(patience, progress.wait_for(reached)).await.is_ok_and(|waited| waited.is_ok())
    }

    /// Completes when the server shuts down.
    pub(crate) async fn stopped(&self) {
        accept::stopped(self.stopping.subscribe()).await;
    }

    pub(crate) fn heard(&self) -> Option<(Instant, EngineStatus)> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner).clone()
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

impl From<NoProof> for Response {
    fn from(none: NoProof) -> Response {
        match none {
            NoProof::NotLeader { leader } => Response::NotLeader { leader },
            NoProof::NoQuorum(why) => Response::Unavailable(why),
        }
    }
}
