//! Server startup: loads or creates this server's identity, and checks that the data directory is consistent with it.

use std::{collections::BTreeMap, sync::OnceLock, time::Duration};

use tokio::time::Instant;
use tracing::warn;

use crate::{
    config::{EngineConfig, rpc_pool},
    data_dir::{DataDir, Identity, random_id},
    discovery::{self, StartAction, WAIT_LOG_INTERVAL, format_errors},
    error::EngineError,
    handshake::SharedClusterId,
    log::{
        WriterMode,
        disk::{Disk, Loaded},
    },
    recovery, rejoin,
    rpc::{Rpc, RpcError},
    snapshot::Snapshots,
    state_machine::StateMachine,
    transport::Listener,
    wire::{Request, RequestEnvelope, Response},
};

/// Advice appended to a join error when the cluster has no leader that could add this server.
const NO_LEADER_ADVICE: &str =
    "if a majority of the servers are permanently lost, start a surviving server with --force-new-cluster";

/// Returns the address that other servers use to reach this server.
pub(crate) fn advertised(config: &EngineConfig, listener: &dyn Listener) -> Result<String, EngineError> {
    if let Some(addr) = &config.advertise {
        return Ok(addr.clone());
    }
    let addr = listener.addr().map_err(|e| EngineError::io(&config.bind, e))?;
    if addr.ip().is_unspecified() {
        let why = format!(
            "cannot advertise {addr} to other servers because it is a wildcard address; set --advertise to \
             the address at which they can reach this server"
        );
        return Err(EngineError::Config { why });
    }
    Ok(addr.to_string())
}

/// Loads this server's identity and opens its log. With an empty data directory, first bootstraps or joins a cluster.
pub(crate) async fn load_identity(
    config: &EngineConfig,
    dir: &DataDir,
    addr: &str,
    listener: &mut dyn Listener,
) -> Result<(Identity, Disk, Loaded), EngineError> {
    let path = dir.log_path();
    let identity = dir.identity()?;
    if let Some(identity) = &identity
        && config.log_backend.is_file()
        && !path.exists()
    {
        return Err(log_lost_error(&path, identity));
    }
    let (disk, loaded) = Disk::open(&path, &config.log_backend, identity.is_some())?;
    if let Some(identity) = identity {
        if let Some(recovery) = &config.recovery
            && let Some((identity, loaded)) =
                recovery::recover(recovery, config, (dir, addr), (&identity, &disk, &loaded)).await?
        {
            return Ok((identity, disk, loaded));
        }
        return match &loaded.stamp {
            Some(stamp) if *stamp == identity.stamp() => {
                resume_or_rejoin(config, dir, addr, (identity, disk, loaded)).await
            }
            Some(stamp) if rejoin::is_half_done(stamp, &identity) => {
                let another = Identity { member: stamp.member, bootstrapped: false, ..identity };
                rejoin::reset_as_new_member(dir, &disk, &Snapshots::open(dir, config.log_writer)?, &another)?;
                Ok((another, disk, Loaded::default()))
            }
            Some(stamp) if recovery::is_half_done(stamp, &identity) => {
                let why = "recovery from this data directory was interrupted; start the server with \
                    --force-new-cluster again";
                Err(EngineError::Config { why: why.to_owned() })
            }
            Some(_) => Err(EngineError::damaged(path, "the Raft log belongs to another member or data directory")),
            None => Err(log_lost_error(&path, &identity)),
        };
    }
    // The identity file is missing, so the log must be unused. An unused log may still record which server owns it.
    // That happens if an earlier start exited just before writing the identity file.
    if loaded.vote.is_some() || loaded.purged.is_some() || !loaded.entries.is_empty() {
        return Err(EngineError::damaged(path, "the log has entries, but the identity file next to it is missing"));
    }
    if Snapshots::open(dir, config.log_writer)?.newest()?.is_some() {
        return Err(EngineError::damaged(dir.path(), "the directory has a snapshot, but no identity file and no log"));
    }
    if config.recovery.is_some() {
        let why = format!("{} is empty; --force-new-cluster requires a server that has data", dir.path().display());
        return Err(EngineError::Config { why });
    }
    let identity = new_identity(config, addr, listener).await?;
    disk.stamp(&identity.stamp())?;
    // Sync the log's directory entry before writing the identity file. Otherwise a crash could leave an identity file
    // without a log, which counts as corruption.
    dir.sync_dir()?;
    dir.write_identity(&identity)?;
    Ok((identity, disk, loaded))
}

/// Resumes as the member recorded in the data directory, or rejoins under a new ID if that member has been removed.
async fn resume_or_rejoin(
    config: &EngineConfig,
    dir: &DataDir,
    addr: &str,
    (identity, disk, loaded): (Identity, Disk, Loaded),
) -> Result<(Identity, Disk, Loaded), EngineError> {
    let snapshots = Snapshots::open(dir, config.log_writer)?;
    let mut others = rejoin::others(&loaded, snapshots.newest_membership()?, identity.member);
    others.extend(config.join.iter().cloned());
    others.remove(addr);
    let rpc_pool = rpc_pool(config, SharedClusterId::from(OnceLock::from(identity.cluster)));
    if !rejoin::was_removed(&rpc_pool, identity.member, &others, &config.timing).await {
        return Ok((identity, disk, loaded));
    }
    warn!("this server (member {}) was removed from the cluster; rejoining as a new member", identity.member);
    let (cluster, member) = join(config, &others.iter().collect::<Vec<_>>(), addr).await?;
    if cluster != identity.cluster {
        let why = format!(
            "this server was removed from its cluster and tried to rejoin, but the servers that it contacted now \
             belong to another cluster ({cluster:032x})"
        );
        return Err(EngineError::Join { why });
    }
    let another = Identity { member, bootstrapped: false, ..identity };
    rejoin::reset_as_new_member(dir, &disk, &snapshots, &another)?;
    Ok((another, disk, Loaded::default()))
}

fn log_lost_error(path: &std::path::Path, identity: &Identity) -> EngineError {
    let what = format!(
        "the log is missing or empty, but this directory belongs to member {} of cluster {:032x}; that \
         member's log and vote are lost",
        identity.member, identity.cluster
    );
    EngineError::damaged(path, what)
}

async fn new_identity(config: &EngineConfig, addr: &str, listener: &mut dyn Listener) -> Result<Identity, EngineError> {
    let dir_id = random_id()?;
    let first_member = || Ok(Identity { cluster: random_id()?, member: 1, dir_id, bootstrapped: true });
    if config.join.is_empty() {
        return first_member();
    }
    let met = match config.expect {
        Some(expect) => match discovery::discover(config, (dir_id, addr), listener, expect).await {
            StartAction::Bootstrap => return first_member(),
            StartAction::Join(server) => Some(server),
        },
        None => None,
    };
    let others: Vec<&String> = met.iter().chain(&config.join).filter(|other| *other != addr).collect();
    if others.is_empty() {
        let why =
            format!("--join lists only this server's own address ({addr}); omit --join to bootstrap a new cluster");
        return Err(EngineError::Config { why });
    }
    let (cluster, member) = join(config, &others, addr).await?;
    Ok(Identity { cluster, member, dir_id, bootstrapped: false })
}

/// Sends a join request to each server in turn until one succeeds. Returns the cluster ID and the new member ID.
async fn join(config: &EngineConfig, others: &[&String], addr: &str) -> Result<(u128, u64), EngineError> {
    let until = Instant::now() + config.timing.join;
    let rpc_pool = rpc_pool(config, SharedClusterId::default());
    let mut errors: BTreeMap<String, String> = BTreeMap::new();
    let mut logged_at = Instant::now();
    let mut reported = String::new();
    while Instant::now() < until {
        for other in others {
            for server in resolve_all(config, other).await {
                match request_join(&rpc_pool.to(&server), config, addr).await {
                    Ok(joined) => return Ok(joined),
                    Err(JoinError::Permanent(why)) => return Err(EngineError::Join { why }),
                    Err(JoinError::Temporary(why)) => drop(errors.insert(server, why)),
                }
            }
        }
        let reason = format!(
            "waiting to join the cluster ({}). Check that --join names the peer address of a running server, and that \
             this server has the same secret",
            format_errors(&errors)
        );
        config.waiting.report(&reason, &mut reported);
        if logged_at.elapsed() >= WAIT_LOG_INTERVAL {
            logged_at = Instant::now();
            let left = until.saturating_duration_since(logged_at).as_secs();
            warn!("cannot join the cluster yet ({}); retrying for another {left} s", format_errors(&errors));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let details = format_errors(&errors);
    Err(EngineError::Join {
        why: format!("no server accepted the join request within {:?} ({details})", config.timing.join),
    })
}

/// Resolves a name to all of its addresses. The caller must try each address, because any of them may belong to this
/// server or to a server that is down. If the name has only one address or cannot be resolved, returns the name
/// unchanged.
pub(crate) async fn resolve_all(config: &EngineConfig, name: &str) -> Vec<String> {
    match config.transport.resolve(name).await {
        Ok(found) if found.len() > 1 => found,
        Ok(_) | Err(_) => vec![name.to_owned()],
    }
}

enum JoinError {
    Temporary(String),
    Permanent(String),
}

async fn request_join(
    rpc: &Rpc<RequestEnvelope, Response>,
    config: &EngineConfig,
    addr: &str,
) -> Result<(u128, u64), JoinError> {
    let request = Request::Join { name: config.name.clone(), addr: addr.to_owned() };
    let timeout = config.timing.commit + config.timing.retry_window + config.timing.rpc;
    match rpc.call(RequestEnvelope { relayed: false, request }, timeout).await {
        Ok(Response::Joined { cluster, member }) => Ok((cluster, member)),
        Ok(Response::Refused(why)) => Err(JoinError::Permanent(why)),
        Ok(Response::NotLeader { .. }) => {
            Err(JoinError::Temporary(format!("the contacted server does not know of a leader; {NO_LEADER_ADVICE}")))
        }
        Ok(Response::Unavailable(why)) => Err(JoinError::Temporary(format!("{why}; {NO_LEADER_ADVICE}"))),
        Ok(other) => Err(JoinError::Temporary(other.unexpected())),
        Err(RpcError::NotSent(why) | RpcError::Lost(why)) => Err(JoinError::Temporary(why)),
    }
}

/// Builds the state machine from the newest snapshot. Fails if there is a gap between the snapshot and the log.
pub(crate) fn open_machine(dir: &DataDir, loaded: &Loaded, mode: WriterMode) -> Result<StateMachine, EngineError> {
    let snapshots = Snapshots::open(dir, mode)?;
    let newest = snapshots.newest()?;
    let covered = newest.as_ref().map(|(_, content)| content.last.index);
    match loaded.purged {
        Some(purged) if covered < Some(purged.index) => {
            let what =
                format!("the log starts after entry {}, but no snapshot covers the earlier entries", purged.index);
            Err(EngineError::damaged(dir.path(), what))
        }
        _ => Ok(StateMachine::new(snapshots, newest)),
    }
}
