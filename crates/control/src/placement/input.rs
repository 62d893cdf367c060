//! The planner's view of the cluster. Names are converted to indexes once, so that planning only compares integers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use tenure_document::{
    features::Features,
    flow::{Document, Replay, guarantees::guarantees, spec::Additions},
    id::{FlowId, NodeName, SessionId},
    release::{LATER, Release},
};
use tenure_flow_rules::backlog::is_live;

use crate::{
    admission::is_too_old,
    cluster_state::ClusterState,
    lifecycle::{Lifecycle, Records},
    store_entry::{Assignment, Cordon, Flow, Phase, Purpose, SecondReader, Why, self_check::Needs},
};

/// The labels that a node has, or that a flow requires of its node.
pub type Labels = BTreeMap<String, String>;

/// The requirements that a flow places on its node.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Require {
    /// The labels that the node must have.
    pub labels: Labels,
    /// The oldest release that a node may run, because older releases cannot read the flow's record.
    pub release: Release,
    /// The features that the node must be built with.
    pub features: Features,
    /// The nodes on which the flow's health check fails, although they can run most other flows. For a flow that loses
    /// records in a move, also the nodes that may be about to be replaced.
    pub excluded: Vec<NodeName>,
}

/// The parts of the cluster state at one revision that matter for placement.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PlacementInput {
    /// The live nodes that run flows, sorted by name.
    pub nodes: Vec<NodeSlot>,
    /// The flows that should run, sorted by ID.
    pub flows: Vec<FlowSlot>,
    /// The distinct sets of node requirements that flows have, indexed by [`FlowSlot::require`]. The first set always
    /// exists and is empty.
    pub requires: Vec<Require>,
    /// The number of spread groups. Flows are in the same group if they have the same value for the label named in
    /// `placement.spread`. Every [`FlowSlot::spread`] is less than this number.
    pub spreads: u32,
    /// The flows that fail because of a problem on their current node, and should therefore move.
    pub given_back: BTreeSet<FlowId>,
}

/// A node on which flows can be placed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeSlot {
    /// The node's name.
    pub name: NodeName,
    /// The node's current session.
    pub session: SessionId,
    /// The node's labels.
    pub labels: Labels,
    /// The release that the node runs.
    pub release: Release,
    /// The features that the node was built with.
    pub features: Features,
    /// The maximum total weight of the node's flows, or `None` for no limit.
    pub capacity: Option<u64>,
    /// Whether the node accepts new flows and keeps its current ones.
    pub state: SlotState,
}

/// Whether a node accepts new flows and keeps its current ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlotState {
    /// The node accepts new flows and keeps its current ones.
    Open,
    /// The node keeps its current flows but accepts no new ones.
    Cordoned,
    /// The node is failing its own health checks. It is treated as cordoned, with one exception: it accepts flows that
    /// no other node can take.
    Unfit,
    /// The node has recently lost a session, and is treated like an unfit one.
    Probation,
    /// The node hands over its flows because an operator is draining it, or because its release is too old.
    Draining,
    /// The node hands over its flows because its process is shutting down.
    Leaving,
}

/// A flow that should run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlowSlot {
    /// The flow's ID.
    pub id: FlowId,
    /// The amount of a node's capacity that the flow uses.
    pub weight: u64,
    /// Index into [`PlacementInput::requires`].
    pub require: u32,
    /// The flow's spread group, as an index. Flows are in the same group if they have the same value for the label
    /// named in `placement.spread`. The flows of a group are spread evenly over the nodes.
    pub spread: Option<u32>,
    /// The node to which an operator has asked to move the flow, until that request has been handled.
    pub requested: Option<u32>,
    /// The flow's epoch, which counts how often it has been reassigned. Other things being equal, the planner moves the
    /// flows with the lowest epoch first.
    pub epoch: u64,
    /// Whether a move would lose records, because the flow is running, cannot resume and cannot overlap. The planner
    /// moves such flows last.
    pub loses_records: bool,
    /// The other node that already reads the flow's feed: its standby, or the target of a move that its holder did not
    /// finish.
    pub second: Option<u32>,
    /// The flow's current location.
    pub location: Location,
}

/// The location of a flow. The numbers are indexes into [`PlacementInput::nodes`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Location {
    /// The flow is unassigned, for this reason.
    Nowhere(Why),
    /// A node holds the flow.
    On {
        /// The index of the holder.
        node: u32,
        /// Whether the flow must not be moved for balance: an operator moved it to this node, it has a backlog, it
        /// copies bytes and would have to start again from the first one, or its `continuity` does not work at present.
        pinned: bool,
    },
    /// The flow is already moving to this node, so the planner must not touch it.
    MovingTo(u32),
}

impl PlacementInput {
    /// Builds the planner's view of a cluster state.
    pub fn build(cluster_state: &ClusterState) -> PlacementInput {
        PlacementInput::with(cluster_state, |_| Override::AsRecorded)
    }

    /// Builds the planner's view, with overrides for some flows. The coordinator overrides a flow in these cases:
    /// - The cluster state does not yet show the coordinator's latest write for the flow.
    /// - The flow's holder has timed out.
    /// - The flow has a backlog.
    pub(crate) fn with<'p>(
        cluster_state: &ClusterState,
        override_for: impl Fn(&FlowId) -> Override<'p>,
    ) -> PlacementInput {
        PlacementInput::from_builder(Builder::new(cluster_state), cluster_state, override_for)
    }

    /// Builds the view in which an operator's request is checked. Such a move does not wait for newcomers.
    pub(super) fn for_request(cluster_state: &ClusterState) -> PlacementInput {
        let builder = Builder { newcomers: BTreeSet::new(), ..Builder::new(cluster_state) };
        PlacementInput::from_builder(builder, cluster_state, |_| Override::AsRecorded)
    }

    fn from_builder<'p>(
        mut builder: Builder,
        cluster_state: &ClusterState,
        override_for: impl Fn(&FlowId) -> Override<'p>,
    ) -> PlacementInput {
        builder.view.flows.reserve(cluster_state.flows.len());
        for records in Records::all(cluster_state) {
            let described = builder.describe(cluster_state, &records, override_for(records.id));
            if let Some(node) = described.stuck_on {
                let capacity = &mut builder.view.nodes[node as usize].capacity;
                *capacity = capacity.map(|most| most.saturating_sub(records.flow.value.weight()));
            }
            builder.view.given_back.extend(described.is_given_back.then(|| records.id.clone()));
            builder.view.flows.extend(described.slot);
        }
        builder.view
    }

    /// Returns the index of the named node.
    pub fn node(&self, name: &NodeName) -> Option<u32> {
        self.nodes.binary_search_by(|node| node.name.cmp(name)).ok().map(|i| i as u32)
    }

    /// Returns the reason why a flow needs a node or a different node, or `None` if it may stay where it is.
    pub(super) fn must_move(&self, flow: &FlowSlot) -> Option<Why> {
        let here = match &flow.location {
            Location::Nowhere(why) => return Some(why.clone()),
            Location::MovingTo(_) => return None,
            Location::On { node, .. } => &self.nodes[*node as usize],
        };
        if !here.state.keeps() {
            return Some(Why::Draining { node: here.name.clone() });
        }
        let is_unsuitable = !here.has(&self.requires[flow.require as usize]) || self.given_back.contains(&flow.id);
        is_unsuitable.then(|| Why::Requirement { node: here.name.clone() })
    }

    /// Returns the index of a second reader's node, unless its session has ended or the node is suspected.
    pub(super) fn node_of(&self, second: &SecondReader) -> Option<u32> {
        self.node(&second.node).filter(|node| self.nodes[*node as usize].session == second.session)
    }

    /// Returns the node of the flow's second reader, if the flow should go there whenever it needs a node or must
    /// leave one. Only that node has the latest records of an unassigned flow, so it need not accept new flows.
    pub(super) fn successor(&self, flow: &FlowSlot) -> Option<u32> {
        flow.second.filter(|node| {
            let node = &self.nodes[*node as usize];
            let is_accepted = match flow.location {
                Location::Nowhere(_) => true,
                Location::On { .. } => node.state.takes() && flow.requested.is_none(),
                Location::MovingTo(_) => false,
            };
            is_accepted && node.has(&self.requires[flow.require as usize])
        })
    }

    /// Returns true if a flow that may stay where it is may also be moved for rebalancing.
    pub(super) fn may_rebalance(&self, flow: &FlowSlot) -> bool {
        matches!(flow.location, Location::On { node, pinned: false } if self.nodes[node as usize].state.takes())
    }

    /// Returns true if a flow that leaves this node frees capacity that another flow could be waiting for.
    pub(super) fn offers_capacity(&self, node: u32) -> bool {
        let node = &self.nodes[node as usize];
        node.state.takes() && node.capacity.is_some()
    }
}

impl Location {
    /// Returns the node whose load includes the flow.
    pub(super) fn node(&self) -> Option<u32> {
        match self {
            Location::Nowhere(_) => None,
            Location::On { node, .. } | Location::MovingTo(node) => Some(*node),
        }
    }
}

/// Determines how the planner treats one flow.
pub(crate) enum Override<'p> {
    /// Use the flow's entries in the store as they are.
    AsRecorded,
    /// Use the flow's entries in the store, but do not move the flow for balance.
    Pinned,
    /// Use the flow's entries in the store, but assume that the holder may never release the flow. The capacity that
    /// the flow uses on the holder is not offered to other flows.
    Stuck,
    /// Treat the flow as if this assignment were already stored.
    Given(&'p Assignment),
    /// Treat the flow as unassigned.
    Unassigned(Why),
    /// Leave the flow out of the plan.
    Ignored,
}

/// What one flow contributes to the planner's view.
pub(super) struct Described {
    /// `None` if the flow does not concern the planner.
    pub(super) slot: Option<FlowSlot>,
    /// Whether the flow belongs in [`PlacementInput::given_back`].
    pub(super) is_given_back: bool,
    /// The node whose capacity must be reduced by the flow's weight: a holder that is [stuck](Override::Stuck), or a
    /// standby that cannot be removed.
    pub(super) stuck_on: Option<u32>,
}

/// Converts the names in store entries to indexes. It adds nodes, requirements and spread groups to `view`, but no
/// flows.
#[derive(Debug)]
pub(super) struct Builder {
    pub(super) view: PlacementInput,
    /// The oldest release among the nodes that the planner considers.
    oldest: Release,
    additions: Additions,
    nodes: HashMap<NodeName, u32>,
    /// The nodes that exclude the flows with certain needs, sorted by name.
    exclusions: BTreeMap<Needs, Vec<NodeName>>,
    /// The open nodes that [have just joined](crate::fitness::SelfCheck::is_newcomer).
    newcomers: BTreeSet<u32>,
    requires: HashMap<Require, u32>,
    /// The spread groups, by the label's name and then by its value.
    spreads: HashMap<String, HashMap<String, u32>>,
}

impl Builder {
    pub(super) fn new(cluster_state: &ClusterState) -> Builder {
        let mut view = PlacementInput { requires: vec![Require::default()], ..PlacementInput::default() };
        let (mut nodes, mut newcomers) = (HashMap::new(), BTreeSet::new());
        let mut exclusions: BTreeMap<Needs, Vec<NodeName>> = BTreeMap::new();
        for (name, node) in
            cluster_state.nodes.iter().filter(|(_, node)| node.value.runs_flows && !node.value.suspected)
        {
            nodes.insert(name.clone(), view.nodes.len() as u32);
            let self_check = node.value.self_check.as_ref();
            for needs in self_check.iter().flat_map(|it| it.excluded()) {
                exclusions.entry(needs).or_default().push(name.clone());
            }
            let release = Release::of(&node.value.version);
            let state = match cluster_state.cordon(name) {
                _ if node.value.leaving => SlotState::Leaving,
                _ if is_too_old(release) => SlotState::Draining,
                Some(Cordon::Draining) => SlotState::Draining,
                Some(Cordon::Cordoned) => SlotState::Cordoned,
                None if !node.value.is_fit() => SlotState::Unfit,
                None if self_check.is_some_and(|it| it.is_on_probation) => SlotState::Probation,
                None => SlotState::Open,
            };
            if state.takes() && self_check.is_some_and(|it| it.is_newcomer) {
                newcomers.insert(view.nodes.len() as u32);
            }
            view.nodes.push(NodeSlot {
                name: name.clone(),
                session: node.session(),
                labels: node.value.labels.clone(),
                release,
                features: node.value.features,
                capacity: node.value.capacity,
                state,
            });
        }
        // If all nodes have lost their sessions, the fault was probably the store's.
        if !view.nodes.iter().any(|node| node.state.takes()) {
            let on_probation = view.nodes.iter_mut().filter(|node| node.state == SlotState::Probation);
            on_probation.for_each(|node| node.state = SlotState::Open);
        }
        let oldest = view.nodes.iter().map(|node| node.release).min().unwrap_or_default();
        Builder {
            view,
            oldest,
            additions: &LATER,
            nodes,
            exclusions,
            newcomers,
            requires: HashMap::new(),
            spreads: HashMap::new(),
        }
    }

    pub(super) fn describe(
        &mut self,
        cluster_state: &ClusterState,
        records: &Records<'_>,
        treatment: Override<'_>,
    ) -> Described {
        let is_stuck = matches!(treatment, Override::Stuck);
        let is_pinned = matches!(treatment, Override::Pinned);
        let mut place = match treatment {
            Override::AsRecorded | Override::Pinned | Override::Stuck => {
                self.place(records.lifecycle(cluster_state), records.assignment.map(|a| a.value.as_ref()))
            }
            Override::Given(assignment) => self.given(assignment),
            Override::Unassigned(why) => Some(Location::Nowhere(why)),
            Override::Ignored => None,
        };
        let has_records = records.standby_with_records(cluster_state).is_some();
        if let Some(Location::On { pinned, .. }) = &mut place {
            *pinned |= is_pinned || records.has_untested_standby() || records.has_arrived_as_requested();
        }
        let holder = records.assignment.filter(|a| is_stuck && a.value.is_active());
        let holder = holder.and_then(|a| self.nodes.get(&a.value.node)).copied();
        let holder = holder.filter(|holder| place != Some(Location::MovingTo(*holder)));
        let is_given_back = matches!(place, Some(Location::On { .. })) && records.is_given_back(cluster_state);
        let slot = place.map(|place| self.slot(records, place));
        let standby =
            slot.as_ref().filter(|slot| has_records && !self.may_take_over(slot)).and_then(|slot| slot.second);
        Described { slot, is_given_back, stuck_on: holder.or(standby) }
    }

    /// Returns true if the flow may be about to need the capacity that its second reader uses.
    fn may_take_over(&self, flow: &FlowSlot) -> bool {
        match flow.location {
            Location::Nowhere(_) => self.view.successor(flow).is_some(),
            Location::On { node, .. } => !self.view.nodes[node as usize].state.keeps(),
            Location::MovingTo(node) => flow.second == Some(node),
        }
    }

    /// Returns the location of a flow, or `None` if the flow does not concern the planner.
    fn place(&self, lifecycle: Lifecycle, assignment: Option<&Assignment>) -> Option<Location> {
        match lifecycle {
            Lifecycle::Unassigned { why, .. } => Some(Location::Nowhere(why)),
            Lifecycle::Running { node, .. } => {
                let pinned = assignment.is_some_and(|a| a.why == Why::Requested);
                self.nodes.get(&node).map(|node| Location::On { node: *node, pinned })
            }
            Lifecycle::Moving { from, to, to_live, .. } => {
                // Count the flow against the target node's capacity. If the target node is gone, count it against the
                // holder instead, until the holder releases the flow of its own accord.
                let at = if to_live { to } else { from };
                self.nodes.get(&at).map(|node| Location::MovingTo(*node))
            }
            Lifecycle::ToKeep { node } => self.nodes.get(&node).map(|node| Location::MovingTo(*node)),
            Lifecycle::ToStop
            | Lifecycle::Halting { .. }
            | Lifecycle::Closing { .. }
            | Lifecycle::ToClose { .. }
            | Lifecycle::ToRecordStop { .. }
            | Lifecycle::ToForget
            | Lifecycle::Stopped => None,
        }
    }

    fn given(&self, assignment: &Assignment) -> Option<Location> {
        let at = match (&assignment.phase, assignment.purpose) {
            (Phase::Leaving { to, .. }, Purpose::Run) => to,
            (Phase::Held, Purpose::Run) => &assignment.node,
            (Phase::Stopping | Phase::Released, _) | (Phase::Held | Phase::Leaving { .. }, Purpose::Close) => {
                return None;
            }
        };
        self.nodes.get(at).map(|node| Location::MovingTo(*node))
    }

    fn slot(&mut self, records: &Records<'_>, mut place: Location) -> FlowSlot {
        let flow: &Flow = &records.flow.value;
        if let Location::On { pinned, .. } = &mut place {
            *pinned |= flow.document.copies_body();
            *pinned |= records.connections().is_some_and(|it| it.is_pinned || it.upstream.limit.is_some());
        }
        // The second reader of a flow that was being stopped disconnects.
        let running =
            records.assignment.filter(|a| a.value.purpose == Purpose::Run && a.value.phase != Phase::Stopping);
        // A flow that still has its holder gains nothing from a second reader that cannot connect.
        let has_holder = matches!(place, Location::On { .. });
        let second = running.and_then(|a| a.value.second()).filter(|second| !(has_holder && second.has_failed()));
        let carried_out = records.assignment.is_some_and(|a| a.value.generation >= records.flow.modified);
        let request =
            flow.requested_node.as_ref().filter(|_| !carried_out).and_then(|node| self.nodes.get(node).copied());
        let loses_records = has_holder && !records.can_overlap(request.is_some()) && misses_records(&flow.document);
        let mut require = self.requirements(flow);
        if loses_records && request.is_none() && !self.newcomers.is_empty() {
            self.allow_one_move(records, &mut place, &mut require);
        }
        FlowSlot {
            id: records.id.clone(),
            weight: flow.weight(),
            require: self.index_of(require),
            spread: self.spread(flow),
            requested: request,
            epoch: records.assignment.map_or(0, |a| a.value.token.epoch),
            loses_records,
            second: second.and_then(|second| self.view.node_of(second)),
            location: place,
        }
    }

    /// Restricts a flow that loses records in a move, while newcomers may be replacing the other nodes. The flow may move
    /// only to a newcomer, and then stays there.
    fn allow_one_move(&self, records: &Records<'_>, place: &mut Location, require: &mut Require) {
        let Location::On { node: holder, pinned } = place else { return };
        if self.newcomers.contains(holder) {
            *pinned |= records.assignment.is_some_and(|it| !matches!(it.value.why, Why::New | Why::Resumed));
            return;
        }
        // A flow that must leave its node cannot wait for a newcomer that may be full.
        let current = &self.view.nodes[*holder as usize];
        let may_wait = current.state.takes() && current.has(require);
        let mut newcomers = self.newcomers.iter().map(|node| &self.view.nodes[*node as usize]);
        if newcomers.any(|node| node.has(require) && (may_wait || node.capacity.is_none())) {
            let others = (0..).zip(&self.view.nodes).filter(|(at, _)| at != holder && !self.newcomers.contains(at));
            require.excluded.extend(others.map(|(_, node)| node.name.clone()));
        }
    }

    pub(super) fn require(&mut self, flow: &Flow) -> u32 {
        self.index_of(self.requirements(flow))
    }

    fn requirements(&self, flow: &Flow) -> Require {
        let mut require = Require {
            labels: flow.document.placement.require.clone(),
            release: flow.needs_among(self.additions, self.oldest),
            features: Features::of_flow(&flow.document),
            excluded: Vec::new(),
        };
        // Hashing a document is slow, and usually no node excludes anything.
        if !self.exclusions.is_empty() {
            let excluded = Needs::all(&flow.document).filter_map(|needs| self.exclusions.get(&needs));
            require.excluded = excluded.flatten().cloned().collect();
            // If every eligible node excludes the flow, it must still get a node and report its error.
            if !self.view.nodes.iter().any(|node| node.has(&require)) {
                require.excluded.clear();
            }
        }
        require
    }

    /// Returns the index of these requirements in [`PlacementInput::requires`], and adds them if necessary.
    fn index_of(&mut self, require: Require) -> u32 {
        if require == Require::default() {
            return 0;
        }
        *self.requires.entry(require).or_insert_with_key(|require| {
            self.view.requires.push(require.clone());
            self.view.requires.len() as u32 - 1
        })
    }

    fn spread(&mut self, flow: &Flow) -> Option<u32> {
        let label = flow.document.placement.spread.as_deref()?;
        let value = flow.document.labels.get(label)?;
        self.spreads.get(label).and_then(|values| values.get(value)).copied().or_else(|| {
            let spread = self.view.spreads;
            self.view.spreads += 1;
            self.spreads.entry(label.to_owned()).or_default().insert(value.clone(), spread);
            Some(spread)
        })
    }
}

/// Returns true if the flow never gets the records that its upstream sends while no node is connected.
fn misses_records(document: &Document) -> bool {
    match guarantees(document).replay {
        Replay::FireAndForget => true,
        Replay::Depends => is_live(document),
        Replay::Resumes | Replay::Repeats => false,
    }
}

impl SlotState {
    /// Returns true if the node accepts new flows.
    pub fn takes(self) -> bool {
        self == SlotState::Open
    }

    /// Returns true if the node keeps its current flows.
    pub fn keeps(self) -> bool {
        matches!(self, SlotState::Open | SlotState::Cordoned) || self.is_last_resort()
    }

    /// Returns true if the node accepts only the flows that no other node can take.
    pub(super) fn is_last_resort(self) -> bool {
        matches!(self, SlotState::Unfit | SlotState::Probation)
    }
}

impl NodeSlot {
    /// Returns true if the node meets all of the requirements.
    pub fn has(&self, require: &Require) -> bool {
        self.release >= require.release
            && self.features.contains(require.features)
            && self.is_labelled(&require.labels)
            && !require.excluded.contains(&self.name)
    }

    /// Returns true if the node has all of these labels.
    pub fn is_labelled(&self, labels: &Labels) -> bool {
        labels.iter().all(|(key, value)| self.labels.get(key) == Some(value))
    }
}

#[cfg(test)]
mod tests;
