//! A randomised test that injects faults and then lets the cluster recover. The simulated cluster checks that every
//! write is valid, whatever faults and user actions occur. Soon after recovery, every flow must be assigned correctly
//! and the coordinator must stop writing.

use std::collections::BTreeSet;

use tenure_control::{
    coordinator::Settings,
    lifecycle::{Lifecycle, Records},
    store_entry::{Phase, Purpose, Why},
};
use tenure_document::{
    id::{FlowId, NodeName, SessionId},
    moment::Rng,
};
use tenure_testbed::size::cases;

use super::world::World;

const NODES: u64 = 4;
const FLOWS: u64 = 12;
const SEEDS: u32 = 400;
/// Comparing every plan with a full one makes an episode several times slower, so only some episodes do it.
const CROSS_CHECK_ONE_IN: u64 = 8;
const STEPS: usize = 120;
/// The capacity of the last node.
const SMALL_NODE_CAPACITY: u64 = 2;

struct Episode {
    world: World,
    rng: Rng,
    frozen: BTreeSet<String>,
    /// Whether the episode also delays commits, so that the coordinator builds up backlogs.
    has_backlogs: bool,
    /// Whether most flows have `continuity`.
    has_continuity: bool,
    log: Vec<String>,
}

impl Episode {
    fn begin(seed: u64, has_backlogs: bool, has_continuity: bool) -> Episode {
        let world = match has_backlogs {
            true => World::with_low_limits(),
            false => {
                World::with(Settings { cross_check: seed.is_multiple_of(CROSS_CHECK_ONE_IN), ..Settings::default() })
            }
        };
        let mut episode = Episode {
            world,
            rng: Rng::from_seed(seed),
            frozen: BTreeSet::new(),
            has_backlogs,
            has_continuity,
            log: Vec::new(),
        };
        for n in 1..=NODES {
            episode.command(&join_command(&format!("n{n}")));
            episode.command(&format!("coordinator n{n}"));
        }
        episode
    }

    fn command(&mut self, command: &str) -> usize {
        self.log.push(format!("> {command}"));
        let output = self.world.command(command);
        self.log.extend(output.iter().map(|line| format!("  {line}")));
        output.len()
    }

    fn some_node(&mut self) -> String {
        format!("n{}", 1 + self.rng.below(NODES))
    }

    fn is_live(&self, node: &str) -> bool {
        self.world.store().session(&NodeName::new(node).unwrap()).is_some()
    }

    fn random_step(&mut self) {
        if self.has_backlogs && self.rng.below(6) == 0 {
            let command = ["hold-commits", "pass-commit", "release-commits"][self.rng.below(3) as usize];
            self.command(command);
        }
        let node = self.some_node();
        let flow = format!("f{}", 1 + self.rng.below(FLOWS));
        if self.has_continuity && self.rng.below(2) == 0 {
            let command = match self.rng.below(10) {
                0 => format!("report {flow} failed"),
                1 => format!("report {flow} has-records"),
                2 => format!("report {flow} splits"),
                3 => format!("report {flow} refuses"),
                4 => format!("hang-up {flow}"),
                _ => "connect".to_owned(),
            };
            self.command(&command);
        }
        let there = self.world.store().flows.get(&FlowId::new(&flow).unwrap()).map(|f| f.value.forget);
        let (live, behind) = (self.is_live(&node), self.world.is_behind(&node));
        let command = match (self.rng.below(24), there) {
            (0, _) if live => format!("expire {node}"),
            (0 | 1, _) if !live => join_command(&node),
            (2, _) => {
                self.frozen.insert(node.clone());
                format!("freeze {node}")
            }
            (3, _) => {
                self.frozen.remove(&node);
                format!("thaw {node}")
            }
            (4, _) if !behind => format!("lag {node}"),
            (5, _) if behind => format!("catch-up {node}"),
            (6, _) => format!("doubt {node}"),
            (7, _) => format!("trust {node}"),
            (8, _) => format!("drain {node}"),
            (9, _) => format!("cordon {node}"),
            (10, _) => format!("uncordon {node}"),
            (11, _) => "next-commit answer-lost".to_owned(),
            (12, _) => "next-commit lost".to_owned(),
            (13, Some(false)) => format!("suspend {flow}"),
            (14, Some(false)) => format!("resume {flow}"),
            (15, Some(false)) => format!("terminate {flow}"),
            (16, Some(false)) => format!("forget {flow}"),
            (17, Some(false)) => format!("move {flow} {node}"),
            (18, Some(false)) => format!("restart {flow}"),
            (13..=18, None) if flow.ends_with('1') => format!("flow {flow} strict"),
            (13..=18, None) if flow.ends_with('2') => format!("flow {flow} one-reader"),
            (13..=18, None) if self.has_continuity && flow.ends_with(['3', '4']) => {
                format!("flow {flow} continuity=overlap")
            }
            (13..=18, None) if self.has_continuity => format!("flow {flow} continuity=standby"),
            (13..=18, None) => format!("flow {flow}"),
            (22, _) if live => format!("suspect {node}"),
            (23, _) if live => format!("hear {node}"),
            (20, _) if !self.frozen.contains(&node) => format!("reread {node}"),
            (19, _) => format!("wait {}", self.rng.below(4000)),
            (_, _) => "holders".to_owned(),
        };
        self.command(&command);
    }

    /// Heals all faults and waits until all pending events have been delivered.
    fn heal(&mut self) {
        self.command("release-commits");
        for n in 1..=NODES {
            let node = format!("n{n}");
            self.command(&format!("thaw {node}"));
            if !self.is_live(&node) {
                self.command(&join_command(&node));
            }
            if self.world.is_behind(&node) {
                self.command(&format!("catch-up {node}"));
            }
            self.command(&format!("trust {node}"));
            self.command(&format!("hear {node}"));
            self.command(&format!("uncordon {node}"));
        }
        // Each iteration advances every flow by one step. Twelve iterations are enough to use up the remaining injected
        // faults and then finish all pending steps. With low limits, the flows take turns.
        for _ in 0..if self.has_backlogs || self.has_continuity { 12 + FLOWS } else { 12 } {
            self.command("wait 1100");
            if self.has_continuity {
                self.command("connect");
            }
            self.command("holders");
        }
    }

    fn check_steady_state(&mut self) {
        let quiet = self.command("wait 12000") + self.command("holders");
        assert_eq!(quiet, 0, "the coordinator still writes in a steady state");
        self.world.check_standbys();
        let store = self.world.store();
        let mut loads = vec![0; NODES as usize];
        for records in Records::all(store) {
            let lifecycle = records.lifecycle(store);
            let is_steady = matches!(lifecycle, Lifecycle::Running { stale: false, .. } | Lifecycle::Stopped);
            assert!(is_steady, "{} is {lifecycle:?}", records.id);
            if let (Lifecycle::Running { node, .. }, Some(a)) = (lifecycle, records.assignment) {
                assert_eq!((&a.value.phase, a.value.purpose), (&Phase::Held, Purpose::Run));
                assert_eq!(store.session(&node), Some::<SessionId>(a.value.session));
                // Count every running flow, including those that an operator has pinned to a node. Pinned flows cannot
                // move, so the load is balanced by moving the other flows where possible.
                let number: usize = node.as_str()[1..].parse().unwrap();
                loads[number - 1] += 1;
            }
        }
        let has_pinned_flows = store.assignments.values().any(|a| {
            let is_restricted =
                a.value.connections.as_ref().is_some_and(|it| it.is_pinned || it.upstream.limit.is_some());
            a.value.why == Why::Requested || is_restricted
        });
        // The last node has a small capacity. If it is full, leave it out of the balance check, because the other nodes
        // may then have to hold more flows.
        let small = loads.pop().filter(|small| *small < SMALL_NODE_CAPACITY);
        loads.extend(small);
        let differ = loads.iter().max().unwrap() - loads.iter().min().unwrap();
        assert!(has_pinned_flows || differ <= 1, "unbalanced in a steady state: {loads:?}");
    }
}

fn join_command(node: &str) -> String {
    if node == format!("n{NODES}") {
        format!("node {node} capacity={SMALL_NODE_CAPACITY}")
    } else {
        format!("node {node}")
    }
}

#[test]
fn every_flow_is_placed_correctly_after_random_faults() {
    run_episodes(SEEDS, false, false);
}

#[test]
fn flows_with_backlogs_are_placed_correctly_after_random_faults() {
    run_episodes(SEEDS / 8, true, false);
}

#[test]
fn flows_with_continuity_have_a_holder_and_a_standby_after_random_faults() {
    run_episodes(SEEDS / 4, false, true);
    run_episodes(SEEDS / 16, true, true);
}

fn run_episodes(seeds: u32, has_backlogs: bool, has_continuity: bool) {
    for seed in 0..u64::from(cases(seeds)) {
        let mut episode = Episode::begin(seed, has_backlogs, has_continuity);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            (0..STEPS).for_each(|_| episode.random_step());
            episode.heal();
            episode.check_steady_state();
        }));
        if let Err(why) = outcome {
            let tail = episode.log.len().saturating_sub(80);
            eprintln!("seed {seed} ends with\n{}", episode.log[tail..].join("\n"));
            std::panic::resume_unwind(why);
        }
    }
}
