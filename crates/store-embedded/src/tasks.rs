//! A server's background tasks. They run a few times per second, and do almost no work while the store is idle.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver as _;
use tenure_store::{Revision, state::Command};
use tokio::time::{Instant, MissedTickBehavior};

use crate::{
    core::{Core, Proposed, survey},
    erasure,
    fatal::FatalHook,
    raft::{Leadership, Member, Proposal},
    rejoin,
    status::EngineStatus,
    wire::{Request, RequestEnvelope, Response},
};

/// The size of new entries that triggers a snapshot, however large the state is.
const MAX_SNAPSHOT_THRESHOLD: u64 = 64 * 1024 * 1024;

/// A leader counts as unreachable once the other servers' polls of its status have been missing for this many intervals.
/// The next leader must take over before any session becomes unconfirmed.
const MAX_MISSED_POLLS: u32 = 5;

/// The size limit of the Raft log. A snapshot is taken whenever the size of the new entries reaches a threshold. When
/// the log grows beyond twice that size, the entries that the snapshot covers are purged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Compaction {
    pub(crate) min_bytes: u64,
}

impl Compaction {
    /// The threshold follows the size of the last snapshot, so that snapshots write about as much as the log does.
    fn threshold(self, snapshot_bytes: u64) -> u64 {
        snapshot_bytes.min(MAX_SNAPSHOT_THRESHOLD).max(self.min_bytes)
    }
}

/// Spawns all background tasks. Each one exits when the server shuts down.
pub(crate) fn start(core: &Arc<Core>, compaction: Compaction, erased: Option<Revision>, fatal: FatalHook) {
    tokio::spawn(until_stopped(Arc::clone(core), erasure::run(Arc::clone(core), erased)));
    tokio::spawn(until_stopped(Arc::clone(core), progress(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), survey::run(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), expire_leases(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), maintain_membership(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), yield_if_unreachable(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), compact(Arc::clone(core), compaction)));
    tokio::spawn(until_stopped(Arc::clone(core), announce_address(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), detect_removal(Arc::clone(core), fatal.clone())));
    tokio::spawn(until_stopped(Arc::clone(core), monitor_raft(Arc::clone(core), fatal)));
}

async fn until_stopped(core: Arc<Core>, task: impl Future<Output = ()>) {
    tokio::select! {
        () = task => {}
        () = core.stopped() => {}
    }
}

fn ticker(period: Duration) -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Periodically reports the store's current revision to idle watches.
async fn progress(core: Arc<Core>) {
    let mut ticks = ticker(core.timing.progress);
    loop {
        ticks.tick().await;
        core.shared.tick();
    }
}

/// Expires leases. The leader scans for leases that are past their deadline. It then confirms its leadership with a
/// quorum and proposes each expiry. An expiry takes effect only if it is written in the same Raft term as the scan.
async fn expire_leases(core: Arc<Core>) {
    let stall_threshold = core.timing.lease_scan * 5;
    let mut ticks = ticker(core.timing.lease_scan);
    loop {
        ticks.tick().await;
        let Some(leadership) = core.leadership() else {
            core.lessor.reset();
            continue;
        };
        let due = core
            .shared
            .with_applied(|applied| core.lessor.scan(leadership, &applied.state, Instant::now(), stall_threshold));
        if due.is_empty() {
            continue;
        }
        match core.proofs.obtain().await {
            Ok(proof) if proof.leader_id == leadership => {}
            Ok(_) | Err(_) => continue,
        }
        for lease in core.lessor.begin_expiry(leadership, &due, Instant::now()) {
            tokio::spawn(propose_expiry(Arc::clone(&core), leadership, lease));
        }
    }
}

async fn propose_expiry(core: Arc<Core>, leadership: Leadership, lease: tenure_store::LeaseId) {
    let proposal = Proposal { command: Command::Revoke(lease), measured_by: Some(leadership) };
    match core.propose(proposal).await {
        Proposed::Applied(_) => tracing::info!("{lease} expired because it was not renewed in time"),
        Proposed::NotLeader(_) => core.lessor.cancel_expiry(leadership, lease),
        // The outcome is unknown, so the lease's expiry may still be committed. Keep rejecting renewals of this lease
        // until the expiry is committed or the leader changes.
        Proposed::Unknown(why) => tracing::warn!(
            "cannot commit the expiry of {lease}: {why}; this leader will not renew the lease, whether or \
             not the commit took effect"
        ),
    }
}

/// Maintains the Raft membership. The leader keeps the number of voters odd. The other servers poll the leader for the
/// status of each member.
async fn maintain_membership(core: Arc<Core>) {
    let mut ticks = ticker(core.timing.membership);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = core.wake_membership.notified() => {}
        }
        if core.leadership().is_some() {
            core.reconcile_members().await;
        } else {
            poll_leader_status(&core).await;
        }
        core.prune_connections();
    }
}

/// Transfers the leadership if the other voters acknowledge this leader's heartbeats, but cannot send it requests. A
/// firewall that blocks only incoming connections has this effect. The leader would otherwise let the sessions of all
/// other nodes expire.
async fn yield_if_unreachable(core: Arc<Core>) {
    let (mut ticks, mut missed) = (ticker(core.timing.membership), 0);
    loop {
        ticks.tick().await;
        let was_called = core.was_called.swap(false, Ordering::Relaxed);
        missed = if !was_called && core.leadership().is_some() && core.reaches_other_voters() { missed + 1 } else { 0 };
        if missed >= MAX_MISSED_POLLS {
            missed = 0;
            tracing::error!(
                "the other servers cannot connect to this server at {}; giving up the store's leadership. Check the \
                 firewall rules for that address",
                core.addr
            );
            // This server may never learn the result, because the next leader cannot connect to it either.
            drop(core.transfer_leadership().await);
        }
    }
}

async fn poll_leader_status(core: &Core) {
    let Some(addr) = core.leader_addr().filter(|addr| *addr != core.addr) else { return };
    if let Ok(Response::Status(status)) = core.call_leader(&addr, Request::Status, core.timing.rpc).await {
        *core.leader_status.lock() = Some((Instant::now(), *status));
    }
}

impl Core {
    /// Returns the other members' addresses from the Raft membership. If probing has found a member at a new address,
    /// returns the new address instead.
    fn addresses_of_others(&self) -> Vec<String> {
        let recorded: Vec<(u64, String)> = self.shared.with_applied(|applied| {
            let nodes = applied.membership.nodes().filter(|(id, _)| **id != self.me);
            nodes.map(|(id, node)| (*id, node.addr.clone())).collect()
        });
        recorded.into_iter().map(|(id, addr)| self.survey.address(id, addr)).collect()
    }

    /// Closes the connections to servers that are no longer members.
    fn prune_connections(&self) {
        let addrs: Vec<String> =
            self.shared.with_applied(|applied| applied.membership.nodes().map(|(_, node)| node.addr.clone()).collect());
        self.rpc_pool.retain(|addr| addrs.iter().any(|known| known == addr));
    }
}

/// Triggers snapshots by log size. openraft counts only entries, so large entries would otherwise let the log grow too
/// big.
async fn compact(core: Arc<Core>, compaction: Compaction) {
    let mut ticks = ticker(Duration::from_millis(500));
    // The entries from before a restart count too. Otherwise a server that restarts often would keep them all.
    let mut covered = 0;
    loop {
        ticks.tick().await;
        let (appended, kept) = core.log.volume();
        let threshold = compaction.threshold(core.shared.snapshot_bytes());
        if appended.saturating_sub(covered) >= threshold {
            covered = appended;
            if core.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        // Also limit the size of the log that is retained for lagging followers.
        let snapshot = core.metrics().snapshot;
        if let Some(snapshot) = snapshot.filter(|_| kept as u64 > threshold * 2)
            && core.raft.trigger().purge_log(snapshot.index).await.is_err()
        {
            return;
        }
    }
}

/// Detects that this server was removed from the cluster while it was unreachable. A removed server is not notified, so
/// this task periodically queries the other servers. The query is skipped if the leader has recently listed this server
/// as a member.
async fn detect_removal(core: Arc<Core>, fatal: FatalHook) {
    loop {
        // Sleep before the first check, because the server has just checked its membership during startup.
        tokio::time::sleep(core.timing.election_max).await;
        if core.is_confirmed_member() || core.members.is_leaving.load(Ordering::Relaxed) {
            continue;
        }
        if core.was_removed().await && !core.members.is_leaving.load(Ordering::Relaxed) {
            return fatal.trigger(format!("this server (member {}) has been removed from the cluster", core.me));
        }
    }
}

impl Core {
    fn is_confirmed_member(&self) -> bool {
        let lately = |(at, status): (Instant, EngineStatus)| {
            at.elapsed() < self.timing.voter_timeout && status.members.iter().any(|member| member.id == self.me)
        };
        self.leadership().is_some() || self.leader_status().is_some_and(lately)
    }

    /// Returns whether the other servers report that this server is no longer a member.
    pub(crate) async fn was_removed(&self) -> bool {
        // Include the `--join` addresses, because a server that has never reached a leader knows no members.
        let others: BTreeSet<String> =
            self.addresses_of_others().into_iter().chain(self.fallback_addrs.clone()).collect();
        rejoin::was_removed(&self.rpc_pool, self.me, others.iter().filter(|addr| **addr != self.addr), &self.timing)
            .await
    }
}

/// Sends this server's new name or address to the cluster, if either changed across a restart.
async fn announce_address(core: Arc<Core>) {
    loop {
        // Check both the applied membership and the latest one in the Raft log. The applied membership can be out of
        // date until a leader is elected.
        let applied = core.shared.with_applied(|applied| applied.membership.get_node(&core.me).cloned());
        let latest = core.metrics().membership_config.get_node(&core.me).cloned();
        let is_outdated = |node: &Member| node.addr != core.addr || node.name != core.name;
        if applied.iter().chain(&latest).any(is_outdated) {
            let request = Request::Move { member: core.me, name: core.name.clone(), addr: core.addr.clone() };
            core.announce(request).await;
        } else if applied.is_some() {
            return;
        }
        tokio::time::sleep(core.timing.membership).await;
    }
}

impl Core {
    /// Sends this server's new address to every known server.
    ///
    /// All servers are contacted because this server may not know the leader: the leader may be unable to reach it at
    /// the new address. If there is no leader, the requests fail at once. They do not wait for an election, because
    /// this server may be about to win that election.
    async fn announce(&self, request: Request) {
        if let Response::Done = self.execute_locally(request.clone()).await {
            return;
        }
        let send = |addr: String| {
            let (rpc, envelope) =
                (self.rpc_pool.to(&addr), RequestEnvelope { relayed: true, request: request.clone() });
            async move { rpc.call(envelope, self.timing.rpc).await }
        };
        let mut contacted: BTreeSet<String> =
            self.addresses_of_others().into_iter().chain(self.fallback_addrs.clone()).collect();
        contacted.remove(&self.addr);
        let mut responses: FuturesUnordered<_> = contacted.iter().cloned().map(send).collect();
        while let Some(response) = responses.next().await {
            match response {
                Ok(Response::Done) => return,
                Ok(Response::NotLeader { leader: Some(addr) }) if contacted.insert(addr.clone()) => {
                    responses.push(send(addr))
                }
                _ => {}
            }
        }
    }
}

/// Triggers the fatal hook if openraft stops unexpectedly, which it does only after an unrecoverable error.
async fn monitor_raft(core: Arc<Core>, fatal: FatalHook) {
    let mut metrics = core.raft.metrics();
    loop {
        let failed = metrics.borrow_watched().running_state.clone().err();
        let why = match failed {
            Some(e) => e.to_string(),
            None if metrics.changed().await.is_err() => "its task exited without reporting an error".to_owned(),
            None => continue,
        };
        if !*core.stopping.borrow() {
            fatal.trigger(format!("Raft stopped unexpectedly: {why}"));
        }
        return;
    }
}
