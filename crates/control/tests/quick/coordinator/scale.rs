//! Checks how many commits and moves the coordinator needs for large numbers of flows. The tests use the simulated
//! cluster in `world.rs`.

use super::world::World;

fn commits(output: &[String]) -> usize {
    output.iter().filter(|line| line.contains(": commit #")).count()
}

#[test]
fn ten_thousand_flows_are_assigned_in_250_commits() {
    let mut world = World::new();
    for command in ["node n1", "node n2", "node n3", "coordinator n1"] {
        world.command(command);
    }
    assert_eq!(commits(&world.command("quietly flow f00001..f10000")), 250);
    assert_eq!(commits(&world.command("quietly wait 11000")), 0);
    assert_eq!(world.command("loads"), ["n1 3334, n2 3333, n3 3333"]);
    // A third of the flows fail over at once, in the minimum number of commits.
    assert_eq!(commits(&world.command("quietly die n3")), 84);
    assert_eq!(world.command("loads"), ["n1 5000, n2 5000"]);
}

#[test]
fn at_most_64_flows_move_to_a_joining_node_at_a_time() {
    let mut world = World::new();
    for command in ["node n1", "node n2", "node n3", "coordinator n1", "quietly flow f001..f999", "quietly node n4"] {
        world.command(command);
    }
    let mut handed_over = 0;
    for _ in 0..20 {
        let under_way = world.leaving();
        assert!(under_way <= 64, "{under_way} concurrent moves to one node");
        handed_over += under_way;
        world.command("quietly holders");
    }
    assert_eq!((handed_over, world.leaving()), (249, 0));
    assert_eq!(world.command("loads"), ["n1 250, n2 250, n3 250, n4 249"]);
}
