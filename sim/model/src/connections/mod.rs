//! A model of a flow with `continuity` on two nodes, one of which may have a second connection.
//!
//! The assignments are those of [`tenure_control::store_entry`]. The coordinator makes any write that its state allows,
//! always from the store's current state, because the untimed model covers its preconditions. Nodes receive their
//! orders late, but in order.
//!
//! The coordinator places and removes a standby, moves the flow, fails it over and stops it. The second node reports
//! the state of its connection. The holder cancels a move, or hands the flow over to its target or its standby. A run
//! has up to three writes by the coordinator, and one lost session, lost connection or release. A node can be two
//! orders behind.
//!
//! The model uses the real `Assignment` and its transitions, but restates the decisions. Its tests verify each of these
//! properties, and show that the property is violated without its rule:
//!
//! - At most one node can write to the sink. The rule is that a failover to the second node raises the epoch.
//! - Only the holder uses the assignment's token. The rule is that the second node does not claim the fence.
//! - Exactly the holder and the second node have an order, which contains the current assignment. The rule is that a
//!   write deletes the order of a former second node.
//! - After a stop, nothing is written and no order remains. A node that has received its orders is disconnected. The
//!   rule is that the stop record's commit removes the second node.
//! - A takeover counts as overlapped only if both connections were open together. The rule is that the holder waits
//!   until the target is ready, and the target reports a connection that was interrupted.

mod node;
mod step;
mod store;

use std::sync::Arc;

use stateright::{Model, Property};
use tenure_control::store_entry::{Assignment, Purpose, Why};
use tenure_document::{id::Revision, token::Token};

pub use self::step::ConnectionStep;
use self::{
    node::{Adoption, ModelNode},
    store::{StoredAssignment, has_order, holder, name, session},
};
use crate::explore::Story;

const ONE_WRITER: &str = "at most one node can write to the sink";
const SECOND_NEVER_WRITES: &str = "only the holder uses the assignment's token";
const ORDERS_MATCH: &str = "exactly the holder and the second have an order, which contains the assignment";
const STOP_ENDS_SECOND: &str =
    "after a stop, nothing is written, no order remains, and informed nodes are disconnected";
const OVERLAP_IS_TRUE: &str = "a takeover counts as overlapped only if both connections were open together";

const NODES: usize = 2;
const MAX_COORDINATOR_WRITES: u8 = 3;
/// Maximum number of ended sessions, lost connections and releases in one run.
const MAX_FAULTS: u8 = 1;
/// Maximum number of changes to its inbox that a node has not received yet.
const MAX_UNDELIVERED: usize = 2;

/// The protocol, or the protocol with one rule removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectionProtocol {
    /// All rules apply.
    Complete,
    /// The coordinator gives the flow to another node without raising the epoch.
    FailoverKeepsToken,
    /// The second node claims the fence with the token in its copy of the order.
    SecondClaims,
    /// A write that removes the second node does not delete that node's order.
    FormerSecondKeepsOrder,
    /// The commit of the stop record leaves the second node in the assignment.
    StopKeepsSecond,
    /// The holder closes its reader and records an overlap before the target is ready.
    MoveDoesNotWait,
    /// The new holder believes the recorded overlap although its connection was interrupted.
    ReconnectIsIgnored,
}

/// Each broken protocol, with the property that it violates.
pub const MUTATIONS: [(ConnectionProtocol, &str); 6] = [
    (ConnectionProtocol::FailoverKeepsToken, ONE_WRITER),
    (ConnectionProtocol::SecondClaims, SECOND_NEVER_WRITES),
    (ConnectionProtocol::FormerSecondKeepsOrder, ORDERS_MATCH),
    (ConnectionProtocol::StopKeepsSecond, STOP_ENDS_SECOND),
    (ConnectionProtocol::MoveDoesNotWait, OVERLAP_IS_TRUE),
    (ConnectionProtocol::ReconnectIsIgnored, OVERLAP_IS_TRUE),
];

/// The state of the store, the sink and the nodes.
#[derive(Clone, PartialEq, Hash, Debug)]
pub struct ConnectionWorld {
    assignment: StoredAssignment,
    /// Each node's order in the store.
    inboxes: [Option<StoredAssignment>; NODES],
    /// The changes to each node's inbox that its watch has yet to deliver, oldest first.
    undelivered: [Vec<Option<StoredAssignment>>; NODES],
    /// Whether each node still has its session.
    is_live: [bool; NODES],
    /// Whether the stop record exists.
    is_stopped: bool,
    fence: Token,
    nodes: [ModelNode; NODES],
    coordinator_writes: u8,
    faults: u8,
}

impl ConnectionWorld {
    /// Returns the number of nodes whose next write the sink would accept.
    fn writers(&self) -> usize {
        self.nodes.iter().filter(|node| node.writer == Some(self.fence)).count()
    }

    /// Returns the adoption with which the holder has taken over, once the holder can write.
    fn takeover(&self) -> Option<Adoption> {
        let node = &self.nodes[holder(&self.assignment)];
        node.adoption.filter(|_| node.writer == Some(self.assignment.token))
    }

    fn is_disconnected_if_informed(&self, node: usize) -> bool {
        let is_informed = self.is_live[node] && self.undelivered[node].is_empty();
        !is_informed || (!self.nodes[node].is_reading && self.nodes[node].warm.is_none())
    }
}

impl Story for ConnectionProtocol {}

impl Model for ConnectionProtocol {
    type State = ConnectionWorld;
    type Action = ConnectionStep;

    /// The flow is running on the first node.
    fn init_states(&self) -> Vec<ConnectionWorld> {
        let first = Assignment::first(name(0), session(0), 1, Purpose::Run, Revision(1), Why::New);
        let assignment = StoredAssignment(Arc::new(Assignment { connections: Some(Box::default()), ..first }));
        let (order, fence) = (Some(assignment.clone()), assignment.token);
        let running = ModelNode { order: order.clone(), is_reading: true, writer: Some(fence), ..ModelNode::default() };
        vec![ConnectionWorld {
            assignment,
            inboxes: [order, None],
            undelivered: Default::default(),
            is_live: [true; NODES],
            is_stopped: false,
            fence,
            nodes: [running, ModelNode::default()],
            coordinator_writes: 0,
            faults: 0,
        }]
    }

    fn actions(&self, world: &ConnectionWorld, steps: &mut Vec<ConnectionStep>) {
        (0..NODES).for_each(|node| self.add_steps(world, node, steps));
    }

    fn next_state(&self, world: &ConnectionWorld, step: ConnectionStep) -> Option<ConnectionWorld> {
        let mut world = world.clone();
        self.take(&mut world, step)?;
        let is_read = world.nodes.iter().any(|node| node.is_reading);
        for warm in world.nodes.iter_mut().filter_map(|node| node.warm.as_mut()) {
            warm.has_overlapped |= warm.is_established && is_read;
        }
        world.undelivered.iter().all(|changes| changes.len() <= MAX_UNDELIVERED).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, world: &ConnectionWorld| world.writers() <= 1),
            Property::always(SECOND_NEVER_WRITES, |_, world: &ConnectionWorld| {
                world.nodes[1 - holder(&world.assignment)].writer != Some(world.assignment.token)
            }),
            Property::always(ORDERS_MATCH, |_, world: &ConnectionWorld| {
                let expected = |node| has_order(&world.assignment, node).then_some(&world.assignment);
                world.inboxes.iter().enumerate().all(|(node, order)| order.as_ref() == expected(node))
            }),
            Property::always(STOP_ENDS_SECOND, |_, world: &ConnectionWorld| {
                let has_ended = |node: usize| world.inboxes[node].is_none() && world.is_disconnected_if_informed(node);
                !world.is_stopped || (world.writers() == 0 && (0..NODES).all(has_ended))
            }),
            Property::always(OVERLAP_IS_TRUE, |_, world: &ConnectionWorld| {
                world.nodes.iter().filter_map(|node| node.adoption).all(|it| it.has_overlapped || !it.reports_overlap)
            }),
            Property::sometimes("a move overlaps", |_, world: &ConnectionWorld| {
                world.assignment.why == Why::Requested && world.takeover().is_some_and(|it| it.reports_overlap)
            }),
            Property::sometimes("a move proceeds without an overlap", |_, world: &ConnectionWorld| {
                world.assignment.why == Why::Requested && world.takeover().is_some_and(|it| !it.has_overlapped)
            }),
            Property::sometimes("the holder calls off a move", |_, world: &ConnectionWorld| {
                world.assignment.connections.as_ref().is_some_and(|it| it.is_pinned)
            }),
            Property::sometimes("the holder hands over to its standby", |_, world: &ConnectionWorld| {
                matches!(world.assignment.why, Why::Standby { .. }) && world.takeover().is_some()
            }),
            Property::sometimes("the second takes over while the old holder runs", |_, world: &ConnectionWorld| {
                world.takeover().is_some() && world.nodes.iter().all(|node| node.writer.is_some())
            }),
            Property::sometimes("a stop is confirmed before the second disconnects", |_, world: &ConnectionWorld| {
                world.is_stopped && world.nodes.iter().any(|node| node.warm.is_some())
            }),
        ]
    }
}
