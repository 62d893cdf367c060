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
//! 4. A user suspends a flow that cannot be placed on any node.
//!
//! # Invariants
//!
//! All invariants of the standard runs apply, as well as these:
//!
//! - `faulty_nodes_give_back`: A node without a route to a sink is reported as at fault, and the flows that write to
//!   that sink move to other nodes.
//! - `faulty_nodes_take_nothing`: If a running node loses its network route to a sink, the node gets no new flows that
//!   write to that sink. If a node starts without a route to the sink, the node gets no flows at all, unless at most a
//!   quarter of the flows write to that sink.
//! - `repaired_nodes_are_fit`: A node becomes fit again once its network route to the sink is restored.
//! - `shared_failures_move_nothing`: When a database is unavailable to all nodes, no node becomes unfit and no flow
//!   moves.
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

use super::{flows::SINKS, scenes::sink_of, stage::Stage};
use crate::net::Place;

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 3_000_000..4_000_000;

/// How long the simulator observes a state that must not change.
const WATCH: Duration = Duration::from_secs(40);

impl Stage {
    /// Plays every scene once. Returns None after a violation.
    pub(super) fn play_fitness(&self, mut dice: Rng) -> Option<()> {
        self.await_recovery()?;
        self.lose_a_route(&mut dice)?;
        self.start_without_a_route(&mut dice)?;
        for _ in 0..3 {
            self.stop_a_database(&mut dice)?;
        }
        self.suspend_a_flow_without_a_place()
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
        let has_nothing = || !self.holders().values().any(|holder| *holder == name);
        self.around.history.note(format!("{name} comes back without a route to db{sink}"));
        self.cluster.kill(machine);
        self.eventually("every_flow_runs", "the flows of a dead node run elsewhere", || {
            has_nothing() && self.all_run()
        })?;
        self.around.net.cut(link);
        self.cluster.start(machine);
        // A node whose fault affects only a small share of the sampled flows may take the other flows.
        let has_only_others = || {
            let holders = self.holders();
            self.self_check(&name).is_some_and(|it| it.excluded().next().is_some())
                && self.flows_of(sink).all(|flow| holders.get(flow) != Some(&name))
        };
        let takes_nothing = || has_nothing() || has_only_others();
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
        let is_clear = |node: &Node| node.self_check == Some(SelfCheck::default());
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
