//! A simulated server. It has no disk, so it keeps no state when its process ends.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tenure_sim_embedded::{
    client::{self, Client, Memory},
    clock::{Pulse, Time},
    dice::Dice,
    history::{Pen, Recorder},
    host::Host,
};
use tenure_store::{Op, Snapshot, Store, Txn};
use tenure_store_journal::{Hooks, Journal, Recovery, Settings};

use crate::{
    database::{Database, Place},
    driver::Connection,
    wall::{self, Wall},
};

/// The waiting period after a data loss, during which no client is served. It equals the longest lease's time to live.
pub const SILENCE_MS: u64 = 3_000;

/// The parts of the simulation that a server needs in order to start.
pub(crate) struct Surroundings<'a> {
    pub(crate) recorder: &'a Recorder,
    pub(crate) database: &'a Database,
    pub(crate) dice: &'a mut Dice,
    pub(crate) snapshot_every: u64,
    pub(crate) pause_ms: u64,
    /// Whether each server has a client that commits transactions which are too large for one row.
    pub(crate) large: bool,
}

/// A server.
pub(crate) struct Server {
    pub(crate) name: String,
    place: Place,
    pub(crate) rate_ppm: i64,
    pub(crate) wall: Wall,
    /// What its clients remember across its restarts.
    pub(crate) memories: Vec<Memory>,
    process: Option<Process>,
    /// When it is started again, if it is down.
    pub(crate) back_at: Option<Time>,
}

struct Process {
    host: Host,
    slot: Arc<Mutex<Slot>>,
    /// Whether the process has appended an entry about which the other servers have not yet been notified.
    appended: Arc<AtomicBool>,
    greeted: bool,
    clients: Vec<tokio::task::JoinHandle<()>>,
}

#[derive(Default)]
struct Slot {
    journal: Option<Journal>,
    refused: Option<String>,
    unreadable: Option<String>,
}

fn lock(slot: &Mutex<Slot>) -> MutexGuard<'_, Slot> {
    slot.lock()
}

/// Returns the first commits after a data loss. There are several, so that a recovery can be interrupted between them.
fn begin(_left: &Snapshot, clock: u64) -> io::Result<Vec<Txn>> {
    Ok(["r/1", "r/2", "r/3"].map(|key| Txn::new().put(key, clock.to_string().into_bytes())).into())
}

impl Server {
    pub(crate) fn new(number: usize, place: Place, wall: Wall) -> Server {
        Server {
            name: format!("s{number}"),
            place,
            rate_ppm: 0,
            wall,
            memories: (0..5).map(|_| Memory::default()).collect(),
            process: None,
            back_at: None,
        }
    }

    /// Starts a process. Some time later, the process has either opened its journal or failed to start.
    pub(crate) fn start(&mut self, world: &mut Surroundings<'_>) {
        let pulse = Pulse::default();
        let host = Host::boot(&self.name, world.dice.roll(), world.recorder.truth.now(), pulse, self.rate_ppm);
        let slot = Arc::new(Mutex::new(Slot::default()));
        let appended = Arc::new(AtomicBool::new(false));
        let (tell, noted) = (Arc::clone(&appended), Arc::clone(&slot));
        let recovery = Recovery { silence: Duration::from_millis(SILENCE_MS), clock: wall::clock, begin };
        let settings = Settings {
            // A grace period only delays expiry, and would hide leases that expire too early.
            max_outage_grace: Duration::ZERO,
            entries_per_snapshot: world.snapshot_every,
            hooks: Hooks {
                appended: Arc::new(move || tell.store(true, Ordering::Relaxed)),
                unreadable: Arc::new(move |why| lock(&noted).unreadable = Some(why.to_string())),
            },
            ..Settings::new(self.name.clone(), format!("{}:7000", self.name), recovery)
        };
        let connection = Arc::new(Connection { place: self.place, database: world.database.clone() });
        let started = Arc::clone(&slot);
        host.spawn(async move {
            match Journal::open(connection, settings).await {
                Ok(journal) => lock(&started).journal = Some(journal),
                Err(error) => lock(&started).refused = Some(error.to_string()),
            }
        });
        self.back_at = None;
        self.process = Some(Process { host, slot, appended, greeted: false, clients: Vec::new() });
    }

    /// Runs its process, if there is one.
    pub(crate) fn step(&mut self, from: Time, to: Time) {
        if let Some(process) = &mut self.process {
            self.wall.hang(from);
            process.host.step(from, to);
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.host.is_frozen())
    }

    pub(crate) fn freeze(&mut self, until: Time, clock_runs: bool) {
        if let Some(process) = &mut self.process {
            process.host.freeze(until, clock_runs);
        }
    }

    pub(crate) fn set_rate(&mut self, now: Time, ppm: i64) {
        self.rate_ppm = ppm;
        if let Some(process) = &mut self.process {
            process.host.set_rate(now, ppm);
        }
    }

    /// Returns the error that prevented the process from starting, if there was one.
    pub(crate) fn refusal(&self) -> Option<String> {
        lock(&self.process.as_ref()?.slot).refused.clone()
    }

    /// Returns the reason why the process could not read the journal, if that has happened.
    pub(crate) fn unreadable(&self) -> Option<String> {
        lock(&self.process.as_ref()?.slot).unreadable.clone()
    }

    /// Its store, if it is up.
    pub(crate) fn journal(&self) -> Option<Journal> {
        lock(&self.process.as_ref()?.slot).journal.clone()
    }

    /// Returns whether the process has appended an entry since the last call.
    pub(crate) fn has_appended(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.appended.swap(false, Ordering::Relaxed))
    }

    /// Starts the simulated clients, once per process, after the journal has been opened.
    pub(crate) fn greet(&mut self, world: &mut Surroundings<'_>) {
        let Some(journal) = self.journal() else { return };
        let Some(process) = self.process.as_mut().filter(|process| !process.greeted) else { return };
        process.greeted = true;
        let _clock = process.host.enter();
        let store: Arc<dyn Store> = Arc::new(journal);
        let pen =
            |role: &str| Pen::new(world.recorder.clone(), process.host.pulse.clone(), format!("{}/{role}", self.name));
        let seed = world.dice.roll();
        process.clients = client::start(&store, pen, &self.memories, "k/", (seed, world.pause_ms));
        if world.large {
            let (pen, memory) = (pen("large"), self.memories[4].clone());
            let client = Client { store, pen, memory, dice: Dice::new(seed, "large"), pause_ms: world.pause_ms };
            process.clients.push(tokio::spawn(commit_what_is_large(client)));
        }
    }

    /// Stops the simulated clients.
    pub(crate) fn hush(&mut self) {
        if let Some(process) = &mut self.process {
            process.clients.drain(..).for_each(|client| client.abort());
        }
    }

    /// Spawns a task in the server's process, if the journal has been opened.
    pub(crate) fn run<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Journal, Pulse) -> F) {
        if let (Some(journal), Some(process)) = (self.journal(), &self.process) {
            process.host.spawn(task(journal, process.host.pulse.clone()));
        }
    }

    /// Ends its process at once.
    pub(crate) fn end(&mut self, back_at: Option<Time>) {
        self.back_at = back_at;
        let Some(Process { host, slot, clients, .. }) = self.process.take() else { return };
        host.pulse.stop();
        // Break the reference cycle: the store's hooks hold the slot, and the slot holds the store.
        *lock(&slot) = Slot::default();
        drop((clients, slot));
        drop(host);
    }
}

/// Occasionally commits a transaction that does not fit into one row of the database.
async fn commit_what_is_large(mut client: Client) {
    loop {
        tokio::time::sleep(Duration::from_millis(client.dice.between(500, 6_000))).await;
        let mut txn = Txn::new();
        for key in ["b/1", "b/2"] {
            let mut value = client.value().into_bytes();
            value.resize(client.dice.between(150, 300) as usize * 1024, b'.');
            txn.ops.push(Op::Put(key.into(), value.into(), None));
        }
        let _answer = client.commit(txn).await;
    }
}
