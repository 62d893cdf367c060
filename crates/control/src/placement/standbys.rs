//! Chooses the nodes of standbys. A standby is a second node that reads a flow's feed, so that it can take over.
//!
//! The planner places flows as if there were no standbys. Standbys use the capacity that is left, and are removed if a
//! flow needs it. Placing or removing a standby therefore never moves a flow, so the two cannot undo each other's work.
//! A standby that is in a good place is never moved, because its flow is unprotected until the new one has connected.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound,
};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName},
};

use super::{
    input::{Builder, NodeSlot, SlotState},
    plan::Move,
};
use crate::{
    cluster_state::ClusterState,
    lifecycle::{Lifecycle, Records},
    store_entry::{Assignment, SecondReader},
};

/// The node label that names a node's zone.
const ZONE_LABEL: &str = "zone";

/// An index of the flows that have or want a standby. It is valid for one set of nodes and cordons.
#[derive(Debug)]
pub(crate) struct Standbys {
    /// The nodes and the requirements.
    builder: Builder,
    flows: BTreeMap<FlowId, StandbySlot>,
    /// Contains no empty list.
    lists: BTreeMap<List, BTreeSet<FlowId>>,
    totals: Totals,
    /// The different sets of nodes that flows avoid.
    avoided: Vec<Vec<u32>>,
}

/// The changes of standbys that are needed now.
#[derive(PartialEq, Debug, Default)]
pub(crate) struct StandbyPlan {
    /// The new standby of each flow whose standby changes, or `None` to remove it.
    pub(crate) changes: BTreeMap<FlowId, Option<SecondReader>>,
    /// The nodes that are about to lose a standby, which frees capacity.
    pub(crate) vacated: BTreeSet<NodeName>,
}

/// What one flow contributes to the index.
#[derive(PartialEq, Debug)]
struct StandbySlot {
    weight: u64,
    lists: [Option<List>; 2],
    totals: [Option<Total>; 3],
}

/// Names one list of flows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum List {
    /// The flows whose standby must be removed, whether or not there is a replacement.
    Obsolete,
    /// The flows whose standby may be removed from this node to free capacity.
    Removable(u32),
    /// The flows that need a standby, or a better one. If one of them finds no node, the rest of the list finds none.
    Waiting(Search),
}

/// Everything that decides which nodes can take a standby.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Search {
    holder: u32,
    require: u32,
    /// An index into [`Standbys::avoided`].
    avoided: usize,
    weight: u64,
    goal: Goal,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Goal {
    /// The flow has no usable standby.
    AnyNode,
    /// The standby's node fails its health checks, or cannot connect to the upstream.
    FitNode,
    /// The standby is in the holder's zone.
    OtherZone,
}

/// Names a sum of the weights of standbys on one node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Total {
    All(u32),
    /// The weight that `node` takes over if `holder` fails.
    OfHolder {
        holder: u32,
        node: u32,
    },
    /// The standbys that are obsolete, or whose removal has been decided already.
    Vacating(u32),
}

type Totals = HashMap<Total, u64>;

impl Standbys {
    /// Creates an index of the cluster's nodes, with no flows.
    pub(crate) fn new(cluster_state: &ClusterState) -> Standbys {
        let builder = Builder::new(cluster_state);
        Standbys { builder, flows: BTreeMap::new(), lists: BTreeMap::new(), totals: Totals::new(), avoided: Vec::new() }
    }

    /// Adds a flow, or replaces what the index knows about it. `written` is the flow's pending assignment. Returns true
    /// if the index has changed.
    pub(crate) fn update(
        &mut self,
        cluster_state: &ClusterState,
        records: &Records<'_>,
        written: Option<&Assignment>,
    ) -> bool {
        let slot = self.describe(cluster_state, records, written);
        if self.flows.get(records.id) == slot.as_ref() {
            return false;
        }
        self.remove(records.id);
        if let Some(slot) = slot {
            for list in slot.lists.into_iter().flatten() {
                self.lists.entry(list).or_default().insert(records.id.clone());
            }
            for total in slot.totals.into_iter().flatten() {
                *self.totals.entry(total).or_default() += slot.weight;
            }
            self.flows.insert(records.id.clone(), slot);
        }
        true
    }

    /// Removes a flow. Returns true if the index has changed.
    pub(crate) fn remove(&mut self, id: &FlowId) -> bool {
        let Some(slot) = self.flows.remove(id) else { return false };
        for list in slot.lists.into_iter().flatten() {
            let flows = self.lists.entry(list).or_default();
            flows.remove(id);
            if flows.is_empty() {
                self.lists.remove(&list);
            }
        }
        for total in slot.totals.into_iter().flatten() {
            *self.totals.entry(total).or_default() -= slot.weight;
        }
        true
    }

    /// Returns `None` if the flow neither has nor wants a standby.
    fn describe(
        &mut self,
        cluster_state: &ClusterState,
        records: &Records<'_>,
        written: Option<&Assignment>,
    ) -> Option<StandbySlot> {
        let (flow, stored) = (&records.flow.value, &*records.assignment?.value);
        let connections = stored.connections.as_deref().filter(|it| it.wants_standby || it.second.is_some())?;
        let is_wanted = connections.wants_standby && connections.upstream.allows_standby();
        let may_change = written.is_none() && records.standby_with_records(cluster_state).is_none();
        let lifecycle = records.lifecycle(cluster_state);
        let (require, weight, assignment) = (self.builder.require(flow), flow.weight(), written.unwrap_or(stored));
        let avoided = self.index_of_avoided(&connections.avoided);
        let is_failing = stored.standby().is_some_and(|it| it.has_failed() && connections.avoided.contains(&it.node));
        let view = &self.builder.view;
        let holder = view.node(&assignment.node);
        let mut node = assignment.standby().and_then(|standby| view.node_of(standby));
        let mut lists = [None, None];
        let mut is_obsolete = false;
        if let Some(holder) = holder.filter(|_| may_change && matches!(lifecycle, Lifecycle::Running { .. })) {
            node = node.filter(|node| {
                let node = self.node(*node);
                is_wanted && node.state.keeps() && node.has(&view.requires[require as usize])
            });
            is_obsolete = node.is_none() && assignment.standby().is_some();
            let goal = self.goal(holder, node, is_failing).filter(|_| is_wanted);
            lists = [
                node.map(List::Removable).or(is_obsolete.then_some(List::Obsolete)),
                goal.map(|goal| List::Waiting(Search { holder, require, avoided, weight, goal })),
            ];
        } else if may_change && matches!(lifecycle, Lifecycle::Unassigned { .. }) {
            // If no node can run the flow, its standby must not keep other flows from running.
            lists[0] = node.map(List::Removable);
        }
        let vacates = stored.second().filter(|second| {
            is_obsolete || assignment.node != second.node && assignment.second().is_none_or(|it| it.node != second.node)
        });
        let totals = [
            node.map(Total::All),
            holder.zip(node).map(|(holder, node)| Total::OfHolder { holder, node }),
            vacates.and_then(|second| view.node_of(second)).map(Total::Vacating),
        ];
        Some(StandbySlot { weight, lists, totals })
    }

    fn index_of_avoided(&mut self, names: &BTreeSet<NodeName>) -> usize {
        let nodes: Vec<u32> = names.iter().filter_map(|name| self.builder.view.node(name)).collect();
        self.avoided.iter().position(|known| *known == nodes).unwrap_or_else(|| {
            self.avoided.push(nodes);
            self.avoided.len() - 1
        })
    }

    fn is_avoided(&self, search: Search, node: u32) -> bool {
        self.avoided[search.avoided].contains(&node)
    }

    /// Returns what a new standby must improve, or `None` if the present one is as good as any.
    fn goal(&self, holder: u32, standby: Option<u32>, is_failing: bool) -> Option<Goal> {
        let holder = self.node(holder);
        match standby.map(|node| self.node(node)) {
            None => Some(Goal::AnyNode),
            Some(node) if is_failing || node.state == SlotState::Unfit => Some(Goal::FitNode),
            Some(node) => (zone(holder).is_some() && !is_in_other_zone(node, holder)).then_some(Goal::OtherZone),
        }
    }

    /// Returns the changes that are needed if the flows make `moves`. A flow that is about to move gets no standby.
    ///
    /// `demand` must return the weight on each node with a capacity limit once those moves have started, including the
    /// weight of its standbys.
    pub(crate) fn plan(&self, moves: &[Move], demand: impl FnOnce() -> BTreeMap<NodeName, u64>) -> StandbyPlan {
        let mut plan = StandbyPlan::default();
        if self.flows.is_empty() {
            return plan;
        }
        let demand = demand();
        let targets: HashMap<&FlowId, &NodeName> = moves.iter().map(|m| (&m.flow, &m.to)).collect();
        plan.changes.extend(self.list(List::Obsolete).map(|id| (id.clone(), None)));
        self.make_room(&mut plan, &demand, &targets);
        self.place(&mut plan, self.room(&demand), &targets);
        plan
    }

    /// Removes standbys from the nodes that have too little capacity for their flows and their standbys.
    fn make_room(
        &self,
        plan: &mut StandbyPlan,
        demand: &BTreeMap<NodeName, u64>,
        targets: &HashMap<&FlowId, &NodeName>,
    ) {
        for (number, node) in (0..).zip(&self.builder.view.nodes) {
            let (Some(most), Some(used)) = (node.capacity, demand.get(&node.name)) else { continue };
            let mut freed = sum(&self.totals, Total::Vacating(number));
            // A flow that moves to its standby frees nothing.
            for id in self.list(List::Removable(number)).filter(|id| targets.get(*id).copied() != Some(&node.name)) {
                if used.saturating_sub(freed) <= most {
                    break;
                }
                freed += self.flows[id].weight;
                plan.changes.insert(id.clone(), None);
            }
            plan.vacated.extend((freed > 0).then(|| node.name.clone()));
        }
    }

    /// Finds nodes for the waiting flows, in the order of their IDs.
    fn place(&self, plan: &mut StandbyPlan, mut room: Vec<u64>, targets: &HashMap<&FlowId, &NodeName>) {
        let firsts = self.waiting().filter_map(|(search, flows)| Some((flows.first()?, search)));
        let (mut next, mut added) = (BTreeSet::from_iter(firsts), Totals::new());
        while let Some((id, search)) = next.pop_first() {
            let Some(node) = self.best(search, &room, &added) else { continue };
            if !targets.contains_key(id) {
                room[node as usize] -= search.weight;
                for total in [Total::All(node), Total::OfHolder { holder: search.holder, node }] {
                    *added.entry(total).or_default() += search.weight;
                }
                let NodeSlot { name, session, .. } = self.node(node);
                plan.changes.insert(id.clone(), Some(SecondReader::new(name.clone(), *session)));
            }
            let rest = self.lists[&List::Waiting(search)].range::<FlowId, _>((Bound::Excluded(id), Bound::Unbounded));
            next.extend(rest.take(1).map(|id| (id, search)));
        }
    }

    /// Prefers a node that the flow does not avoid, then another zone, then the node with the fewest standbys of this
    /// holder, then the fewest in all.
    fn best(&self, search: Search, room: &[u64], added: &Totals) -> Option<u32> {
        let total = |total: Total| sum(&self.totals, total) + sum(added, total);
        let holder = search.holder;
        self.candidates(search).filter(|node| room[*node as usize] >= search.weight).min_by_key(|&node| {
            let is_near = !is_in_other_zone(self.node(node), self.node(holder));
            (
                self.is_avoided(search, node),
                is_near,
                total(Total::OfHolder { holder, node }),
                total(Total::All(node)),
                node,
            )
        })
    }

    /// Returns the nodes that could take the standby if they had the capacity.
    fn candidates(&self, search: Search) -> impl Iterator<Item = u32> {
        let view = &self.builder.view;
        (0..view.nodes.len() as u32).filter(move |&number| {
            let node = self.node(number);
            number != search.holder
                && node.state.takes()
                && (search.goal == Goal::AnyNode || !self.is_avoided(search, number))
                && node.has(&view.requires[search.require as usize])
                && (search.goal != Goal::OtherZone || is_in_other_zone(node, self.node(search.holder)))
        })
    }

    /// Returns the reason for each flow that wants a standby and for which no node can take one. `occupied` is the
    /// weight on each node with a capacity limit.
    pub(super) fn reasons(&self, occupied: &BTreeMap<NodeName, u64>) -> BTreeMap<FlowId, Reason> {
        let (room, mut reasons) = (self.room(occupied), BTreeMap::new());
        for (search, flows) in self.waiting().filter(|(search, _)| search.goal == Goal::AnyNode) {
            let detail = match self.candidates(search).map(|node| room[node as usize]).max() {
                Some(most) if most >= search.weight => continue,
                Some(_) => format!(
                    "no other eligible node has enough free capacity for the standby's weight of {}; add a node, or \
                     raise a node's --capacity",
                    search.weight
                ),
                None => "no other node accepts flows and meets the flow's requirements; add or uncordon such a node"
                    .to_owned(),
            };
            let reason = Reason::new(Code::NoStandby, detail);
            reasons.extend(flows.iter().map(|id| (id.clone(), reason.clone())));
        }
        reasons
    }

    /// Returns the weight that each node can still take.
    fn room(&self, used: &BTreeMap<NodeName, u64>) -> Vec<u64> {
        let left = |node: &NodeSlot| Some(node.capacity?.saturating_sub(*used.get(&node.name)?));
        self.builder.view.nodes.iter().map(|node| left(node).unwrap_or(u64::MAX)).collect()
    }

    fn waiting(&self) -> impl Iterator<Item = (Search, &BTreeSet<FlowId>)> {
        self.lists.iter().filter_map(|(list, flows)| match list {
            List::Waiting(search) => Some((*search, flows)),
            List::Obsolete | List::Removable(_) => None,
        })
    }

    fn list(&self, list: List) -> impl Iterator<Item = &FlowId> {
        self.lists.get(&list).into_iter().flatten()
    }

    fn node(&self, node: u32) -> &NodeSlot {
        &self.builder.view.nodes[node as usize]
    }
}

fn sum(totals: &Totals, total: Total) -> u64 {
    totals.get(&total).copied().unwrap_or(0)
}

fn zone(node: &NodeSlot) -> Option<&String> {
    node.labels.get(ZONE_LABEL)
}

/// A node without a zone may be in any zone.
fn is_in_other_zone(node: &NodeSlot, holder: &NodeSlot) -> bool {
    zone(node).zip(zone(holder)).is_some_and(|(one, other)| one != other)
}
