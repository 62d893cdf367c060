//! Starts the store engine that a node is configured to use, and reports its status.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_config::{Config, Role, StoreKind};
use tenure_control::session::Timing as SessionTiming;
use tenure_document::id::NodeName;
use tenure_identity::{Identity, transport::TlsTransport};
use tenure_node::{
    backend::{BackendError, DatabaseStatus, Raft},
    records::restore,
    runtime::{
        critical_task::Process,
        store_engine::{StoreEngine, StoreStatus},
    },
};
use tenure_store::{Snapshot, Store, memory::Memory};
use tenure_store_embedded::{
    AppInbox, AppSender, Embedded, EngineError as StoreError, FatalHook, ForcedRecovery, PeerSurvey, RaftTiming,
    Remote, TcpTransport, Transport, WaitHook,
};
use tenure_system::error::StartError;
use tracing::{info, warn};

use crate::{
    journal,
    journal::JournalServer,
    restore_times::{clock, longest_session},
};

/// The store engine of this process. Clones share the same engine.
#[derive(Clone)]
pub enum Engine {
    /// An in-memory store, private to this process.
    Memory(Memory),
    /// A store replicated with Raft, of which this process holds a replica.
    Embedded(Arc<Embedded>),
    /// A store in an external database. This process is one of the servers that write to it.
    Journal(Arc<JournalServer>),
    /// A worker's client, which reaches an embedded or database store through any server.
    Remote(Arc<Remote>),
}

/// How often, and by how much, the in-memory engine's clock advances.
const MEMORY_TICK_INTERVAL: Duration = Duration::from_millis(50);
/// How often a worker checks whether its cluster has been replaced.
const REPLACED_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Capacity of each queue of status reports. It applies both to received reports and to reports that are waiting to be
/// sent to an unreachable server.
const STATUS_QUEUE_CAPACITY: usize = 64;
/// Timeout for transferring Raft leadership. After it, the node shuts down without the transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for leaving the Raft group. After it, the other servers have to detect on their own that this voter is gone.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

impl Engine {
    /// Starts the store, or connects to it. On a server, also returns the inbox for status reports from other nodes. If
    /// the start is delayed, `waiting` is called with the reason. Background tasks and fatal errors go to `world`.
    ///
    /// # Errors
    /// The store cannot be started. The message includes the remedy.
    pub async fn start(
        config: &Config,
        transport: Arc<dyn Transport>,
        waiting: WaitHook,
        world: &Arc<dyn Process>,
    ) -> Result<(Engine, Option<AppInbox>), StartError> {
        match (&config.store, config.role) {
            (StoreKind::Memory, role) => {
                if role == Role::Worker || !config.join.is_empty() {
                    return Err(StartError(
                        "--store memory only supports a single process; remove --join and --role worker".to_owned(),
                    ));
                }
                let memory = Memory::new();
                world.spawn(Box::pin(advance_memory_clock(memory.clone())));
                Ok((Engine::Memory(memory), None))
            }
            (StoreKind::Database(database), Role::Worker) if config.join.is_empty() => {
                let remote = journal::remote(config, database, transport, &waiting, &**world).await?;
                Ok((Engine::Remote(Arc::new(remote)), None))
            }
            (StoreKind::Database(database), Role::All | Role::Server) => {
                let started = JournalServer::start(
                    config,
                    database,
                    transport,
                    STATUS_QUEUE_CAPACITY,
                    &waiting,
                    Arc::clone(world),
                );
                started.await.map(|(server, inbox)| (Engine::Journal(server), Some(inbox)))
            }
            (StoreKind::Embedded | StoreKind::Database(_), Role::Worker) => {
                if config.join.is_empty() {
                    return Err(StartError(
                        "a worker has no store of its own; pass the peer address of a server with --join".to_owned(),
                    ));
                }
                let remote = Remote::connect_by(transport, config.join.clone(), journal::raft_timing(&config.timing));
                Ok((Engine::Remote(Arc::new(remote)), None))
            }
            (StoreKind::Embedded, Role::All | Role::Server) => {
                serve(config, transport, waiting, Arc::clone(world)).await
            }
        }
    }

    /// Returns the engine's `Store` interface.
    pub fn store(&self) -> Arc<dyn Store> {
        match self {
            Engine::Memory(memory) => Arc::new(memory.clone()),
            Engine::Embedded(server) => server.store(),
            Engine::Journal(server) => Arc::new(server.journal.clone()),
            Engine::Remote(remote) => Arc::clone(remote) as Arc<dyn Store>,
        }
    }

    /// Returns the address at which other nodes reach this one, if it accepts peer connections.
    pub fn peer(&self) -> Option<String> {
        match self {
            Engine::Memory(_) | Engine::Remote(_) => None,
            Engine::Embedded(server) => Some(server.addr().to_owned()),
            Engine::Journal(server) => Some(server.journal.server().addr),
        }
    }

    /// On a worker, waits until a different cluster has replaced the one that the worker belongs to. Returns the
    /// address of one of the new servers.
    pub async fn replaced(&self) -> String {
        let Engine::Remote(remote) = self else { return std::future::pending().await };
        loop {
            if let Some(address) = remote.replaced_by() {
                return address;
            }
            tokio::time::sleep(REPLACED_POLL_INTERVAL).await;
        }
    }

    /// Returns the peer addresses of all other servers.
    pub fn other_servers(&self) -> BTreeSet<String> {
        match self {
            Engine::Memory(_) => BTreeSet::new(),
            Engine::Embedded(server) => {
                let status = server.status();
                status.members.iter().filter(|m| m.id != status.id).map(|m| m.addr.clone()).collect()
            }
            Engine::Journal(server) => server.others(),
            Engine::Remote(remote) => remote.members().into_iter().map(|m| m.addr).collect(),
        }
    }

    /// Opens a one-way channel to a server. `opened` is called on every successful connection.
    pub fn status_sender(&self, addr: &str, opened: impl Fn() + Send + Sync + 'static) -> AppSender {
        let transport = match self {
            Engine::Memory(_) => Arc::new(TcpTransport),
            Engine::Embedded(server) => server.transport(),
            Engine::Journal(server) => Arc::clone(&server.transport),
            Engine::Remote(remote) => remote.transport(),
        };
        AppSender::connect(transport, addr, STATUS_QUEUE_CAPACITY, opened)
    }

    /// Reports that the server at `peer` is gone. If it was the Raft leader, a new one is elected immediately.
    pub async fn replace_leader(&self, peer: &str) {
        if let Engine::Embedded(server) = self {
            server.report_dead_server(peer).await;
        }
    }

    /// Transfers Raft leadership to another server, if this one is the leader.
    pub async fn transfer_leadership(&self) {
        if let Engine::Embedded(server) = self {
            match tokio::time::timeout(LEADERSHIP_TRANSFER_TIMEOUT, server.transfer_leadership()).await {
                Ok(Ok(Some(leader))) => info!(leader, "transferred Raft leadership to another server"),
                Ok(Ok(None)) => (),
                Ok(Err(error)) => {
                    warn!(%error, "cannot transfer Raft leadership; the other servers will hold an election")
                }
                Err(_) => warn!("timed out transferring Raft leadership; the other servers will hold an election"),
            }
        }
    }

    /// Permanently leaves the Raft group, if this process is a member. Takes at most `time_left`.
    pub async fn leave(&self, time_left: Duration) {
        if let Engine::Embedded(server) = self {
            match tokio::time::timeout(LEAVE_TIMEOUT.min(time_left), server.leave()).await {
                Ok(Ok(())) => info!("this server has left the cluster's Raft group"),
                Ok(Err(error)) => warn!(
                    "cannot leave the Raft group: {error}; this server still counts towards quorum, even if its \
                     disk is deleted"
                ),
                Err(_) => {
                    warn!(
                        "timed out leaving the Raft group; this server still counts towards quorum until another \
                         server replaces it as a voter"
                    )
                }
            }
        }
    }

    /// Shuts down the engine.
    pub async fn shutdown(&self) {
        match self {
            Engine::Memory(_) | Engine::Remote(_) => (),
            Engine::Embedded(server) => server.shutdown().await,
            Engine::Journal(server) => server.shutdown().await,
        }
    }
}

impl StoreEngine for Engine {
    fn name(&self) -> &'static str {
        match self {
            Engine::Memory(_) => "memory",
            Engine::Embedded(_) | Engine::Remote(_) => "embedded",
            Engine::Journal(server) => server.kind,
        }
    }

    fn store_status(&self) -> StoreStatus {
        match self {
            Engine::Memory(_) => StoreStatus { quorum: true, ..StoreStatus::default() },
            Engine::Journal(server) => {
                let pulse = server.journal.database_health();
                let database = DatabaseStatus {
                    location: server.place.clone(),
                    latency: pulse.took,
                    error: pulse.error,
                    servers: server.journal.servers().into_iter().map(|server| server.name).collect(),
                };
                StoreStatus { database: Some(database), quorum: !pulse.silent && server.journal.is_open(), raft: None }
            }
            Engine::Embedded(server) => store_status(server),
            Engine::Remote(_) => StoreStatus::default(),
        }
    }

    fn last_error(&self) -> Option<String> {
        match self {
            Engine::Memory(_) => None,
            Engine::Embedded(server) => (!server.status().has_quorum).then(|| "the cluster has no quorum".to_owned()),
            Engine::Journal(server) => server.journal.database_health().error,
            Engine::Remote(remote) => remote.last_error(),
        }
    }

    fn other_cluster(&self) -> Option<String> {
        let Engine::Embedded(server) = self else { return None };
        server.neighbours().other_clusters.into_iter().next()
    }

    fn vote_pending(&self) -> Option<String> {
        if let Engine::Embedded(server) = self { server.vote_pending() } else { None }
    }

    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let Engine::Embedded(server) = self else {
                return Err(BackendError::WrongState(format!(
                    "the {} store has no Raft members to remove",
                    self.name()
                )));
            };
            let status = server.status();
            let Some(member) = status.members.iter().find(|m| m.name == name.as_str()) else {
                return Err(BackendError::NotFound { kind: "member", name: name.to_string() });
            };
            if !status.has_quorum {
                return Err(BackendError::Unavailable(
                    "cannot remove a server while the cluster has no quorum".to_owned(),
                ));
            }
            if status.leader == Some(member.id) {
                return Err(BackendError::WrongState(format!(
                    "{name} is the store's Raft leader; stop it first so that another server takes over"
                )));
            }
            // Report the outcome as unknown. The error does not show whether the request was never sent or its response was
            // lost.
            server.remove_member(member.id).await.map_err(|error| BackendError::Unknown(error.why))
        })
    }

    fn take_lost(&self) -> Option<Snapshot> {
        if let Engine::Journal(server) = self { server.journal.take_lost() } else { None }
    }
}

/// Returns the transport between nodes. If the cluster has a secret, nodes authenticate each other with it over TLS.
pub(crate) fn transport(identity: Option<&Arc<Identity>>) -> Arc<dyn Transport> {
    identity.map_or_else(
        || Arc::new(TcpTransport) as Arc<dyn Transport>,
        |identity| Arc::new(TlsTransport(Arc::clone(identity))),
    )
}

async fn serve(
    config: &Config,
    transport: Arc<dyn Transport>,
    waiting: WaitHook,
    world: Arc<dyn Process>,
) -> Result<(Engine, Option<AppInbox>), StartError> {
    let (app, inbox) = AppInbox::new(STATUS_QUEUE_CAPACITY);
    let timing = RaftTiming {
        heartbeat: config.timing.heartbeat,
        election_min: config.timing.election_min,
        election_max: config.timing.election_max,
        rpc: config.timing.rpc_timeout,
        ..RaftTiming::default()
    };
    let settings = tenure_store_embedded::EngineConfig {
        advertise: config.advertise.is_some().then(|| config.advertised_address(config.peer)),
        join: config.join.clone(),
        expect: config.bootstrap_expect,
        bootstrap_timeout: config.bootstrap_timeout,
        waiting,
        recovery: config.force_new_cluster.then(|| recovery(&config.timing)),
        timing,
        transport,
        app: Some(app),
        fatal: FatalHook::new(move |fatal| world.end(&fatal.to_string())),
        ..tenure_store_embedded::EngineConfig::new(&config.data, config.name.as_str(), config.peer.to_string())
    };
    match Embedded::start(settings).await {
        Ok(server) => Ok((Engine::Embedded(Arc::new(server)), Some(inbox))),
        Err(StoreError::Io { at, source }) if source.kind() == ErrorKind::AddrInUse => {
            Err(StartError(format!("the peer address {at} is in use by another process; choose another with --peer")))
        }
        Err(error) => Err(StartError(error.to_string())),
    }
}

/// Returns the settings for `--force-new-cluster`. They ensure that all sessions of the old cluster have expired before
/// the first new session begins.
fn recovery(timing: &SessionTiming) -> ForcedRecovery {
    ForcedRecovery {
        clock: clock(),
        silence: longest_session(timing),
        begin: |all, clock| restore::prepare_restored_store(all, clock).map_err(io::Error::other),
    }
}

fn store_status(server: &Embedded) -> StoreStatus {
    let (status, PeerSurvey { other_clusters, rejecting, unreachable }) = (server.status(), server.neighbours());
    let raft = Raft {
        // Report no leader without a quorum, because the last known leader may have died long ago.
        leader: status.leading().filter(|_| status.has_quorum).map(|m| m.name.clone()),
        unreachable,
        rejecting,
        other_clusters,
        term: status.term,
        voters: status.voters().map(|m| m.name.clone()).collect(),
        learners: status.learners().map(|m| m.name.clone()).collect(),
    };
    StoreStatus { raft: Some(raft), quorum: status.has_quorum, database: None }
}

async fn advance_memory_clock(memory: Memory) {
    let mut interval = tokio::time::interval(MEMORY_TICK_INTERVAL);
    loop {
        interval.tick().await;
        memory.advance(MEMORY_TICK_INTERVAL);
    }
}
