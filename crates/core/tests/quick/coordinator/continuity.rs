//! Checks the moves and the standbys of flows with `continuity`, in clusters that are too large for a transcript.

use tenure_core::id::FlowId;

use super::world::World;

/// Creates these nodes. The last one is the coordinator.
fn cluster(nodes: &[&str]) -> World {
    let mut world = World::new();
    nodes.iter().for_each(|node| drop(world.command(&format!("node {node}"))));
    run(&mut world, &[&format!("coordinator n{}", nodes.len()), "wait 1500"]);
    world
}

/// Runs the commands, and returns the number of the coordinator's commits.
fn run(world: &mut World, commands: &[&str]) -> usize {
    commands.iter().flat_map(|command| world.command(command)).filter(|line| line.contains(": commit #")).count()
}

fn holder<'w>(world: &'w World, flow: &str) -> &'w str {
    world.store().assignments[&FlowId::new(flow).unwrap()].value.node.as_str()
}

#[test]
fn five_hundred_moves_with_overlap_start_at_once_and_leave_room_for_other_moves() {
    let mut world = cluster(&["n1", "n2"]);
    run(&mut world, &["cordon n2", "flow a001..a520 continuity=overlap", "flow b01..b40", "drain n1", "uncordon n2"]);
    assert_eq!(world.leaving(), 512 + 32);
    run(&mut world, &["connect", "holders"]);
    assert_eq!(world.leaving(), 8 + 8);
}

#[test]
fn a_holder_that_does_not_hand_over_to_a_ready_target_times_out_as_usual() {
    let mut world = cluster(&["n1", "n2"]);
    run(&mut world, &["flow f1 continuity=overlap", "freeze n1", "drain n1", "wait 30000", "connect", "wait 4000"]);
    assert_eq!(holder(&world, "f1"), "n1");
    world.command("wait 1500");
    assert_eq!(holder(&world, "f1"), "n2");
}

#[test]
fn flows_whose_moves_were_called_off_or_whose_upstream_has_a_limit_are_not_moved_for_balance() {
    let mut world = cluster(&["n1"]);
    run(&mut world, &["flow f1..f4 continuity=overlap", "report f1,f2 refuses", "node n2", "wait 1500"]);
    assert_eq!(world.leaving(), 2);
    assert_eq!(run(&mut world, &["report f3,f4 failed", "holders", "wait 20000"]), 0);
    assert_eq!(world.command("loads"), ["n1 4, n2 0"]);
}
