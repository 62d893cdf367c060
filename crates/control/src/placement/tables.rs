//! Holds flows in lists that are sorted in the order in which the planner would choose them. The planner starts from
//! the totals in these tables, and reads a flow only when it might move that flow.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, btree_set},
    iter::Peekable,
    ops::RangeInclusive,
};

use tenure_document::id::FlowId;

use super::{
    classes::{Classes, Group},
    input::{FlowSlot, Location, PlacementInput},
};

/// Names one list of flows. A flow can be in several lists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum List {
    /// The flows that every plan reads: those with a move request, those whose move would free capacity for others, and
    /// those that must move to their second reader.
    Always,
    /// Flows that need a node, or a different node. If one of them finds no node, the rest of the list finds none.
    Waiting { require: u32, weight: u64, is_held: bool },
    /// The flows that may leave a node to balance weight.
    Movable { node: u32, tier: Tier, weight: u64 },
    /// The flows that may leave a node to even out a spread group.
    Spread { group: Group, node: u32 },
    /// All flows of a class other than class 0. The planner breaks ties between classes by their first flows.
    Class(u32),
    /// All flows of a spread group. The planner evens out groups in the order of their first flows.
    Group(Group),
}

/// The flows among which the planner chooses by weight: those of one class that all do, or all do not, lose records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Tier {
    pub(super) class: u32,
    pub(super) loses_records: bool,
}

/// A flow's position in a list: flows that lose no records first, then the heaviest, then by epoch, then by ID. Lists
/// that are sorted only by ID use constants for the other fields.
type Position = (bool, Reverse<u64>, u64, FlowId);

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct Tables {
    flows: HashMap<FlowId, FlowSlot>,
    /// Contains no empty list.
    lists: BTreeMap<List, BTreeSet<Position>>,
    /// The total weight on each node.
    loads: HashMap<u32, u64>,
    /// The number of flows for each pair of spread group and node. Contains no zero.
    group_sizes: BTreeMap<(Group, u32), u32>,
    /// Includes every spread group that is unevenly distributed.
    uneven: BTreeSet<Group>,
    unassigned: usize,
}

impl Tables {
    pub(super) fn insert(&mut self, view: &PlacementInput, classes: &Classes, flow: FlowSlot) {
        for (list, position) in lists_of(view, classes, &flow) {
            self.lists.entry(list).or_default().insert(position);
        }
        match flow.location.node() {
            None => self.unassigned += 1,
            Some(node) => {
                *self.loads.entry(node).or_default() += flow.weight;
                if let Some(group) = classes.group(&flow) {
                    *self.group_sizes.entry((group, node)).or_default() += 1;
                    self.uneven.insert(group);
                }
            }
        }
        self.flows.insert(flow.id.clone(), flow);
    }

    /// Removes a flow, if it is present. `view` must describe the flow as it did when the flow was inserted.
    pub(super) fn remove(&mut self, view: &PlacementInput, classes: &Classes, id: &FlowId) {
        let Some(flow) = self.flows.remove(id) else { return };
        for (list, position) in lists_of(view, classes, &flow) {
            let flows = self.lists.entry(list).or_default();
            flows.remove(&position);
            if flows.is_empty() {
                self.lists.remove(&list);
            }
        }
        match flow.location.node() {
            None => self.unassigned -= 1,
            Some(node) => {
                *self.loads.entry(node).or_default() -= flow.weight;
                if let Some(group) = classes.group(&flow) {
                    let size = self.group_sizes.entry((group, node)).or_default();
                    *size -= 1;
                    if *size == 0 {
                        self.group_sizes.remove(&(group, node));
                    }
                    self.uneven.insert(group);
                }
            }
        }
    }

    /// Checks the spread groups that might be uneven, so that plans skip those that are not.
    pub(super) fn check_groups(&mut self, classes: &Classes) {
        let mut uneven = std::mem::take(&mut self.uneven);
        uneven.retain(|group| {
            let size = |node: u32| self.group_sizes.get(&(*group, node)).copied().unwrap_or(0);
            let most = self.nodes_with_movable(*group).map(size).max().unwrap_or(0);
            most >= 2 && classes.nodes(group.class).iter().any(|node| size(*node) + 2 <= most)
        });
        self.uneven = uneven;
    }

    pub(super) fn uneven_groups(&self) -> impl Iterator<Item = Group> {
        self.uneven.iter().copied()
    }

    pub(super) fn flow(&self, id: &FlowId) -> Option<&FlowSlot> {
        self.flows.get(id)
    }

    pub(super) fn len(&self) -> usize {
        self.flows.len()
    }

    pub(super) fn has_unassigned(&self) -> bool {
        self.unassigned > 0
    }

    pub(super) fn load(&self, node: u32) -> u64 {
        self.loads.get(&node).copied().unwrap_or(0)
    }

    /// Returns each node that has flows of the group, with their number.
    pub(super) fn group_sizes(&self, group: Group) -> impl Iterator<Item = (u32, u32)> {
        self.group_sizes.range((group, 0)..=(group, u32::MAX)).map(|((_, node), size)| (*node, *size))
    }

    /// Returns the first flow of a list.
    pub(super) fn first(&self, list: List) -> Option<&FlowId> {
        self.lists.get(&list)?.first().map(|(.., id)| id)
    }

    /// Returns the nodes that have a [`List::Spread`] for the group.
    pub(super) fn nodes_with_movable(&self, group: Group) -> impl Iterator<Item = u32> {
        let lists = self.lists(List::Spread { group, node: 0 }..=List::Spread { group, node: u32::MAX });
        lists.filter_map(|list| if let List::Spread { node, .. } = list { Some(node) } else { None })
    }

    /// Returns the weights up to `most` for which the node has a [`List::Movable`] of the tier, in ascending order.
    pub(super) fn movable_weights(&self, node: u32, tier: Tier, most: u64) -> impl DoubleEndedIterator<Item = u64> {
        let lists = self.lists(List::Movable { node, tier, weight: 0 }..=List::Movable { node, tier, weight: most });
        lists.filter_map(|list| if let List::Movable { weight, .. } = list { Some(weight) } else { None })
    }

    /// Returns every [`List::Waiting`], with the requirements and the weight of its flows.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (List, u32, u64)> {
        let first = List::Waiting { require: 0, weight: 0, is_held: false };
        let last = List::Waiting { require: u32::MAX, weight: u64::MAX, is_held: true };
        self.lists(first..=last).filter_map(|list| match list {
            List::Waiting { require, weight, .. } => Some((list, require, weight)),
            _ => None,
        })
    }

    fn lists(&self, range: RangeInclusive<List>) -> impl DoubleEndedIterator<Item = List> {
        self.lists.range(range).map(|(list, _)| *list)
    }
}

/// Returns the lists that a flow belongs in, with its position in each.
fn lists_of(view: &PlacementInput, classes: &Classes, flow: &FlowSlot) -> impl Iterator<Item = (List, Position)> {
    let (class, group) = (classes.of_require(flow.require), classes.group(flow));
    let (require, weight, node) = (flow.require, flow.weight, flow.location.node());
    let must_move = view.must_move(flow).is_some();
    let is_requested = flow.requested.is_some() && !matches!(flow.location, Location::MovingTo(_));
    let is_special = || node.is_some_and(|node| view.offers_capacity(node)) || view.successor(flow).is_some();
    let need = match is_requested || must_move && is_special() {
        true => Some(List::Always),
        false => must_move.then_some(List::Waiting { require, weight, is_held: node.is_some() }),
    };
    let by_id = [need, (class != 0).then_some(List::Class(class)), group.map(List::Group)];
    let movable = node.filter(|_| need.is_none() && view.may_rebalance(flow));
    let by_preference = [
        movable.map(|node| List::Movable { node, tier: Tier { class, loses_records: flow.loses_records }, weight }),
        movable.zip(group).map(|(node, group)| List::Spread { group, node }),
    ];
    let by_id = by_id.into_iter().flatten().map(|list| (list, (false, Reverse(0), 0, flow.id.clone())));
    let position = move || (flow.loses_records, Reverse(weight), flow.epoch, flow.id.clone());
    by_id.chain(by_preference.into_iter().flatten().map(move |list| (list, position())))
}

/// The flows in the tables that one plan has not read yet.
pub(super) struct Unread<'t> {
    tables: &'t Tables,
    read: HashSet<&'t FlowId>,
    /// For each list, a position before which every flow has been read.
    cursors: HashMap<List, Peekable<btree_set::Iter<'t, Position>>>,
}

impl<'t> Unread<'t> {
    pub(super) fn new(tables: &'t Tables) -> Unread<'t> {
        Unread { tables, read: HashSet::new(), cursors: HashMap::new() }
    }

    /// Returns the first unread flow of a list.
    pub(super) fn first(&mut self, list: List) -> Option<&'t FlowSlot> {
        let flows = self.tables.lists.get(&list)?;
        let cursor = self.cursors.entry(list).or_insert_with(|| flows.iter().peekable());
        while cursor.next_if(|(.., id)| self.read.contains(id)).is_some() {}
        self.tables.flow(&cursor.peek()?.3)
    }

    /// Returns the unread flow of the tier that should be the first to leave the node, among those that weigh at most
    /// `most`.
    pub(super) fn first_movable(&mut self, node: u32, tier: Tier, most: u64) -> Option<&'t FlowSlot> {
        let weights = self.tables.movable_weights(node, tier, most);
        weights.rev().find_map(|weight| self.first(List::Movable { node, tier, weight }))
    }

    pub(super) fn mark_read(&mut self, flow: &'t FlowSlot) {
        self.read.insert(&flow.id);
    }
}
