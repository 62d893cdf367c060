//! What a server does by itself, a few times a second: nothing here is busy at rest.

use std::{
    collections::BTreeSet,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver as _;
use tenure_store::state::Command;
use tokio::time::{Instant, MissedTickBehavior};

use crate::{
    core::{Core, Proposed},
    fatal::FatalHook,
    raft::{Leadership, Member, Proposal},
    rejoin,
    status::EngineStatus,
    survey,
    wire::{Ask, Request, Response},
};

/// When a snapshot is due by size, and how much log may stay behind it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Compaction {
    pub(crate) bytes: u64,
}

/// Starts all of it. Every task ends when the server stops.
pub(crate) fn start(core: &Arc<Core>, compaction: Compaction, fatal: FatalHook) {
    tokio::spawn(until_stopped(Arc::clone(core), progress(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), survey::run(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), end_leases(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), look_after_members(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), compact(Arc::clone(core), compaction)));
    tokio::spawn(until_stopped(Arc::clone(core), announce_address(Arc::clone(core))));
    tokio::spawn(until_stopped(Arc::clone(core), ask_whether_removed(Arc::clone(core), fatal.clone())));
    tokio::spawn(until_stopped(Arc::clone(core), mind_the_engine(Arc::clone(core), fatal)));
}

async fn until_stopped(core: Arc<Core>, task: impl Future<Output = ()>) {
    tokio::select! {
        () = task => {}
        () = core.stopped() => {}
    }
}

fn every(period: Duration) -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Watches at rest hear how far the store has come.
async fn progress(core: Arc<Core>) {
    let mut ticks = every(core.timing.progress);
    loop {
        ticks.tick().await;
        core.shared.tick();
    }
}

/// The leader looks for leases whose time is over, proves that it still leads, and proposes their
/// end in its own name.
async fn end_leases(core: Arc<Core>) {
    let patience = core.timing.lease_scan * 5;
    let mut ticks = every(core.timing.lease_scan);
    loop {
        ticks.tick().await;
        let Some(leadership) = core.leadership() else {
            core.lessor.rest();
            continue;
        };
        let due = core.shared.look(|applied| core.lessor.scan(leadership, &applied.state, Instant::now(), patience));
        if due.is_empty() {
            continue;
        }
        match core.proofs.obtain().await {
            Ok(proof) if proof.leader_id == leadership => {}
            Ok(_) | Err(_) => continue,
        }
        for lease in core.lessor.end(leadership, &due, Instant::now()) {
            tokio::spawn(propose_end(Arc::clone(&core), leadership, lease));
        }
    }
}

async fn propose_end(core: Arc<Core>, leadership: Leadership, lease: tenure_store::LeaseId) {
    let proposal = Proposal { command: Command::Revoke(lease), measured_by: Some(leadership) };
    match core.propose(proposal).await {
        Proposed::Applied(_) => tracing::info!("{lease} was not renewed in time and has ended"),
        Proposed::Elsewhere(_) => core.lessor.spare(leadership, lease),
        // It may still happen; it is not renewed until that is known or somebody else leads.
        Proposed::Unknown(why) => tracing::warn!("the end of {lease} was proposed, with unknown outcome: {why}"),
    }
}

/// The leader keeps the voters odd; the others ask it how everybody is.
async fn look_after_members(core: Arc<Core>) {
    let mut ticks = every(core.timing.membership);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = core.nudge.notified() => {}
        }
        if core.leadership().is_some() {
            core.tidy_members().await;
        } else {
            listen_to_the_leader(&core).await;
        }
        core.forget_strangers();
    }
}

async fn listen_to_the_leader(core: &Core) {
    let Some(addr) = core.leader_addr().filter(|addr| *addr != core.addr) else { return };
    let ask = Ask { relayed: true, request: Request::Status };
    if let Ok(Response::Status(status)) = core.lines.to(&addr).call(ask, core.timing.rpc).await {
        *core.heard.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), *status));
    }
}

impl Core {
    /// Where the other members are recorded, or where the survey has found them since.
    fn addresses_of_others(&self) -> Vec<String> {
        let recorded: Vec<(u64, String)> = self.shared.look(|applied| {
            let nodes = applied.membership.nodes().filter(|(id, _)| **id != self.me);
            nodes.map(|(id, node)| (*id, node.addr.clone())).collect()
        });
        recorded.into_iter().map(|(id, addr)| self.survey.address(id, addr)).collect()
    }

    /// Connections to servers that are no members any more are of no use.
    fn forget_strangers(&self) {
        let addrs: Vec<String> =
            self.shared.look(|applied| applied.membership.nodes().map(|(_, node)| node.addr.clone()).collect());
        self.lines.keep(|addr| addrs.iter().any(|known| known == addr));
    }
}

/// openraft takes a snapshot every so many entries; large entries make one due earlier.
async fn compact(core: Arc<Core>, compaction: Compaction) {
    let mut ticks = every(Duration::from_millis(500));
    let (mut covered, _) = core.log.volume();
    loop {
        ticks.tick().await;
        let (appended, kept) = core.log.volume();
        if appended.saturating_sub(covered) >= compaction.bytes {
            covered = appended;
            if core.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        // What is kept for followers that lag must not grow without a bound either.
        let snapshot = core.metrics().snapshot;
        if let Some(snapshot) = snapshot.filter(|_| kept as u64 > compaction.bytes * 2)
            && core.raft.trigger().purge_log(snapshot.index).await.is_err()
        {
            return;
        }
    }
}

/// Nobody tells a server that it was removed, while it was away or silent for long. So it asks, unless the leader has
/// lately counted it among the members.
async fn ask_whether_removed(core: Arc<Core>, fatal: FatalHook) {
    loop {
        // The start has just asked.
        tokio::time::sleep(core.timing.election_max).await;
        if core.is_counted() || core.members.is_leaving.load(Ordering::Relaxed) {
            continue;
        }
        if core.was_removed().await && !core.members.is_leaving.load(Ordering::Relaxed) {
            return fatal.pull(format!("member {} was removed from the cluster meanwhile", core.me));
        }
    }
}

impl Core {
    fn is_counted(&self) -> bool {
        let lately = |(at, status): (Instant, EngineStatus)| {
            at.elapsed() < self.timing.relief && status.members.iter().any(|member| member.id == self.me)
        };
        self.leadership().is_some() || self.heard().is_some_and(lately)
    }

    /// Whether the others say that this server is no member any more.
    pub(crate) async fn was_removed(&self) -> bool {
        // Who has never heard from a leader knows only whom it was told of.
        let others: BTreeSet<String> = self.addresses_of_others().into_iter().chain(self.hints.clone()).collect();
        rejoin::was_removed(&self.lines, self.me, others.iter().filter(|addr| **addr != self.addr), &self.timing).await
    }
}

/// After a restart under another name or address, the members are told.
async fn announce_address(core: Arc<Core>) {
    loop {
        // Nothing may be applied before a leader is elected, so the membership in the log counts too.
        let applied = core.shared.look(|applied| applied.membership.get_node(&core.me).cloned());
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
    /// The leader may not reach us where we are now, so we may not know it, and any member may. Nobody is
    /// asked to wait for a leader: it may be this server before long.
    async fn announce(&self, request: Request) {
        if let Response::Done = self.here(request.clone()).await {
            return;
        }
        let tell = |addr: String| {
            let (line, ask) = (self.lines.to(&addr), Ask { relayed: true, request: request.clone() });
            async move { line.call(ask, self.timing.rpc).await }
        };
        let mut told: BTreeSet<String> = self.addresses_of_others().into_iter().chain(self.hints.clone()).collect();
        told.remove(&self.addr);
        let mut answers: FuturesUnordered<_> = told.iter().cloned().map(tell).collect();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Response::Done) => return,
                Ok(Response::NotLeader { leader: Some(addr) }) if told.insert(addr.clone()) => answers.push(tell(addr)),
                _ => {}
            }
        }
    }
}

/// The consensus engine stops by itself only when it must not go on.
async fn mind_the_engine(core: Arc<Core>, fatal: FatalHook) {
    let mut metrics = core.raft.metrics();
    loop {
        let failed = metrics.borrow_watched().running_state.clone().err();
        let why = match failed {
            Some(e) => e.to_string(),
            None if metrics.changed().await.is_err() => "it is gone without a word".to_owned(),
            None => continue,
        };
        if !*core.stopping.borrow() {
            fatal.pull(format!("the consensus engine stopped: {why}"));
        }
        return;
    }
}
