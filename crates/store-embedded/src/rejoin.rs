//! A server whose member was removed while it was away. Nobody tells it, and its own log says otherwise: it would
//! run on, alone. So it asks the others before it goes on, and then joins them anew.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::EntryPayload;
use tokio::time::Instant;

use crate::{
    data_dir::{DataDir, Identity},
    error::EngineError,
    log::disk::{Disk, Loaded, Stamp},
    raft::{Member, Membership},
    rpc::{Rpc, Rpcs},
    snapshot::Snapshots,
    timing::RaftTiming,
    wire::{Ask, Request, Response},
};

/// So long between two looks at a server that has not applied enough yet.
const AGAIN: Duration = Duration::from_millis(20);

/// Where the other members are, as far as this directory knows.
pub(crate) fn others(loaded: &Loaded, of_snapshot: Option<Membership>, me: u64) -> BTreeSet<String> {
    let of_snapshot = of_snapshot.iter().flat_map(|membership| membership.nodes());
    let of_log = loaded.entries.iter().filter_map(|(entry, _)| match &entry.payload {
        EntryPayload::Membership(members) => Some(members.nodes()),
        EntryPayload::Blank | EntryPayload::Normal(_) => None,
    });
    let all = of_snapshot.chain(of_log.flatten()).filter(|(id, _)| **id != me);
    all.map(|(_, Member { addr, .. })| addr.clone()).collect()
}

/// Whether the cluster has removed that member. Silence says nothing, and a server that is behind says little: only
/// what a leader has just proved counts.
pub(crate) async fn was_removed(
    lines: &Rpcs<Ask, Response>,
    member: u64,
    others: impl IntoIterator<Item = &String>,
    timing: &RaftTiming,
) -> bool {
    let asked = others.into_iter().map(|other| {
        let line = lines.to(other);
        async move { tokio::time::timeout(timing.connect + timing.rpc, is_removed(&line, member, timing)).await }
    });
    let mut answers: FuturesUnordered<_> = asked.collect();
    while let Some(answer) = answers.next().await {
        if let Ok(Some(removed)) = answer {
            return removed;
        }
    }
    false
}

async fn is_removed(line: &Rpc<Ask, Response>, member: u64, timing: &RaftTiming) -> Option<bool> {
    let ask = async |request| line.call(Ask { relayed: false, request }, timing.rpc).await.ok();
    let Some(Response::Status(status)) = ask(Request::Status).await else { return None };
    if status.id == member {
        // Behind a name there may be the very server that asks.
        return None;
    }
    if status.members.iter().any(|known| known.id == member) {
        return status.has_quorum.then_some(false);
    }
    let Some(Response::ReadIndex(proved)) = ask(Request::ReadIndex).await else { return None };
    let until = Instant::now() + timing.rpc;
    while Instant::now() < until {
        let Some(Response::Status(status)) = ask(Request::Status).await else { return None };
        if status.applied >= Some(proved.index) {
            return Some(status.members.iter().all(|known| known.id != member));
        }
        tokio::time::sleep(AGAIN).await;
    }
    None
}

/// Whether a directory was given to another member of the same cluster, and a crash came in between.
pub(crate) fn is_half_done(stamp: &Stamp, identity: &Identity) -> bool {
    (stamp.cluster, stamp.home) == (identity.cluster, identity.home) && stamp.member > identity.member
}

/// Gives the directory to another member. A crash at any moment leaves the former one, or the new one, or
/// [half of it](is_half_done), with which this is done again.
pub(crate) fn become_another(
    dir: &DataDir,
    disk: &Disk,
    snapshots: &Snapshots,
    identity: &Identity,
) -> Result<(), EngineError> {
    disk.begin_anew(&identity.stamp(), None)?;
    snapshots.clear()?;
    dir.settle(identity)
}
