//! The steps of the coordinator, the nodes and their environment.

use std::{fmt, sync::Arc};

use tenure_control::store_entry::{Assignment, Phase, Purpose, SecondReader, SecondState, Why};
use tenure_flow_rules::continuity::Coverage;

use super::{
    ConnectionProtocol, ConnectionWorld, MAX_COORDINATOR_WRITES, MAX_FAULTS, NODES,
    node::{ModelNode, WarmReader, is_stop},
    store::{StoredAssignment, has_order, holder, is_second, name, session, successor},
};

/// An action, and the index of the node that takes it or is affected by it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct ConnectionStep(Action, usize);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Action {
    PlaceStandby,
    RemoveSecond,
    Move,
    Assign,
    Stop,
    AssignToClose,
    EndSession,
    Disconnect,
    Release,
    Receive,
    Start,
    Establish,
    Report,
    CloseReader,
    HandOver,
    CallOff,
    RecordStop,
}

impl fmt::Display for ConnectionStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self.0 {
            Action::PlaceStandby => "is made the standby",
            Action::RemoveSecond => "is removed as the second",
            Action::Move => "is made the target of a move",
            Action::Assign => "is given the flow by the coordinator",
            Action::Stop => "is ordered to stop the flow",
            Action::AssignToClose => "is ordered to raise the fence",
            Action::EndSession => "loses its session",
            Action::Disconnect => "loses its connection",
            Action::Release => "releases the flow",
            Action::Receive => "receives the next change to its inbox",
            Action::Start => "connects and claims the fence",
            Action::Establish => "establishes its second connection",
            Action::Report => "commits the state of its second connection",
            Action::CloseReader => "closes its reader for a handover",
            Action::HandOver => "commits the handover",
            Action::CallOff => "calls off the move",
            Action::RecordStop => "raises the fence and records the stop",
        };
        write!(f, "n{} {text}", self.1)
    }
}

/// Returns the assignment's entry for the second node, updated with the actual state of that node's connection.
fn reported_second(order: &Assignment, node: &ModelNode) -> Option<SecondReader> {
    let state = if node.warm?.is_established { SecondState::Ready } else { SecondState::Connecting };
    Some(SecondReader { state, ..order.second()?.clone() })
}

impl ConnectionProtocol {
    /// Adds the possible steps that concern the node `me`. No step waits for a timeout, which may expire at any time.
    pub(super) fn add_steps(self, world: &ConnectionWorld, me: usize, steps: &mut Vec<ConnectionStep>) {
        let mut allow = |action, is_possible: bool| steps.extend(is_possible.then_some(ConnectionStep(action, me)));
        let (stored, node, is_live) = (&*world.assignment, &world.nodes[me], world.is_live[me]);
        if world.coordinator_writes < MAX_COORDINATOR_WRITES && stored.purpose == Purpose::Run && !world.is_stopped {
            let (is_other, is_running) = (holder(stored) != me, stored.is_active() && !is_stop(stored));
            let may_connect = is_live && is_other && stored.phase == Phase::Held && world.is_live[1 - me];
            // The coordinator also takes the flow from a holder that is only suspected, or has timed out.
            let may_take_over = is_live && (is_other || !stored.is_active());
            allow(Action::PlaceStandby, may_connect && stored.second().is_none());
            allow(Action::RemoveSecond, is_running && is_second(stored, me));
            allow(Action::Move, may_connect);
            allow(Action::Assign, may_take_over && !is_stop(stored));
            allow(Action::Stop, is_running && is_live && !is_other);
            allow(Action::AssignToClose, may_take_over && (!is_running || !world.is_live[1 - me]));
        }
        let (may_fail, is_established) = (world.faults < MAX_FAULTS, node.warm.map(|warm| warm.is_established));
        allow(Action::EndSession, may_fail && is_live);
        allow(Action::Disconnect, may_fail && (node.is_reading || is_established == Some(true)));
        allow(Action::Receive, !world.undelivered[me].is_empty());
        allow(Action::Establish, is_established == Some(false));

        let Some(order) = node.order.as_deref() else { return };
        // A node's commit is guarded by its session and by the revision of its order.
        let may_commit = is_live && world.undelivered[me].is_empty();
        if holder(order) != me {
            allow(Action::Report, may_commit && reported_second(order, node).as_ref() != order.second());
            allow(Action::Start, self == ConnectionProtocol::SecondClaims && node.writer.is_none());
        } else if is_stop(order) {
            allow(Action::RecordStop, may_commit);
        } else if node.handover.is_some() {
            allow(Action::HandOver, may_commit && world.is_live[1 - me]);
            allow(Action::Release, may_commit && !world.is_live[1 - me]);
        } else {
            let (is_leaving, is_ready) = (order.phase != Phase::Held, node.sees_ready_second());
            allow(Action::Start, !node.is_reading || (node.writer.is_none() && order.token >= world.fence));
            allow(Action::CloseReader, order.second().is_some() && (is_leaving || is_ready || !node.is_reading));
            allow(Action::CallOff, may_commit && is_leaving && !is_ready);
            allow(Action::Release, may_commit && may_fail && !is_leaving);
        }
    }

    /// Takes a step that [`Self::add_steps`] has allowed.
    pub(super) fn take(self, world: &mut ConnectionWorld, ConnectionStep(action, me): ConnectionStep) -> Option<()> {
        let (stored, node) = (Arc::clone(&world.assignment.0), &mut world.nodes[me]);
        match action {
            Action::PlaceStandby
            | Action::RemoveSecond
            | Action::Move
            | Action::Assign
            | Action::Stop
            | Action::AssignToClose => {
                world.coordinator_writes += 1;
                self.write(world, self.planned(&stored, action, me)?);
            }
            Action::EndSession => {
                // The node never learns of this, and keeps following its last order.
                (world.is_live[me], world.faults) = (false, world.faults + 1);
                world.undelivered[me].clear();
            }
            Action::Disconnect => {
                world.faults += 1;
                node.warm = node.warm.map(|_| WarmReader { has_reconnected: true, ..WarmReader::default() });
                if std::mem::take(&mut node.is_reading) && node.sees_ready_second() {
                    node.begin_handover(true);
                }
            }
            Action::Release => {
                world.faults = MAX_FAULTS.min(world.faults + 1);
                *node = ModelNode::default();
                self.write(world, stored.released(stored.fenced_before));
            }
            Action::Receive => node.receive(me, world.undelivered[me].remove(0), self),
            Action::Start => {
                let token = node.order.as_ref()?.token;
                node.is_reading = node.warm.is_none();
                if token >= world.fence {
                    (world.fence, node.writer) = (token, Some(token));
                }
            }
            Action::Establish => node.warm.as_mut()?.is_established = true,
            Action::Report => {
                let second = reported_second(&stored, node);
                self.write(world, Assignment::clone(&stored).with_second(second));
            }
            Action::CloseReader => {
                let is_ready = node.sees_ready_second() || self == ConnectionProtocol::MoveDoesNotWait;
                node.begin_handover(is_ready && node.is_reading);
            }
            Action::HandOver => {
                let why = match &stored.phase {
                    Phase::Leaving { why, .. } => why.clone(),
                    _ => Why::Standby { node: name(me), is_trial: false },
                };
                let mut next = successor(&stored.released(stored.fenced_before), 1 - me, Purpose::Run, why);
                if node.handover?.is_overlapped {
                    next.connections.as_mut()?.coverage = Coverage::Overlapped;
                }
                self.write(world, next);
            }
            Action::CallOff => {
                let mut held = Assignment { phase: Phase::Held, ..Assignment::clone(&stored).with_second(None) };
                held.connections.as_mut()?.is_pinned = true;
                self.write(world, held);
            }
            Action::RecordStop => {
                (world.fence, world.is_stopped) = (stored.token.next_attempt(), true);
                let second = stored.second().filter(|_| self == ConnectionProtocol::StopKeepsSecond).cloned();
                self.write(world, stored.released(stored.fenced_before).with_second(second));
            }
        }
        Some(())
    }

    /// Returns the assignment that an action of the coordinator writes.
    fn planned(self, stored: &Assignment, action: Action, node: usize) -> Option<Assignment> {
        let second = || stored.second().cloned().or_else(|| Some(SecondReader::new(name(node), session(node))));
        Some(match action {
            Action::PlaceStandby => stored.clone().with_second(second()),
            // This also cancels a move.
            Action::RemoveSecond => Assignment { phase: Phase::Held, ..stored.clone().with_second(None) },
            Action::Move => {
                let phase = Phase::Leaving { to: name(node), to_session: session(node), why: Why::Requested };
                Assignment { phase, ..stored.clone().with_second(second()) }
            }
            Action::Assign => {
                let why = Why::HolderGone { node: stored.node.clone(), timed_out: false, has_died: false };
                let next = successor(stored, node, Purpose::Run, why);
                let token = if self == ConnectionProtocol::FailoverKeepsToken { stored.token } else { next.token };
                Assignment { token, ..next }
            }
            Action::Stop => Assignment { phase: Phase::Stopping, ..stored.clone() },
            Action::AssignToClose => successor(stored, node, Purpose::Close, Why::Close),
            _ => return None,
        })
    }

    /// Writes the assignment and the orders in one commit. This restates `records::put_assignment`.
    fn write(self, world: &mut ConnectionWorld, assignment: Assignment) {
        let before = std::mem::replace(&mut world.assignment, StoredAssignment(Arc::new(assignment)));
        for node in 0..NODES {
            let order = has_order(&world.assignment, node).then(|| world.assignment.clone());
            let is_kept = self == ConnectionProtocol::FormerSecondKeepsOrder && is_second(&before, node);
            if order.is_some() || (has_order(&before, node) && !is_kept) {
                world.inboxes[node].clone_from(&order);
                if world.is_live[node] {
                    world.undelivered[node].push(order);
                }
            }
        }
    }
}
