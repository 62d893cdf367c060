//! Scripted deployments, which follow the random faults of most seeds.
//!
//! Each scenario has servers, a network and an RNG stream of its own. Some create a second cluster on purpose, so they
//! add nothing to the history that the invariants check: each scenario makes its own checks.
//!
//! A *fresh* server is one that starts with an empty data directory. The seed modulo 12 selects the scenario, and the
//! remainder 11 selects none:
//!
//! - Scenario 0: A cluster grows from one server to three. The first server is killed as soon as the third is ready.
//!   The check is that the cluster keeps its quorum.
//! - Scenario 1: An existing server does not respond, and its address disappears from the DNS name in `--join`. The
//!   check is that the fresh servers do not bootstrap a cluster.
//! - Scenarios 2 and 3: Fresh servers start while a cluster already exists. In scenario 2, the existing servers do not
//!   respond. In scenario 3, the existing servers have a different cluster secret from the fresh servers. The check is
//!   that the fresh servers wait, report why they are waiting, and join later.
//! - Scenario 4: The existing servers stay unresponsive until after the bootstrap timeout. The check is that the fresh
//!   servers bootstrap a second cluster, and later report that the first cluster exists.
//! - Scenarios 5 and 6: All servers restart at new addresses. In scenario 6, one server has no `--join` setting. The
//!   check is that the servers elect a leader and commit their new addresses.
//! - Scenarios 7 and 8: The servers are replaced one at a time. Each old server is killed as soon as its replacement is
//!   ready. The check is that the cluster keeps its quorum.
//! - Scenario 9: A worker's cluster is temporarily unavailable, and is later replaced by another cluster. The check is
//!   that the worker reports that its cluster was replaced only after the replacement, and not during the temporary
//!   outage.
//! - Scenario 10: The leader's firewall blocks incoming connections. The check is that another server takes over before
//!   any session can expire, and stays the leader.

use std::collections::BTreeSet;

use tenure_store_embedded::EngineStatus;

use crate::{
    clock::Time,
    context,
    dice::Dice,
    disk::Platter,
    guest::Guest,
    history::Recorder,
    invariant::Violation,
    net::{Network, Place},
    server::{End, Server, Surroundings},
    wiretap::Wiretap,
    world::{HEALS_MS, witness},
};

mod addresses;
mod bootstrap;
mod firewall;
mod rolling;
mod workers;

type Checked = Result<(), Violation>;
type Scenario = fn(&mut Deployment) -> Checked;

/// The seed modulo [`CYCLE`] selects a scenario, or none.
const SCENARIOS: [(&str, Scenario); 11] = [
    ("one server grows to three", rolling::growth),
    ("a name stops resolving to a silent server", bootstrap::beside_a_delisted_server),
    ("fresh servers start beside silent ones", bootstrap::beside_silent_servers),
    ("fresh servers start with another secret", bootstrap::beside_rejecting_servers),
    ("old servers stay silent beyond the bootstrap timeout", bootstrap::after_the_timeout),
    ("all servers return at new addresses", addresses::all_move),
    ("all servers move, and one has no address to join", addresses::all_move_and_join_one),
    ("each server is killed before its replacement starts", rolling::kill_first),
    ("each server is killed when its replacement is ready", rolling::start_first),
    ("a worker outlives its cluster", workers::outlives_its_cluster),
    ("the leader accepts no connections", firewall::blocks_the_leader),
];
const CYCLE: u64 = 12;
const STEP_US: u64 = 5_000;
/// The DNS name that resolves to the servers' addresses.
const SERVICE: &str = "servers.internal:7000";

/// Runs this seed's scenario, if it has one.
pub(crate) fn run(seed: u64, recorder: &Recorder) {
    let Some((name, scenario)) = SCENARIOS.get((seed % CYCLE) as usize) else { return };
    recorder.line(format!("deployment: {name}"));
    recorder.count("scripted deployments");
    let mut dice = Dice::new(seed, "deployment");
    let network = Network::new(recorder.truth.clone(), Dice::new(dice.roll(), "network"), STEP_US, Wiretap::default());
    let mut deployment = Deployment { recorder: recorder.clone(), network, dice, servers: Vec::new(), worker: None };
    if let Err(Violation { invariant, what }) = scenario(&mut deployment) {
        recorder.find(invariant, format!("{name}: {what} ({})", deployment.summary()));
    }
    deployment.kill_all();
    if let Some(worker) = &mut deployment.worker {
        worker.kill(&deployment.network);
    }
    witness(recorder, |_| false);
}

fn ensure(holds: bool, invariant: &'static str, what: &str) -> Checked {
    if holds { Ok(()) } else { Err(Violation { invariant, what: what.to_owned() }) }
}

/// The processes of one scenario.
struct Deployment {
    recorder: Recorder,
    network: Network,
    dice: Dice,
    servers: Vec<Server>,
    worker: Option<Guest>,
}

impl Deployment {
    /// Adds a server with an empty disk, without starting it.
    fn add(&mut self) -> Place {
        let place = self.servers.len();
        let mut server = Server::new(place, Platter::new(Dice::new(self.dice.roll(), "disk")));
        server.name = format!("d{}", place + 1);
        self.network.name(&server.addr, place);
        self.servers.push(server);
        place
    }

    fn addrs(&self, places: &[Place]) -> Vec<String> {
        places.iter().map(|place| self.servers[*place].addr.clone()).collect()
    }

    fn running(&self) -> Vec<Place> {
        self.servers.iter().filter(|server| server.is_running()).map(|server| server.place).collect()
    }

    fn start(&mut self, place: Place, join: Vec<String>) {
        let Deployment { recorder, network, dice, servers, .. } = self;
        recorder.line(format!("{} is started at {}", servers[place].name, servers[place].addr));
        servers[place].join = join;
        servers[place].start(&mut Surroundings { recorder, network, dice, snapshot_entries: 60, pause_ms: 0 });
    }

    /// Starts a new server that joins the running ones, or bootstraps a cluster if there are none.
    fn start_new(&mut self) -> Place {
        let (join, place) = (self.addrs(&self.running()), self.add());
        self.start(place, join);
        place
    }

    fn kill(&mut self, place: Place) {
        self.recorder.line(format!("{} is killed", self.servers[place].name));
        self.servers[place].end(End::Killed, &self.recorder, &self.network, None);
        // Ignore panics that occur while the killed process is dropped.
        witness(&self.recorder, |_| true);
    }

    fn kill_all(&mut self) {
        self.running().into_iter().for_each(|place| self.kill(place));
    }

    /// Bootstraps a cluster of `count` servers, and waits until it has all its voters.
    fn cluster_of(&mut self, count: usize) -> Result<Vec<Place>, Violation> {
        let places: Vec<Place> = (0..count).map(|_| self.start_new()).collect();
        self.wait_for("heals", "the first cluster did not form", |now| now.is_one_cluster(&places))?;
        Ok(places)
    }

    /// Whether these servers are one cluster with a quorum, in which each is recorded at its current address and the
    /// number of voters is the largest possible.
    fn is_one_cluster(&self, places: &[Place]) -> bool {
        let statuses: Vec<EngineStatus> = places.iter().filter_map(|place| self.servers[*place].status()).collect();
        let (addrs, voters) = (BTreeSet::from_iter(self.addrs(places)), ((places.len() - 1) / 2 * 2 + 1).min(5));
        let is_complete = |status: &EngineStatus| {
            let recorded: BTreeSet<String> = status.members.iter().map(|member| member.addr.clone()).collect();
            status.has_quorum && status.voters().count() == voters && recorded == addrs
        };
        statuses.len() == places.len() && statuses.iter().all(|s| s.cluster == statuses[0].cluster && is_complete(s))
    }

    fn leader(&self) -> Option<Place> {
        let leads = |server: &Server| server.status().is_some_and(|s| s.leader == Some(s.id) && s.has_quorum);
        self.servers.iter().position(leads)
    }

    /// Runs the simulation until the condition holds, for at most `ms` milliseconds. Returns whether the condition
    /// held.
    fn run_until(&mut self, ms: u64, holds: impl Fn(&Deployment) -> bool) -> bool {
        let until = self.recorder.truth.now().plus_ms(ms);
        while self.recorder.truth.now() < until {
            self.step();
            if holds(self) {
                return true;
            }
        }
        false
    }

    fn run_for(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    /// Runs the simulation until the condition holds. If that times out, returns a violation with the message
    /// `failure`.
    fn wait_for(&mut self, invariant: &'static str, failure: &str, holds: impl Fn(&Deployment) -> bool) -> Checked {
        ensure(self.run_until(HEALS_MS, holds), invariant, failure)
    }

    fn step(&mut self) {
        let now = self.recorder.truth.now();
        let then = Time(now.0 + STEP_US);
        self.network.deliver();
        self.servers.iter_mut().for_each(|server| server.step(now, then));
        self.worker.iter_mut().for_each(|worker| worker.step(now, then));
        witness(&self.recorder, |_| false);
        self.recorder.truth.set(then);
        context::set_now(then);
    }

    /// The state of the running servers, for a violation's message.
    fn summary(&self) -> String {
        let describe = |server: &Server| match (server.status(), server.fatal(), server.refusal()) {
            (Some(status), ..) => {
                let voters: Vec<&str> = status.voters().map(|voter| voter.name.as_str()).collect();
                format!("cluster {:x}, voters {voters:?}, quorum {}", status.cluster, status.has_quorum)
            }
            (None, Some(fatal), _) => fatal,
            (None, None, Some(refusal)) => format!("{refusal:?}"),
            (None, None, None) => server.waiting(),
        };
        let running = self.servers.iter().filter(|server| server.is_running());
        running.map(|server| format!("{}: {}", server.name, describe(server))).collect::<Vec<_>>().join("; ")
    }
}
