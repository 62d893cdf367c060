//! Configuration of an embedded store server.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use openraft::SnapshotPolicy;
use tenure_store::{Snapshot, Txn};

use crate::{
    datagram::AppInlet,
    error::EngineError,
    fatal::FatalHook,
    filesystem::{Filesystem, System},
    handshake::{Channel, Dialer, SharedClusterId},
    log::{WriterMode, disk::LogBackend},
    rpc::RpcPool,
    timing::RaftTiming,
    transport::{TcpTransport, Transport},
    waiting::WaitHook,
    wire::{RequestEnvelope, Response},
};

/// Configuration of an embedded store server.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The data directory, created if it does not exist. No other process may use it.
    pub data_dir: PathBuf,
    /// The server's human-readable name. It must be unique in the cluster.
    pub name: String,
    /// The address to listen on, as `host:port`. Port 0 picks a free port.
    pub bind: String,
    /// The address that other servers use to reach this one, if it differs from `bind`.
    pub advertise: Option<String>,
    /// Addresses of servers in the cluster to join. If this list and the data directory are both empty, the server
    /// bootstraps a new cluster. A server that already has data needs the list only if all other servers have changed
    /// their addresses.
    pub join: Vec<String>,
    /// Number of fresh servers, including this one, that must see each other before one of them bootstraps the cluster.
    /// All of them must use the same value, and `join` must list them all.
    pub expect: Option<usize>,
    /// How long a `join` address must be unresponsive before a cluster is bootstrapped without it. Default: 10 minutes.
    /// The timeout does not apply to an address that rejects this server, which blocks the bootstrap indefinitely.
    pub bootstrap_timeout: Duration,
    /// Hook that is called while startup is waiting to bootstrap or join a cluster. It receives the reason for the
    /// wait.
    pub waiting: WaitHook,
    /// If set, bootstraps a new cluster from the data directory. Used when the old cluster has permanently lost quorum.
    pub recovery: Option<ForcedRecovery>,
    /// Timeouts and intervals.
    pub timing: RaftTiming,
    /// The network transport for incoming and outgoing connections.
    pub transport: Arc<dyn Transport>,
    /// Hook that is called after an error that requires the process to exit.
    pub fatal: FatalHook,
    /// The channel that receives application datagrams, which are one-way messages from other nodes. If unset,
    /// connections that carry datagrams are closed.
    pub app: Option<AppInlet>,
    /// The file system that holds the data directory.
    pub filesystem: Arc<dyn Filesystem>,
    /// The storage backend of the Raft log.
    pub log_backend: LogBackend,
    /// Whether disk I/O runs on threads or, in simulators, on the async runtime.
    pub log_writer: WriterMode,
    /// Number of new log entries that triggers a snapshot.
    pub snapshot_entries: u64,
    /// Log growth, in bytes, that also triggers a snapshot. If the last snapshot is larger, its size applies instead, up
    /// to 64 MiB.
    pub snapshot_bytes: u64,
}

impl EngineConfig {
    /// Creates a configuration with the defaults: plain TCP, a snapshot every 10,000 entries or 8 MiB, and an abort if
    /// the disk fails.
    pub fn new(data_dir: impl Into<PathBuf>, name: impl Into<String>, bind: impl Into<String>) -> EngineConfig {
        EngineConfig {
            data_dir: data_dir.into(),
            name: name.into(),
            bind: bind.into(),
            advertise: None,
            join: Vec::new(),
            expect: None,
            bootstrap_timeout: Duration::from_secs(600),
            waiting: WaitHook::default(),
            recovery: None,
            timing: RaftTiming::default(),
            transport: Arc::new(TcpTransport),
            fatal: FatalHook::default(),
            app: None,
            filesystem: Arc::new(System),
            log_backend: LogBackend::default(),
            log_writer: WriterMode::default(),
            snapshot_entries: 10_000,
            snapshot_bytes: 8 * 1024 * 1024,
        }
    }
}
/// Converts the engine's configuration into openraft's.
pub(crate) fn raft_config(config: &EngineConfig, cluster: u128) -> Result<openraft::Config, EngineError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let timing = &config.timing;
    let raft = openraft::Config {
        cluster_name: format!("{cluster:032x}"),
        heartbeat_interval: ms(timing.heartbeat),
        election_timeout_min: ms(timing.election_min),
        election_timeout_max: ms(timing.election_max),
        install_snapshot_timeout: 60_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries.max(1)),
        // A follower that is further behind than the retained log receives a snapshot instead.
        max_in_snapshot_log_to_keep: (config.snapshot_entries / 10).min(1_000),
        quorum_loss_probe_interval: Some(ms(timing.election_max * 2)),
        enable_pre_vote: Some(true),
        // A restarted leader waits for the election timeout, like any other server, instead of campaigning at once.
        enable_leader_restore: Some(false),
        backoff: Some("50ms 100ms 200ms ..300ms".to_owned()),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|e| EngineError::Config { why: e.to_string() })
}

pub(crate) fn rpc_pool(config: &EngineConfig, cluster: SharedClusterId) -> RpcPool<RequestEnvelope, Response> {
    let dialer = Dialer::new(Arc::clone(&config.transport), config.timing.connect);
    RpcPool::new(dialer, cluster, Channel::Store, config.timing.rpc)
}

/// Parameters for bootstrapping a new cluster from an old cluster's data.
#[derive(Clone, Copy, Debug)]
pub struct ForcedRecovery {
    /// The wall-clock time in Unix seconds. Used to start the new cluster's revisions and IDs above the old cluster's.
    pub clock: u64,
    /// Time to wait before recovering, so that every node session that the old cluster granted has expired.
    pub silence: Duration,
    /// Computes the new cluster's first transactions from the store's full contents and the wall-clock time.
    pub begin: fn(&Snapshot, u64) -> io::Result<Vec<Txn>>,
}
