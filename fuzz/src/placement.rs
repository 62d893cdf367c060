//! The planner, on any cluster: its promises as in its own tests, on clusters that nobody thought of.

use std::collections::BTreeSet;

use tenure_control::{
    placement::{
        FlowSlot, Location, Move, NoPlace, NodeSlot, PlacementInput, Plan, Policy,
        input::{Labels, Require, SlotState},
        plan,
    },
    store_entry::Why,
};
use tenure_document::{
    id::{FlowId, NodeName, SessionId},
    release::Release,
};

use crate::draw::Draw;

/// A cluster out of bytes: some nodes, then as many flows as there are bytes for.
pub(crate) fn placement(data: &[u8]) {
    let mut draw = Draw::new(data);
    let policy = Policy { rebalance: draw.chance(200), slack: draw.below(4) as u64 };
    let view = view(&mut draw);
    let planned = plan(&view, &policy);
    assert_eq!(plan(&view, &policy), planned, "the same view, the same plan");
    keeps_the_constraints(&view, &planned);
    explains_itself(&view, &planned);
    let after = carried_out(&view, &planned);
    assert_eq!(plan(&after, &policy).moves, [], "a plan that was carried out leaves nothing to do");
    let loads: Vec<u64> = planned.loads.iter().map(|load| load.after).collect();
    assert_eq!(loads, weights(&after));
}

const ZONES: [&str; 3] = ["eu", "us", "ap"];

fn zone(index: usize) -> Labels {
    [("zone".to_owned(), ZONES[index].to_owned())].into()
}

/// Who wants the last zone has a document that older nodes cannot read.
fn require(zone_index: usize) -> Require {
    let release = if zone_index + 1 == ZONES.len() { Release(0, 2, 0) } else { Release::default() };
    Require { labels: zone(zone_index), release, ..Require::default() }
}

fn view(draw: &mut Draw<'_>) -> PlacementInput {
    let nodes: Vec<NodeSlot> = (0..draw.below(8)).map(|number| node(number, draw)).collect();
    let mut flows = Vec::new();
    while !draw.is_empty() && flows.len() < 200 {
        flows.push(flow(flows.len(), nodes.len(), draw));
    }
    let requires = std::iter::once(Require::default()).chain((0..ZONES.len()).map(require)).collect();
    PlacementInput { nodes, flows, requires, spreads: 4, ..PlacementInput::default() }
}

fn node(number: usize, draw: &mut Draw<'_>) -> NodeSlot {
    let state = match draw.below(8) {
        0 => SlotState::Cordoned,
        1 => SlotState::Draining,
        2 => SlotState::Leaving,
        _ => SlotState::Open,
    };
    let labels = draw.below(2 * ZONES.len());
    let capacity = draw.chance(80).then(|| draw.below(40) as u64);
    NodeSlot {
        name: NodeName::new(&format!("n{number}")).expect("a name"),
        session: SessionId(number as u64 + 1),
        labels: if labels < ZONES.len() { zone(labels) } else { Labels::new() },
        release: Release(0, 1 + number as u16 % 2, 0),
        features: Default::default(),
        capacity,
        state,
    }
}

fn flow(number: usize, nodes: usize, draw: &mut Draw<'_>) -> FlowSlot {
    let (kind, at, traits) = (draw.byte(), draw.below(nodes.max(1)) as u32, draw.byte());
    let place = match kind % 5 {
        _ if nodes == 0 => Location::Nowhere(Why::New),
        0 => Location::Nowhere(Why::New),
        1 => Location::MovingTo(at),
        2 => Location::On { node: at, pinned: true },
        _ => Location::On { node: at, pinned: false },
    };
    FlowSlot {
        id: FlowId::new(&format!("f{number:04}")).expect("an id"),
        weight: if traits & 1 == 0 { 1 } else { 1 + draw.below(64) as u64 },
        require: if traits & 2 == 0 { 0 } else { 1 + draw.below(ZONES.len()) as u32 },
        spread: (traits & 4 != 0).then(|| draw.below(4) as u32),
        requested: (traits & 8 != 0 && nodes > 0).then(|| draw.below(nodes) as u32),
        epoch: u64::from(traits >> 4),
        loses_records: kind >= 128,
        second: None,
        location: place,
    }
}

fn at(view: &PlacementInput, flow: &FlowId) -> usize {
    view.flows.binary_search_by(|slot| slot.id.cmp(flow)).expect("a flow of the view")
}

fn keeps_the_constraints(view: &PlacementInput, plan: &Plan) {
    let after = weights(&carried_out(view, plan));
    let mut moved = BTreeSet::new();
    for m in &plan.moves {
        assert!(moved.insert(&m.flow), "{m}: moved twice");
        let node = view.node(&m.to).expect("a node of the view") as usize;
        let (to, flow) = (&view.nodes[node], &view.flows[at(view, &m.flow)]);
        assert!(to.state.takes() && to.session == m.to_session, "{m}");
        assert!(to.has(&view.requires[flow.require as usize]), "{m}");
        assert!(to.capacity.is_none_or(|most| after[node] <= most), "{m}");
        assert!(m.from.as_ref() != Some(&m.to) && !matches!(flow.location, Location::MovingTo(_)), "{m}");
    }
    any_part_is_sound(view, plan);
}

/// A capacity holds at every moment, but for flows that trade places between full nodes.
fn any_part_is_sound(view: &PlacementInput, plan: &Plan) {
    let mut so_far = weights(view);
    let weigh = |m: &Move| (view.node(&m.to).expect("a node") as usize, view.flows[at(view, &m.flow)].weight);
    for (done, m) in plan.moves.iter().enumerate() {
        let fits = |m: &Move| {
            let (to, weight) = weigh(m);
            view.nodes[to].capacity.is_none_or(|most| so_far[to] + weight <= most)
        };
        if !fits(m) {
            assert!(!plan.moves[done..].iter().any(fits), "{m} before there is room");
            return;
        }
        let (to, weight) = weigh(m);
        so_far[to] += weight;
        if let Some(from) = m.from.as_ref().and_then(|from| view.node(from)) {
            so_far[from as usize] -= weight;
        }
    }
}

fn explains_itself(view: &PlacementInput, plan: &Plan) {
    let placed: BTreeSet<&FlowId> = plan.moves.iter().map(|m| &m.flow).collect();
    let left: BTreeSet<&FlowId> = plan.unplaced.iter().map(|u| &u.flow).collect();
    assert!(placed.is_disjoint(&left) && left.len() == plan.unplaced.len());
    for flow in view.flows.iter().filter(|flow| matches!(flow.location, Location::Nowhere(_))) {
        assert!(placed.contains(&flow.id) || left.contains(&flow.id), "{} is forgotten", flow.id);
    }
    let after = weights(&carried_out(view, plan));
    for unplaced in &plan.unplaced {
        let flow = &view.flows[at(view, &unplaced.flow)];
        is_true(view, flow, &unplaced.why, &after);
    }
}

/// The reason is so: nothing else is in the way, and that is.
fn is_true(view: &PlacementInput, flow: &FlowSlot, why: &NoPlace, after: &[u64]) {
    let wanted = &view.requires[flow.require as usize];
    let fitting = || view.nodes.iter().enumerate().filter(|(_, node)| node.has(wanted));
    let open = fitting().filter(|(_, node)| node.state.takes()).count();
    let is_so = match why {
        NoPlace::NoNodes => view.nodes.is_empty(),
        NoPlace::Labels { missing, .. } => fitting().count() == 0 && !missing.is_empty() && !view.nodes.is_empty(),
        NoPlace::NotBuilt { needs } => fitting().count() == 0 && !needs.is_empty(),
        NoPlace::Older { needs } => {
            let mut labelled = view.nodes.iter().filter(|node| node.is_labelled(&wanted.labels)).peekable();
            labelled.peek().is_some() && labelled.all(|node| node.release < *needs)
        }
        NoPlace::Closed { nodes, count } => open == 0 && *count == fitting().count() && !nodes.is_empty(),
        NoPlace::Full { weight, count, node, left } => {
            let node = view.node(node).expect("a node of the view") as usize;
            let widest = &view.nodes[node];
            *count == open
                && *weight == flow.weight
                && widest.capacity.is_some_and(|most| most.saturating_sub(after[node]) == *left)
                && *weight > *left
        }
    };
    assert!(is_so, "{}: {why}", flow.id);
}

fn carried_out(view: &PlacementInput, plan: &Plan) -> PlacementInput {
    let mut after = view.clone();
    for m in &plan.moves {
        let index = at(view, &m.flow);
        let node = view.node(&m.to).expect("a node of the view");
        after.flows[index].location = Location::On { node, pinned: m.why == Why::Requested };
    }
    // Granted or passed over: a request counts once.
    after.flows.iter_mut().for_each(|flow| flow.requested = None);
    after
}

fn weights(view: &PlacementInput) -> Vec<u64> {
    let mut weights = vec![0; view.nodes.len()];
    for flow in &view.flows {
        if let Location::On { node, .. } | Location::MovingTo(node) = flow.location {
            weights[node as usize] += flow.weight;
        }
    }
    weights
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let flows = |count: usize| [0, 0, 3, 1, 0, 7, 5, 9, 2].repeat(count);
    vec![
        [&[0, 0, 3, 7, 5, 200, 7, 5, 200, 7, 0, 200][..], &[0, 0, 0].repeat(10)].concat(),
        [&[0, 1, 2, 7, 5, 0, 9, 1, 5, 200][..], &flows(12)].concat(),
        [&[255, 0, 4, 0, 5, 200, 7, 0, 0, 20, 1, 1, 200, 7, 2, 10, 30][..], &flows(20)].concat(),
    ]
}
