use proptest::prelude::*;
use tenure_document::{features::Features, release::Release};

use super::*;
use crate::placement::input::{Labels, NodeSlot, Require, SlotState};

// --- helpers ----------------------------------------------------------------------------------

fn node(number: usize) -> NodeSlot {
    NodeSlot {
        name: NodeName::new(&format!("n{number:03}")).unwrap(),
        session: SessionId(number as u64 + 1),
        labels: Labels::new(),
        release: Release(1, 1, 0),
        features: Features::default(),
        capacity: None,
        state: SlotState::Open,
    }
}

fn labelled(labels: Labels) -> Require {
    Require { labels, ..Require::default() }
}

fn flow(number: usize, place: Location) -> FlowSlot {
    let id = FlowId::new(&format!("f{number:06}")).unwrap();
    FlowSlot {
        id,
        weight: 1,
        require: 0,
        spread: None,
        requested: None,
        epoch: 0,
        loses_records: false,
        second: None,
        location: place,
    }
}

fn on(node: u32) -> Location {
    Location::On { node, pinned: false }
}

fn world(nodes: usize, flows: impl IntoIterator<Item = Location>) -> PlacementInput {
    let flows: Vec<FlowSlot> = flows.into_iter().enumerate().map(|(i, place)| flow(i, place)).collect();
    let (nodes, requires) = ((0..nodes).map(node).collect(), vec![Require::default()]);
    PlacementInput { nodes, flows, requires, ..PlacementInput::default() }
}

fn planned(view: &PlacementInput) -> Plan {
    plan(view, &Policy::default())
}

/// Returns the view after the plan has been carried out.
fn carried_out(view: &PlacementInput, plan: &Plan) -> PlacementInput {
    let mut after = view.clone();
    for m in &plan.moves {
        let flow = after.flows.iter_mut().find(|flow| flow.id == m.flow).unwrap();
        flow.location = Location::On { node: view.node(&m.to).unwrap(), pinned: m.why == Why::Requested };
    }
    // A move request is consumed whether or not it was honoured.
    after.flows.iter_mut().for_each(|flow| flow.requested = None);
    after
}

/// Returns the total weight on each node.
fn loads(view: &PlacementInput) -> Vec<u64> {
    let mut loads = vec![0; view.nodes.len()];
    for flow in &view.flows {
        if let Location::On { node, .. } | Location::MovingTo(node) = flow.location {
            loads[node as usize] += flow.weight;
        }
    }
    loads
}

fn weight_of(view: &PlacementInput, m: &Move) -> u64 {
    view.flows.iter().find(|flow| flow.id == m.flow).unwrap().weight
}

fn differ(loads: &[u64]) -> u64 {
    loads.iter().max().unwrap() - loads.iter().min().unwrap()
}

fn lines(plan: &Plan) -> Vec<String> {
    plan.moves.iter().map(ToString::to_string).chain(plan.unplaced.iter().map(ToString::to_string)).collect()
}

// --- examples ---------------------------------------------------------------------------------

#[test]
fn new_flows_spread_evenly() {
    let view = world(3, vec![Location::Nowhere(Why::New); 10]);
    let after = carried_out(&view, &planned(&view));
    assert_eq!(loads(&after), [4, 3, 3]);
}

#[test]
fn new_flows_of_different_weights_are_placed_so_that_node_loads_are_equal() {
    let mut view = world(2, vec![Location::Nowhere(Why::New); 6]);
    for (flow, weight) in view.flows.iter_mut().zip([1, 1, 1, 1, 10, 6]) {
        flow.weight = weight;
    }
    assert_eq!(loads(&carried_out(&view, &planned(&view))), [10, 10]);
}

#[test]
fn a_move_request_is_rejected_if_the_target_is_full_draining_or_lacks_a_label() {
    let fits = |change: &dyn Fn(&mut PlacementInput)| {
        let mut view = world(2, [on(0), on(1), on(1)]);
        change(&mut view);
        has_room(view, 1, 0)
    };
    assert_eq!(fits(&|_| ()), Ok(()));
    assert_eq!(fits(&|view| view.nodes[1].capacity = Some(3)), Ok(()));
    assert!(matches!(fits(&|view| view.nodes[1].capacity = Some(2)), Err(NoPlace::Full { .. })));
    assert!(matches!(fits(&|view| view.nodes[1].state = SlotState::Draining), Err(NoPlace::Closed { .. })));
    let labelled = fits(&|view| {
        view.requires.push(labelled(zone(0)));
        view.flows[0].require = 1;
    });
    assert!(matches!(labelled, Err(NoPlace::Labels { .. })), "{labelled:?}");
}

#[test]
fn a_flow_is_not_placed_on_a_node_that_is_too_old_to_read_the_flow_document() {
    let mut view = world(2, [Location::Nowhere(Why::New), on(0)]);
    view.requires.push(Require { release: Release(1, 2, 0), ..Require::default() });
    view.flows[0].require = 1;
    let older = "f000000: no place: the flow's document needs release 1.2.0 or later, but all otherwise eligible \
        nodes run an older release";
    assert_eq!(planned(&view).unplaced.iter().map(ToString::to_string).collect::<Vec<_>>(), [older]);
    view.nodes[0].release = Release(1, 2, 0);
    assert_eq!(lines(&planned(&view))[0], "f000000: -> n000 (new)");
}

#[test]
fn a_flow_is_placed_only_on_a_node_that_was_built_with_the_required_feature() {
    let (mut view, needs) = (world(2, [Location::Nowhere(Why::New), on(0)]), Features::named(["kafka"]));
    view.requires.push(Require { features: needs, ..Require::default() });
    (view.flows[0].require, view.nodes[1].features) = (1, Features::named(["mqtt"]));
    assert!(planned(&view).unplaced[0].to_string().ends_with("or build with `--features kafka`"));
    view.nodes[0].features = Features::ALL;
    assert_eq!(lines(&planned(&view))[0], "f000000: -> n000 (new)");
    assert_eq!(has_room(view, 1, 0), Err(NoPlace::NotBuilt { needs }));
}

#[test]
fn a_flow_is_placed_only_on_a_node_with_the_required_labels() {
    let mut view = world(2, [Location::Nowhere(Why::New), Location::Nowhere(Why::New)]);
    view.nodes[1].labels = [("zone".into(), "eu".into())].into();
    view.requires.push(labelled(zone(0)));
    view.requires.push(labelled(zone(1)));
    view.flows[0].require = 1;
    view.flows[1].require = 2;
    assert_eq!(
        lines(&planned(&view)),
        ["f000000: -> n001 (new)", "f000001: no place: no live node has the label zone=us"]
    );
}

#[test]
fn a_flow_that_fits_on_no_node_is_reported_with_its_weight_and_the_free_capacity() {
    let mut view = world(2, [Location::Nowhere(Why::New), on(0), on(1)]);
    view.nodes.iter_mut().for_each(|node| node.capacity = Some(5));
    view.flows.iter_mut().zip([4, 3, 2]).for_each(|(flow, weight)| flow.weight = weight);
    assert_eq!(
        lines(&planned(&view)),
        ["f000000: no place: no eligible node has enough free capacity for the flow's weight of 4 (eligible \
            nodes: 2; most free capacity: 3, on n001)"]
    );
}

#[test]
fn the_reason_for_an_unplaced_flow_lists_why_each_node_is_not_accepting_flows() {
    let mut view = world(2, [Location::Nowhere(Why::New)]);
    view.nodes[0].state = SlotState::Cordoned;
    view.nodes[1].state = SlotState::Leaving;
    assert_eq!(
        lines(&planned(&view)),
        ["f000000: no place: no eligible node is accepting flows: n000 is cordoned, n001 is leaving"]
    );
    let none = planned(&world(0, [Location::Nowhere(Why::New)]));
    assert!(lines(&none)[0].contains("no live node runs flows"));
}

#[test]
fn flows_are_moved_off_a_draining_node_but_not_off_a_cordoned_node() {
    let mut view = world(3, [on(0), on(0), on(1), on(1)]);
    view.nodes[0].state = SlotState::Draining;
    view.nodes[1].state = SlotState::Cordoned;
    let plan = planned(&view);
    assert_eq!(lines(&plan), ["f000000: n000 -> n002 (n000 draining)", "f000001: n000 -> n002 (n000 draining)"]);
}

#[test]
fn a_draining_node_keeps_its_flows_if_it_is_the_only_node() {
    let mut view = world(1, [on(0)]);
    view.nodes[0].state = SlotState::Draining;
    assert_eq!(
        lines(&planned(&view)),
        ["f000000: stays on n000: no eligible node is accepting flows: n000 is draining"]
    );
}

#[test]
fn rebalancing_does_not_undo_a_requested_move() {
    let mut view = world(2, [on(0), on(1)]);
    view.flows[0].requested = Some(1);
    let plan = planned(&view);
    assert_eq!(
        lines(&plan),
        [
            "f000000: n000 -> n001 (requested by an operator)",
            "f000001: n001 -> n000 (balance, n001 had more than its share)"
        ]
    );
    let after = carried_out(&view, &plan);
    assert_eq!(planned(&after).moves, []);
    // Flows that an operator has moved are pinned to their node. They stay there even if moving them is the only way to
    // balance the nodes.
    let group_size = world(2, [Location::On { node: 1, pinned: true }, Location::On { node: 1, pinned: true }]);
    assert_eq!(planned(&group_size).moves, []);
}

#[test]
fn a_move_request_to_a_cordoned_node_is_ignored() {
    let mut view = world(2, [on(0)]);
    view.nodes[1].state = SlotState::Cordoned;
    view.flows[0].requested = Some(1);
    assert_eq!(planned(&view).moves, []);
}

#[test]
fn a_node_over_capacity_evicts_the_lightest_flow_that_frees_enough_capacity() {
    let mut view = world(2, [on(0), on(0), on(0)]);
    view.nodes[0].capacity = Some(5);
    view.nodes[1].state = SlotState::Open;
    view.flows.iter_mut().zip([1, 2, 4]).for_each(|(flow, weight)| flow.weight = weight);
    let plan = plan(&view, &Policy { rebalance: false, slack: 0 });
    assert_eq!(lines(&plan), ["f000001: n000 -> n001 (n000 is no longer eligible)"]);
}

#[test]
fn a_plan_frees_capacity_on_a_node_before_it_assigns_a_new_flow_there() {
    // The new flow weighs 3 and requires a label that only the full node has.
    let mut view = world(2, [Location::Nowhere(Why::New), on(0), on(0)]);
    view.nodes[0].labels = [("zone".into(), "eu".into())].into();
    view.nodes[0].capacity = Some(4);
    view.requires.push(labelled(view.nodes[0].labels.clone()));
    (view.flows[0].weight, view.flows[0].require) = (3, 1);
    let away = |flow: &str| format!("{flow}: n000 -> n001 (balance, n000 had more than its share)");
    assert_eq!(lines(&planned(&view)), [away("f000001"), away("f000002"), "f000000: -> n000 (new)".to_owned()]);
}

#[test]
fn a_standby_takes_priority_over_a_move_request_when_an_unassigned_flow_is_placed() {
    for state in [SlotState::Open, SlotState::Cordoned, SlotState::Draining] {
        let mut view = world(2, vec![Location::Nowhere(Why::New); 2]);
        (view.nodes[0].state, view.nodes[0].capacity) = (state, Some(1));
        (view.flows[1].second, view.flows[1].requested) = (Some(0), Some(1));
        assert_eq!(lines(&planned(&view)), ["f000000: -> n001 (new)", "f000001: -> n000 (new)"], "{state}");
    }
}

#[test]
fn a_flow_is_not_rebalanced_immediately_after_its_standby_takes_over() {
    let mut view = world(2, vec![Location::Nowhere(Why::New); 2]);
    view.flows.iter_mut().for_each(|flow| flow.second = Some(1));
    assert_eq!(lines(&planned(&view)), ["f000000: -> n001 (new)", "f000001: -> n001 (new)"]);
}

#[test]
fn draining_a_node_prefers_to_move_each_flow_to_the_node_of_its_standby() {
    let mut view = world(3, [on(0)]);
    (view.nodes[0].state, view.flows[0].second) = (SlotState::Draining, Some(2));
    assert_eq!(lines(&planned(&view)), ["f000000: n000 -> n002 (n000 draining)"]);
    view.nodes[2].state = SlotState::Cordoned;
    assert_eq!(lines(&planned(&view)), ["f000000: n000 -> n001 (n000 draining)"]);
}

#[test]
fn the_planner_prefers_to_move_flows_that_lose_no_records() {
    let moved = |change: &dyn Fn(&mut PlacementInput)| {
        let mut view = world(2, vec![on(0); 4]);
        view.flows[..3].iter_mut().for_each(|flow| flow.loses_records = true);
        change(&mut view);
        planned(&view).moves.iter().map(|m| m.flow.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(moved(&|_| ()), ["f000000", "f000003"]);
    let spread = |view: &mut PlacementInput| {
        view.spreads = 1;
        view.flows.iter_mut().for_each(|flow| flow.spread = Some(0));
    };
    assert_eq!(moved(&spread), ["f000000", "f000003"]);
    let overload = |view: &mut PlacementInput| {
        view.flows.iter_mut().for_each(|flow| flow.loses_records = flow.id.as_str() != "f000001");
        (view.nodes[0].capacity, view.nodes[1].capacity) = (Some(3), Some(1));
    };
    assert_eq!(moved(&overload), ["f000001"]);
}

#[test]
fn rebalancing_chooses_the_overloaded_node_whose_flows_can_move_without_data_loss() {
    let mut view = world(3, [on(0), on(0), on(1), on(1)]);
    view.flows[2..].iter_mut().for_each(|flow| flow.loses_records = true);
    assert_eq!(lines(&planned(&view)), ["f000000: n000 -> n002 (balance, n000 had more than its share)"]);
}

#[test]
fn tolerating_some_imbalance_reduces_the_number_of_rebalancing_moves() {
    let view = world(2, vec![on(0); 4]);
    assert_eq!(planned(&view).moves.len(), 2);
    assert_eq!(plan(&view, &Policy { rebalance: true, slack: 2 }).moves.len(), 1);
    assert_eq!(plan(&view, &Policy { rebalance: false, slack: 0 }).moves.len(), 0);
}

#[test]
fn a_moving_flow_counts_towards_the_load_of_its_target_node() {
    let view = world(2, [Location::MovingTo(1), Location::MovingTo(1), on(0), on(0)]);
    assert_eq!(planned(&view).moves, []);
}

#[test]
fn a_single_plan_places_ten_thousand_flows_on_a_hundred_nodes() {
    let mut view = world(100, vec![Location::Nowhere(Why::New); 10_000]);
    view.spreads = 500;
    for (i, flow) in view.flows.iter_mut().enumerate() {
        flow.weight = 1 + i as u64 % 7;
        flow.spread = (i % 2 == 0).then_some(i as u32 % 500);
    }
    let first = planned(&view);
    let again = planned(&carried_out_fast(&view, &first));
    assert_eq!((first.moves.len(), again.moves.len()), (10_000, 0));
}

fn carried_out_fast(view: &PlacementInput, plan: &Plan) -> PlacementInput {
    let to: BTreeMap<&FlowId, &Move> = plan.moves.iter().map(|m| (&m.flow, m)).collect();
    let mut after = view.clone();
    for flow in &mut after.flows {
        if let Some(m) = to.get(&flow.id) {
            flow.location = on(view.node(&m.to).unwrap());
        }
    }
    after
}

// --- properties -------------------------------------------------------------------------------

const ZONES: [&str; 3] = ["eu", "us", "ap"];

fn any_node() -> impl Strategy<Value = (Option<usize>, Option<u64>, SlotState)> {
    let state = prop_oneof![
        6 => Just(SlotState::Open),
        1 => Just(SlotState::Cordoned),
        1 => Just(SlotState::Draining),
        1 => Just(SlotState::Leaving),
    ];
    (proptest::option::of(0..ZONES.len()), proptest::option::weighted(0.3, 1u64..30), state)
}

type AnyFlow = (u64, Option<usize>, Option<u32>, u8, u32, Option<u32>);

fn any_flow() -> impl Strategy<Value = AnyFlow> {
    let zone = proptest::option::weighted(0.3, 0..ZONES.len());
    let spread = proptest::option::weighted(0.4, 0u32..4);
    (1u64..6, zone, spread, 0u8..5, any::<u32>(), proptest::option::weighted(0.1, any::<u32>()))
}

fn zone(index: usize) -> Labels {
    [("zone".to_owned(), ZONES[index].to_owned())].into()
}

prop_compose! {
    fn any_view()(
        nodes in proptest::collection::vec(any_node(), 0..7),
        flows in proptest::collection::vec(any_flow(), 0..60),
    ) -> PlacementInput {
        let count = nodes.len();
        let mut view = world(count, flows.iter().map(|(_, _, _, kind, at, _)| match (kind, count) {
            (_, 0) | (0, _) => Location::Nowhere(Why::New),
            (1, _) => Location::MovingTo(at % count as u32),
            (2, _) => Location::On { node: at % count as u32, pinned: true },
            (_, _) => on(at % count as u32),
        }));
        for (node, (labels, capacity, state)) in view.nodes.iter_mut().zip(nodes) {
            node.labels = labels.map(zone).unwrap_or_default();
            node.capacity = capacity;
            node.state = state;
        }
        // Upgrade every second node. Flows that require the last zone also need the newer release, so only the upgraded
        // nodes can run them.
        view.nodes.iter_mut().step_by(2).for_each(|node| node.release = Release(1, 2, 0));
        view.requires.extend((0..ZONES.len()).map(zone).map(labelled));
        view.requires[ZONES.len()].release = Release(1, 2, 0);
        view.spreads = 4;
        for (flow, (weight, require, spread, _, _, request)) in view.flows.iter_mut().zip(flows) {
            flow.weight = weight;
            flow.require = require.map_or(0, |zone| zone as u32 + 1);
            flow.spread = spread;
            flow.requested = request.filter(|_| count > 0).map(|request| request % count as u32);
        }
        view
    }
}

/// Renumbers the requirements in the order of their first flows, as [`PlacementInput::build`] does.
fn in_order_of_use(mut view: PlacementInput) -> PlacementInput {
    let mut used = vec![0];
    for flow in &mut view.flows {
        if !used.contains(&flow.require) {
            used.push(flow.require);
        }
        flow.require = used.iter().position(|it| *it == flow.require).unwrap() as u32;
    }
    view.requires = used.iter().map(|it| view.requires[*it as usize].clone()).collect();
    view
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(2000) })]

    #[test]
    fn planning_from_indexes_gives_the_same_plan_as_scanning_all_flows(
        mut view in any_view(),
        epochs in proptest::collection::vec(0u64..3, 60),
        (heaviest, slack, rebalance) in (1u64..6, 0u64..3, proptest::bool::weighted(0.9)),
    ) {
        for (flow, epoch) in view.flows.iter_mut().zip(epochs) {
            (flow.epoch, flow.weight) = (epoch, flow.weight.min(heaviest));
        }
        // Tables must not overload a node, so such nodes become exactly full.
        for (load, node) in loads(&view).into_iter().zip(&mut view.nodes) {
            node.capacity = node.capacity.map(|most| most.max(load));
        }
        let policy = Policy { rebalance, slack };
        let expected = plan(&in_order_of_use(view.clone()), &policy);

        let (classes, mut tables) = (Classes::of(&view), Tables::default());
        std::mem::take(&mut view.flows).into_iter().for_each(|flow| tables.insert(&view, &classes, flow));
        tables.check_groups(&classes);
        let (some, _) = plan_from_tables(&view, &classes, &tables, &policy, Detail::SomeUnplaced);
        prop_assert_eq!(&some.moves, &expected.moves);
        prop_assert_eq!(plan_from_tables(&view, &classes, &tables, &policy, Detail::AllUnplaced).0, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn no_hard_constraint_is_ever_violated(view in any_view()) {
        let plan = planned(&view);
        let after = loads(&carried_out(&view, &plan));
        for m in &plan.moves {
            let index = view.node(&m.to).unwrap();
            let to = &view.nodes[index as usize];
            let flow = view.flows.iter().find(|flow| flow.id == m.flow).unwrap();
            prop_assert!(to.state.takes(), "{m} but {} is {}", to.name, to.state);
            prop_assert!(to.has(&view.requires[flow.require as usize]), "{m} but the labels are missing");
            prop_assert!(to.capacity.is_none_or(|most| after[index as usize] <= most), "{m} but {} is full", to.name);
            prop_assert_eq!(to.session, m.to_session);
        }
    }

    #[test]
    fn no_step_of_a_plan_exceeds_the_capacity_of_a_node(view in any_view()) {
        let mut so_far = loads(&view);
        let plan = planned(&view);
        let fits = |m: &Move, so_far: &[u64]| {
            let (to, weight) = (view.node(&m.to).unwrap() as usize, weight_of(&view, m));
            view.nodes[to].capacity.is_none_or(|most| so_far[to] + weight <= most)
        };
        for (done, m) in plan.moves.iter().enumerate() {
            // If flows swap places between full nodes, no order of moves stays within capacity. The plan lists those
            // moves last.
            let stuck = !plan.moves[done..].iter().any(|m| fits(m, &so_far));
            prop_assert!(fits(m, &so_far) || stuck, "{m} before there is room");
            so_far[view.node(&m.to).unwrap() as usize] += weight_of(&view, m);
            if let Some(from) = &m.from {
                so_far[view.node(from).unwrap() as usize] -= weight_of(&view, m);
            }
            if stuck {
                break;
            }
        }
    }

    #[test]
    fn the_reason_given_for_each_unplaced_flow_is_accurate(view in any_view()) {
        let plan = planned(&view);
        let after = loads(&carried_out(&view, &plan));
        for unplaced in &plan.unplaced {
            let flow = view.flows.iter().find(|flow| flow.id == unplaced.flow).unwrap();
            let is_eligible = |node: &&NodeSlot| node.has(&view.requires[flow.require as usize]);
            let (fitting, open) = (
                view.nodes.iter().filter(is_eligible).count(),
                view.nodes.iter().filter(is_eligible).filter(|node| node.state.takes()).count(),
            );
            let is_so = match &unplaced.why {
                NoPlace::NoNodes => view.nodes.is_empty(),
                NoPlace::Labels { missing, .. } => fitting == 0 && !missing.is_empty(),
                NoPlace::NotBuilt { needs } => fitting == 0 && !needs.is_empty(),
                NoPlace::Older { needs } => {
                    let labels = &view.requires[flow.require as usize].labels;
                    let mut labelled = view.nodes.iter().filter(|node| node.is_labelled(labels)).peekable();
                    labelled.peek().is_some() && labelled.all(|node| node.release < *needs)
                }
                NoPlace::Closed { count, .. } => open == 0 && *count == fitting && fitting > 0,
                NoPlace::Full { weight, count, node, left } => {
                    let widest = view.node(node).unwrap() as usize;
                    let has = view.nodes[widest].capacity.unwrap().saturating_sub(after[widest]);
                    (*weight, *count, *left) == (flow.weight, open, has) && weight > left
                }
            };
            prop_assert!(is_so, "{}", unplaced);
            // The flow must really be on the node that the plan says it stays on.
            let stays = unplaced.stays.as_ref().map(|node| view.node(node).unwrap());
            let is_at = match flow.location {
                Location::Nowhere(_) => None,
                Location::On { node, .. } | Location::MovingTo(node) => Some(node),
            };
            prop_assert_eq!(stays, is_at, "{}", unplaced);
        }
    }

    #[test]
    fn no_balance_moves_are_planned_if_rebalancing_is_disabled(view in any_view()) {
        let plan = plan(&view, &Policy { rebalance: false, slack: 0 });
        for m in plan.moves {
            prop_assert!(!matches!(m.why, Why::Balance { .. }), "{m}");
        }
    }

    #[test]
    fn rebalancing_weighted_flows_never_makes_node_loads_less_even(
        nodes in 1usize..7,
        flows in proptest::collection::vec((1u64..20, 0u32..7), 1..60),
    ) {
        let mut view = world(nodes, flows.iter().map(|(_, at)| on(at % nodes as u32)));
        view.flows.iter_mut().zip(&flows).for_each(|(flow, (weight, _))| flow.weight = *weight);
        let plan = planned(&view);
        let (before, after) = (loads(&view), loads(&carried_out(&view, &plan)));
        let squares = |loads: &[u64]| loads.iter().map(|load| load * load).sum::<u64>();
        prop_assert!(plan.moves.is_empty() || squares(&after) < squares(&before), "{before:?} {after:?}");
        // No further move of a single flow could narrow the gap between the fullest and the emptiest node.
        let (fullest, emptiest) = (*after.iter().max().unwrap(), *after.iter().min().unwrap());
        let lightest_of_fullest = carried_out(&view, &plan).flows.into_iter().filter(|flow| {
            matches!(flow.location, Location::On { node, .. } if after[node as usize] == fullest)
        }).map(|flow| flow.weight).min();
        prop_assert!(lightest_of_fullest.is_none_or(|weight| weight > (fullest - emptiest) / 2), "{after:?}");
    }

    #[test]
    fn losing_a_node_moves_only_its_own_flows_when_rebalancing_is_disabled(
        nodes in 2u32..7,
        weights in proptest::collection::vec(1u64..20, 1..60),
        lost in 0u32..7,
    ) {
        let lost = lost % nodes;
        let mut balanced = world(nodes as usize, vec![Location::Nowhere(Why::New); weights.len()]);
        balanced.flows.iter_mut().zip(&weights).for_each(|(flow, weight)| flow.weight = *weight);
        let mut view = carried_out(&balanced, &planned(&balanced));
        let gone = view.nodes[lost as usize].name.clone();
        view.nodes.remove(lost as usize);
        for flow in &mut view.flows {
            flow.location = match flow.location {
                Location::On { node, .. } if node == lost => Location::Nowhere(Why::HolderGone { node: gone.clone(), timed_out: false, has_died: false }),
                Location::On { node, .. } if node > lost => on(node - 1),
                ref place => place.clone(),
            };
        }
        // Disable rebalancing, which might move other flows too. Only the lost node's flows should then move.
        let plan = plan(&view, &Policy { rebalance: false, slack: 0 });
        prop_assert!(plan.moves.iter().all(|m| m.from.is_none()));
        prop_assert_eq!(plan.moves.len(), view.flows.iter().filter(|s| matches!(s.location, Location::Nowhere(_))).count());
    }

    #[test]
    fn the_same_input_gives_the_same_plan(view in any_view()) {
        prop_assert_eq!(planned(&view), planned(&view));
    }

    #[test]
    fn planning_again_after_a_plan_is_applied_gives_no_moves(view in any_view()) {
        let first = planned(&view);
        let second = planned(&carried_out(&view, &first));
        prop_assert_eq!(lines(&second), lines(&Plan { moves: vec![], ..first }));
    }

    #[test]
    fn every_unassigned_flow_is_placed_or_has_a_reason_why_it_cannot_be(view in any_view()) {
        let plan = planned(&view);
        for flow in view.flows.iter().filter(|flow| matches!(flow.location, Location::Nowhere(_))) {
            let moves = plan.moves.iter().filter(|m| m.flow == flow.id).count();
            let reasons = plan.unplaced.iter().filter(|u| u.flow == flow.id).count();
            prop_assert_eq!(moves + reasons, 1, "{}", flow.id);
        }
    }

    #[test]
    fn the_reason_given_for_each_move_is_accurate(view in any_view()) {
        for m in planned(&view).moves {
            let flow = view.flows.iter().find(|flow| flow.id == m.flow).unwrap();
            let from = m.from.as_ref().map(|from| &view.nodes[view.node(from).unwrap() as usize]);
            match (&m.why, from) {
                (Why::Requested, _) => prop_assert_eq!(flow.requested, view.node(&m.to)),
                (Why::Draining { node }, Some(from)) => prop_assert!(*node == from.name && !from.state.keeps()),
                (Why::Requirement { node }, Some(from)) => prop_assert_eq!(node, &from.name),
                (Why::Balance { node, busy: None }, Some(from)) => {
                    prop_assert!(*node == from.name && from.state.takes());
                    prop_assert_eq!(&flow.location, &on(view.node(node).unwrap()));
                }
                (why, None) => prop_assert_eq!(&flow.location, &Location::Nowhere(why.clone())),
                (why, Some(from)) => prop_assert!(false, "{why} from {}", from.name),
            }
        }
    }

    #[test]
    fn flows_of_equal_weight_are_spread_evenly_with_the_fewest_moves(
        nodes in 1usize..9,
        at in proptest::collection::vec(proptest::option::of(0u32..9), 0..120),
    ) {
        let view = world(nodes, at.iter().map(|at| at.map_or(Location::Nowhere(Why::New), |at| on(at % nodes as u32))));
        let plan = planned(&view);
        prop_assert!(differ(&loads(&carried_out(&view, &plan))) <= 1);
        // The number of moves equals the number of flows that nodes hold above their fair share.
        let moved = plan.moves.iter().filter(|m| m.from.is_some()).count() as u64;
        prop_assert_eq!(moved, fewest_moves(&view));
    }

    #[test]
    fn a_joining_node_gets_its_share_of_flows_with_the_fewest_moves(nodes in 1usize..9, flows in 0usize..200) {
        let balanced = world(nodes, vec![Location::Nowhere(Why::New); flows]);
        let balanced = carried_out(&balanced, &planned(&balanced));
        let joined = PlacementInput { nodes: (0..=nodes).map(node).collect(), ..balanced };
        let plan = planned(&joined);
        prop_assert_eq!(plan.moves.len(), flows / (nodes + 1));
        prop_assert!(plan.moves.iter().all(|m| m.to == joined.nodes[nodes].name));
        prop_assert!(differ(&loads(&carried_out(&joined, &plan))) <= 1);
    }

    #[test]
    fn the_flows_of_a_lost_node_are_spread_evenly_without_moving_other_flows(nodes in 2u32..9, flows in 0usize..200, lost in 0u32..9) {
        let lost = lost % nodes;
        let balanced = world(nodes as usize, vec![Location::Nowhere(Why::New); flows]);
        let mut view = carried_out(&balanced, &planned(&balanced));
        let name = view.nodes.remove(lost as usize).name;
        let mut orphans = 0;
        for flow in &mut view.flows {
            if let Location::On { node, .. } = flow.location {
                let after = if node > lost { node - 1 } else { node };
                let gone = node == lost;
                orphans += usize::from(gone);
                flow.location = if gone { Location::Nowhere(Why::HolderGone { node: name.clone(), timed_out: false, has_died: false }) } else { on(after) };
            }
        }
        let plan = planned(&view);
        prop_assert_eq!(plan.moves.len(), orphans);
        prop_assert!(plan.moves.iter().all(|m| m.from.is_none()));
        prop_assert!(differ(&loads(&carried_out(&view, &plan))) <= 1);
    }

    #[test]
    fn the_flows_of_each_tenant_are_spread_evenly_across_nodes(
        nodes in 1usize..7,
        flows in proptest::collection::vec((0u32..5, proptest::option::of(0u32..7)), 0..80),
    ) {
        let place = |at: Option<u32>| at.map_or(Location::Nowhere(Why::New), |at| on(at % nodes as u32));
        let mut view = world(nodes, flows.iter().map(|(_, at)| place(*at)));
        view.spreads = 5;
        view.flows.iter_mut().zip(&flows).for_each(|(flow, (spread, _))| flow.spread = Some(*spread));
        let after = carried_out(&view, &planned(&view));
        for tenant in 0..5 {
            let mut of_tenant = after.clone();
            of_tenant.flows.retain(|flow| flow.spread == Some(tenant));
            prop_assert!(differ(&loads(&of_tenant)) <= 1, "tenant {}: {:?}", tenant, loads(&of_tenant));
        }
        prop_assert!(differ(&loads(&after)) <= 1, "{:?}", loads(&after));
    }
}

/// Returns the minimum number of moves needed to balance flows of equal weight. Each node's share is the number of
/// flows divided by the number of nodes. If there is a remainder, the fullest nodes each get one more flow. All flows
/// beyond a node's share must move.
fn fewest_moves(view: &PlacementInput) -> u64 {
    let (nodes, flows) = (view.nodes.len(), view.flows.len());
    let mut held = loads(view);
    held.sort_unstable_by_key(|load| Reverse(*load));
    let share = |i: usize| (flows / nodes + usize::from(i < flows % nodes)) as u64;
    held.iter().enumerate().map(|(i, load)| load.saturating_sub(share(i))).sum()
}
