//! Runs one seed: starts a cluster, applies flows, injects faults, and checks that the cluster recovers in time.
//!
//! Seeds 0 to 999,999 are the *standard runs*. Each of the other scenarios has a module of its own.
//!
//! Most standard runs have three servers, five workers and 200 flows. The simulator injects faults for 500 simulated
//! seconds. It then kills one more node, and ends all faults at the same moment. After the faults end, every flow must
//! have a holder within 9 seconds, and must be running within 40 seconds.
//!
//! In standard runs whose seed ends in 4 or 6, the nodes take turns having a high CPU load. The load makes the
//! coordinator swap flows between nodes. The coordinator swaps flows at regular intervals, and must not swap the same
//! flow twice in one interval.
//!
//! The module `fault` lists the faults. This module reports `nothing_panics` if any code panics.
//!
//! # What is not simulated
//!
//! - The databases are models, so no SQL is executed. `tests/simulation/database.rs` compares the model with a real
//!   PostgreSQL server. The SQL itself is tested in `testing/connector-tests`.
//! - Every flow has a weight of 1. In the standard runs, no flow requires node labels or sets `placement.spread`.
//! - A flow's sink and table never change, and a flow never switches between fenced and strict. No flow is restarted
//!   from the beginning of its feed.
//! - The standard runs have no replays, seeks or gap ledger, which [`on_call`] tests. They also have no live feeds,
//!   backlogs or standbys, which [`live`] and [`continuity`] test.
//! - Only the runs with live feeds repair the commits that a database has lost. See [`evidence`].
//! - The simulator does not measure failover times. `cargo xtask bench failover` measures them with real processes.

pub mod acknowledgements;
pub mod continuity;
pub mod evidence;
pub mod fitness;
mod flows;
pub mod gateways;
mod judge;
pub mod live;
pub mod on_call;
mod scenes;
mod stage;
pub mod takeovers;
mod trouble;

use std::{collections::BTreeSet, time::Duration};

use tenure_document::{id::FlowId, moment::Rng};
use tenure_node::backend::FlowChange;

pub use self::stage::Size;
use self::{flows::is_to_run, live::Variant, stage::Stage, trouble::over};
use crate::{
    catalog::{self, Scenario},
    cluster::Surroundings,
    event::Event,
    executor::OUTSIDE,
    fault::{self, Fault, What},
    invariant::Violation,
    live::LiveWorld,
    neighbours::NoisyNeighbours,
    panics,
    time::Time,
    transfers::{self, ControlPlane},
};

/// The options of a run, other than its seed.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Whether to keep the events, so that the report contains them.
    pub keep: bool,
    /// The indexes of the faults to omit.
    pub without: Vec<usize>,
    /// The maximum number of flows.
    pub flows: Option<usize>,
    /// The faults to inject instead of those that the seed selects.
    pub faults: Option<Vec<Fault>>,
    /// Check only the invariant with this name.
    pub invariant: Option<String>,
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The size of the run.
    pub size: Size,
    /// The run's faults, including those that `Options::without` omits.
    pub faults: Vec<Fault>,
    /// The first violation of an invariant, and its time.
    pub violation: Option<(Time, Violation)>,
    /// The events and their times. This is empty unless `Options::keep` is set.
    pub lines: Vec<(Time, Event)>,
    /// The number of events.
    pub events: u64,
    /// The number of times that a task was polled.
    pub polls: u64,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// The number of records in the sinks at the end of the run.
    pub records: u64,
}

/// The time for the cluster to start and to run its flows, before the first fault.
const SETTLING: Duration = Duration::from_secs(10);
/// The time after the last fault within which every flow must have a live holder.
///
/// A restarted node first waits for its previous session to expire. That takes the TTL on a slow clock (5.05 s), plus a
/// change of the store's leader (1.4 s). The scan for ended sessions, a plan and the plan's commit follow.
const PLACED: Duration = Duration::from_secs(9);
/// Once all flows have holders, users suspend some flows. They resume those flows after this time.
const STOPPED: Duration = Duration::from_secs(12);
/// The time after the last fault within which every flow must be running. The longest backoff before a retry is 30 s,
/// and each node starts 40 of the 200 flows a second.
const PEACE: Duration = Duration::from_secs(40);
/// The time for the last records to reach their sinks.
const FLUSHING: Duration = Duration::from_secs(8);
/// The interval at which the servers' cluster states are compared with the store, and `reasons_are_given` is checked.
const SHOWN_EVERY: Duration = Duration::from_secs(20);
/// The interval at which the simulator records which nodes consider their sessions live.
const LIVE_EVERY: Duration = Duration::from_millis(200);

/// Runs one seed.
pub fn run(seed: u64, options: &Options) -> Report {
    let dice = Rng::from_seed(seed).fork("tenure");
    let mut size = Size::of(&mut dice.fork("size"));
    let (has_catalog, has_transfers) = (catalog::SEEDS.contains(&seed), transfers::SEEDS.contains(&seed));
    if has_catalog || has_transfers {
        size = Size { servers: 3, workers: 2, flows: 5, ..size };
    }
    if has_catalog && catalog::rollouts::changes_template(seed) {
        size = Size { chaos: size.chaos / 5, faults: size.faults / 5, ..size };
    }
    if fitness::SEEDS.contains(&seed) {
        size = Size { servers: 3, workers: 3, flows: 30, chaos: size.chaos / 5, faults: size.faults / 5 };
    }
    let is_on_call = on_call::SEEDS.contains(&seed);
    if is_on_call {
        size = Size { servers: 3, workers: 2, flows: 12, chaos: size.chaos / 5, faults: size.faults / 3 };
    }
    if acknowledgements::SEEDS.contains(&seed) {
        size = Size { servers: 3, workers: 2, flows: 16, chaos: size.chaos / 5, faults: size.faults / 3 };
    }
    let has_takeovers = takeovers::SEEDS.contains(&seed);
    if has_takeovers {
        size = Size { servers: 3, workers: 2, flows: takeovers::FLOWS, ..size };
    }
    let has_gateways = gateways::SEEDS.contains(&seed);
    if has_gateways {
        size = Size { servers: gateways::SERVERS, workers: 2, flows: 0, ..size };
    }
    let variant = Variant::of(seed);
    if variant.is_some() {
        size = Size { servers: live::SERVERS, workers: live::WORKERS, flows: 8, ..size };
    }
    let continuity_variant = continuity::Variant::of(seed);
    if continuity_variant.is_some() {
        size = Size { servers: live::SERVERS, workers: live::WORKERS, flows: continuity::FLOWS, ..size };
    }
    let behaviour = evidence::Behaviour::of(seed);
    if let Some(behaviour) = behaviour {
        size = Size { servers: live::SERVERS, workers: live::WORKERS, flows: behaviour.flows(), ..size };
    }
    if let Some(flows) = options.flows {
        size.flows = flows.min(size.flows);
    }
    let start = Time::default().after(SETTLING);
    let drawn = || match (variant, continuity_variant, behaviour) {
        (Some(variant), ..) => live::faults(variant, &mut dice.fork("faults"), start),
        (_, Some(variant), _) => continuity::faults(variant, &mut dice.fork("faults"), start),
        (.., Some(behaviour)) => evidence::faults(behaviour, &mut dice.fork("faults"), start),
        _ if has_takeovers => takeovers::faults(&mut dice.fork("faults"), start),
        _ if has_gateways => gateways::faults(&mut dice.fork("faults"), start),
        _ => fault::draw(&mut dice.fork("faults"), size.faults, start, start.after(size.chaos)),
    };
    let mut faults = options.faults.clone().unwrap_or_else(drawn);
    // A clock jump would shorten `removals.after`. Removing a flow would free its ID for a row of the catalog.
    faults.retain(|fault| !has_catalog || !matches!(fault.what, What::Jump(..) | What::Remove(..)));
    // The receivers of transfers check no fencing token, so their guarantees depend on clocks. A restored store would
    // have lost the requests that it has already confirmed.
    faults.retain(|fault| !has_transfers || !matches!(fault.what, What::Pause(..) | What::Restore));
    // Without these faults, the times in the gap ledger can be checked for the entire run.
    faults.retain(|fault| !(is_on_call && seed.is_multiple_of(3) && on_call::distorts_times(fault)));
    let stage = Stage::build(&dice, size, seed, options.keep);
    if let Some(rule) = &options.invariant {
        stage.around.history.check_only(rule);
    }
    // A run with a given list of faults has no extra CPU load either.
    stage.around.neighbours.iter().filter(|_| options.faults.is_some()).for_each(NoisyNeighbours::leave);
    let (_, panic) = panics::heard(|| stage.play(&faults, options, seed, dice.fork("scenes")));
    if let Some(detail) = panic {
        stage.around.history.accuse(Violation { rule: "nothing_panics", detail });
    }
    let records = stage.documents.iter().map(|spec| stage.records(&spec.id)).sum();
    let Surroundings { executor, history, .. } = &stage.around;
    let report = Report {
        seed,
        size,
        faults,
        violation: history.violation(),
        lines: history.lines(),
        events: history.events(),
        polls: executor.polls(),
        simulated: executor.now().since(Time::default()),
        records,
    };
    executor.end();
    stage.around.live.iter().for_each(LiveWorld::end);
    report
}

impl Stage {
    fn play(&self, faults: &[Fault], options: &Options, seed: u64, dice: Rng) {
        let Surroundings { executor, history, depot, upstream, .. } = &self.around;
        depot.found();
        let selected: Vec<_> = faults.iter().enumerate().filter(|(n, _)| !options.without.contains(n)).collect();
        let joins_later = |machine| selected.iter().any(|(_, fault)| fault.what == What::Join(machine));
        (0..self.cluster.len()).filter(|n| !joins_later(*n)).for_each(|machine| self.cluster.start(machine));
        self.cluster.apply(0, self.documents.clone());
        self.every(LIVE_EVERY, |this| this.cluster.note_the_live());
        self.every(SHOWN_EVERY, |this| {
            this.cluster.note_the_cluster_states();
            this.cluster.look_at_all(|backend| this.judge_reasons(backend));
        });
        if let Some(variant) = continuity::Variant::of(seed) {
            self.play_continuity(variant, continuity::settle(seed), &selected);
            return;
        }
        for (number, fault) in selected {
            self.befall(number, fault);
        }
        let peace = faults.iter().map(over).max().unwrap_or_default().max(Time::default().after(SETTLING));
        if let Some(clients) = &self.around.gateways {
            self.play_gateways(clients, peace, dice);
            return;
        }
        if let Some(evidence::Behaviour::Connections(behaviour)) = evidence::Behaviour::of(seed) {
            self.play_connections(behaviour, faults, peace);
            return;
        }
        let scenario = Scenario::begin(&self.around, &self.cluster, peace, seed);
        let control_plane = ControlPlane::begin(&self.around, &self.cluster, peace);
        // A run with a given list of faults has no further random events.
        let has_replays = self.around.is_on_call && options.faults.is_none();
        let replays = has_replays.then(|| self.schedule_replays(faults, peace, dice.fork("replays")));
        if !self.until(peace) {
            return;
        }
        if let Some((live, variant)) = self.around.live.as_ref().zip(Variant::of(seed)) {
            self.finish_live(live, variant, faults);
            return;
        }
        if let Some((live, behaviour)) = self.around.live.as_ref().zip(evidence::Behaviour::of(seed)) {
            self.finish_evidence(live, behaviour, faults);
            return;
        }
        // The deadlines below apply to a node that has just failed, so kill one now.
        self.cluster.kill(faults.len() % self.cluster.len());
        self.heal();
        if !self.until(peace.after(PLACED)) {
            return;
        }
        self.judge_placing();
        self.stop_some();
        if self.await_rest(peace).is_none() {
            return;
        }
        self.judge_running();
        if self.around.is_on_call {
            self.play_on_call(faults, &replays.unwrap_or_default(), dice);
            return;
        }
        if self.around.nodes_check_themselves && self.play_fitness(dice).is_none() {
            return;
        }
        let pass = |span| _ = self.until(executor.now().after(span));
        let changed_flows = scenario.as_ref().filter(|it| it.changes_template).map(|it| it.play_rollouts(pass));
        upstream.run_dry();
        history.note("the feeds run dry");
        if !self.until(executor.now().after(FLUSHING)) {
            return;
        }
        self.documents.iter().for_each(|spec| self.judge_records(&spec.id));
        self.documents.iter().for_each(|spec| self.judge_acknowledgements(&spec.id));
        if let Some(scenario) = scenario {
            let flows = changed_flows.unwrap_or_else(|| scenario.conclude(pass));
            flows.iter().for_each(|id| self.judge_records(id));
        }
        control_plane.iter().for_each(|it| it.conclude(pass));
        executor.run_until(executor.now(), || true);
    }

    /// Calls `deed` at intervals of `span`, regardless of any faults.
    fn every(&self, span: Duration, deed: impl Fn(&Stage) + Send + 'static) {
        let this = self.clone();
        let again = async move {
            loop {
                this.around.executor.sleep(span).await;
                deed(&this);
            }
        };
        self.around.executor.spawn(OUTSIDE, Box::pin(again));
    }

    /// Runs the simulation until `end`, or until an invariant is violated. Returns false after a violation.
    fn until(&self, end: Time) -> bool {
        let history = &self.around.history;
        self.around.executor.run_until(end, || history.violation().is_some());
        history.violation().is_none()
    }

    /// Schedules a fault. When the fault begins, it schedules its own end.
    fn befall(&self, number: usize, fault: &Fault) {
        let executor = &self.around.executor;
        let (this, fault, at) = (self.clone(), fault.clone(), fault.at);
        executor.after(at.since(Time::default()), move || {
            this.around.history.note(format!("fault {number}: {fault}"));
            this.begin(&fault);
        });
    }

    fn heal(&self) {
        let Surroundings { history, net, depot, databases, upstream, .. } = &self.around;
        history.record(Event::Peace);
        self.around.neighbours.iter().for_each(NoisyNeighbours::leave);
        net.heal();
        depot.mend();
        databases.iter().for_each(|database| {
            database.mend();
        });
        upstream.mend();
        self.cluster.thaw_all();
        (0..self.cluster.len()).for_each(|machine| self.cluster.start(machine));
        self.put_right();
    }

    fn records(&self, flow: &FlowId) -> u64 {
        self.around.databases.iter().map(|database| database.table(flow).len() as u64).sum()
    }

    /// Suspends some flows after the faults have ended, and resumes them later. `stops_are_answered` checks that the
    /// requests succeed in time.
    fn stop_some(&self) {
        // Only a flow that should be running can be suspended.
        let wanted = self.cluster.look(|backend| {
            let snapshot = backend.read_model.snapshot();
            self.documents
                .iter()
                .filter(|spec| is_to_run(&snapshot, &spec.id))
                .map(|spec| spec.id.clone())
                .collect::<BTreeSet<_>>()
        });
        for spec in self.documents.iter().filter(|spec| self.is_held_back(&spec.id)) {
            if wanted.as_ref().is_some_and(|wanted| wanted.contains(&spec.id)) {
                self.cluster.ask(0, spec.id.clone(), FlowChange::Suspend { force: false });
            }
            let (this, id) = (self.clone(), spec.id.clone());
            self.around.executor.after(STOPPED, move || this.cluster.ask(0, id, FlowChange::Resume));
        }
    }
}
