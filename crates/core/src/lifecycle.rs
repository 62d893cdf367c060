//! What a flow's records say when they are read together, as one value. The planner's view and the
//! coordinator's decisions both start from it, so that they cannot disagree.
//!
//! ```text
//!                          none        released      session gone    live: held     leaving   stopping   close
//!  run                     Homeless    Homeless      Homeless        Running        Moving    ToKeep     Homeless
//!  stop, no verdict yet    ToClose     ToClose       ToClose         ToStop         ToStop    Halting    Closing
//!   and no fence in sink   ToJudge     ToJudge       ToJudge         ToStop         ToStop    Halting    Closing
//!  stop, verdict counts    Stopped, or ToForget when it was asked to be forgotten
//! ```
//!
//! Where the sink can fence, only a raised fence proves a stop: a holder that was frozen, or that
//! let go without an answer from its sink, may still have a commit under way there. A verdict under
//! the same owner as the released assignment says that the fence was raised.

use std::sync::Arc;

use crate::{
    cluster_state::{ClusterState, Stored},
    flow::{
        Document,
        promise::{Fencing, promise, stops_on_lease_loss},
    },
    id::{FlowId, NodeName, SessionId},
    record::{Assignment, FencedBefore, Flow, Outcome, Phase, Purpose, StopRecord, Why},
};

/// The records of one flow.
#[derive(Clone, Copy, Debug)]
pub struct Records<'p> {
    /// Its name.
    pub id: &'p FlowId,
    /// What is wanted.
    pub flow: &'p Stored<Arc<Flow>>,
    /// Who has it.
    pub assignment: Option<&'p Stored<Arc<Assignment>>>,
    /// How it ended.
    pub verdict: Option<&'p Stored<StopRecord>>,
}

/// What they say together. "Live" means: the assignment's session is in the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lifecycle {
    /// It should run and nobody has it.
    Homeless {
        /// Why not.
        why: Why,
        /// The life of a node that must be over before it is given away.
        after: Option<(NodeName, SessionId)>,
    },
    /// A live node has it. `stale`: the flow record is newer than what was carried out.
    Running {
        /// The holder.
        node: NodeName,
        /// See above.
        stale: bool,
    },
    /// A live node is to hand it over.
    Moving {
        /// The holder.
        from: NodeName,
        /// The next holder.
        to: NodeName,
        /// True if the session that was meant of it is still there.
        to_live: bool,
        /// Why it moves.
        why: Why,
    },
    /// A live node is stopping it, and must be told that it is to run there after all.
    ToKeep {
        /// The node.
        node: NodeName,
    },
    /// A live node has it and must be told to stop.
    ToStop,
    /// A live node was told to stop and has not confirmed it.
    Halting {
        /// The stop is asked for in other words than it was told.
        stale: bool,
    },
    /// A live node is raising its fence.
    Closing {
        /// The stop is asked for in other words than it was told.
        stale: bool,
    },
    /// Nobody has it any more, and its fence has still to be raised.
    ToClose {
        /// The life of a node that must be over for that; none if its holder has let it go.
        after: Option<(NodeName, SessionId)>,
    },
    /// Nothing of it can run any more; that only has to be written down.
    ToJudge {
        /// What is true.
        outcome: Outcome,
        /// The life of a node that must be over for that.
        after: Option<(NodeName, SessionId)>,
    },
    /// It has stopped and was asked to be forgotten.
    ToForget,
    /// It has stopped.
    Stopped,
}

impl<'p> Records<'p> {
    /// All flows of a cluster state.
    pub fn all(cluster_state: &'p ClusterState) -> impl Iterator<Item = Records<'p>> {
        cluster_state.flows.iter().map(|(id, flow)| Records::of(cluster_state, id, flow))
    }

    /// One flow of a cluster state.
    pub fn find(cluster_state: &'p ClusterState, id: &FlowId) -> Option<Records<'p>> {
        cluster_state.flows.get_key_value(id).map(|(id, flow)| Records::of(cluster_state, id, flow))
    }

    fn of(cluster_state: &'p ClusterState, id: &'p FlowId, flow: &'p Stored<Arc<Flow>>) -> Records<'p> {
        let (assignment, verdict) = (cluster_state.assignments.get(id), cluster_state.stop_records.get(id));
        Records { id, flow, assignment, verdict }
    }

    /// Reads them together; `cluster_state` says which sessions are there.
    pub fn lifecycle(&self, cluster_state: &ClusterState) -> Lifecycle {
        match self.flow.value.desired.outcome() {
            None => self.wants_to_run(cluster_state),
            Some(outcome) => self.wants_to_stop(cluster_state, outcome),
        }
    }

    /// True if the flow stops itself when its session is doubtful, and promises to have no second
    /// reader: then nobody else may have it while its holder's session lives. A holder that has not
    /// heard of the document's last change keeps the promise of the former one.
    pub fn stops_on_lease_loss(&self) -> bool {
        self.documents().any(stops_on_lease_loss)
    }

    /// True if each sink that a holder may be writing to refuses a write that comes after the fence was
    /// raised: then its session need not be over before somebody else has the flow.
    pub fn can_be_fenced(&self) -> bool {
        self.documents().all(has_fence)
    }

    /// True if there is a fence to be raised. Then nothing less proves a stop; without any, the end of
    /// the holder's session has to be enough.
    fn has_a_fence(&self) -> bool {
        self.documents().any(has_fence)
    }

    /// True if its holder has found that the flow fails because of that node.
    pub fn is_given_back(&self, cluster_state: &ClusterState) -> bool {
        let holder = self.assignment.and_then(|holder| cluster_state.nodes.get(&holder.value.node));
        let self_check = holder.and_then(|node| node.value.self_check.as_ref());
        self_check.is_some_and(|self_check| self_check.gives_back(&self.flow.value.document))
    }

    /// True if the process of its holder seems gone.
    pub fn is_with_a_suspect(&self, cluster_state: &ClusterState) -> bool {
        self.assignment.is_some_and(|holder| cluster_state.is_suspected(&holder.value.node, holder.value.session))
    }

    /// True if its holder seems gone and it is harmless to be wrong: the next holder's claim is the safety.
    /// What has no fence, or must have no second reader, waits until the session has ended.
    fn is_free_of_a_suspect(&self, cluster_state: &ClusterState, holder: &Assignment) -> bool {
        let reads = holder.purpose == Purpose::Run;
        self.is_with_a_suspect(cluster_state) && self.can_be_fenced() && !(reads && self.stops_on_lease_loss())
    }

    /// What somebody may be acting by.
    fn documents(&self) -> impl Iterator<Item = &'p Document> + use<'p> {
        let flow: &'p Flow = &self.flow.value;
        // Nobody ever had it: what it was does not matter.
        let none = FencedBefore { before: self.flow.modified, alone: true };
        flow.forms(self.assignment.map_or(none, |a| a.value.fenced_before))
    }

    /// True if what was asked has changed since its holder was told.
    fn is_stale(&self) -> bool {
        self.assignment.is_some_and(|assignment| self.flow.modified > assignment.value.generation)
    }

    /// True if nothing of that owner, nor of any before it, can enter the sink any more.
    fn is_fenced_off(&self, owner: &Assignment) -> bool {
        self.verdict.is_some_and(|verdict| verdict.value.token.same_owner(owner.token) && !verdict.value.forced)
    }

    fn wants_to_run(&self, cluster_state: &ClusterState) -> Lifecycle {
        let Some(assignment) = self.assignment.map(|a| a.value.as_ref()) else {
            return Lifecycle::Homeless { why: Why::New, after: None };
        };
        let stale = self.is_stale();
        if !assignment.is_out() {
            // The verdict on a flow of that name that was removed.
            let of_another = self.verdict.is_some_and(|verdict| verdict.modified < self.flow.created);
            let why = match (self.is_fenced_off(assignment), stale) {
                (true, _) if of_another => Why::New,
                (true, _) => Why::Resumed,
                // What was let go before the flow's latest change starts as if it were new.
                (false, true) => Why::New,
                (false, false) => Why::Released,
            };
            return Lifecycle::Homeless { why, after: None };
        }
        let node = assignment.node.clone();
        if !cluster_state.is_live(&node, assignment.session) {
            let after = Some((node.clone(), assignment.session));
            return Lifecycle::Homeless { why: Why::HolderGone { node }, after };
        }
        if self.is_free_of_a_suspect(cluster_state, assignment) {
            return Lifecycle::Homeless { why: Why::HolderGone { node }, after: None };
        }
        match (&assignment.phase, assignment.purpose) {
            (Phase::Held, Purpose::Run) => Lifecycle::Running { node, stale },
            (Phase::Leaving { to, to_session, why }, Purpose::Run) => {
                let to_live = cluster_state.is_live(to, *to_session);
                Lifecycle::Moving { from: node, to: to.clone(), to_live, why: why.clone() }
            }
            (Phase::Stopping, Purpose::Run) => Lifecycle::ToKeep { node },
            // Who only raises the fence reads nothing, and may not be a node that the flow can run on.
            (Phase::Held | Phase::Leaving { .. } | Phase::Stopping, Purpose::Close) => {
                Lifecycle::Homeless { why: Why::Resumed, after: None }
            }
            (Phase::Released, _) => Lifecycle::Homeless { why: Why::Released, after: None },
        }
    }

    fn wants_to_stop(&self, cluster_state: &ClusterState, outcome: Outcome) -> Lifecycle {
        if self.verdict.is_some_and(|v| v.value.generation >= self.flow.modified && v.value.outcome == outcome) {
            let forget = self.flow.value.forget && outcome == Outcome::Terminated;
            return if forget { Lifecycle::ToForget } else { Lifecycle::Stopped };
        }
        let Some(assignment) = self.assignment.map(|a| a.value.as_ref()) else {
            // This cluster never placed it, but a worker of a former cluster may still be writing.
            return match self.has_a_fence() {
                true => Lifecycle::ToClose { after: None },
                false => Lifecycle::ToJudge { outcome, after: None },
            };
        };
        if !assignment.is_out() {
            return if self.has_a_fence() && !self.is_fenced_off(assignment) {
                Lifecycle::ToClose { after: None }
            } else {
                Lifecycle::ToJudge { outcome, after: None }
            };
        }
        if !cluster_state.is_live(&assignment.node, assignment.session) {
            let after = Some((assignment.node.clone(), assignment.session));
            return if self.has_a_fence() {
                Lifecycle::ToClose { after }
            } else {
                Lifecycle::ToJudge { outcome, after }
            };
        }
        if self.is_free_of_a_suspect(cluster_state, assignment) {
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

fn has_fence(document: &Document) -> bool {
    promise(document).fencing == Fencing::Enforced
}
