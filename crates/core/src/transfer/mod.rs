//! Transfers of Data Plane Signaling: flows that a control plane starts, suspends and ends.
//!
//! A transfer stands within its flow's record, so neither exists without the other, and its state is what is desired of
//! the flow. Calls are judged by that; what is *reached* follows from the flow's stop record.

pub mod notifications;
pub mod profile;
pub mod rules;
pub(crate) mod stored;

pub use self::stored::{Transfer, TransferState};
use crate::{
    cluster_state::ClusterState,
    id::{FlowId, Revision},
    lifecycle::{Lifecycle, Records},
    record::{Desired, Flow, StopRecord},
};

/// What the ids of their flows begin with.
pub const ID_PREFIX: &str = "dps.";
/// So many transfers that have ended are kept.
pub const ENDED_KEPT: usize = 10_000;

/// A transfer's records at one revision.
#[derive(Clone, Copy, Debug)]
pub struct FoundTransfer<'r> {
    /// Its flow.
    pub flow: &'r Flow,
    /// When that was written.
    pub at: Revision,
    /// Itself.
    pub transfer: &'r Transfer,
    verdict: Option<&'r StopRecord>,
}

impl<'r> FoundTransfer<'r> {
    /// None if the flow is no transfer.
    pub fn of(records: Records<'r>) -> Option<FoundTransfer<'r>> {
        let (flow, verdict) = (&*records.flow.value, records.verdict.map(|verdict| &verdict.value));
        // A stop record outlives its flow, and a person's flow may have had this id.
        let verdict = verdict.filter(|verdict| verdict.generation >= records.flow.created);
        Some(FoundTransfer { flow, at: records.flow.modified, transfer: flow.transfer.as_deref()?, verdict })
    }

    /// Every transfer of a cluster.
    pub fn all(state: &'r ClusterState) -> impl Iterator<Item = (Records<'r>, FoundTransfer<'r>)> {
        let first = FlowId::new(ID_PREFIX).expect("the prefix is an id itself");
        let ids = state.flows.range(first..).map(|(id, _)| id).take_while(|id| id.as_str().starts_with(ID_PREFIX));
        ids.filter_map(|id| Records::find(state, id)).filter_map(|records| Some((records, FoundTransfer::of(records)?)))
    }

    /// What is asked of it.
    pub fn desired(&self) -> TransferState {
        match self.flow.desired {
            Desired::Run => self.transfer.reached,
            Desired::Suspended => TransferState::Suspended,
            Desired::Terminated if self.flow.completed => TransferState::Completed,
            Desired::Terminated => TransferState::Terminated,
        }
    }

    /// What is true of it.
    pub fn reached(&self) -> TransferState {
        let answers =
            |it: &StopRecord| Some(it.outcome) == self.flow.desired.outcome() && it.generation > self.transfer.since;
        if self.verdict.is_some_and(answers) { self.desired() } else { self.transfer.reached }
    }

    /// Its record once the control plane knows of its end.
    pub fn notified(&self) -> Flow {
        Flow { transfer: Some(Box::new(Transfer { notified: true, ..self.transfer.clone() })), ..self.flow.clone() }
    }
}

/// The transfers that ended before the latest `kept`, and of which nothing is left to do.
pub fn retired(state: &ClusterState, kept: usize) -> Vec<Records<'_>> {
    let ended = FoundTransfer::all(state)
        .filter(|(records, it)| it.transfer.notified && records.lifecycle(state) == Lifecycle::Stopped);
    let mut ended: Vec<Records<'_>> = ended.map(|(records, _)| records).collect();
    ended.sort_by_key(|records| records.flow.modified);
    ended.truncate(ended.len().saturating_sub(kept));
    ended
}
