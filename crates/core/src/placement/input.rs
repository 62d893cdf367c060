//! The cluster as the planner sees it: names become small numbers once, so that planning itself
//! compares integers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::{
    cluster_state::ClusterState,
    id::{FlowId, NodeName, SessionId},
    lifecycle::{Lifecycle, Records},
    record::{Assignment, Cordon, Flow, Phase, Purpose, Why},
    release::Release,
};

/// Labels of a node, or such that a node must have.
pub type Labels = BTreeMap<String, String>;

/// What a flow asks of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Require {
    /// These labels.
    pub labels: Labels,
    /// At least this release: an older one cannot read the flow's record.
    pub release: Release,
}

/// The cluster at one revision, as far as placement goes.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PlacementInput {
    /// The live nodes that run flows, in the order of their names.
    pub nodes: Vec<NodeSlot>,
    /// The flows that should run, in the order of their ids.
    pub flows: Vec<FlowSlot>,
    /// The distinct requirements; [`FlowSlot::require`] is an index into it. There is always a first one, and
    /// it asks for nothing.
    pub requires: Vec<Require>,
    /// How many distinct spread values there are; [`FlowSlot::spread`] is below it.
    pub spreads: u32,
    /// The flows that fail on their node because of that node, and should go elsewhere.
    pub given_back: BTreeSet<FlowId>,
}

/// A node that flows can be on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeSlot {
    /// Its name.
    pub name: NodeName,
    /// Its session.
    pub session: SessionId,
    /// Its labels.
    pub labels: Labels,
    /// The release that it runs.
    pub release: Release,
    /// The most weight it takes; none means no limit.
    pub capacity: Option<u64>,
    /// Whether it takes and keeps flows.
    pub state: SlotState,
}

/// Whether a node takes and keeps flows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlotState {
    /// Takes and keeps.
    Open,
    /// Keeps what it has, takes no more.
    Cordoned,
    /// The same because of its own checks, but it takes flows that have no other place.
    Unfit,
    /// Hands over what it has: an operator drains it.
    Draining,
    /// Hands over what it has: its process was told to stop.
    Leaving,
}

/// A flow that should run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlowSlot {
    /// Which flow.
    pub id: FlowId,
    /// How heavy it is.
    pub weight: u64,
    /// Index into [`PlacementInput::requires`].
    pub require: u32,
    /// Flows with the same number are spread over the nodes.
    pub spread: Option<u32>,
    /// The node a person asked for, as long as that has not been carried out.
    pub requested: Option<u32>,
    /// How often it has changed hands (its epoch): where it makes no other difference, those that
    /// moved least move first.
    pub epoch: u64,
    /// Where it is.
    pub location: Location,
}

/// Where a flow is. Numbers are indexes into [`PlacementInput::nodes`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Location {
    /// Nowhere; why.
    Nowhere(Why),
    /// A node has it. `asked`: because a person wanted it there.
    On {
        /// Which node.
        node: u32,
        /// See above.
        asked: bool,
    },
    /// It is moving there and is left alone.
    MovingTo(u32),
}

impl PlacementInput {
    /// The view of a cluster state as it stands.
    pub fn build(cluster_state: &ClusterState) -> PlacementInput {
        PlacementInput::with(cluster_state, |_| Override::AsRecorded)
    }

    /// The view of a cluster state in which some flows are seen otherwise: the coordinator has written
    /// about them and the cluster state does not show it yet, or its patience with them is over.
    pub(crate) fn with<'p>(cluster_state: &'p ClusterState, seen: impl Fn(&FlowId) -> Override<'p>) -> PlacementInput {
        let mut builder = Builder::new(cluster_state);
        for records in Records::all(cluster_state) {
            let as_recorded =
                || builder.place(records.lifecycle(cluster_state), records.assignment.map(|a| a.value.as_ref()));
            let place = match seen(records.id) {
                Override::AsRecorded => as_recorded(),
                Override::Stuck => {
                    let place = as_recorded();
                    builder.keep_room_for(&records, place.as_ref());
                    place
                }
                Override::Given(assignment) => builder.given(assignment),
                Override::Homeless(why) => Some(Location::Nowhere(why)),
                Override::Ignored => None,
            };
            if let Some(place) = place {
                if matches!(place, Location::On { .. }) && records.is_given_back(cluster_state) {
                    builder.view.given_back.insert(records.id.clone());
                }
                builder.flow(&records, place);
            }
        }
        builder.view
    }

    /// The number of a node.
    pub fn node(&self, name: &NodeName) -> Option<u32> {
        self.nodes.binary_search_by(|node| node.name.cmp(name)).ok().map(|i| i as u32)
    }
}

/// How one flow is to be seen.
pub(crate) enum Override<'p> {
    /// As the cluster state says.
    AsRecorded,
    /// As the cluster state says, and its holder, which it should leave, is not to be counted on to let it go: nobody
    /// else is given its room.
    Stuck,
    /// As if this assignment were recorded.
    Given(&'p Assignment),
    /// As if nobody had it.
    Homeless(Why),
    /// Not at all.
    Ignored,
}

struct Builder<'p> {
    view: PlacementInput,
    /// The oldest release that a node runs.
    oldest: Release,
    nodes: HashMap<&'p NodeName, u32>,
    requires: HashMap<(&'p Labels, Release), u32>,
    spreads: HashMap<(&'p str, &'p str), u32>,
}

impl<'p> Builder<'p> {
    fn new(cluster_state: &'p ClusterState) -> Builder<'p> {
        let mut view = PlacementInput { requires: vec![Require::default()], ..PlacementInput::default() };
        let mut nodes = HashMap::new();
        for (name, node) in
            cluster_state.nodes.iter().filter(|(_, node)| node.value.runs_flows && !node.value.suspected)
        {
            nodes.insert(name, view.nodes.len() as u32);
            let state = match cluster_state.cordon(name) {
                _ if node.value.leaving => SlotState::Leaving,
                Some(Cordon::Draining) => SlotState::Draining,
                Some(Cordon::Cordoned) => SlotState::Cordoned,
                None if !node.value.is_fit() => SlotState::Unfit,
                None => SlotState::Open,
            };
            view.nodes.push(NodeSlot {
                name: name.clone(),
                session: node.session(),
                labels: node.value.labels.clone(),
                release: Release::of(&node.value.version),
                capacity: node.value.capacity,
                state,
            });
        }
        view.flows.reserve(cluster_state.flows.len());
        let oldest = view.nodes.iter().map(|node| node.release).min().unwrap_or_default();
        Builder { view, oldest, nodes, requires: HashMap::new(), spreads: HashMap::new() }
    }

    /// Where a flow is, if the planner has anything to do with it.
    fn place(&self, lifecycle: Lifecycle, assignment: Option<&Assignment>) -> Option<Location> {
        match lifecycle {
            Lifecycle::Homeless { why, .. } => Some(Location::Nowhere(why)),
            Lifecycle::Running { node, .. } => {
                let asked = assignment.is_some_and(|a| a.why == Why::Asked);
                self.nodes.get(&node).map(|node| Location::On { node: *node, asked })
            }
            Lifecycle::Moving { from, to, to_live, .. } => {
                // Without its target the holder lets it go by itself; until then it weighs there.
                let at = if to_live { to } else { from };
                self.nodes.get(&at).map(|node| Location::MovingTo(*node))
            }
            Lifecycle::ToKeep { node } => self.nodes.get(&node).map(|node| Location::MovingTo(*node)),
            Lifecycle::ToStop
            | Lifecycle::Halting { .. }
            | Lifecycle::Closing { .. }
            | Lifecycle::ToClose { .. }
            | Lifecycle::ToJudge { .. }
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

    fn keep_room_for(&mut self, records: &Records<'p>, place: Option<&Location>) {
        let holder = records.assignment.filter(|a| a.value.is_out()).and_then(|a| self.nodes.get(&a.value.node));
        let Some(holder) = holder.filter(|holder| place != Some(&Location::MovingTo(**holder))) else { return };
        let capacity = &mut self.view.nodes[*holder as usize].capacity;
        *capacity = capacity.map(|most| most.saturating_sub(records.flow.value.weight()));
    }

    fn flow(&mut self, records: &Records<'p>, place: Location) {
        let flow: &'p Flow = &records.flow.value;
        let carried_out = records.assignment.is_some_and(|a| a.value.generation >= records.flow.modified);
        let request =
            flow.requested_node.as_ref().filter(|_| !carried_out).and_then(|node| self.nodes.get(node).copied());
        let flow = FlowSlot {
            id: records.id.clone(),
            weight: flow.weight(),
            require: self.require(flow),
            spread: self.spread(flow),
            requested: request,
            epoch: records.assignment.map_or(0, |a| a.value.token.epoch),
            location: place,
        };
        self.view.flows.push(flow);
    }

    fn require(&mut self, flow: &'p Flow) -> u32 {
        let labels = &flow.document.placement.require;
        let release = flow.needs(self.oldest);
        if labels.is_empty() && release == Release::default() {
            return 0;
        }
        let requires = &mut self.view.requires;
        *self.requires.entry((labels, release)).or_insert_with(|| {
            requires.push(Require { labels: labels.clone(), release });
            requires.len() as u32 - 1
        })
    }

    fn spread(&mut self, flow: &'p Flow) -> Option<u32> {
        let label = flow.document.placement.spread.as_deref()?;
        let value = flow.document.labels.get(label)?;
        let spreads = &mut self.view.spreads;
        Some(*self.spreads.entry((label, value)).or_insert_with(|| {
            *spreads += 1;
            *spreads - 1
        }))
    }
}

impl SlotState {
    /// True if it takes flows.
    pub fn takes(self) -> bool {
        self == SlotState::Open
    }

    /// True if it keeps the flows it has.
    pub fn keeps(self) -> bool {
        matches!(self, SlotState::Open | SlotState::Cordoned | SlotState::Unfit)
    }
}

impl NodeSlot {
    /// True if it has all that is required.
    pub fn has(&self, require: &Require) -> bool {
        self.release >= require.release && self.is_labelled(&require.labels)
    }

    /// True if it has all of these labels.
    pub fn is_labelled(&self, labels: &Labels) -> bool {
        labels.iter().all(|(key, value)| self.labels.get(key) == Some(value))
    }
}

#[cfg(test)]
mod tests;
