//! Entering a cluster: who are we, and is everything there that makes us that?

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::time::Instant;
use tracing::warn;

use crate::{
    config::EngineConfig,
    data_dir::{DataDir, Identity, random_id},
    discovery::{self, Begin},
    error::EngineError,
    handshake::{Channel, Dialer, SharedClusterId},
    log::{
        WriterMode,
        disk::{Disk, Loaded},
    },
    recovery, rejoin,
    rpc::{NoAnswer, Rpc, Rpcs},
    snapshot::Snapshots,
    state_machine::StateMachine,
    transport::Listener,
    wire::{Ask, Request, Response},
};

/// How often it is said that nobody has answered yet.
pub(crate) const TOLD_EVERY: Duration = Duration::from_secs(3);

/// What helps a newcomer where nobody can take it in.
const NO_LEADER: &str = "if most servers are lost for good, start one that is left with --force-new-cluster";

/// Where the others shall find this server.
pub(crate) fn advertised(config: &EngineConfig, listener: &dyn Listener) -> Result<String, EngineError> {
    if let Some(addr) = &config.advertise {
        return Ok(addr.clone());
    }
    let addr = listener.addr().map_err(|e| EngineError::io(&config.bind, e))?;
    if addr.ip().is_unspecified() {
        let why = format!("{addr} is every address of this machine; say which one the other servers shall use");
        return Err(EngineError::Config { why });
    }
    Ok(addr.to_string())
}

/// Finds out who we are, and opens the log that goes with it.
pub(crate) async fn settle(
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
        return Err(lost(&path, identity));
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
            Some(stamp) if *stamp == identity.stamp() => go_on(config, dir, addr, (identity, disk, loaded)).await,
            Some(stamp) if rejoin::is_half_done(stamp, &identity) => {
                let another = Identity { member: stamp.member, founder: false, ..identity };
                rejoin::become_another(dir, &disk, &Snapshots::open(dir, config.log_writer)?, &another)?;
                Ok((another, disk, Loaded::default()))
            }
            Some(stamp) if recovery::is_half_done(stamp, &identity) => {
                let why =
                    "a new cluster was to be founded from this directory, which was interrupted: ask for it again";
                Err(EngineError::Config { why: why.to_owned() })
            }
            Some(_) => Err(EngineError::damaged(path, "it is the log of another member or directory")),
            None => Err(lost(&path, &identity)),
        };
    }
    // A stamp alone means that an earlier start ended before it knew who it was.
    if loaded.vote.is_some() || loaded.purged.is_some() || !loaded.entries.is_empty() {
        return Err(EngineError::damaged(path, "it has entries, but the identity file beside it is missing"));
    }
    if Snapshots::open(dir, config.log_writer)?.newest()?.is_some() {
        return Err(EngineError::damaged(dir.path(), "it has a snapshot, but no identity and no log"));
    }
    if config.recovery.is_some() {
        let why = format!("{} is empty: a new cluster is founded from a server that has data", dir.path().display());
        return Err(EngineError::Config { why });
    }
    let identity = new_identity(config, addr, listener).await?;
    disk.stamp(&identity.stamp())?;
    // An identity without a log is damage, so the log's name must be durable first.
    dir.sync_names()?;
    dir.settle(&identity)?;
    Ok((identity, disk, loaded))
}

/// As the member that it was, or as another one if that was removed meanwhile.
async fn go_on(
    config: &EngineConfig,
    dir: &DataDir,
    addr: &str,
    (identity, disk, loaded): (Identity, Disk, Loaded),
) -> Result<(Identity, Disk, Loaded), EngineError> {
    let snapshots = Snapshots::open(dir, config.log_writer)?;
    let mut others = rejoin::others(&loaded, snapshots.newest_membership()?, identity.member);
    others.extend(config.join.iter().cloned());
    others.remove(addr);
    let lines = lines(config, SharedClusterId::from(OnceLock::from(identity.cluster)));
    if !rejoin::was_removed(&lines, identity.member, &others, &config.timing).await {
        return Ok((identity, disk, loaded));
    }
    warn!("member {} was removed from the cluster; this server joins it anew", identity.member);
    let (cluster, member) = join(config, &others.iter().collect::<Vec<_>>(), addr).await?;
    if cluster != identity.cluster {
        let why = format!("the servers it knows belong to another cluster, {cluster:032x}, now");
        return Err(EngineError::Join { why });
    }
    let another = Identity { member, founder: false, ..identity };
    rejoin::become_another(dir, &disk, &snapshots, &another)?;
    Ok((another, disk, Loaded::default()))
}

pub(crate) fn lines(config: &EngineConfig, cluster: SharedClusterId) -> Rpcs<Ask, Response> {
    let dialer = Dialer::new(Arc::clone(&config.transport), config.timing.connect);
    Rpcs::new(dialer, cluster, Channel::Store, config.timing.rpc)
}

fn lost(path: &std::path::Path, identity: &Identity) -> EngineError {
    let what = format!(
        "it is missing or empty, but this directory has been member {} of cluster {:032x}: its log and its vote are \
         lost",
        identity.member, identity.cluster
    );
    EngineError::damaged(path, what)
}

async fn new_identity(config: &EngineConfig, addr: &str, listener: &mut dyn Listener) -> Result<Identity, EngineError> {
    let home = random_id()?;
    let founder = || Ok(Identity { cluster: random_id()?, member: 1, home, founder: true });
    if config.join.is_empty() {
        return founder();
    }
    let met = match config.expect {
        Some(expect) => match discovery::begin(config, (home, addr), listener, expect).await {
            Begin::Found => return founder(),
            Begin::Join(server) => Some(server),
        },
        None => None,
    };
    let others: Vec<&String> = met.iter().chain(&config.join).filter(|other| *other != addr).collect();
    if others.is_empty() {
        let why = format!("{addr} is told to join itself; leave out --join to found a cluster");
        return Err(EngineError::Config { why });
    }
    let (cluster, member) = join(config, &others, addr).await?;
    Ok(Identity { cluster, member, home, founder: false })
}

/// Asks one server after the other until one takes us in.
async fn join(config: &EngineConfig, others: &[&String], addr: &str) -> Result<(u128, u64), EngineError> {
    let until = Instant::now() + config.timing.join;
    let lines = lines(config, SharedClusterId::default());
    let mut heard: BTreeMap<String, String> = BTreeMap::new();
    let mut told = Instant::now();
    let mut reported = String::new();
    while Instant::now() < until {
        for other in others {
            for server in behind(config, other).await {
                match ask_to_join(&lines.to(&server), config, addr).await {
                    Ok(joined) => return Ok(joined),
                    Err(Objection::Final(why)) => return Err(EngineError::Join { why }),
                    Err(Objection::ForNow(why)) => drop(heard.insert(server, why)),
                }
            }
        }
        let reason = format!(
            "waiting to join the cluster ({}). Check that --join names the peer address of a running server, and that \
             this server has the same secret",
            in_words(&heard)
        );
        config.waiting.report(&reason, &mut reported);
        if told.elapsed() >= TOLD_EVERY {
            told = Instant::now();
            let left = until.saturating_duration_since(told).as_secs();
            warn!("nobody has taken this server in yet ({}); it goes on asking for {left} s", in_words(&heard));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let said = in_words(&heard);
    Err(EngineError::Join { why: format!("within {:?} nobody took it in ({said})", config.timing.join) })
}

/// The servers behind a name: one of many may be this server itself, or gone.
pub(crate) async fn behind(config: &EngineConfig, name: &str) -> Vec<String> {
    match config.transport.resolve(name).await {
        Ok(found) if found.len() > 1 => found,
        Ok(_) | Err(_) => vec![name.to_owned()],
    }
}

pub(crate) fn in_words(heard: &BTreeMap<String, String>) -> String {
    // Some reasons name the address by themselves.
    let said = heard
        .iter()
        .map(|(addr, why)| if why.contains(addr.as_str()) { why.clone() } else { format!("{addr}: {why}") });
    said.collect::<Vec<_>>().join("; ")
}

enum Objection {
    ForNow(String),
    Final(String),
}

async fn ask_to_join(line: &Rpc<Ask, Response>, config: &EngineConfig, addr: &str) -> Result<(u128, u64), Objection> {
    let request = Request::Join { name: config.name.clone(), addr: addr.to_owned() };
    let patience = config.timing.commit + config.timing.offer + config.timing.rpc;
    match line.call(Ask { relayed: false, request }, patience).await {
        Ok(Response::Joined { cluster, member }) => Ok((cluster, member)),
        Ok(Response::Refused(why)) => Err(Objection::Final(why)),
        Ok(Response::NotLeader { .. }) => Err(Objection::ForNow(format!("it knows no leader; {NO_LEADER}"))),
        Ok(Response::Unavailable(why)) => Err(Objection::ForNow(format!("{why}; {NO_LEADER}"))),
        Ok(other) => Err(Objection::ForNow(other.unexpected())),
        Err(NoAnswer::NotSent(why) | NoAnswer::Lost(why)) => Err(Objection::ForNow(why)),
    }
}

/// The state from the newest snapshot, if together with the log it is everything.
pub(crate) fn open_machine(dir: &DataDir, loaded: &Loaded, mode: WriterMode) -> Result<StateMachine, EngineError> {
    let snapshots = Snapshots::open(dir, mode)?;
    let newest = snapshots.newest()?;
    let covered = newest.as_ref().map(|(_, content)| content.last.index);
    match loaded.purged {
        Some(purged) if covered < Some(purged.index) => {
            let what = format!("the log begins after entry {}, but no snapshot covers what was before", purged.index);
            Err(EngineError::damaged(dir.path(), what))
        }
        _ => Ok(StateMachine::new(snapshots, newest)),
    }
}
