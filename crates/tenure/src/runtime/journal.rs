//! The store in a database, as a node starts and finds it.

mod admission;
mod reach;
mod waiting;
mod workers;

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tenure_core::session::Timing;
use tenure_store::TimeoutScale;
use tenure_store_embedded::{AppInbox, Gate, Notifier, OpenGate, RaftTiming, Transport, WaitHook};
use tenure_store_journal::{Hooks, Journal, Recovery, Settings};
use tokio::time::sleep;
use tracing::warn;

use super::{critical_task, data_dir, engine, error::StartError};
use crate::{
    config,
    records::{lineage, restore},
};

use waiting::WaitReporter;
pub use workers::remote;

/// How often it is looked which servers there are.
const LOOK: Duration = Duration::from_millis(200);
/// After so many looks, 30 s, the database no longer names a server that is gone.
const GONE: u32 = 150;

/// A server whose store is in a database.
pub struct JournalServer {
    /// The store.
    pub journal: Journal,
    /// The kind of its database.
    pub kind: &'static str,
    /// Where it is, for people.
    pub place: String,
    /// How this server reaches others.
    pub transport: Arc<dyn Transport>,
    gate: Mutex<Option<OpenGate>>,
}

impl JournalServer {
    /// Starts a server. The application's frames go to the inbox's other end. While the start waits, `waiting` receives
    /// the reason.
    ///
    /// # Errors
    /// What keeps it from starting, with the remedy.
    pub async fn start(
        options: &config::Config,
        database: &config::JournalDatabase,
        transport: Arc<dyn Transport>,
        capacity: usize,
        waiting: &WaitHook,
    ) -> Result<(Arc<JournalServer>, AppInbox), StartError> {
        let peer = options.peer.to_string();
        let listener = transport.listen(&peer).await.map_err(|error| match error.kind() {
            ErrorKind::AddrInUse => {
                StartError(format!("the peer address {peer} is in use by another process; choose another with --peer"))
            }
            _ => StartError(format!("the peer address {peer}: {error}")),
        })?;
        let addr = options.told(listener.addr().map_err(|error| StartError(error.to_string()))?);
        let mut waiting = WaitReporter::new(waiting);
        let (driver, place) = reach::table(options, database, &mut waiting).await?;
        admission::wait_until_accepted(&driver, &*transport, &addr, &options.timing, &mut waiting).await;
        let notifier = Arc::new(Notifier::new(Arc::clone(&transport)));
        let tell = Arc::clone(&notifier);
        let settings = Settings {
            hooks: Hooks {
                appended: Arc::new(move || tell.tell()),
                unreadable: Arc::new(|why| critical_task::end(&why.to_string())),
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
            app,
            more: Box::new(move || nudged.nudge()),
        };
        let gate = Mutex::new(Some(gate.open(listener)));
        let server = Arc::new(JournalServer { journal, kind: database.kind(), place, transport, gate });
        tokio::spawn(keep_up(Arc::downgrade(&server), notifier));
        Ok((server, inbox))
    }

    /// The peer addresses of the servers but this one.
    pub fn others(&self) -> BTreeSet<String> {
        let me = self.journal.server().addr;
        self.journal.servers().into_iter().map(|server| server.addr).filter(|addr| *addr != me).collect()
    }

    /// Another server that others would look for where this one is.
    fn namesake(&self) -> Option<String> {
        let me = self.journal.server();
        self.journal
            .servers()
            .into_iter()
            .find(|server| server.addr == me.addr && server.name != me.name)
            .map(|s| s.name)
    }

    /// Ends all connections of others to this server.
    pub async fn shutdown(&self) {
        let gate = self.gate.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(gate) = gate {
            gate.close().await;
        }
    }
}

async fn keep_up(server: std::sync::Weak<JournalServer>, notifier: Arc<Notifier>) {
    let mut looks = 0;
    while let Some(server) = server.upgrade() {
        notifier.keep(server.others());
        let namesake = server.namesake();
        looks = if namesake.is_some() { looks + 1 } else { 0 };
        if let Some(other) = namesake.filter(|_| looks == GONE) {
            warn!(
                "server {other} gives the same address as this one, {}, so they cannot reach each other; let each say \
                 its own with --peer or --advertise",
                server.journal.server().addr
            );
        }
        drop(server);
        sleep(LOOK).await;
    }
}

/// The timing of connections between nodes, with every timeout following the node's RPC timeout.
pub fn raft_timing(timing: &Timing) -> RaftTiming {
    let (scale, defaults) = (TimeoutScale::new(timing.rpc_timeout), RaftTiming::default());
    RaftTiming {
        heartbeat: timing.heartbeat,
        election_min: timing.election_min,
        election_max: timing.election_max,
        rpc: timing.rpc_timeout,
        connect: scale.apply(defaults.connect),
        offer: scale.apply(defaults.offer),
        commit: scale.apply(defaults.commit),
        ..defaults
    }
}

/// Sessions that a database has forgotten are over, by any clock, before anybody is served again.
fn recovery(timing: &Timing) -> Recovery {
    Recovery {
        silence: engine::longest_session(timing),
        clock: engine::clock,
        begin: |all, clock| {
            let mut commits = restore::begin_again(all, clock).map_err(|unreadable| unreadable.to_string())?;
            // Servers write this when they start, and these have started. It is refused if it is there.
            commits.push(lineage::found(data_dir::draw_holder().to_string(), clock));
            Ok(commits)
        },
    }
}
