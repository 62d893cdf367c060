//! Compares placement strategies over one simulated week. The CPU costs of the simulated feeds differ a thousandfold
//! and change every hour.
//!
//! Run it with `cargo run --release -p tenure-control --example heavy_tails -- [NODES FLOWS MEAN SEED ERROR NEIGHBOUR]`.
//!
//! - `ERROR` sets how inaccurately each flow's CPU usage is measured. The real usage is multiplied by a log-normal
//!   factor, and `ERROR` is that factor's sigma.
//! - `NEIGHBOUR` is the fraction of a node's CPU that other processes use. They run on every third node, during every
//!   other hour.

use std::collections::HashMap;

use tenure_control::{
    placement::{
        FlowSlot, Location, Measured, Move, NodeSlot, PlacementInput, Policy, Processors,
        hashing::PlacementMethod,
        input::{Labels, SlotState},
        plan, plan_swaps,
    },
    store_entry::Why,
};
use tenure_document::{
    id::{FlowId, NodeName, SessionId},
    moment::Rng,
};

const ROUND_MINUTES: usize = 5;
const ROUNDS_PER_DAY: usize = 24 * 60 / ROUND_MINUTES;
/// Number of simulation steps in an hour. The load is measured once per step.
const ROUNDS_PER_HOUR: usize = 60 / ROUND_MINUTES;
const RUNS: u64 = 12;
const DAYS: usize = 7;
/// CPU available to each node, in thousandths of a processor.
const PROCESSORS: u64 = 8000;
/// Maximum CPU cost of one flow. A pipeline is a single task, so it cannot use more than one processor.
const MAX_FLOW_COST: f64 = 1000.0;

#[derive(Clone, Copy)]
enum Strategy {
    Fixed(PlacementMethod),
    Swaps,
    LessCapacity,
    MeasuredWeights,
}

const STRATEGIES: [(Strategy, &str); 6] = [
    (Strategy::Fixed(PlacementMethod::Planner), "even weights alone"),
    (Strategy::Swaps, "swaps"),
    (Strategy::LessCapacity, "a busy node loses a tenth of its capacity for an hour"),
    (Strategy::MeasuredWeights, "measured load as weight"),
    (Strategy::Fixed(PlacementMethod::Consistent), "consistent hashing"),
    (Strategy::Fixed(PlacementMethod::Bounded), "with bounded loads"),
];

/// The simulation's parameters, from the command line.
#[derive(Clone, Copy)]
struct Model {
    nodes: usize,
    flows: usize,
    mean: f64,
    seed: u64,
    error: f64,
    neighbour: f64,
}

fn main() {
    let given: Vec<f64> =
        std::env::args().skip(1).map(|arg| arg.parse().expect("NODES FLOWS MEAN SEED ERROR NEIGHBOUR")).collect();
    let or = |at: usize, usual| given.get(at).copied().unwrap_or(usual);
    let (nodes, flows, mean, seed) = (or(0, 10.0) as usize, or(1, 1000.0) as usize, or(2, 0.6), or(3, 1.0) as u64);
    let model = Model { nodes, flows, mean, seed, error: or(4, 0.0), neighbour: or(5, 0.0) };
    println!(
        "{nodes} nodes, {flows} flows, {:.0} % busy on average; results are averaged over {RUNS} simulated \
         weeks, starting at seed {seed}",
        mean * 100.0
    );
    println!(
        "| | busiest node, worst hour | node-hours above 90 % | moves an hour after day 1 | flows back within a day |"
    );
    for (strategy, name) in STRATEGIES {
        let weeks = Vec::from_iter((seed..seed + RUNS).map(|seed| week(strategy, Model { seed, ..model })));
        let [worst, over, moves, back] =
            [0, 1, 2, 3].map(|at| weeks.iter().map(|week| week[at]).sum::<f64>() / RUNS as f64);
        println!("| {name} | {worst:.0} % | {over:.1} | {moves:.1} | {back:.0} |");
    }
}

/// Simulates one week and returns these figures:
///
/// - the CPU usage of the busiest node in the worst hour
/// - the node-hours spent above 90% CPU usage
/// - the moves per hour after the first day
/// - the number of times that a flow moved back to a node within a day
fn week(strategy: Strategy, model: Model) -> [f64; 4] {
    let mut rng = Rng::from_seed(model.seed).fork("errors");
    let errors = (0..model.flows).map(|_| (model.error * normal(&mut rng)).exp()).collect();
    let mut feeds = Feeds::new(model.flows, model.nodes, model.mean, model.seed);
    let mut cluster = Cluster {
        input: input(model.nodes, model.flows),
        errors,
        moved: Vec::new(),
        limited_until: vec![0; model.nodes],
    };
    place(&mut cluster.input, if let Strategy::Fixed(method) = strategy { method } else { PlacementMethod::Planner });
    let (mut busiest, mut over, mut moves, mut back, mut left) = (Vec::new(), 0, 0, 0, HashMap::new());
    for round in 0..DAYS * ROUNDS_PER_DAY {
        let costs = feeds.next(round);
        let mut wanted = cluster.per_node(costs.iter().copied());
        if (round / ROUNDS_PER_HOUR).is_multiple_of(2) {
            wanted.iter_mut().step_by(3).for_each(|wanted| *wanted += (model.neighbour * PROCESSORS as f64) as u64);
        }
        busiest
            .push(*wanted.iter().max().expect("the cluster has at least one node") as f64 * 100.0 / PROCESSORS as f64);
        over += wanted.iter().filter(|wanted| **wanted * 10 > PROCESSORS * 9).count();
        cluster.moved = cluster.decide(strategy, round, &costs, &wanted);
        for Move { flow, from, to, .. } in cluster.moved.iter().cloned() {
            back += u32::from(left.get(&(flow.clone(), Some(to))).is_some_and(|at| round - at < ROUNDS_PER_DAY));
            moves += u32::from(round >= ROUNDS_PER_DAY);
            left.insert((flow, from), round);
        }
        carry_out(&mut cluster.input, &cluster.moved);
    }
    let worst = busiest
        .windows(ROUNDS_PER_HOUR)
        .map(|hour| hour.iter().sum::<f64>() / ROUNDS_PER_HOUR as f64)
        .fold(0.0, f64::max);
    [worst, over as f64 / ROUNDS_PER_HOUR as f64, f64::from(moves) / ((DAYS - 1) * 24) as f64, f64::from(back)]
}

struct Cluster {
    input: PlacementInput,
    /// For each flow, the factor by which its measured load differs from its real load.
    errors: Vec<f64>,
    /// The flow moves made in the previous simulation step.
    moved: Vec<Move>,
    /// For each node, the simulation step at which the limit on its number of flows expires.
    limited_until: Vec<usize>,
}

impl Cluster {
    fn per_node(&self, of_flows: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut sums = vec![0; self.input.nodes.len()];
        for (flow, figure) in self.input.flows.iter().zip(of_flows) {
            if let Location::On { node, .. } = flow.location {
                sums[node as usize] += figure;
            }
        }
        sums
    }

    fn decide(&mut self, strategy: Strategy, round: usize, costs: &[u64], wanted: &[u64]) -> Vec<Move> {
        match strategy {
            Strategy::Fixed(_) => Vec::new(),
            Strategy::Swaps => plan_swaps(&self.input, &self.measured(costs, wanted), &Policy::default()),
            Strategy::MeasuredWeights => {
                self.input.flows.iter_mut().zip(costs).for_each(|(flow, cost)| flow.weight = *cost.max(&1));
                plan(&self.input, &Policy::default()).moves
            }
            Strategy::LessCapacity => {
                for (node, flows) in self.per_node(std::iter::repeat(1)).into_iter().enumerate() {
                    if round >= self.limited_until[node] {
                        let is_busy = wanted[node] * 10 > PROCESSORS * 7;
                        self.input.nodes[node].capacity = is_busy.then_some(flows * 9 / 10);
                        self.limited_until[node] = round + ROUNDS_PER_HOUR * usize::from(is_busy);
                    }
                }
                plan(&self.input, &Policy::default()).moves
            }
        }
    }

    fn measured(&self, costs: &[u64], wanted: &[u64]) -> Measured {
        let processors =
            wanted.iter().map(|wanted| Processors { allowed: PROCESSORS, wanted: PROCESSORS.min(*wanted) });
        let work = costs.iter().zip(&self.errors).map(|(cost, error)| (*cost as f64 * error) as u64);
        let flows = self.input.flows.iter().map(|flow| flow.id.clone()).zip(work);
        Measured {
            nodes: self.input.nodes.iter().map(|node| node.name.clone()).zip(processors).collect(),
            flows: flows.collect(),
            started: self.moved.iter().map(|it| it.flow.clone()).collect(),
        }
    }
}

fn input(nodes: usize, flows: usize) -> PlacementInput {
    let node = |n: usize| NodeSlot {
        name: NodeName::new(&format!("n{n:03}")).unwrap(),
        session: SessionId(n as u64 + 1),
        labels: Labels::new(),
        capacity: None,
        release: Default::default(),
        features: Default::default(),
        state: SlotState::Open,
    };
    let flow = |n: usize| FlowSlot {
        id: FlowId::new(&format!("feed-{n:05}")).unwrap(),
        weight: 1,
        require: 0,
        spread: None,
        requested: None,
        epoch: 0,
        loses_records: false,
        second: None,
        location: Location::Nowhere(Why::New),
    };
    PlacementInput {
        nodes: (0..nodes).map(node).collect(),
        flows: (0..flows).map(flow).collect(),
        requires: vec![Default::default()],
        ..PlacementInput::default()
    }
}

fn place(input: &mut PlacementInput, method: PlacementMethod) {
    let owners = method.owners(input);
    for (flow, owner) in input.flows.iter_mut().zip(owners) {
        flow.location = Location::On { node: owner.unwrap(), pinned: false };
    }
}

fn carry_out(input: &mut PlacementInput, moves: &[Move]) {
    for m in moves {
        let node = input.node(&m.to).unwrap();
        let at = input.flows.binary_search_by(|flow| flow.id.cmp(&m.flow)).unwrap();
        input.flows[at].location = Location::On { node, pinned: false };
        input.flows[at].epoch += 1;
    }
}

/// Generates the CPU cost of each feed over time.
///
/// Base costs are log-normal with sigma 1.5, so the 1st and 99th percentiles differ a thousandfold. Each feed follows
/// one of three markets, and is ten times busier during that market's eight hours a day. Its cost also drifts randomly
/// from hour to hour.
struct Feeds {
    rng: Rng,
    base: Vec<f64>,
    market: Vec<usize>,
    drift: Vec<f64>,
    scale: f64,
}

impl Feeds {
    fn new(flows: usize, nodes: usize, mean: f64, seed: u64) -> Feeds {
        let mut rng = Rng::from_seed(seed).fork("feeds");
        let base: Vec<f64> = (0..flows).map(|_| (1.5 * normal(&mut rng)).exp()).collect();
        let market = (0..flows).map(|_| rng.below(3) as usize).collect();
        // A feed runs at its full rate for 8 hours a day, and at a tenth of that rate otherwise. Its daily average is
        // therefore 0.4 of the full rate.
        let scale = mean * nodes as f64 * PROCESSORS as f64 / (base.iter().sum::<f64>() * 0.4);
        Feeds { rng, base, market, drift: vec![0.0; flows], scale }
    }

    fn next(&mut self, round: usize) -> Vec<u64> {
        let hour = (round * ROUND_MINUTES / 60) % 24;
        if (round * ROUND_MINUTES).is_multiple_of(60) {
            for drift in &mut self.drift {
                *drift = 0.8 * *drift + 0.3 * normal(&mut self.rng);
            }
        }
        let flows = self.base.iter().zip(&self.market).zip(&self.drift);
        flows
            .map(|((base, market), drift)| {
                let open = if hour / 8 == *market { 1.0 } else { 0.1 };
                (base * open * drift.exp() * self.scale).min(MAX_FLOW_COST) as u64
            })
            .collect()
    }
}

/// Draws from the standard normal distribution, using the Box-Muller transform.
fn normal(rng: &mut Rng) -> f64 {
    let mut uniform = || (1 + rng.below(1 << 53)) as f64 / (1u64 << 53) as f64;
    (-2.0 * uniform().ln()).sqrt() * (std::f64::consts::TAU * uniform()).cos()
}
