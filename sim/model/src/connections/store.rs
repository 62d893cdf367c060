//! The flow's assignment and the nodes' orders.

use std::{
    hash::{Hash, Hasher},
    mem::discriminant,
    ops::Deref,
    sync::Arc,
};

use tenure_control::store_entry::{Assignment, Purpose, Why};
use tenure_document::id::{NodeName, SessionId};

/// An assignment in the store or in an order.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct StoredAssignment(pub(super) Arc<Assignment>);

impl Deref for StoredAssignment {
    type Target = Assignment;

    fn deref(&self) -> &Assignment {
        &self.0
    }
}

/// The explorer identifies a state by its hash, so this must include every field that a step or a property reads.
impl Hash for StoredAssignment {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.token, self.session, discriminant(&self.purpose), discriminant(&self.phase)).hash(state);
        (discriminant(&self.why), self.second().map(|second| (second.session, second.is_ready()))).hash(state);
        self.connections.as_ref().map(|it| (discriminant(&it.coverage), it.is_pinned)).hash(state);
    }
}

pub(super) fn name(node: usize) -> NodeName {
    NodeName::new(["n0", "n1"][node]).expect("a valid name")
}

/// Each node has only one session.
pub(super) fn session(node: usize) -> SessionId {
    SessionId(node as u64)
}

pub(super) fn holder(assignment: &Assignment) -> usize {
    assignment.session.0 as usize
}

pub(super) fn is_second(assignment: &Assignment, node: usize) -> bool {
    assignment.second().is_some_and(|second| second.session == session(node))
}

/// True if the node must have an order for this assignment.
pub(super) fn has_order(assignment: &Assignment, node: usize) -> bool {
    (assignment.is_active() && holder(assignment) == node) || is_second(assignment, node)
}

/// Returns the assignment of the next epoch.
pub(super) fn successor(before: &Assignment, node: usize, purpose: Purpose, why: Why) -> Assignment {
    before.next(name(node), session(node), before.token.lineage, purpose, before.generation, why)
}
