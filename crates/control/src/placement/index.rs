//! Keeps the planner's input up to date one flow at a time, so that a plan costs time in proportion to what it changes
//! rather than to the number of flows. The resulting moves are the same as those of [`plan`].
//!
//! An index is valid for one set of nodes. Build a new index after any node or cordon has changed.

use std::collections::{BTreeMap, HashMap};

use tenure_document::id::{FlowId, NodeName};

use super::{
    capacity::{self, Fitting},
    classes::Classes,
    input::{Builder, FlowSlot, Location, Override, PlacementInput},
    plan::{Detail, Move, Plan, plan, plan_from_tables},
    policy::Policy,
    tables::Tables,
};
use crate::{
    cluster_state::ClusterState,
    lifecycle::Records,
    store_entry::{Assignment, Flow},
};

/// Minimum number of requirements and spread labels that an index remembers before it asks to be rebuilt. An index
/// does not forget them when their flows are deleted.
const MIN_NAMES_FOR_REBUILD: usize = 1024;

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Index {
    /// The nodes and the requirements. The flows are in `tables`.
    builder: Builder,
    classes: Classes,
    tables: Tables,
    /// For each node, its capacity and the weight of the stuck flows that reduce it. See [`Override::Stuck`].
    limits: Vec<(Option<u64>, u64)>,
    /// The weight that occupies each node with a capacity limit, as [`capacity`] counts it.
    occupied: BTreeMap<NodeName, u64>,
    /// What each flow has added to `limits` and `occupied`, if anything.
    claims: HashMap<FlowId, Claim>,
}

#[derive(PartialEq, Debug)]
struct Claim {
    weight: u64,
    stuck_on: Option<u32>,
    occupies: Vec<NodeName>,
}

impl Index {
    /// Creates an index of the cluster's nodes, with no flows.
    pub(crate) fn new(cluster_state: &ClusterState) -> Index {
        let builder = Builder::new(cluster_state);
        Index {
            classes: Classes::of(&builder.view),
            tables: Tables::default(),
            limits: builder.view.nodes.iter().map(|node| (node.capacity, 0)).collect(),
            occupied: capacity::limited_nodes(cluster_state).map(|node| (node.clone(), 0)).collect(),
            claims: HashMap::new(),
            builder,
        }
    }

    /// Adds a flow, or replaces what the index knows about it. `written` is the flow's pending assignment, as in
    /// [`capacity::fitting`]. Returns true if the index has changed.
    pub(crate) fn update(
        &mut self,
        cluster_state: &ClusterState,
        records: &Records<'_>,
        treatment: Override<'_>,
        written: Option<&Assignment>,
    ) -> bool {
        let (id, described) = (records.id, self.builder.describe(cluster_state, records, treatment));
        self.classes.extend(&self.builder.view);
        let occupies = match self.has_limits() {
            true => capacity::occupied_by(cluster_state, records, written).into_iter().cloned().collect(),
            false => Vec::new(),
        };
        let claim = Claim { weight: records.flow.value.weight(), stuck_on: described.stuck_on, occupies };
        let claim = Some(claim).filter(|claim| claim.stuck_on.is_some() || !claim.occupies.is_empty());
        if self.tables.flow(id) == described.slot.as_ref()
            && self.claims.get(id) == claim.as_ref()
            && self.builder.view.given_back.contains(id) == described.is_given_back
        {
            return false;
        }
        self.remove(id);
        if described.is_given_back {
            self.builder.view.given_back.insert(id.clone());
        }
        if let Some(slot) = described.slot {
            self.tables.insert(&self.builder.view, &self.classes, slot);
        }
        if let Some(claim) = claim {
            self.count(&claim, |total| total + claim.weight);
            self.claims.insert(id.clone(), claim);
        }
        true
    }

    /// Removes a flow. Returns true if the index has changed.
    pub(crate) fn remove(&mut self, id: &FlowId) -> bool {
        let (had_slot, claim) = (self.tables.flow(id).is_some(), self.claims.remove(id));
        self.tables.remove(&self.builder.view, &self.classes, id);
        self.builder.view.given_back.remove(id);
        if let Some(claim) = &claim {
            self.count(claim, |total| total - claim.weight);
        }
        had_slot || claim.is_some()
    }

    fn count(&mut self, claim: &Claim, change: impl Fn(u64) -> u64) {
        if let Some(node) = claim.stuck_on {
            let (limit, stuck) = &mut self.limits[node as usize];
            *stuck = change(*stuck);
            self.builder.view.nodes[node as usize].capacity = limit.map(|most| most.saturating_sub(*stuck));
        }
        for node in &claim.occupies {
            if let Some(total) = self.occupied.get_mut(node) {
                *total = change(*total);
            }
        }
    }

    /// Returns true if the index should be rebuilt, because most of the names that it remembers are unused.
    pub(crate) fn is_wasteful(&self, cluster_state: &ClusterState) -> bool {
        let names = self.builder.view.requires.len() + self.builder.view.spreads as usize;
        names > MIN_NAMES_FOR_REBUILD + 4 * cluster_state.flows.len()
    }

    /// Returns true if any node has a capacity limit.
    pub(super) fn has_limits(&self) -> bool {
        !self.occupied.is_empty()
    }

    /// Returns the same result as [`capacity::occupancy`].
    pub(crate) fn occupancy(&self) -> &BTreeMap<NodeName, u64> {
        &self.occupied
    }

    /// Returns the nodes and the requirements, and a function that looks up a flow.
    pub(crate) fn flows<'i>(&'i self) -> (&'i PlacementInput, impl Fn(&FlowId) -> Option<&'i FlowSlot>) {
        (&self.builder.view, |id: &FlowId| self.tables.flow(id))
    }

    pub(super) fn has_unassigned(&self) -> bool {
        self.tables.has_unassigned()
    }

    /// Returns true if some node accepts new flows and meets the flow's requirements.
    pub(super) fn has_node_for(&mut self, flow: &Flow) -> bool {
        let require = self.builder.require(flow);
        self.classes.extend(&self.builder.view);
        !self.classes.nodes(self.classes.of_require(require)).is_empty()
    }

    /// Computes a plan, and returns it with the number of flows that the planner has read.
    ///
    /// Two rare situations need the complete input, which `complete` must build: a node is over its capacity, or a flow
    /// may have to be placed on an unfit node.
    pub(crate) fn plan(
        &mut self,
        policy: &Policy,
        detail: Detail,
        complete: impl FnOnce() -> PlacementInput,
    ) -> (Plan, usize) {
        if policy.rebalance {
            self.tables.check_groups(&self.classes);
        }
        let view = &self.builder.view;
        let mut nodes = (0..).zip(&view.nodes);
        if !nodes.any(|(node, slot)| slot.capacity.is_some_and(|most| self.tables.load(node) > most)) {
            let (plan, read) = plan_from_tables(view, &self.classes, &self.tables, policy, detail);
            if !self.needs_last_resort(&plan) {
                return (plan, read);
            }
        }
        (plan(&complete(), policy), self.tables.len())
    }

    fn needs_last_resort(&self, plan: &Plan) -> bool {
        let view = &self.builder.view;
        let unfit: Vec<_> = view.nodes.iter().filter(|node| node.state.is_last_resort()).collect();
        let unassigned = plan.unplaced.iter().filter(|unplaced| unplaced.stays.is_none());
        let mut flows = unassigned.filter_map(|unplaced| self.tables.flow(&unplaced.flow));
        flows.any(|flow| unfit.iter().any(|node| node.has(&view.requires[flow.require as usize])))
    }

    /// Returns the nodes that were too full to give a flow what it needs: a new node, or the node that an operator has
    /// requested. `planned` is the flow's move in the latest plan.
    pub(crate) fn nodes_too_full_for(&self, id: &FlowId, planned: Option<&Move>) -> Vec<&NodeName> {
        let Some(flow) = self.tables.flow(id) else { return Vec::new() };
        let view = &self.builder.view;
        let target = planned.and_then(|planned| view.node(&planned.to));
        // A move to an unfit node is a last resort, so it does not count as a placement.
        let is_placed = target.is_some_and(|node| view.nodes[node as usize].state.takes());
        let is_unplaced = view.must_move(flow).is_some() && !is_placed;
        let is_elsewhere = |node: &u32| Some(*node) != target && Some(*node) != flow.location.node();
        let request = flow.requested.filter(is_elsewhere).filter(|_| !matches!(flow.location, Location::MovingTo(_)));
        if !is_unplaced && request.is_none() {
            return Vec::new();
        }
        let eligible = self.classes.nodes(self.classes.of_require(flow.require)).iter();
        let wanted = eligible.filter(|node| is_unplaced || Some(**node) == request);
        let nodes = wanted.map(|node| &view.nodes[*node as usize]);
        nodes.filter(|node| node.capacity.is_some_and(|most| flow.weight <= most)).map(|node| &node.name).collect()
    }

    /// Returns the same result as [`capacity::fitting`].
    pub(crate) fn fitting<'p, 'm>(
        &self,
        cluster_state: &'p ClusterState,
        written: impl Fn(&FlowId) -> Option<&'p Assignment>,
        moves: &'m [Move],
    ) -> Fitting<'m> {
        capacity::split(cluster_state, written, self.occupied.clone(), moves)
    }
}
