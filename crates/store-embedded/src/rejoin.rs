//! Lets a server rejoin the cluster if it was removed while it was down. A removed server is not notified, and its own
//! log still lists it as a member, so it would run in isolation. Each server therefore checks with the other servers at
//! startup, and rejoins as a new member if it was removed.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::EntryPayload;
use tokio::time::Instant;

use crate::{
    data_dir::{DataDir, Identity, Stamp},
    error::EngineError,
    log::disk::{Disk, Loaded},
    raft::{Member, Membership},
    rpc::{Rpc, RpcPool},
    snapshot::Snapshots,
    timing::RaftTiming,
    wire::{Request, RequestEnvelope, Response},
};

/// Interval between status requests to another server, while waiting for that server to catch up with the Raft leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the addresses of all other members that appear in the snapshot or the log.
pub(crate) fn others(loaded: &Loaded, of_snapshot: Option<Membership>, me: u64) -> BTreeSet<String> {
    let of_snapshot = of_snapshot.iter().flat_map(|membership| membership.nodes());
    let of_log = loaded.entries.iter().filter_map(|(entry, _)| match &entry.payload {
        EntryPayload::Membership(members) => Some(members.nodes()),
        EntryPayload::Blank | EntryPayload::Normal(_) => None,
    });
    let all = of_snapshot.chain(of_log.flatten()).filter(|(id, _)| **id != me);
    all.map(|(_, Member { addr, .. })| addr.clone()).collect()
}

/// Returns whether the cluster has removed `member`, by querying the other servers. A server's member list may be out
/// of date. Its report of a removal is therefore trusted only after it has caught up with the leader during this call,
/// and only the leader can report that the member remains. Without either report, the result is false.
pub(crate) async fn was_removed(
    pool: &RpcPool<RequestEnvelope, Response>,
    member: u64,
    others: impl IntoIterator<Item = &String>,
    timing: &RaftTiming,
) -> bool {
    let checks = others.into_iter().map(|other| {
        let rpc = pool.to(other);
        async move { tokio::time::timeout(timing.connect + timing.rpc, is_removed(&rpc, member, timing)).await }
    });
    let mut results: FuturesUnordered<_> = checks.collect();
    while let Some(result) = results.next().await {
        if let Ok(Some(removed)) = result {
            return removed;
        }
    }
    false
}

async fn is_removed(rpc: &Rpc<RequestEnvelope, Response>, member: u64, timing: &RaftTiming) -> Option<bool> {
    let call = async |request| rpc.call(RequestEnvelope { relayed: false, request }, timing.rpc).await.ok();
    let Some(Response::Status(status)) = call(Request::Status).await else { return None };
    if status.id == member {
        // The response came from this server itself, which can happen if a `--join` name resolves to it. Ignore it.
        return None;
    }
    if status.members.iter().any(|known| known.id == member) {
        return (status.has_quorum && status.leader == Some(status.id)).then_some(false);
    }
    let Some(Response::ReadIndex(proved)) = call(Request::ReadIndex).await else { return None };
    let until = Instant::now() + timing.rpc;
    while Instant::now() < until {
        let Some(Response::Status(status)) = call(Request::Status).await else { return None };
        if status.applied >= Some(proved.index) {
            return Some(status.members.iter().all(|known| known.id != member));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    None
}

/// Returns whether the data directory is only partly reset. This happens if the server crashes while it resets the
/// directory to rejoin its cluster as a new member.
pub(crate) fn is_half_done(stamp: &Stamp, identity: &Identity) -> bool {
    (stamp.cluster, stamp.dir_id) == (identity.cluster, identity.dir_id) && stamp.member > identity.member
}

/// Resets the data directory so that this server can rejoin as a new member. After a crash at any point, the directory
/// belongs to the old member or the new member, or is [partly reset](is_half_done). If it is partly reset, startup runs
/// this function again.
pub(crate) fn reset_as_new_member(
    dir: &DataDir,
    disk: &Disk,
    snapshots: &Snapshots,
    identity: &Identity,
) -> Result<(), EngineError> {
    disk.reset(&identity.stamp(), None)?;
    snapshots.clear()?;
    dir.write_identity(identity)
}
