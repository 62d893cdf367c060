//! Combines a flow's store records into a single [`Lifecycle`] value. Both the planner's input and the coordinator's
//! decisions are derived from this value, so they cannot disagree.
//!
//! In this table, the rows are the desired state and the columns are the state of the assignment.
//!
//! ```text
//!                        none          released      session gone  live: held  leaving  stopping  close
//!  run                   Unassigned    Unassigned    Unassigned    Running     Moving   ToKeep    Unassigned
//!  stop, no stop record  ToClose       ToClose       ToClose       ToStop      ToStop   Halting   Closing
//!   and sink unfenced    ToRecordStop  ToRecordStop  ToRecordStop  ToStop      ToStop   Halting   Closing
//!  stop, stop recorded   Stopped, or ToForget if the flow is to be deleted
//! ```
//!
//! If the sink has a fence, the only proof that a flow has stopped writing is that its fence was raised. Until then, a
//! commit may still be in flight from a holder that was frozen, or that released the flow without a response from its
//! sink. The fence is known to have been raised if the stop record's token has the same lineage and epoch as the
//! released assignment.

use std::{collections::btree_map, iter::Peekable, sync::Arc};

use tenure_document::{
    flow::{
        Document,
        guarantees::{Fencing, guarantees, stops_on_lease_loss},
    },
    id::{FlowId, NodeName, SessionId},
};

use crate::{
    cluster_state::{ClusterState, Stored},
    store_entry::{
        Assignment, Connections, FencedBefore, Flow, Node, Outcome, Phase, Purpose, SecondReader, StopRecord, Why,
    },
};

/// The store entries of one flow.
#[derive(Clone, Copy, Debug)]
pub struct Records<'p> {
    /// The flow's ID.
    pub id: &'p FlowId,
    /// The flow's document and desired state.
    pub flow: &'p Stored<Arc<Flow>>,
    /// The flow's assignment, if it was ever assigned.
    pub assignment: Option<&'p Stored<Arc<Assignment>>>,
    /// The record of the flow's last stop.
    pub stop_record: Option<&'p Stored<StopRecord>>,
}

/// The state of a flow as derived from all of its records. A node is "live" if the assignment's session still exists in
/// the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lifecycle {
    /// The flow should run, but no node holds it.
    Unassigned {
        /// The reason why the flow needs a node.
        why: Why,
        /// The previous holder and its session. The flow must not be assigned until that session has ended.
        after: Option<(NodeName, SessionId)>,
    },
    /// A live node holds the flow.
    Running {
        /// The holder.
        node: NodeName,
        /// Whether the flow's store entry has changed since it was last sent to the holder.
        stale: bool,
    },
    /// A live node has been ordered to hand the flow over.
    Moving {
        /// The holder.
        from: NodeName,
        /// The next holder.
        to: NodeName,
        /// Whether the next holder still has the same session as when the move was planned. In a move with overlap,
        /// that node must also not be suspected, and must not be shutting down before it has connected.
        to_live: bool,
        /// The reason for the move.
        why: Why,
    },
    /// A live node is stopping the flow, but the flow should run again, so the stop must be cancelled.
    ToKeep {
        /// The holder.
        node: NodeName,
    },
    /// A live node holds the flow and must be ordered to stop it.
    ToStop,
    /// A live node has been ordered to stop the flow and has not confirmed the stop yet.
    Halting {
        /// Whether the flow's store entry has changed since the holder was ordered to stop the flow.
        stale: bool,
    },
    /// A live node is raising the flow's fence, without running the flow.
    Closing {
        /// Whether the flow's store entry has changed since the node was ordered to raise the fence.
        stale: bool,
    },
    /// No node holds the flow any more, but its fence must still be raised.
    ToClose {
        /// The previous holder and its session. The fence must not be raised until that session has ended. `None` if
        /// there is no need to wait, for example because the holder released the flow.
        after: Option<(NodeName, SessionId)>,
    },
    /// The flow can no longer be running anywhere. Only the stop record remains to be written.
    ToRecordStop {
        /// The outcome to record.
        outcome: Outcome,
        /// The previous holder and its session. The stop must not be recorded until that session has ended.
        after: Option<(NodeName, SessionId)>,
    },
    /// The flow has terminated and its deletion was requested.
    ToForget,
    /// The flow has stopped, and the stop is recorded.
    Stopped,
}

impl<'p> Records<'p> {
    /// Returns the store entries of every flow in the cluster state.
    pub fn all(cluster_state: &'p ClusterState) -> impl Iterator<Item = Records<'p>> {
        // The three maps have the same order, so walking them together is much faster than looking up each flow.
        let mut assignments = cluster_state.assignments.iter().peekable();
        let mut stop_records = cluster_state.stop_records.iter().peekable();
        cluster_state.flows.iter().map(move |(id, flow)| {
            let (assignment, stop_record) = (advance_to(&mut assignments, id), advance_to(&mut stop_records, id));
            Records { id, flow, assignment, stop_record }
        })
    }

    /// Returns the store entries of one flow, if the flow exists.
    pub fn find(cluster_state: &'p ClusterState, id: &FlowId) -> Option<Records<'p>> {
        let (id, flow) = cluster_state.flows.get_key_value(id)?;
        let (assignment, stop_record) = (cluster_state.assignments.get(id), cluster_state.stop_records.get(id));
        Some(Records { id, flow, assignment, stop_record })
    }

    /// Derives the flow's lifecycle state. `cluster_state` is used to look up which sessions are live.
    pub fn lifecycle(&self, cluster_state: &ClusterState) -> Lifecycle {
        match self.flow.value.desired.outcome() {
            None => self.wants_to_run(cluster_state),
            Some(outcome) => self.wants_to_stop(cluster_state, outcome),
        }
    }

    /// Returns true if the flow is strict, which means that two nodes must never read its feed at once. The holder
    /// stops a strict flow whenever it cannot confirm that its session is still alive. No other node may run the flow
    /// until that session has ended. A flow also counts as strict if a former version of its document was strict,
    /// because the holder may not have seen the latest change.
    pub fn stops_on_lease_loss(&self) -> bool {
        self.documents().any(stops_on_lease_loss)
    }

    /// Returns true if every sink that a holder may be writing to rejects writes once its fence is raised. The flow can
    /// then be reassigned before the holder's session has ended.
    pub fn can_be_fenced(&self) -> bool {
        self.documents().all(has_fence)
    }

    /// Returns true if any sink that a holder may be writing to has a fence. With a fence, a stop is only complete once
    /// the fence is raised. Without one, the flow counts as stopped once the holder's session has ended.
    fn has_a_fence(&self) -> bool {
        self.documents().any(has_fence)
    }

    /// Returns true if the holder's health checks show that the flow is failing because of a problem on the holder's
    /// own machine.
    pub fn is_given_back(&self, cluster_state: &ClusterState) -> bool {
        let holder = self.assignment.and_then(|holder| cluster_state.nodes.get(&holder.value.node));
        let self_check = holder.and_then(|node| node.value.self_check.as_ref());
        self_check.is_some_and(|self_check| self_check.gives_back(&self.flow.value.document))
    }

    /// Returns the part of the flow's assignment that describes its connections.
    pub(crate) fn connections(&self) -> Option<&'p Connections> {
        self.assignment?.value.connections.as_deref()
    }

    /// Returns true if the target of a move connects to the upstream before the holder disconnects.
    pub(crate) fn can_overlap(&self, is_requested: bool) -> bool {
        self.flow.value.document.continuity.is_some()
            && self.connections().is_none_or(|it| it.upstream.allows_overlap(is_requested))
    }

    /// Returns the flow's standby, if it is live and has records that the holder may not have received. Such a standby
    /// must not be dropped before it has taken over.
    pub(crate) fn standby_with_records(&self, cluster_state: &ClusterState) -> Option<&'p SecondReader> {
        let standby = self.assignment?.value.standby()?;
        (self.connections()?.has_untested_records() && cluster_state.is_live(&standby.node, standby.session))
            .then_some(standby)
    }

    /// Returns true if the flow has a standby, and its upstream might split the records between the two connections. A
    /// move to a third node would then lose the standby's share.
    pub(crate) fn has_untested_standby(&self) -> bool {
        self.connections().is_some_and(|it| it.second.is_some() && !it.upstream.is_mirrored())
    }

    /// Returns true if an operator has requested the flow's node while another planned move was taking the flow there.
    /// That move has then carried out the request.
    pub(crate) fn has_arrived_as_requested(&self) -> bool {
        self.is_stale()
            && self.assignment.is_some_and(|stored| {
                let Assignment { node, why, .. } = &*stored.value;
                stored.modified > self.flow.modified
                    && self.flow.value.requested_node.as_ref() == Some(node)
                    && matches!(why, Why::Balance { .. } | Why::Draining { .. } | Why::Requirement { .. })
            })
    }

    /// Returns true if the holder's process is suspected to be dead.
    pub fn is_holder_suspected(&self, cluster_state: &ClusterState) -> bool {
        self.assignment.is_some_and(|holder| cluster_state.is_suspected(&holder.value.node, holder.value.session))
    }

    /// Returns true if the holder is suspected to be dead and the flow can be reassigned immediately.
    ///
    /// The suspicion may be wrong, so the sink must be able to reject the old holder's writes. A flow without a fence
    /// must therefore wait until the holder's session has ended. So must a flow whose feed may never be read by two
    /// nodes at once.
    fn can_fail_over_on_suspicion(&self, cluster_state: &ClusterState, holder: &Assignment) -> bool {
        let reads = holder.purpose == Purpose::Run;
        self.is_holder_suspected(cluster_state) && self.can_be_fenced() && !(reads && self.stops_on_lease_loss())
    }

    /// Returns the documents, current and former, that some holder may still be using.
    fn documents(&self) -> impl Iterator<Item = &'p Document> + use<'p> {
        let flow: &'p Flow = &self.flow.value;
        // If the flow was never assigned, no node can be using an earlier version of its document.
        let none = FencedBefore { before: self.flow.modified, alone: true };
        flow.active_documents(self.assignment.map_or(none, |a| a.value.fenced_before))
    }

    /// Returns true if the flow's store entry has changed since it was last sent to the holder.
    fn is_stale(&self) -> bool {
        self.assignment.is_some_and(|assignment| self.flow.modified > assignment.value.generation)
    }

    /// Returns true if the holder in this assignment, and every earlier holder, can no longer write to the sink.
    fn is_fenced_off(&self, owner: &Assignment) -> bool {
        self.stop_record
            .is_some_and(|stop_record| stop_record.value.token.same_owner(owner.token) && !stop_record.value.forced)
    }

    fn wants_to_run(&self, cluster_state: &ClusterState) -> Lifecycle {
        let Some(assignment) = self.assignment.map(|a| a.value.as_ref()) else {
            return Lifecycle::Unassigned { why: Why::New, after: None };
        };
        let stale = self.is_stale();
        if !assignment.is_active() {
            // The stop record may belong to an earlier flow with the same ID that was deleted.
            let is_of_deleted_flow =
                self.stop_record.is_some_and(|stop_record| stop_record.modified < self.flow.created);
            let why = match (self.is_fenced_off(assignment), stale) {
                (true, _) if is_of_deleted_flow => Why::New,
                (true, _) => Why::Resumed,
                // If the flow's store entry has changed since the holder released the flow, treat the flow as new.
                // A second reader shows that the flow was only edited, and would discard its records for a new flow.
                (false, true) if assignment.second().is_none() => Why::New,
                (false, _) => Why::Released,
            };
            return Lifecycle::Unassigned { why, after: None };
        }
        let node = assignment.node.clone();
        if !cluster_state.is_live(&node, assignment.session) {
            let after = Some((node.clone(), assignment.session));
            return Lifecycle::Unassigned { why: Why::HolderGone { node, timed_out: false, has_died: false }, after };
        }
        if self.can_fail_over_on_suspicion(cluster_state, assignment) {
            return Lifecycle::Unassigned {
                why: Why::HolderGone { node, timed_out: false, has_died: true },
                after: None,
            };
        }
        match (&assignment.phase, assignment.purpose) {
            (Phase::Held, Purpose::Run) => Lifecycle::Running { node, stale },
            (Phase::Leaving { to, to_session, why }, Purpose::Run) => {
                let to_live = cluster_state.incarnation(to, *to_session).is_some_and(|target| {
                    let Node { suspected, leaving, self_check, .. } = &*target.value;
                    let is_at_fault = || self_check.as_ref().is_some_and(|it| it.gives_back(&self.flow.value.document));
                    let may_connect = || !leaving && !is_at_fault();
                    assignment.second().is_none_or(|second| !suspected && (second.is_ready() || may_connect()))
                });
                Lifecycle::Moving { from: node, to: to.clone(), to_live, why: why.clone() }
            }
            (Phase::Stopping, Purpose::Run) => Lifecycle::ToKeep { node },
            // This node was assigned only to raise the fence. It is not reading the feed and may not be eligible to run
            // the flow, so treat the flow as unassigned.
            (Phase::Held | Phase::Leaving { .. } | Phase::Stopping, Purpose::Close) => {
                Lifecycle::Unassigned { why: Why::Resumed, after: None }
            }
            (Phase::Released, _) => Lifecycle::Unassigned { why: Why::Released, after: None },
        }
    }

    fn wants_to_stop(&self, cluster_state: &ClusterState, outcome: Outcome) -> Lifecycle {
        if self.stop_record.is_some_and(|v| v.value.generation >= self.flow.modified && v.value.outcome == outcome) {
            let forget = self.flow.value.forget && outcome == Outcome::Terminated;
            return if forget { Lifecycle::ToForget } else { Lifecycle::Stopped };
        }
        let Some(assignment) = self.assignment.map(|a| a.value.as_ref()) else {
            // This cluster never assigned the flow, but a worker from an earlier cluster may still be writing to the
            // sink. So raise the fence, if the sink has one.
            return match self.has_a_fence() {
                true => Lifecycle::ToClose { after: None },
                false => Lifecycle::ToRecordStop { outcome, after: None },
            };
        };
        if !assignment.is_active() {
            return if self.has_a_fence() && !self.is_fenced_off(assignment) {
                Lifecycle::ToClose { after: None }
            } else {
                Lifecycle::ToRecordStop { outcome, after: None }
            };
        }
        if !cluster_state.is_live(&assignment.node, assignment.session) {
            let after = Some((assignment.node.clone(), assignment.session));
            return if self.has_a_fence() {
                Lifecycle::ToClose { after }
            } else {
                Lifecycle::ToRecordStop { outcome, after }
            };
        }
        if self.can_fail_over_on_suspicion(cluster_state, assignment) {
            return Lifecycle::ToClose { after: None };
        }
        match (&assignment.phase, assignment.purpose) {
            (Phase::Held | Phase::Leaving { .. }, Purpose::Run) => Lifecycle::ToStop,
            (Phase::Held | Phase::Leaving { .. }, Purpose::Close) => Lifecycle::Closing { stale: self.is_stale() },
            (Phase::Stopping | Phase::Released, Purpose::Run | Purpose::Close) => {
                Lifecycle::Halting { stale: self.is_stale() }
            }
        }
    }
}

/// Skips the entries before `id`, and returns the value for `id` if there is one.
fn advance_to<'p, T>(entries: &mut Peekable<btree_map::Iter<'p, FlowId, T>>, id: &FlowId) -> Option<&'p T> {
    std::iter::from_fn(|| entries.next_if(|(key, _)| *key <= id)).find(|(key, _)| *key == id).map(|(_, value)| value)
}

fn has_fence(document: &Document) -> bool {
    guarantees(document).fencing == Fencing::Enforced
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_document::id::Revision;

    use super::*;

    #[test]
    fn an_unassigned_flow_with_a_standby_is_not_treated_as_new_after_an_edit() {
        let document = json!({
            "id": "a", "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}}, "sink": {"stdout": {}},
            "continuity": {"mode": "standby"},
        });
        let flow = Stored::fresh(Arc::new(Flow::new(serde_json::from_value(document).unwrap())), Revision(3));
        let name = |name: &str| NodeName::new(name).unwrap();
        let first = Assignment::first(name("n1"), SessionId(1), 1, Purpose::Run, Revision(1), Why::New);
        for (second, why) in [(None, Why::New), (Some(SecondReader::new(name("n2"), SessionId(2))), Why::Released)] {
            let released = first.lost().for_flow(&flow.value).with_second(second);
            let stored = Stored::fresh(Arc::new(released), Revision(2));
            let records =
                Records { id: &flow.value.document.id, flow: &flow, assignment: Some(&stored), stop_record: None };
            assert_eq!(records.lifecycle(&ClusterState::default()), Lifecycle::Unassigned { why, after: None });
        }
    }
}
