//! Starts, or connects to, a store that is kept in an external database.

mod admission;
mod reach;
mod waiting;
mod workers;

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tenure_control::session::Timing;
use tenure_node::{
    records::{lineage, restore},
    runtime::critical_task::Process,
};
use tenure_store::TimeoutScale;
use tenure_store_embedded::{AppInbox, Gate, Notifier, OpenGate, RaftTiming, Transport, WaitHook};
use tenure_store_journal::{Hooks, Journal, Recovery, Settings};
use tenure_system::error::StartError;
use tokio::time::sleep;
use tracing::warn;
use waiting::WaitReporter;
pub use workers::remote;

use crate::restore_times;

/// How often to refresh the list of servers.
const SERVER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of consecutive polls (30 s in total) before warning that another server has the same address as this one. The
/// other server may already have exited. In that case the database stops listing it within this time, and no warning is
/// logged.
const STALE_SERVER_POLLS: u32 = 150;

/// A server whose store is in a database.
pub struct JournalServer {
    /// The store.
    pub journal: Journal,
    /// The kind of database, such as PostgreSQL or DynamoDB.
    pub kind: &'static str,
    /// Human-readable location of the store: the database server and table.
    pub place: String,
    /// The transport that this server uses to connect to other servers.
    pub transport: Arc<dyn Transport>,
    gate: Mutex<Option<OpenGate>>,
}

impl JournalServer {
    /// Starts a server. Status reports and other application frames from peers arrive in the returned inbox. If the
    /// start is delayed, `waiting` is called with the reason.
    ///
    /// # Errors
    /// The server cannot be started. The message includes the remedy.
    pub async fn start(
        options: &tenure_config::Config,
        database: &tenure_config::JournalDatabase,
        transport: Arc<dyn Transport>,
        capacity: usize,
        waiting: &WaitHook,
        world: Arc<dyn Process>,
    ) -> Result<(Arc<JournalServer>, AppInbox), StartError> {
        let peer = options.peer.to_string();
        let listener = transport.listen(&peer).await.map_err(|error| match error.kind() {
            ErrorKind::AddrInUse => {
                StartError(format!("the peer address {peer} is in use by another process; choose another with --peer"))
            }
            _ => StartError(format!("cannot listen on the peer address {peer}: {error}")),
        })?;
        let addr = options.advertised_address(listener.addr().map_err(|error| StartError(error.to_string()))?);
        let mut waiting = WaitReporter::new(waiting);
        let started = world.now();
        let (driver, place) = reach::table(options, database, &mut waiting).await?;
        let startup_wait = world.now().since(started);
        admission::wait_until_accepted(&driver, &*transport, &addr, &options.timing, &mut waiting).await;
        let notifier = Arc::new(Notifier::new(Arc::clone(&transport)));
        let hook_notifier = Arc::clone(&notifier);
        let settings = Settings {
            startup_wait,
            hooks: Hooks {
                appended: Arc::new(move || hook_notifier.notify()),
                unreadable: Arc::new(move |why| world.end(&why.to_string())),
            },
            ..Settings::new(options.name.as_str(), addr, recovery(&options.timing))
        };
        let settings = settings.scaled(TimeoutScale::new(options.timing.rpc_timeout));
        let journal = Journal::open(driver, settings).await.map_err(|error| StartError(format!("store: {error}")))?;
        let (app, inbox) = AppInbox::new(capacity);
        let (listed, nudged) = (journal.clone(), journal.clone());
        let gate = Gate {
            store: Arc::new(journal.clone()),
            cluster: journal.cluster(),
            servers: Box::new(move || listed.servers().into_iter().map(|server| (server.addr, server.name)).collect()),
            transport: Arc::clone(&transport),
            app,
            on_new_data: Box::new(move || nudged.poll_now()),
        };
        let gate = Mutex::new(Some(gate.open(listener)));
        let server = Arc::new(JournalServer { journal, kind: database.kind(), place, transport, gate });
        tokio::spawn(track_servers(Arc::downgrade(&server), notifier));
        Ok((server, inbox))
    }

    /// Returns the peer addresses of all other servers.
    pub fn others(&self) -> BTreeSet<String> {
        let me = self.journal.server().addr;
        self.journal.servers().into_iter().map(|server| server.addr).filter(|addr| *addr != me).collect()
    }

    /// Returns the name of another server that advertises the same address as this one.
    fn server_with_same_address(&self) -> Option<String> {
        let me = self.journal.server();
        self.journal
            .servers()
            .into_iter()
            .find(|server| server.addr == me.addr && server.name != me.name)
            .map(|s| s.name)
    }

    /// Closes all incoming connections from other nodes.
    pub async fn shutdown(&self) {
        let gate = self.gate.lock().take();
        if let Some(gate) = gate {
            gate.close().await;
        }
    }
}

async fn track_servers(server: std::sync::Weak<JournalServer>, notifier: Arc<Notifier>) {
    let mut conflict_polls = 0;
    while let Some(server) = server.upgrade() {
        notifier.set_servers(server.others());
        let server_with_same_address = server.server_with_same_address();
        conflict_polls = if server_with_same_address.is_some() { conflict_polls + 1 } else { 0 };
        if let Some(other) = server_with_same_address.filter(|_| conflict_polls == STALE_SERVER_POLLS) {
            warn!(
                "server {other} advertises the same address as this one, {}, so they cannot reach each \
                 other; give each server its own address with --peer or --advertise",
                server.journal.server().addr
            );
        }
        drop(server);
        sleep(SERVER_POLL_INTERVAL).await;
    }
}

/// Returns the timing settings for connections between nodes. Every timeout is scaled with the node's RPC timeout.
pub fn raft_timing(timing: &Timing) -> RaftTiming {
    let (scale, defaults) = (TimeoutScale::new(timing.rpc_timeout), RaftTiming::default());
    RaftTiming {
        heartbeat: timing.heartbeat,
        election_min: timing.election_min,
        election_max: timing.election_max,
        rpc: timing.rpc_timeout,
        connect: scale.apply(defaults.connect),
        retry_window: scale.apply(defaults.retry_window),
        commit: scale.apply(defaults.commit),
        ..defaults
    }
}

/// Returns the settings for recovering after the database has lost commits. The store pauses for the longest time that
/// a session can last. By the time it serves requests again, every node therefore considers its earlier session
/// expired.
fn recovery(timing: &Timing) -> Recovery {
    Recovery {
        silence: restore_times::longest_session(timing),
        clock: restore_times::clock,
        begin: |all, clock| {
            let mut commits = restore::prepare_restored_store(all, clock).map_err(io::Error::other)?;
            // Recreate the cluster record in case it was lost. Servers normally create it at startup, but a recovery
            // happens while they are already running. This commit is rejected if the record still exists.
            commits.push(lineage::bootstrap(tenure_system::random::random_holder().to_string(), clock));
            Ok(commits)
        },
    }
}
