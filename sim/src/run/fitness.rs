//! Runs in which each node checks whether it is able to run flows.
//!
//! A node is *unfit* if a problem on that node makes flows fail. For example, the node may be unable to reach a sink
//! that other nodes can reach.
//!
//! Each run has six nodes and 30 flows, and begins with 100 simulated seconds of the standard faults. The following
//! scenes are played once all flows are running again, so that each move has only one possible cause:
//!
//! 1. A running node loses its network route to a sink.
//! 2. A node starts without a route to a sink.
//! 3. A database becomes unavailable to all nodes, three times in a row.
//! 4. A running node loses its route to the upstream, and a node starts without that route.
//! 5. The upstream becomes unavailable to all nodes, and a node starts meanwhile.
//! 6. The upstream refuses one node's connections.
//! 7. A worker's link to the store is down for 9 of every 16 seconds.
//! 8. A user suspends a flow that cannot be placed on any node.
//!
//! # Invariants
//!
//! All invariants of the standard runs apply, as well as these:
//!
//! - `faulty_nodes_give_back`: A node without a route to a sink is reported as at fault, and the flows that write to
//!   that sink move to other nodes. The flows of a node without a route to the upstream move within 15 seconds.
//! - `faulty_nodes_take_nothing`: If a running node loses its network route to a sink, the node gets no new flows that
//!   write to that sink. If a node starts without a route to the sink, the node gets no flows at all, unless at most a
//!   quarter of the flows write to that sink.
//! - `repaired_nodes_are_fit`: A node becomes fit again once its network route to the sink is restored.
//! - `shared_failures_move_nothing`: When a database or the upstream is unavailable to all nodes, no node becomes unfit
//!   and no flow moves.
//! - `unreliable_nodes_wait`: A node that keeps losing its session gets no flows between the losses.
//! - `suspend_always_fences`: Suspending a flow raises its fence, even if the flow was never assigned to a node.
//!
//! # What is not simulated
//!
//! A node can also be unfit because an environment variable is missing or a password is wrong. Those cases are tested
//! only with real processes.

use std::{ops::Range, time::Duration};

use tenure_control::{fitness::SelfCheck, flow_status::State, store_entry::Node};
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::{FlowId, NodeName},
    moment::Rng,
};
use tenure_node::{
    backend::{Backend, FlowChange},
    runtime::backend::ServerBackend,
};

use super::{PEACE, flows::SINKS, scenes::sink_of, stage::Stage};
use crate::{net::Place, time::Time};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 3_000_000..4_000_000;

/// How long the simulator observes a state that must not change.
const WATCH: Duration = Duration::from_secs(40);
/// The time in which flows must move after a node has lost its route to the upstream, or its probation has ended.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node stays away from an upstream after its first refusal.
const REFUSAL_PERIOD: Duration = Duration::from_secs(5 * 60);

impl Stage {
    /// Plays every scene once. Returns None after a violation.
    pub(super) fn play_fitness(&self, mut dice: Rng) -> Option<()> {
        self.await_recovery()?;
        self.lose_a_route(&mut dice)?;
        self.start_without_a_route(&mut dice)?;
        for _ in 0..3 {
            self.stop_a_database(&mut dice)?;
        }
        self.lose_the_upstream(&mut dice)?;
        self.start_without_the_upstream(&mut dice)?;
        self.stop_the_upstream(&mut dice)?;
        self.ban_a_node(&mut dice)?;
        self.flap_a_link()?;
        self.suspend_a_flow_without_a_place()
    }

    /// Waits until the cluster must be at rest. A node whose probation ends just before that time gets [`MOVE_TIMEOUT`]
    /// to receive its share of the flows.
    pub(super) fn await_rest(&self, peace: Time) -> Option<()> {
        let is_on_probation = |name: &NodeName| self.self_check(name).is_some_and(|it| it.is_on_probation);
        self.until(peace.after(PEACE - MOVE_TIMEOUT)).then_some(())?;
        let names = (0..self.cluster.len()).map(|machine| self.cluster.name(machine));
        let on_probation = Vec::from_iter(names.filter(is_on_probation));
        self.until(peace.after(PEACE)).then_some(())?;
        if on_probation.iter().all(is_on_probation) || !self.all_nodes(|node| !node.suspected) {
            return Some(());
        }
        let is_stable = || self.cluster.all_agree(|backend| self.planned_moves(backend).is_none());
        self.reaches(MOVE_TIMEOUT, || is_stable() && self.is_running_everywhere()).map(drop)
    }

    fn lose_the_upstream(&self, dice: &mut Rng) -> Option<()> {
        let (machine, _) = self.pick_a_writer(dice)?;
        let (name, link) = (self.cluster.name(machine), (Place::Upstream, Place::Machine(machine)));
        self.around.history.note(format!("{name} loses its route to the upstream"));
        self.around.net.cut(link);
        if !self.reaches(MOVE_TIMEOUT, || self.holds_nothing(&name))? {
            return self.fail("faulty_nodes_give_back", format!("{name} still has flows after {MOVE_TIMEOUT:?}"));
        }
        self.constantly("faulty_nodes_take_nothing", &format!("{name} has no flow"), WATCH, || {
            self.holds_nothing(&name)
        })?;
        self.around.net.join(link);
        self.await_recovery()
    }

    fn start_without_the_upstream(&self, dice: &mut Rng) -> Option<()> {
        let (machine, _) = self.pick_a_writer(dice)?;
        let (name, link) = (self.cluster.name(machine), (Place::Upstream, Place::Machine(machine)));
        self.around.history.note(format!("{name} comes back without a route to the upstream"));
        self.kill_and_await_failover(machine)?;
        self.around.net.cut(link);
        self.cluster.start(machine);
        self.constantly("faulty_nodes_take_nothing", &format!("{name} has no flow"), WATCH, || {
            self.holds_nothing(&name)
        })?;
        self.eventually("faulty_nodes_give_back", &format!("{name} is at fault"), || self.is_at_fault(&name))?;
        self.around.net.join(link);
        self.await_recovery()
    }

    /// Makes the upstream refuse all connections, or drop all packets.
    fn stop_the_upstream(&self, dice: &mut Rng) -> Option<()> {
        let ((machine, _), is_silent) = (self.pick_a_writer(dice)?, dice.below(2) == 0);
        let set_down = |is_down: bool| {
            let links = (0..self.cluster.len()).map(|machine| (Place::Upstream, Place::Machine(machine)));
            match (is_silent, is_down) {
                (false, _) => self.around.upstream.set_down(is_down),
                (true, true) => links.for_each(|link| self.around.net.cut(link)),
                (true, false) => links.for_each(|link| self.around.net.join(link)),
            }
        };
        let name = self.cluster.name(machine);
        self.kill_and_await_failover(machine)?;
        self.until(self.around.executor.now().after(WATCH)).then_some(())?;
        let (before, outage) = (self.holders(), Duration::from_millis(5_000 + dice.below(60_000)));
        let (rule, what) = ("shared_failures_move_nothing", "no node is blamed");
        let is_nobody_blamed = || {
            self.all_nodes(|node| node.self_check.as_ref().is_none_or(|it| it.unreadable_upstreams().next().is_none()))
        };
        self.around.history.note("the upstream stops");
        set_down(true);
        self.constantly(rule, "no flow moves", outage, || self.holders() == before && is_nobody_blamed())?;
        self.cluster.start(machine);
        self.eventually(rule, &format!("{name} gets flows"), || !self.holds_nothing(&name))?;
        self.constantly(rule, what, Duration::from_millis(dice.below(20_000)), is_nobody_blamed)?;
        set_down(false);
        self.constantly(rule, what, WATCH, is_nobody_blamed)?;
        self.await_recovery()
    }

    fn ban_a_node(&self, dice: &mut Rng) -> Option<()> {
        let (machine, _) = self.pick_a_writer(dice)?;
        let name = self.cluster.name(machine);
        self.around.history.note(format!("the upstream refuses {name}"));
        self.around.upstream.set_banned(Some(Place::Machine(machine)));
        let what = format!("{name} is at fault and its flows run elsewhere");
        self.eventually("faulty_nodes_give_back", &what, || self.is_at_fault(&name) && self.holds_nothing(&name))?;
        self.constantly("faulty_nodes_take_nothing", &format!("{name} has no flow"), WATCH, || {
            self.holds_nothing(&name)
        })?;
        self.around.upstream.set_banned(None);
        self.until(self.around.executor.now().after(REFUSAL_PERIOD - WATCH)).then_some(())?;
        self.await_recovery()
    }

    fn flap_a_link(&self) -> Option<()> {
        let machine = self.cluster.len() - 1;
        let (name, link) = (self.cluster.name(machine), (Place::Machine(machine), Place::Store));
        self.around.history.note(format!("the link of {name} to the store flaps"));
        for _ in 0..4 {
            self.around.net.cut(link);
            self.until(self.around.executor.now().after(Duration::from_secs(9))).then_some(())?;
            self.around.net.join(link);
            let (what, up) = (format!("{name} has no flow"), Duration::from_secs(7));
            self.constantly("unreliable_nodes_wait", &what, up, || self.holds_nothing(&name))?;
        }
        self.eventually("every_flow_runs", "all flows run", || self.all_run())
    }

    fn kill_and_await_failover(&self, machine: usize) -> Option<()> {
        self.cluster.kill(machine);
        self.eventually("every_flow_runs", "the flows of a dead node run elsewhere", || {
            self.holds_nothing(&self.cluster.name(machine)) && self.all_run()
        })
    }

    fn holds_nothing(&self, node: &NodeName) -> bool {
        !self.holders().values().any(|holder| holder == node)
    }

    fn lose_a_route(&self, dice: &mut Rng) -> Option<()> {
        let (machine, sink) = self.pick_a_writer(dice)?;
        let (name, link) = (self.cluster.name(machine), (Place::Machine(machine), Place::Sink(sink)));
        self.around.history.note(format!("{name} loses its route to db{sink}"));
        self.around.net.cut(link);
        let has_given_back = || {
            let holders = self.holders();
            self.flows_of(sink).all(|flow| holders.get(flow) != Some(&name))
        };
        let what = format!("{name} is at fault and its flows run elsewhere");
        self.eventually("faulty_nodes_give_back", &what, || {
            self.is_at_fault(&name) && has_given_back() && self.all_run()
        })?;
        self.constantly(
            "faulty_nodes_take_nothing",
            &format!("{name} has no flow of db{sink}"),
            WATCH,
            has_given_back,
        )?;
        self.around.net.join(link);
        self.await_recovery()
    }

    fn start_without_a_route(&self, dice: &mut Rng) -> Option<()> {
        let (machine, sink) = self.pick_a_writer(dice)?;
        let (name, link) = (self.cluster.name(machine), (Place::Machine(machine), Place::Sink(sink)));
        self.around.history.note(format!("{name} comes back without a route to db{sink}"));
        self.kill_and_await_failover(machine)?;
        self.around.net.cut(link);
        self.cluster.start(machine);
        // A node whose fault affects only a small share of the sampled flows may take the other flows.
        let has_only_others = || {
            let holders = self.holders();
            self.self_check(&name).is_some_and(|it| it.excluded().next().is_some())
                && self.flows_of(sink).all(|flow| holders.get(flow) != Some(&name))
        };
        let takes_nothing = || self.holds_nothing(&name) || has_only_others();
        self.constantly("faulty_nodes_take_nothing", &format!("{name} has no flow"), WATCH, takes_nothing)?;
        self.eventually("faulty_nodes_give_back", &format!("{name} is at fault"), || self.is_at_fault(&name))?;
        self.around.net.join(link);
        self.await_recovery()
    }

    /// Stops a database for all nodes. The outage ends at a random time, which may fall between a node's check and the
    /// check of its witness (another node that repeats the check).
    fn stop_a_database(&self, dice: &mut Rng) -> Option<()> {
        let (_, sink) = self.pick_a_writer(dice)?;
        let (before, outage) = (self.holders(), Duration::from_millis(5_000 + dice.below(60_000)));
        let is_calm = || self.holders() == before && self.all_nodes(Node::is_fit);
        let what = "no node is blamed and no flow moves";
        self.around.history.note(format!("db{sink} stops for {outage:?}"));
        self.around.databases[sink].stop();
        self.constantly("shared_failures_move_nothing", what, outage, is_calm)?;
        self.around.databases[sink].start();
        self.constantly("shared_failures_move_nothing", what, WATCH, is_calm)?;
        self.await_recovery()
    }

    /// Suspends a flow that cannot be placed on any node. The fence must still be raised, because a worker of a former
    /// cluster could be writing such a flow.
    fn suspend_a_flow_without_a_place(&self) -> Option<()> {
        let mut document = self.documents.iter().find(|spec| sink_of(spec) == Some(0))?.document().clone();
        let id = FlowId::new("unplaced").expect("a valid id");
        document.id = id.clone();
        document.placement.require.insert("zone".to_owned(), "nowhere".to_owned());
        self.cluster.apply(0, vec![document.check().expect("a valid document")]);
        let exists = |backend: &ServerBackend| backend.read_model.snapshot().records().flows.contains_key(&id);
        self.eventually("every_flow_runs", "a flow is applied", || self.cluster.look(exists) == Some(true))?;
        self.cluster.ask(0, id.clone(), FlowChange::Suspend { force: false });
        let is_fenced = || self.around.databases[0].look(std::slice::from_ref(&id)).is_some_and(|it| !it.is_empty());
        self.eventually("suspend_always_fences", "a flow that was never placed has a fence", is_fenced)
    }

    fn await_recovery(&self) -> Option<()> {
        let is_clear = |node: &Node| {
            node.self_check
                .as_ref()
                .is_some_and(|it| SelfCheck { is_newcomer: false, ..it.clone() } == SelfCheck::default())
        };
        self.eventually("repaired_nodes_are_fit", "no check fails", || self.all_nodes(is_clear) && self.all_run())?;
        // Wait for the rebalancing moves that follow a recovery.
        self.until(self.around.executor.now().after(WATCH)).then_some(())?;
        self.eventually("every_flow_runs", "all flows run", || self.all_run())
    }

    /// Returns a random machine, and a database that the machine writes to.
    fn pick_a_writer(&self, dice: &mut Rng) -> Option<(usize, usize)> {
        let holders = self.holders();
        let writes = |&(machine, sink): &(usize, usize)| {
            self.flows_of(sink).any(|flow| holders.get(flow) == Some(&self.cluster.name(machine)))
        };
        let pairs = (0..self.cluster.len()).flat_map(|machine| (0..SINKS).map(move |sink| (machine, sink)));
        let writers: Vec<_> = pairs.filter(writes).collect();
        writers.get(dice.below(writers.len().max(1) as u64) as usize).copied()
    }

    fn flows_of(&self, sink: usize) -> impl Iterator<Item = &FlowId> {
        self.documents.iter().filter(move |spec| sink_of(spec) == Some(sink)).map(|spec| &spec.id)
    }

    fn all_run(&self) -> bool {
        // Some feeds have an invalid record, which their flows report for a minute.
        let is_harmless = |reason: &Reason| reason.code == Code::BadRecords;
        let all_run = self.cluster.look(|backend| {
            let snapshot = backend.read_model.snapshot();
            let runs = |spec: &Spec| {
                snapshot
                    .flow(backend.now(), &spec.id)
                    .is_some_and(|it| it.state == State::Running && it.reason.as_ref().is_none_or(is_harmless))
            };
            self.documents.iter().all(runs)
        });
        all_run == Some(true)
    }

    fn all_nodes(&self, holds: impl Fn(&Node) -> bool) -> bool {
        let all = |it: &ServerBackend| it.read_model.snapshot().records().nodes.values().all(|node| holds(&node.value));
        self.cluster.look(all) == Some(true)
    }

    fn is_at_fault(&self, name: &NodeName) -> bool {
        self.self_check(name).is_some_and(|it| it.failures.iter().any(|failure| failure.is_own_fault))
    }

    fn self_check(&self, name: &NodeName) -> Option<SelfCheck> {
        let self_check =
            self.cluster.look(|it| it.read_model.snapshot().records().nodes.get(name)?.value.self_check.clone());
        self_check.flatten()
    }
}
