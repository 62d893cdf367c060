//! Counts how many flows the coordinators examine. The work must depend on the size of a change, not on the number of
//! flows in the cluster.

use tenure_control::coordinator::Settings;
use tenure_document::id::FlowId;

use super::world::World;

/// Creates three nodes, of which one is the coordinator and one is its standby.
fn cluster(node_options: &str) -> World {
    let mut world = World::with(Settings::default());
    for node in ["n1 zone=eu", "n2 zone=eu", "n3"] {
        world.command(&format!("node {node} {node_options}"));
    }
    work(&mut world, &["coordinator n1", "coordinator n2", "wait 2000"]);
    world
}

/// Runs the commands, and returns how many flows the coordinators examined.
fn work(world: &mut World, commands: &[&str]) -> usize {
    let before = world.flows_examined();
    commands.iter().for_each(|command| drop(world.command(command)));
    world.flows_examined() - before
}

/// Lets the holders hand flows over until none is moving, and returns how many flows the coordinators examined.
fn finish_moves(world: &mut World) -> usize {
    let mut total = 0;
    while world.leaving() > 0 {
        assert!(world.leaving() <= 3 * Settings::default().moves_from_node);
        total += work(world, &["holders"]);
    }
    total
}

/// Applies `count` flows for each set of options. Returns the work at rest, and the work to suspend and resume a flow.
fn work_after_start(node_options: &str, kinds: &[&str], count: usize) -> (usize, usize) {
    let mut world = cluster(node_options);
    for (stem, options) in ('a'..).zip(kinds) {
        world.command(&format!("flow {stem}0001..{stem}{count:04} {options}"));
    }
    world.command("wait 2000");
    finish_moves(&mut world);
    world.command("wait 6000");
    let at_rest = work(&mut world, &["wait 20000"]);
    let change = work(&mut world, &["suspend a0001", "holders", "holders", "resume a0001", "holders", "wait 6000"]);
    (at_rest, change)
}

#[test]
fn the_cost_of_suspending_and_resuming_a_flow_does_not_grow_with_the_number_of_flows() {
    let shapes: [(&str, &[&str]); 5] = [
        ("", &[""]),
        ("capacity=100000", &[""]),
        ("", &["spread=a", "spread=b weight=3"]),
        ("", &["", "", "zone=eu"]),
        ("", &["", "zone=nowhere"]),
    ];
    for (node_options, kinds) in shapes {
        let (at_rest, change) = work_after_start(node_options, kinds, 120);
        assert!(at_rest < 50 && (1..100).contains(&change), "{node_options} {kinds:?}: {at_rest}, {change}");
        assert_eq!(work_after_start(node_options, kinds, 1200), (at_rest, change), "{node_options} {kinds:?}");
    }
}

#[test]
fn an_idle_coordinator_examines_few_flows_even_if_many_are_waiting_for_capacity() {
    let (at_rest, _) = work_after_start("capacity=100", &[""], 3000);
    assert!(at_rest < 10, "{at_rest}");
}

/// Lets one commit at a time reach the store, with a change to another flow after each, until `is_done`.
fn work_with_a_slow_store(world: &mut World, first: &str, is_done: impl Fn(&World) -> bool) -> usize {
    let mut total = work(world, &["flow other", "hold-commits", first]);
    for _ in 0..1000 {
        if is_done(world) {
            return total + work(world, &["release-commits"]);
        }
        total += work(world, &["pass-commit", "restart other"]);
    }
    panic!("the work after `{first}` did not finish");
}

fn held_by(world: &World, node: &str) -> usize {
    world.store().assignments.values().filter(|it| it.value.node.as_str() == node).count()
}

#[test]
fn the_coordinator_examines_each_flow_only_a_few_times_during_a_mass_start_or_failover() {
    const FLOWS: usize = 9000;
    let mut world = cluster("");
    let start =
        work_with_a_slow_store(&mut world, "flow f0001..f9000", |world| world.store().assignments.len() > FLOWS);
    assert!(start < 12 * FLOWS, "{start}");
    let failover = work_with_a_slow_store(&mut world, "die n3", |world| held_by(world, "n3") == 0);
    assert!(failover < 8 * FLOWS, "{failover}");
}

#[test]
fn the_coordinator_examines_each_flow_only_a_few_times_when_a_node_joins_or_drains() {
    const FLOWS: usize = 8000;
    let mut world = cluster("");
    world.command("flow f0001..f8000");
    for (command, held) in [("node n4", FLOWS / 4), ("drain n4", 0)] {
        let first = work(&mut world, &[command, "wait 1500"]);
        let rest = finish_moves(&mut world);
        assert_eq!(held_by(&world, "n4"), held, "{command}");
        assert!(first < 6 * FLOWS && rest < 4 * FLOWS, "{command}: {first}, then {rest}");
    }
    assert_eq!(world.command("loads"), ["n1 2667, n2 2667, n3 2666, n4 0"]);
}

/// Creates a cluster in which several hundred waiting moves will fill the new node n4.
fn cluster_that_is_filling_a_node() -> World {
    let mut world = cluster("");
    work(&mut world, &["flow f0001..f3000", "node n4 capacity=700 zone=gpu", "wait 1500"]);
    assert_eq!(world.leaving(), Settings::default().moves_to_node);
    world
}

fn holder<'w>(world: &'w World, flow: &str) -> Option<&'w str> {
    world.store().assignments.get(&FlowId::new(flow).unwrap()).map(|it| it.value.node.as_str())
}

#[test]
fn flows_that_store_nothing_leave_their_node_without_waiting_for_each_other() {
    let leaving_after = |commands: &[&str]| {
        let mut world = cluster("");
        work(&mut world, &["flow f0001..f1500", "wait 2000"]);
        work(&mut world, commands);
        world.command("wait 1000");
        world.leaving()
    };
    assert_eq!(leaving_after(&["leave n3"]), Settings::default().moves_from_node);
    assert_eq!(leaving_after(&["fail n3"]), 500);
    assert_eq!(leaving_after(&["backlog f0001..f1500 seen by n1", "leave n3"]), 500);
}

#[test]
fn a_requested_move_gets_free_capacity_before_queued_rebalancing_moves() {
    let mut world = cluster_that_is_filling_a_node();
    world.command("move f3000 n4");
    finish_moves(&mut world);
    assert_eq!((holder(&world, "f3000"), held_by(&world, "n4")), (Some("n4"), 700));
}

#[test]
fn a_new_flow_gets_free_capacity_before_queued_rebalancing_moves() {
    let mut world = cluster_that_is_filling_a_node();
    world.command("flow new zone=gpu");
    assert_eq!(holder(&world, "new"), Some("n4"));
}

#[test]
fn an_unplaceable_flow_does_not_make_the_coordinator_replan_queued_moves() {
    let mut world = cluster_that_is_filling_a_node();
    world.command("flow heavy zone=gpu weight=690");
    let change = work(&mut world, &["restart f3000"]);
    assert_eq!(holder(&world, "heavy"), None);
    // Planning the 636 waiting moves again would examine each of their flows three times.
    assert!(change < 2 * 636, "{change}");
}
