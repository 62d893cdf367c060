//! Forced recovery: after a majority of the servers and their disks are permanently lost, a surviving server bootstraps
//! a new cluster from its own data.
//!
//! This is equivalent to restoring the most recent backup, so commits that this server never received are lost. An
//! operator must request it, because a server cannot distinguish lost peers from partitioned ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use openraft::{Membership, StoredMembership};
use tenure_store::{
    Committed,
    prefixes::Prefixes,
    state::{Command, StoreState},
};
use tracing::{info, warn};

use crate::{
    config::{EngineConfig, ForcedRecovery, rpc_pool},
    data_dir::{DataDir, Identity, Stamp, random_id},
    error::EngineError,
    handshake::{Channel, Dialer, SharedClusterId},
    log::disk::{Disk, Loaded},
    raft::{LogId, Member, Vote},
    rpc::Rpc,
    snapshot::{Content, Snapshots},
    state_machine::Applied,
    timing::RaftTiming,
    wire::{Request, RequestEnvelope, Response},
};

/// Whether a recovery of this data directory was started but not completed.
pub(crate) fn is_half_done(stamp: &Stamp, identity: &Identity) -> bool {
    (stamp.member, stamp.dir_id) == (identity.member, identity.dir_id) && stamp.cluster != identity.cluster
}

/// Bootstraps a new cluster from a data directory. Returns `None` if the server is already the only voter. After a
/// crash at any point, the directory is either unchanged or [partly recovered](is_half_done), and the recovery can be
/// run again.
pub(crate) async fn recover(
    recovery: &ForcedRecovery,
    config: &EngineConfig,
    (dir, addr): (&DataDir, &str),
    (identity, disk, loaded): (&Identity, &Disk, &Loaded),
) -> Result<Option<(Identity, Loaded)>, EngineError> {
    let snapshots = Snapshots::open(dir, config.log_writer)?;
    let applied = replay_log(snapshots.newest()?.map(|(_, content)| content), loaded);
    let voters: BTreeSet<u64> = applied.membership.voter_ids().collect();
    let half_done = loaded.stamp.as_ref().is_some_and(|stamp| is_half_done(stamp, identity));
    if voters == BTreeSet::from([identity.member]) && !half_done {
        warn!("this server is already the only voter; ignoring --force-new-cluster");
        return Ok(None);
    }
    let pool = rpc_pool(config, SharedClusterId::default());
    for (_, other) in applied.membership.nodes().filter(|(id, _)| **id != identity.member) {
        if let Some(error) = permission_error(config, &other.addr).await {
            let why = format!(
                "cannot check whether the cluster is alive, because {other} is running but rejects this server: \
                 {error}"
            );
            return Err(EngineError::Config { why });
        }
        if has_quorum(&pool.to(&other.addr), &config.timing).await {
            let why = format!(
                "refusing to force a new cluster: {other} reports that the cluster is alive; start this server \
                 without --force-new-cluster"
            );
            return Err(EngineError::Config { why });
        }
    }
    let silence = applied.state.silence(recovery.silence);
    warn!("waiting {silence:?} before bootstrapping a new cluster from this server's data");
    tokio::time::sleep(silence).await;

    let before = applied.last.map_or((0, 0), |last| (last.leader_id.term, last.index));
    let term = loaded.vote.as_ref().map_or(0, |vote| vote.leader_id().term).max(before.0) + 1;
    let vote = Vote::new(term, identity.member);
    let last = LogId::new(*Vote::new_committed(term, identity.member).leader_id(), before.1 + 1);
    let me = BTreeMap::from([(identity.member, Member { name: config.name.clone(), addr: addr.to_owned() })]);
    let alone = Membership::new(vec![me.keys().copied().collect()], me);
    let alone = alone.map_err(|e| EngineError::Raft { why: e.to_string() })?;
    let state = recovered_state(applied.state, recovery).map_err(|what| EngineError::damaged(dir.path(), what))?;
    let content = Content { last, membership: StoredMembership::new(Some(last), alone), state };

    let identity = Identity { cluster: random_id()?, bootstrapped: false, ..identity.clone() };
    // From here until the identity file is written, the log and the identity file name different clusters. If the
    // process crashes in between, the next start detects the mismatch and requires the recovery to be run again.
    disk.stamp(&identity.stamp())?;
    snapshots.write(&content).map_err(|e| EngineError::io(dir.path().display(), e))?;
    disk.reset(&identity.stamp(), Some((&vote, &last)))?;
    dir.write_identity(&identity)?;
    info!("bootstrapped a new cluster from this server's data; other servers must join it with empty data directories");
    let loaded = Loaded { stamp: Some(identity.stamp()), vote: Some(vote), purged: Some(last), ..Loaded::default() };
    Ok(Some((identity, loaded)))
}

/// Applies the whole log on top of the snapshot. This includes entries not known to be committed, because they may have
/// been committed without this server learning of it.
fn replay_log(newest: Option<Content>, loaded: &Loaded) -> Applied {
    let mut applied = Applied::of(newest);
    for (entry, _) in &loaded.entries {
        if applied.last.is_none_or(|last| entry.log_id.index > last.index) {
            applied.apply(entry.clone());
        }
    }
    applied
}

fn recovered_state(mut state: StoreState, recovery: &ForcedRecovery) -> Result<StoreState, String> {
    state.restore(recovery.clock);
    for txn in (recovery.begin)(&state.read(&Prefixes::all()), recovery.clock).map_err(|error| error.to_string())? {
        match state.apply(Command::Txn(txn)).committed() {
            Committed::Done(_) => (),
            other => return Err(format!("cannot bootstrap a new cluster from this data: {other:?}")),
        }
    }
    Ok(state)
}

/// Returns the error if the peer rejects this server for a reason that an operator can fix, such as a wrong secret.
async fn permission_error(config: &EngineConfig, addr: &str) -> Option<io::Error> {
    let dialer = Dialer::new(Arc::clone(&config.transport), config.timing.connect);
    let dialled = dialer.dial(addr, &SharedClusterId::default(), Channel::Store).await;
    dialled.err().filter(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

async fn has_quorum(rpc: &Rpc<RequestEnvelope, Response>, timing: &RaftTiming) -> bool {
    let call = rpc.call(RequestEnvelope { relayed: false, request: Request::Status }, timing.rpc);
    let response = tokio::time::timeout(timing.connect + timing.rpc, call).await;
    matches!(response, Ok(Ok(Response::Status(status))) if status.has_quorum)
}

#[cfg(test)]
mod tests {
    use std::{path::Path, time::Duration};

    use tenure_store::{Snapshot, Txn};

    use super::*;
    use crate::{Embedded, filesystem::System, log::disk::LogBackend};

    const KEPT: &str = "kept";

    fn config(dir: &Path) -> EngineConfig {
        let begin = |all: &Snapshot, clock: u64| {
            assert!(all.entries.iter().any(|entry| &*entry.key == KEPT));
            Ok(vec![Txn::new().put("began", clock.to_le_bytes())])
        };
        let recovery = ForcedRecovery { clock: 1_700_000_000, silence: Duration::ZERO, begin };
        EngineConfig { recovery: Some(recovery), ..EngineConfig::new(dir, "a", "127.0.0.1:0") }
    }

    async fn keys(server: &Embedded) -> Vec<String> {
        let all = server.store().read(vec!["".into()]).await.expect("the read succeeds");
        all.entries.iter().map(|entry| entry.key.to_string()).collect()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_interrupted_recovery_must_be_repeated_before_the_server_can_start() {
        let temp_dir = tempfile::tempdir().unwrap();
        let plain = EngineConfig { recovery: None, ..config(temp_dir.path()) };
        let server = Embedded::start(plain.clone()).await.expect("the server bootstraps a cluster");
        let put = server.store().commit(Txn::new().put(KEPT, *b"1")).await;
        assert!(matches!(put, Committed::Done(_)), "{put:?}");
        server.shutdown().await;
        {
            let dir = DataDir::lock(temp_dir.path(), std::sync::Arc::new(System)).unwrap();
            let (disk, _) = Disk::open(&dir.log_path(), &LogBackend::default(), true).unwrap();
            let identity = dir.identity().unwrap().unwrap();
            disk.stamp(&Stamp { cluster: identity.cluster ^ 1, ..identity.stamp() }).unwrap();
        }

        let refused = Embedded::start(plain).await.err().expect("the directory belongs to no cluster").to_string();
        assert!(refused.contains("interrupted"), "{refused}");
        let server = Embedded::start(config(temp_dir.path())).await.expect("the second recovery succeeds");
        assert_eq!(keys(&server).await, ["began", KEPT]);
        server.shutdown().await;
    }
}
