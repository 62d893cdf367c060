//! Cluster membership. The leader makes all membership changes here, one at a time; [`votes`] decides which change is
//! due.
//!
//! Member IDs are allocated from the replicated state and never reused, so a server that lost its disk can only rejoin
//! as a new member.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use openraft::{
    ChangeMembers, Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
};
use tenure_store::{
    Unavailable,
    state::{Command, Reply},
};
use tokio::{sync::Mutex, time::Instant};

use super::{Core, Proposed};
use crate::{
    raft::{Leadership, Member, Metrics, Outcome},
    votes::{self, MemberView, Step},
    wire::{Request, Response},
};

/// Maximum number of entries by which a learner may lag and still be promoted to voter.
const MAX_PROMOTION_LAG: u64 = 1_000;

/// When the leader is reported dead, the surviving voters start elections one after another, with this delay between
/// them.
const SUCCESSOR_DELAY: Duration = Duration::from_millis(50);

/// Delay between attempts to leave the cluster.
const LEAVE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// State for membership changes: a lock that serialises them, and how long the leader has observed each member.
#[derive(Debug, Default)]
pub(crate) struct Members {
    change_lock: Mutex<()>,
    known: parking_lot::Mutex<Known>,
    /// Set while this server is leaving the cluster. Finding that it is no longer a member is then expected, and is not
    /// an error.
    pub(crate) is_leaving: AtomicBool,
}

/// Records when the leader first saw each member. The times are reset in each new term.
#[derive(Debug, Default)]
struct Known {
    by: Option<Leadership>,
    since: BTreeMap<u64, Instant>,
}

type Change = ChangeMembers<u64, Member>;

impl Core {
    /// Adds a joining server as a learner with a new ID.
    pub(crate) async fn join(&self, name: String, addr: String) -> Response {
        let _guard = self.members.change_lock.lock().await;
        let Some(leadership) = self.leadership() else {
            return Response::NotLeader { leader: self.leader_addr() };
        };
        let mut stale = self.predecessors(&name, &addr);
        if let Some(id) = self.find_live_member(&stale).await {
            return alive(id, &stale[&id]);
        }
        // Existing members may have the same name or address as the joining server. Remove such a member only if it is
        // a learner. If it is a voter, it stays until a learner is promoted in its place.
        let voters: BTreeSet<u64> = self.metrics().membership_config.voter_ids().collect();
        stale.retain(|id, _| !voters.contains(id));
        // Check that this server stayed the leader while it waited for the old member to respond to a heartbeat. Only
        // the leader sends heartbeats. If this server lost leadership, a missing response does not prove that the old
        // member is dead.
        if self.leadership() != Some(leadership) {
            return Response::NotLeader { leader: self.leader_addr() };
        }
        let member = match self.propose(Command::AllocateId.into()).await {
            // Add 1 to skip member ID 1. The server that bootstrapped the cluster uses that ID, but did not get it from
            // the allocator.
            Proposed::Applied(Outcome::Reply(Reply::Id(id))) => id + 1,
            Proposed::Applied(_) => {
                return Response::Unavailable(
                    "the store's leader could not allocate a member ID for the joining server".to_owned(),
                );
            }
            Proposed::NotLeader(leader) => return Response::NotLeader { leader },
            Proposed::Unknown(why) => return Response::Unavailable(why),
        };
        let mut changes = vec![Change::AddNodes(BTreeMap::from([(member, Member { name, addr })]))];
        if !stale.is_empty() {
            changes.push(Change::RemoveNodes(stale.into_keys().collect()));
        }
        match self.change(Change::Batch(changes)).await {
            Ok(()) => {
                self.wake_membership.notify_one();
                Response::Joined { cluster: self.cluster, member }
            }
            Err(response) => response,
        }
    }

    /// Returns the members with the same name or address as a joining server. The joining server replaces such a member
    /// if that member never started or has lost its disk.
    fn predecessors(&self, name: &str, addr: &str) -> BTreeMap<u64, Member> {
        let metrics = self.metrics();
        let same = metrics.membership_config.nodes().filter(|(_, node)| node.name == name || node.addr == addr);
        same.map(|(id, node)| (*id, node.clone())).collect()
    }

    /// Returns one of `members` that responds to a heartbeat sent after this call. An earlier response does not count,
    /// because the member may have lost its disk since then. It may even be the server that is now asking to join.
    async fn find_live_member(&self, members: &BTreeMap<u64, Member>) -> Option<u64> {
        if members.is_empty() {
            return None;
        }
        let started = Instant::now();
        let mut metrics_rx = self.raft.metrics();
        let responded = async {
            loop {
                let metrics = metrics_rx.borrow_watched().clone();
                let alive = members
                    .keys()
                    .find(|id| heartbeat_age(&metrics, **id).is_some_and(|beat| beat < started.elapsed()));
                if alive.is_some() {
                    return alive.copied();
                }
                metrics_rx.changed().await.ok()?;
            }
        };
        tokio::time::timeout(self.reachability_window(), responded).await.ok().flatten()
    }

    /// Records a member's new name or address.
    pub(crate) async fn relocate(&self, member: u64, name: String, addr: String) -> Response {
        self.survey.announced(member, &addr);
        let _guard = self.members.change_lock.lock().await;
        let node = Member { name, addr };
        match self.change(Change::SetNodes(BTreeMap::from([(member, node)]))).await {
            Ok(()) => Response::Done,
            Err(response) => response,
        }
    }

    /// Removes a member permanently. If the member was a voter, an up-to-date learner is promoted in its place where
    /// possible. The number of voters stays odd.
    pub(crate) async fn remove(&self, member: u64) -> Response {
        let _guard = self.members.change_lock.lock().await;
        if self.leadership().is_none() {
            return Response::NotLeader { leader: self.leader_addr() };
        }
        if member == self.me {
            return Response::Refused(
                "cannot remove this server because it is the store's leader; transfer leadership to another \
                 server first"
                    .to_owned(),
            );
        }
        let member_views = self.member_views();
        if !member_views.iter().any(|view| view.id == member) {
            return Response::Done;
        }
        let voters = votes::without(&member_views, member, self.me);
        let changed = match self.change(Change::ReplaceAllVoters(voters)).await {
            Ok(()) => self.change(Change::RemoveNodes(BTreeSet::from([member]))).await,
            Err(response) => Err(response),
        };
        match changed {
            Ok(()) => Response::Done,
            Err(response) => response,
        }
    }

    /// Completes a membership change that an earlier leader started, or makes the next change that is due. Called
    /// periodically; does nothing unless this server is the leader.
    pub(crate) async fn reconcile_members(&self) {
        let _guard = self.members.change_lock.lock().await;
        if self.leadership().is_none() {
            return;
        }
        let step = match self.unfinished() {
            Some(voters) => Some(Step::SetVoters(voters)),
            None => votes::next(&self.member_views(), self.me, &self.timing.member_timeouts()),
        };
        let (change, what) = match step {
            Some(Step::SetVoters(voters)) => {
                let what = format!("the store's voters are now members {voters:?}");
                (Change::ReplaceAllVoters(voters), what)
            }
            Some(Step::Remove(member)) => {
                let what =
                    format!("removed member {member} from the store because it has been unreachable for too long");
                (Change::RemoveNodes(BTreeSet::from([member])), what)
            }
            None => return,
        };
        match self.change(change).await {
            Ok(()) => tracing::info!("{what}"),
            Err(response) => {
                tracing::debug!("cannot change the store's membership yet: {}; retrying", response.unexpected())
            }
        }
    }

    /// Returns the target voters of a joint-consensus change that is in progress.
    fn unfinished(&self) -> Option<BTreeSet<u64>> {
        let metrics = self.metrics();
        let configs = metrics.membership_config.get_joint_config();
        (configs.len() > 1).then(|| configs.last().cloned()).flatten()
    }

    async fn change(&self, change: Change) -> Result<(), Response> {
        let changed = tokio::time::timeout(self.timing.commit, self.raft.change_membership(change, true)).await;
        match changed {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Err(Response::NotLeader { leader: to.leader_node.map(|node| node.addr) })
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                e @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
            )))) => Err(Response::Unavailable(e.to_string())),
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(e)))) => {
                Err(Response::Refused(e.to_string()))
            }
            Ok(Err(e)) => Err(Response::Unknown(e.to_string())),
            Err(_) => Err(Response::Unknown(format!(
                "a quorum did not confirm the membership change within {:?}",
                self.timing.commit
            ))),
        }
    }

    fn member_views(&self) -> Vec<MemberView> {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = members.voter_ids().collect();
        let needed = metrics.last_log_index.unwrap_or(0).saturating_sub(MAX_PROMOTION_LAG);
        let known_for = self.known_for(members.nodes().map(|(id, _)| *id).collect());
        let matched = |id: u64| {
            let replication = metrics.replication.as_ref()?;
            replication.get(&id)?.as_ref().map(|matching| matching.index)
        };
        let is_up = |id: u64| id == self.me || self.is_reachable(&metrics, id);
        let is_replaced = |id: u64, node: &Member| {
            let mut others = members.nodes().filter(|(other, _)| **other > id);
            others.any(|(other, theirs)| (theirs.name == node.name || theirs.addr == node.addr) && is_up(*other))
        };
        let view = |(id, node): (&u64, &Member)| MemberView {
            id: *id,
            voter: voters.contains(id),
            ready: *id == self.me || (is_up(*id) && matched(*id).is_some_and(|index| index >= needed)),
            silent: if *id == self.me {
                Duration::ZERO
            } else {
                heartbeat_age(&metrics, *id).unwrap_or(Duration::MAX).min(known_for[id])
            },
            replaced: is_replaced(*id, node),
        };
        members.nodes().map(view).collect()
    }

    /// Returns, for each member, how long ago this server first saw the member during its current term as leader. A
    /// member never counts as unreachable for longer than that. This excludes the time before the member joined.
    fn known_for(&self, members: BTreeSet<u64>) -> BTreeMap<u64, Duration> {
        let mut known = self.members.known.lock();
        let leadership = self.leadership();
        if known.by != leadership {
            *known = Known { by: leadership, since: BTreeMap::new() };
        }
        known.since.retain(|id, _| members.contains(id));
        members.into_iter().map(|id| (id, known.since.entry(id).or_insert_with(Instant::now).elapsed())).collect()
    }

    /// Whether a member has recently responded to a heartbeat. `metrics` must be the leader's.
    pub(crate) fn is_reachable(&self, metrics: &Metrics, id: u64) -> bool {
        heartbeat_age(metrics, id).is_some_and(|beat| beat < self.reachability_window())
    }

    /// Whether enough other voters respond to heartbeats to form a quorum without this server.
    pub(crate) fn reaches_other_voters(&self) -> bool {
        let metrics = self.metrics();
        let voters = || metrics.membership_config.voter_ids();
        voters().filter(|id| *id != self.me && self.is_reachable(&metrics, *id)).count() > voters().count() / 2
    }

    fn reachability_window(&self) -> Duration {
        self.timing.election_max * 2
    }
}

/// Returns the time since the leader sent the last heartbeat that the member acknowledged.
fn heartbeat_age(metrics: &Metrics, id: u64) -> Option<Duration> {
    let beat = metrics.heartbeat.as_ref().and_then(|beats| beats.get(&id).copied().flatten());
    beat.map(|at| at.elapsed())
}

fn alive(id: u64, node: &Member) -> Response {
    Response::Refused(format!(
        "server {node} is alive in this cluster as member {id}; choose another name and address, or remove \
         that member first"
    ))
}

impl Core {
    /// Leaves the cluster permanently. This server first gives up leadership, and then its membership. The removal is
    /// retried until it succeeds, because the leader may be leaving too. An error means that this server is the last
    /// voter and must keep its data.
    pub(crate) async fn leave(&self) -> Result<(), Unavailable> {
        self.members.is_leaving.store(true, Ordering::Relaxed);
        loop {
            if self.metrics().state.is_leader() {
                self.promote_successor().await;
                if self.is_alone() {
                    self.members.is_leaving.store(false, Ordering::Relaxed);
                    return Err(Unavailable {
                        why: "this server cannot leave the cluster because it is the last voter".to_owned(),
                    });
                }
                // Ignore the result. If the transfer succeeded, the removal request goes to the new leader. If it
                // failed, the loop tries again.
                drop(self.transfer_leadership().await);
            }
            match self.execute_on_leader(Request::Remove { member: self.me }, false).await {
                Response::Done => return Ok(()),
                other => tracing::debug!("cannot leave the cluster yet: {}; retrying", other.unexpected()),
            }
            // A removed member is not notified of new leaders, so check with the other servers whether the removal
            // succeeded.
            if self.was_removed().await {
                return Ok(());
            }
            tokio::time::sleep(LEAVE_RETRY_DELAY).await;
        }
    }

    fn is_alone(&self) -> bool {
        self.metrics().membership_config.voter_ids().all(|id| id == self.me)
    }

    /// If this server is the only voter, temporarily promotes a learner that has caught up, so that leadership can be
    /// transferred to it.
    async fn promote_successor(&self) {
        let _guard = self.members.change_lock.lock().await;
        if !self.is_alone() {
            return;
        }
        if let Some(successor) = self.member_views().iter().find(|view| !view.voter && view.ready) {
            let changed = self.change(Change::ReplaceAllVoters(BTreeSet::from([self.me, successor.id]))).await;
            if let Err(response) = changed {
                tracing::debug!("cannot promote member {} to voter yet: {}", successor.id, response.unexpected());
            }
        }
    }

    /// Transfers leadership to the most up-to-date voter.
    pub(crate) async fn transfer_leadership(&self) -> Result<Option<u64>, Unavailable> {
        let metrics = self.metrics();
        if !metrics.state.is_leader() {
            return Ok(metrics.current_leader);
        }
        let others =
            metrics.membership_config.voter_ids().filter(|id| *id != self.me && self.is_reachable(&metrics, *id));
        let matched = |id: &u64| metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
        let Some(to) = others.max_by_key(matched) else {
            return Err(Unavailable { why: "no other voter is reachable to take over leadership".to_owned() });
        };
        let unavailable = |why: String| Unavailable { why };
        self.raft.trigger().transfer_leader(to).await.map_err(|e| unavailable(e.to_string()))?;
        match tokio::time::timeout(Duration::from_secs(2), self.leader_other_than(Some(self.me))).await {
            Ok(Some(leader)) => Ok(Some(leader)),
            Ok(None) | Err(_) => {
                Err(unavailable(format!("member {to} did not take over leadership within two seconds")))
            }
        }
    }

    /// Starts an early election if the dead server at `addr` was the leader. The surviving voter with the lowest ID
    /// starts an election immediately. If no leader is elected, the other voters try one after another.
    ///
    /// Voters grant their vote even though the leader lease has not expired. This is safe because the leader lease only
    /// prevents disruptive elections, and no read or write relies on it for correctness. If the leader is in fact
    /// alive, the only cost is an unnecessary election.
    pub(crate) async fn replace_dead_leader(&self, addr: &str) {
        let metrics = self.metrics();
        let Some(leader) = metrics.current_leader else { return };
        let is_gone = metrics.membership_config.get_node(&leader).is_some_and(|node| node.addr == addr);
        let mut successors = metrics.membership_config.voter_ids().filter(|id| *id != leader);
        let Some(rank) = successors.position(|id| id == self.me).filter(|_| is_gone) else { return };
        tokio::time::sleep(SUCCESSOR_DELAY * rank as u32).await;
        if self.metrics().vote != metrics.vote {
            return;
        }
        let request = openraft::raft::TransferLeaderRequest::new(metrics.vote, self.me, None);
        if let Err(e) = self.raft.handle_transfer_leader(request).await {
            tracing::debug!("cannot start an early election: {e}; waiting for the election timeout");
        }
    }
}
