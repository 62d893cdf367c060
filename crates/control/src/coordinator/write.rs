//! Describes the coordinator's writes to the store as plain data. Each [`Write`] changes one flow and has its own
//! preconditions.

use std::{fmt, sync::Arc};

use tenure_document::id::{FlowId, NodeName, Revision, SessionId};

use crate::store_entry::{Assignment, Flow, Phase, Purpose, StopRecord};

/// Maximum number of store operations in a write that concerns no second reader. The three operations are: writing the
/// assignment, adding an entry to the holder's inbox, and deleting the entry from the former holder's inbox.
pub(super) const MAX_OPS_PER_PLAIN_WRITE: usize = 3;
/// Maximum number of preconditions of one write.
pub const MAX_PRECONDITIONS_PER_WRITE: usize = 4;

/// One change to the store entries of one flow. The write's preconditions check that the cluster state has not changed
/// since the write was planned. Each write has its own preconditions, so it is safe to commit only the first few of a
/// list of planned writes.
#[derive(Clone, PartialEq, Debug)]
pub struct Write {
    /// The affected flow.
    pub flow: FlowId,
    /// The purpose of the write.
    pub action: Action,
    /// The conditions that must still hold when the write is committed.
    pub preconditions: Vec<Precondition>,
    /// The flow's assignment in the store. The write deletes the orders of its nodes, unless they get a new one.
    pub before: Option<Arc<Assignment>>,
    /// The records to write.
    pub change: RecordChange,
}

/// The purpose of a write. The variants are ordered from most to least urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Action {
    /// Deletes the flow and its stop record. The assignment is kept, so that a new flow with the same ID continues with
    /// a higher epoch.
    Forget,
    /// Records in the store that the flow has stopped. Used once the flow can no longer be running on any node.
    RecordStop,
    /// Orders the holder to stop the flow.
    Stop,
    /// Assigns a node to raise the fence without running the flow.
    Close,
    /// Cancels a move with overlap whose target is gone.
    CallOff,
    /// Assigns the flow to a node.
    Give,
    /// Sends the updated flow record to the holder.
    Update,
    /// Orders the holder to hand the flow over.
    Leave,
    /// Places, replaces or removes the flow's standby.
    Standby,
}

/// A condition that must hold for a write to be applied. The store checks each one as part of the commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Precondition {
    /// The flow record was last modified at this revision.
    FlowAt(Revision),
    /// The flow's assignment was last modified at this revision.
    AssignmentAt(Revision),
    /// The flow has no assignment record.
    NoAssignment,
    /// This session of the node still exists in the store.
    Live(NodeName, SessionId),
    /// This session of the node no longer exists in the store.
    Ended(NodeName, SessionId),
}

/// The records that a write changes.
#[derive(Clone, PartialEq, Debug)]
pub enum RecordChange {
    /// Writes the assignment, and notifies the holder and the second reader by adding an entry to their inboxes.
    Assign {
        /// The assignment.
        assignment: Assignment,
        /// The flow's store entry, which is copied to those inboxes.
        flow: Arc<Flow>,
    },
    /// Writes the stop record.
    RecordStop {
        /// The stop record to write.
        stop_record: StopRecord,
        /// The assignment to write, marked as released and without a second reader. `None` if the stored assignment is
        /// already like that.
        released: Option<Assignment>,
    },
    /// Deletes the flow's entry in the store, and the stop record that says how the flow stopped.
    Forget,
}

impl Action {
    /// The actions that move a flow to or from a node.
    pub(super) const MOVES: [Action; 5] = [Action::Give, Action::Leave, Action::Stop, Action::Close, Action::CallOff];
}

impl RecordChange {
    /// Returns the assignment that this change stores, if its purpose is to run the flow.
    pub(super) fn assignment_to_run(&self) -> Option<&Assignment> {
        match self {
            RecordChange::Assign { assignment, .. } if assignment.purpose == Purpose::Run => Some(assignment),
            RecordChange::Assign { .. } | RecordChange::RecordStop { .. } | RecordChange::Forget => None,
        }
    }
}

impl Write {
    /// Returns the new assignment, if the write changes it.
    pub fn assignment(&self) -> Option<&Assignment> {
        match &self.change {
            RecordChange::Assign { assignment, .. } => Some(assignment),
            RecordChange::RecordStop { released, .. } => released.as_ref(),
            RecordChange::Forget => None,
        }
    }

    /// Returns an upper bound for the number of store operations in this write.
    pub fn operations(&self) -> usize {
        let Some(after) = self.assignment() else { return MAX_OPS_PER_PLAIN_WRITE };
        let second = after.second().map(|second| &second.node);
        let former = self.before.as_deref().and_then(Assignment::second).map(|second| &second.node);
        let former = former.filter(|former| Some(*former) != second && **former != after.node);
        let keeps_holder = after.is_active() && self.before.as_ref().is_none_or(|before| before.node == after.node);
        let plain = MAX_OPS_PER_PLAIN_WRITE - usize::from(keeps_holder);
        plain + usize::from(second.is_some()) + usize::from(former.is_some())
    }
}

/// Formats the write as one line for the log and the test transcripts.
impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.action, self.flow)?;
        match &self.change {
            RecordChange::Assign { assignment: a, .. } => {
                let (node, session, epoch) = (&a.node, a.session, a.token.epoch);
                match (&a.phase, self.action) {
                    (Phase::Leaving { to, why, .. }, _) => {
                        let overlap = if a.second().is_some() { " with overlap" } else { "" };
                        write!(f, ": {node} -> {to} @{epoch}{overlap} ({why})")
                    }
                    (_, Action::Standby) => write!(f, ": {}", a.second().map_or("none", |second| second.node.as_str())),
                    (_, Action::Give | Action::Close) => write!(f, ": -> {node}/{session} @{epoch} ({})", a.why),
                    (_, _) => write!(f, ": {node} @{epoch} for {}", a.generation),
                }
            }
            RecordChange::RecordStop { stop_record, .. } => {
                write!(f, ": {:?} at {} for {}", stop_record.outcome, stop_record.token, stop_record.generation)
            }
            RecordChange::Forget => Ok(()),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Action::Forget => "forget",
            Action::RecordStop => "record the stop of",
            Action::Stop => "stop",
            Action::Close => "close",
            Action::CallOff => "cancel the move of",
            Action::Give => "assign",
            Action::Update => "update",
            Action::Leave => "leave",
            Action::Standby => "set the standby of",
        })
    }
}
