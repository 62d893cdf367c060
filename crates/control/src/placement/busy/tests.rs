//! Tests of load-based swaps on synthetic clusters.

use proptest::prelude::*;
use tenure_document::id::{FlowId, NodeName, SessionId};

use super::*;
use crate::placement::{
    FlowSlot, NodeSlot,
    input::{Labels, SlotState},
};

fn node(number: usize, state: SlotState) -> NodeSlot {
    let name = NodeName::new(&format!("n{number}")).unwrap();
    NodeSlot {
        name,
        session: SessionId(number as u64 + 1),
        labels: Labels::new(),
        capacity: None,
        release: Default::default(),
        features: Default::default(),
        state,
    }
}

/// Builds a cluster from the CPU demand of each flow on each node. Every node has one processor, and its load is the
/// sum of its flows' demands.
fn world(nodes: &[&[u64]]) -> (PlacementInput, Measured) {
    let mut input = PlacementInput { requires: vec![Default::default()], ..PlacementInput::default() };
    let mut measured = Measured::default();
    for (number, flows) in nodes.iter().enumerate() {
        input.nodes.push(node(number, SlotState::Open));
        let processors = Processors { allowed: 1000, wanted: flows.iter().sum() };
        measured.nodes.insert(input.nodes[number].name.clone(), processors);
        for work in *flows {
            let id = FlowId::new(&format!("f{:03}", input.flows.len())).unwrap();
            measured.flows.insert(id.clone(), *work);
            let location = Location::On { node: number as u32, pinned: false };
            input.flows.push(FlowSlot {
                id,
                weight: 1,
                require: 0,
                spread: None,
                requested: None,
                epoch: 0,
                loses_records: false,
                second: None,
                location,
            });
        }
    }
    (input, measured)
}

fn swap_lines(input: &PlacementInput, measured: &Measured) -> Vec<String> {
    plan_swaps(input, measured, &Policy::default()).iter().map(ToString::to_string).collect()
}

/// Applies the moves and updates the measurements, moving each flow's CPU demand with it.
fn carried_out(input: &mut PlacementInput, measured: &mut Measured, moves: &[Move]) {
    for m in moves {
        let flow = input.flows.binary_search_by(|flow| flow.id.cmp(&m.flow)).unwrap();
        input.flows[flow].location = Location::On { node: input.node(&m.to).unwrap(), pinned: false };
        let work = measured.flows[&m.flow];
        measured.nodes.get_mut(m.from.as_ref().unwrap()).unwrap().wanted -= work;
        measured.nodes.get_mut(&m.to).unwrap().wanted += work;
    }
}

#[test]
fn a_busy_node_swaps_a_high_traffic_flow_for_a_low_traffic_flow() {
    let (input, measured) = world(&[&[400, 300, 200], &[10, 20, 30]]);
    assert_eq!(
        swap_lines(&input, &measured),
        ["f000: n0 -> n1 (swap, n0 was busy)", "f003: n1 -> n0 (swap, n0 was busy)"]
    );
}

#[test]
fn a_swap_prefers_flows_that_lose_no_records() {
    let (mut input, measured) = world(&[&[400, 300, 200], &[10, 20, 30]]);
    (input.flows[0].loses_records, input.flows[3].loses_records) = (true, true);
    assert_eq!(
        swap_lines(&input, &measured),
        ["f001: n0 -> n1 (swap, n0 was busy)", "f004: n1 -> n0 (swap, n0 was busy)"]
    );
}

#[test]
fn no_swap_is_planned_unless_one_node_is_busy_and_another_is_much_less_busy() {
    let (input, measured) = world(&[&[300, 200, 190], &[10, 20, 30]]);
    assert_eq!(swap_lines(&input, &measured), [""; 0], "69 %");
    let (input, measured) = world(&[&[400, 300, 200], &[300, 300, 110]]);
    assert_eq!(swap_lines(&input, &measured), [""; 0], "90 and 71 %");
}

#[test]
fn a_flow_that_overloads_a_node_by_itself_is_not_swapped() {
    let (input, measured) = world(&[&[900, 20, 15], &[0, 1, 2]]);
    assert_eq!(swap_lines(&input, &measured), [""; 0], "a gain of 2 % is not worth a swap");
    let (input, measured) = world(&[&[900, 250, 80], &[0, 1, 2]]);
    assert_eq!(swap_lines(&input, &measured)[0], "f001: n0 -> n1 (swap, n0 was busy)");
}

#[test]
fn no_swap_is_planned_while_any_node_has_not_reported_its_load() {
    let (mut input, measured) = world(&[&[400, 300, 200], &[10, 20, 30]]);
    input.nodes.push(node(2, SlotState::Cordoned));
    assert_eq!(swap_lines(&input, &measured), [""; 0]);
}

#[test]
fn swaps_respect_pinned_flows_weights_and_cordons() {
    let (mut input, measured) = world(&[&[400, 300, 200], &[10, 20, 30]]);
    input.flows[0].location = Location::On { node: 0, pinned: true };
    assert_eq!(swap_lines(&input, &measured)[0], "f001: n0 -> n1 (swap, n0 was busy)", "f000 is pinned to n0");
    input.flows[1].weight = 2;
    assert_eq!(
        swap_lines(&input, &measured)[0],
        "f002: n0 -> n1 (swap, n0 was busy)",
        "no flow on n1 has the same weight as f001"
    );
    input.nodes[1].state = SlotState::Cordoned;
    assert_eq!(swap_lines(&input, &measured), [""; 0]);
}

#[test]
fn no_swap_is_planned_with_a_node_that_has_no_capacity_for_one_more_flow() {
    let (mut input, measured) = world(&[&[400, 300, 200], &[10, 20, 30]]);
    input.nodes[1].capacity = Some(3);
    assert_eq!(swap_lines(&input, &measured), [""; 0], "n1 would briefly hold four flows");
    input.nodes[1].capacity = Some(4);
    assert_eq!(swap_lines(&input, &measured).len(), 2);
}

#[test]
fn flows_with_similar_traffic_are_not_swapped_even_if_a_node_is_busy() {
    let (input, mut measured) = world(&[&[11, 10, 10], &[10, 10, 9]]);
    measured.nodes.get_mut(&input.nodes[0].name).unwrap().wanted = 900;
    assert_eq!(swap_lines(&input, &measured), [""; 0]);
}

#[test]
fn a_node_that_receives_a_high_traffic_flow_is_excluded_from_further_swaps_in_the_same_plan() {
    let (mut input, measured) = world(&[&[400; 4], &[100, 200, 250, 250], &[0; 4]]);
    // Choose the flows' weights so that n2 can swap flows only with n1.
    [0, 1, 2, 3, 4].into_iter().for_each(|flow| input.flows[flow].weight = 2);
    input.flows[5].weight = 4;
    input.flows[8].weight = 5;
    assert_eq!(
        swap_lines(&input, &measured),
        ["f003: n0 -> n1 (swap, n0 was busy)", "f004: n1 -> n0 (swap, n0 was busy)"]
    );
}

#[test]
fn swaps_keep_the_flows_of_a_spread_group_evenly_distributed() {
    let (mut input, measured) = world(&[&[400, 300, 200], &[10, 20, 30]]);
    (input.spreads, input.flows[0].spread, input.flows[5].spread) = (1, Some(0), Some(0));
    assert_eq!(swap_lines(&input, &measured)[1], "f005: n1 -> n0 (swap, n0 was busy)");
    input.flows[5].location = Location::On { node: 1, pinned: true };
    assert_eq!(swap_lines(&input, &measured)[0], "f001: n0 -> n1 (swap, n0 was busy)");
    input.flows[5].location = Location::MovingTo(1);
    assert_eq!(swap_lines(&input, &measured), [""; 0]);
}

#[test]
fn high_traffic_flows_are_swapped_one_at_a_time() {
    let (input, measured) = world(&[&[45; 20], &[1; 20]]);
    assert_eq!(swap_lines(&input, &measured).len(), 2);
    let (input, mut measured) = world(&[&[600, 300, 20], &[1; 3]]);
    measured.started.extend(input.flows[..2].iter().map(|flow| flow.id.clone()));
    assert_eq!(swap_lines(&input, &measured), [""; 0]);
}

#[test]
fn a_busy_node_swaps_with_another_node_if_the_least_busy_node_has_no_movable_flow() {
    let (mut input, measured) = world(&[&[45; 20], &[1; 20], &[2; 20]]);
    input.spreads = 20;
    // Each high-traffic flow is in the same `placement.spread` group as a flow that is pinned to n1.
    for n in 1..20 {
        (input.flows[n].spread, input.flows[20 + n].spread) = (Some(n as u32), Some(n as u32));
        input.flows[20 + n].location = Location::On { node: 1, pinned: true };
    }
    assert_eq!(
        swap_lines(&input, &measured),
        ["f019: n0 -> n2 (swap, n0 was busy)", "f040: n2 -> n0 (swap, n0 was busy)"]
    );
}

#[test]
fn a_busy_node_with_no_allowed_swap_does_not_block_swaps_for_other_nodes() {
    let (mut input, measured) = world(&[&[45; 20], &[1; 20], &[2; 20], &[40; 20]]);
    input.spreads = 20;
    // The high-traffic flows on n0 are in the same `placement.spread` groups as flows that are pinned to n1 and n2.
    for flow in (0..60).filter(|flow| flow % 20 > 0) {
        input.flows[flow].spread = Some(flow as u32 % 20);
        input.flows[flow].location = Location::On { node: flow as u32 / 20, pinned: flow >= 20 };
    }
    let first =
        |plans| plan_swaps_with_budget(plans, &input, &measured, &Policy::default()).first().map(ToString::to_string);
    assert_eq!(first(2 * MAX_TRIES_PER_PARTNER).as_deref(), Some("f079: n3 -> n1 (swap, n3 was busy)"));
    assert_eq!(first(MAX_TRIES_PER_PARTNER), None, "the planner budget is used up");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(300) })]

    /// Checks that repeated swapping ends and never increases the highest load. Also checks that the regular planner
    /// has no moves to make after any swap.
    #[test]
    fn repeated_swaps_converge_without_raising_the_peak_load(nodes in proptest::collection::vec(proptest::collection::vec(0u64..400, 4), 2..8)) {
        let (mut input, mut measured) = world(&nodes.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let busiest = |m: &Measured| m.nodes.values().map(|p| p.busy()).max().unwrap();
        for round in 0.. {
            let moves = plan_swaps(&input, &measured, &Policy::default());
            if moves.is_empty() {
                break;
            }
            prop_assert!(round < 30 && moves.len() <= input.nodes.len());
            let before = busiest(&measured);
            carried_out(&mut input, &mut measured, &moves);
            prop_assert!(busiest(&measured) <= before);
            prop_assert_eq!(plan(&input, &Policy::default()).moves, []);
        }
    }
}
