//! Checks that the coordinator decides the same from its indexes as it would from all flows, after any sequence of
//! changes. The coordinator makes the comparison itself at every plan, because the world sets `Settings::cross_check`.
//! Both decisions build on the same backlogs, so the test also checks that nothing is left to move in the end.

use proptest::{collection::vec, option, prelude::*, sample::select};
use tenure_control::{
    lifecycle::{Lifecycle, Records},
    placement::{Policy, preview},
};
use tenure_document::id::{FlowId, NodeName};
use tenure_testbed::size::cases;

use super::world::World;

const NODES: usize = 5;
const FLOWS: usize = 40;
/// With low limits, only one flow leaves a node in each round.
const MAX_ROUNDS_TO_HEAL: usize = 5 * FLOWS;

#[derive(Clone, Debug)]
enum Step {
    /// Starts a node with these options, or changes its record.
    Join(usize, String),
    /// A command that takes the name of a node. It is skipped if the node is in the wrong state.
    Node(&'static str, usize),
    /// Creates or updates flows with these options.
    Apply(Vec<usize>, String),
    /// A command that takes the names of flows. It skips flows that do not exist.
    Flows(&'static str, Vec<usize>),
    Move(Vec<usize>, usize),
    /// The holders or the second readers of these flows report this about their connections.
    Report(Vec<usize>, &'static str),
    Other(String),
}

/// Returns one of the choices with the given probability, and otherwise an empty string.
fn sometimes(probability: f64, choices: &'static [&'static str]) -> impl Strategy<Value = &'static str> {
    option::weighted(probability, select(choices)).prop_map(Option::unwrap_or_default)
}

fn node_options() -> impl Strategy<Value = String> {
    let capacity = sometimes(0.35, &["capacity=2", "capacity=6", "capacity=12", "capacity=25"]);
    let unfit = sometimes(0.1, &["unfit=from-start", "unfit=own-fault", "unfit=minor"]);
    [capacity, unfit, sometimes(0.6, &["zone=eu", "zone=us"]), sometimes(0.1, &["version=0.1.0"])]
        .prop_map(|options| options.join(" "))
}

fn flow_options() -> impl Strategy<Value = String> {
    let zone = sometimes(0.3, &["zone=eu", "zone=us", "zone=nowhere"]);
    let spread = sometimes(0.4, &["spread=a", "spread=b", "spread=c"]);
    let continuity = sometimes(0.5, &["resumes", "continuity=overlap", "continuity=standby", "continuity=standby"]);
    [zone, spread, continuity, sometimes(0.3, &["weight=2", "weight=3", "weight=7"])]
        .prop_map(|options| options.join(" "))
}

fn any_step() -> impl Strategy<Value = Step> {
    const FOR_NODES: &[&str] =
        &["expire", "suspect", "hear", "leave", "drain", "cordon", "uncordon", "uncordon", "freeze", "thaw", "thaw"];
    const FOR_COORDINATORS: &[&str] = &["lag", "catch-up", "catch-up", "reread", "doubt", "trust", "trust"];
    const FOR_FLOWS: &[&str] = &["suspend", "suspend", "resume", "resume", "terminate", "forget", "restart", "hang-up"];
    const FOR_THE_STORE: &[&str] = &[
        "next-commit answer-lost",
        "next-commit lost",
        "next-commit unavailable",
        "hold-commits",
        "pass-commit",
        "release-commits",
        "release-commits",
    ];
    const FOR_ALL_NODES: &[&str] = &["holders", "connect"];
    const REPORTS: &[&str] = &["failed", "has-records", "splits", "refuses"];
    let flows = || vec(0..FLOWS, 1..8);
    prop_oneof![
        2 => (0..NODES, node_options()).prop_map(|(node, options)| Step::Join(node, options)),
        3 => (select(FOR_NODES), 0..NODES).prop_map(|(command, node)| Step::Node(command, node)),
        1 => (select(FOR_COORDINATORS), 0..2usize).prop_map(|(command, node)| Step::Node(command, node)),
        6 => (flows(), flow_options()).prop_map(|(flows, options)| Step::Apply(flows, options)),
        5 => (select(FOR_FLOWS), flows()).prop_map(|(command, flows)| Step::Flows(command, flows)),
        1 => (flows(), 0..NODES).prop_map(|(flows, node)| Step::Move(flows, node)),
        3 => select(FOR_THE_STORE).prop_map(|command| Step::Other(command.to_owned())),
        3 => (0..6000).prop_map(|ms| Step::Other(format!("wait {ms}"))),
        8 => select(FOR_ALL_NODES).prop_map(|command| Step::Other(command.to_owned())),
        2 => (flows(), select(REPORTS)).prop_map(|(flows, what)| Step::Report(flows, what)),
    ]
}

/// Returns the commands for a step in the world's current state.
fn commands(world: &World, step: &Step) -> Vec<String> {
    // As in the API, a flow cannot be changed while it is being deleted.
    let for_flows = |flows: &[usize], may_be_new: bool, command: &str, rest: &str| {
        let is_allowed = |name: &String| {
            world.store().flows.get(&FlowId::new(name).unwrap()).map_or(may_be_new, |flow| !flow.value.forget)
        };
        let mut names: Vec<String> = flows.iter().map(|flow| format!("f{flow}")).filter(is_allowed).collect();
        names.sort();
        names.dedup();
        (!names.is_empty()).then(|| format!("{command} {} {rest}", names.join(",")))
    };
    let command = match step {
        Step::Join(node, options) => Some(format!("node n{node} {options}")),
        Step::Node(command, node) => {
            let name = format!("n{node}");
            let is_possible = match *command {
                "expire" | "suspect" | "hear" | "leave" => {
                    world.store().nodes.contains_key(&NodeName::new(&name).unwrap())
                }
                "lag" => !world.is_behind(&name),
                "catch-up" => world.is_behind(&name),
                _ => true,
            };
            is_possible.then(|| format!("{command} {name}"))
        }
        // Every fifth flow is strict. A flow stays strict or fenced, because the world keeps no former documents here.
        Step::Apply(flows, options) => {
            let (strict, fenced): (Vec<usize>, Vec<usize>) = flows.iter().partition(|flow| **flow % 5 == 0);
            let strict = for_flows(&strict, true, "flow", &format!("{options} strict"));
            return strict.into_iter().chain(for_flows(&fenced, true, "flow", options)).collect();
        }
        Step::Flows(command, flows) => for_flows(flows, false, command, ""),
        Step::Move(flows, node) => for_flows(flows, false, "move", &format!("n{node}")),
        Step::Report(flows, what) => for_flows(flows, false, "report", what),
        Step::Other(command) => Some(command.clone()),
    };
    command.into_iter().collect()
}

/// Counts the flows that are moving. A flow whose holder died during a move is not moving, even though its assignment
/// says so until the flow finds another node.
fn moving(world: &World) -> usize {
    let lifecycles = Records::all(world.store()).map(|records| records.lifecycle(world.store()));
    lifecycles.filter(|lifecycle| matches!(lifecycle, Lifecycle::Moving { .. })).count()
}

/// Ends all faults, and lets the cluster run until it has nothing left to move. Capacities and cordons stay in place.
fn heal(world: &mut World) {
    world.command("release-commits");
    for node in (0..NODES).map(|node| format!("n{node}")) {
        world.command(&format!("thaw {node}"));
        if world.is_behind(&node) {
            world.command(&format!("catch-up {node}"));
        }
        let is_live = world.store().nodes.contains_key(&NodeName::new(&node).unwrap());
        world.command(&format!("{} {node}", if is_live { "hear" } else { "node" }));
        world.command(&format!("trust {node}"));
    }
    for _ in 0..MAX_ROUNDS_TO_HEAL {
        world.command("wait 1100");
        world.command("connect");
        world.command("holders");
        if moving(world) == 0 && preview(world.store(), &Policy::default()).moves.is_empty() {
            return;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases(30)) })]

    #[test]
    fn incremental_planning_gives_the_same_result_as_planning_from_scratch(
        has_low_limits in any::<bool>(),
        nodes in vec(node_options(), 2..=NODES),
        steps in vec(any_step(), 0..100),
    ) {
        let mut world = if has_low_limits { World::with_low_limits() } else { World::new() };
        // Changes to weights and capacities overload nodes, so the world must not treat that as an error.
        world.command("flows-trade-places");
        for (node, options) in nodes.iter().enumerate() {
            world.command(&format!("node n{node} {options}"));
        }
        world.command("coordinator n0");
        world.command("coordinator n1");
        for step in &steps {
            for command in commands(&world, step) {
                world.command(&command);
            }
        }
        heal(&mut world);
        prop_assert_eq!(preview(world.store(), &Policy::default()).moves, []);
        prop_assert_eq!(moving(&world), 0);
    }
}
