//! Data Plane Signaling transfers: flows that a control plane starts, suspends and terminates.
//!
//! A transfer is stored in the same store entry as its flow, so neither exists without the other. The two also share
//! one desired state, and the control plane's requests are validated against that state. The state that the transfer
//! has actually *reached* is derived from the flow's stop record, which confirms that the flow has stopped.

pub mod address;
pub mod forwarding;
pub mod gateway;
pub mod monitor;
pub mod notifications;
pub mod profile;
pub mod renewal;
pub mod rules;
#[cfg(test)]
mod tests;

use tenure_document::{
    flow::spec::{Ingest, Secret, Sink},
    id::{FlowId, Revision},
};

pub use crate::store_entry::transfer::{Transfer, TransferApi, TransferState};
use crate::{
    cluster_state::ClusterState,
    lifecycle::{Lifecycle, Records},
    store_entry::{Desired, Flow, StopRecord},
};

/// A control plane's message, or the profile that it names, does not describe a transfer that can run.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidTransfer(pub String);

/// The prefix of the ID of every transfer's flow.
pub const ID_PREFIX: &str = "dps.";
/// Maximum number of ended transfers that are kept.
pub const MAX_ENDED_TRANSFERS: usize = 10_000;

/// A transfer and its flow, as stored at one revision.
#[derive(Clone, Copy, Debug)]
pub struct FoundTransfer<'r> {
    /// The transfer's flow.
    pub flow: &'r Flow,
    /// The revision at which the flow's store entry was last written.
    pub at: Revision,
    /// The transfer.
    pub transfer: &'r Transfer,
    stop_record: Option<&'r StopRecord>,
}

impl<'r> FoundTransfer<'r> {
    /// Extracts the transfer from a flow's records. Returns `None` if the flow is not a transfer.
    pub fn of(records: Records<'r>) -> Option<FoundTransfer<'r>> {
        let (flow, stop_record) = (&*records.flow.value, records.stop_record.map(|stop_record| &stop_record.value));
        // Ignore a stop record that is older than this flow. It belongs to a deleted flow, which a user may have
        // created with the same ID.
        let stop_record = stop_record.filter(|stop_record| stop_record.generation >= records.flow.created);
        Some(FoundTransfer { flow, at: records.flow.modified, transfer: flow.transfer.as_deref()?, stop_record })
    }

    /// Returns every transfer in the cluster.
    pub fn all(state: &'r ClusterState) -> impl Iterator<Item = (Records<'r>, FoundTransfer<'r>)> {
        let first = FlowId::new(ID_PREFIX).expect("the prefix is itself a valid flow ID");
        let ids = state.flows.range(first..).map(|(id, _)| id).take_while(|id| id.as_str().starts_with(ID_PREFIX));
        ids.filter_map(|id| Records::find(state, id)).filter_map(|records| Some((records, FoundTransfer::of(records)?)))
    }

    /// Returns the state that has been requested for the transfer.
    pub fn desired(&self) -> TransferState {
        match self.flow.desired {
            Desired::Run => self.transfer.reached,
            Desired::Suspended if self.awaits_provider() => self.transfer.reached,
            Desired::Suspended => TransferState::Suspended,
            Desired::Terminated if self.flow.completed && self.transfer.is_non_finite => TransferState::Started,
            Desired::Terminated if self.flow.completed => TransferState::Completed,
            Desired::Terminated => TransferState::Terminated,
        }
    }

    /// Returns the state that the transfer has actually reached.
    pub fn reached(&self) -> TransferState {
        let confirms =
            |it: &StopRecord| Some(it.outcome) == self.flow.desired.outcome() && it.generation > self.transfer.since;
        if self.stop_record.is_some_and(confirms) { self.desired() } else { self.transfer.reached }
    }

    /// True if this is the consumer of a pull transfer whose provider has not started yet.
    fn awaits_provider(&self) -> bool {
        self.transfer.pulls && matches!(self.transfer.reached, TransferState::Preparing | TransferState::Prepared)
    }

    /// Returns a copy of the stored flow with a change to its transfer.
    fn with(&self, change: impl FnOnce(&mut Transfer)) -> Flow {
        let mut transfer = self.transfer.clone();
        change(&mut transfer);
        Flow { transfer: Some(Box::new(transfer)), requested_node: None, ..self.flow.clone() }
    }
}

/// A new version of a transfer's flow, to be stored only if the flow has not changed in the meantime.
#[derive(Clone, PartialEq, Debug)]
pub struct TransferUpdate {
    /// The flow's ID.
    pub id: FlowId,
    /// The revision of the store entry that this update replaces.
    pub replaces: Revision,
    /// The new version.
    pub flow: Flow,
}

/// Returns the token that the other participant must present, if it connects to this cluster: as the provider of a
/// push transfer, or as the consumer of a pull transfer.
pub fn access_token(flow: &Flow) -> Option<&Secret> {
    match (flow.document.source.get::<Ingest>(), &flow.document.sink) {
        (Some(ingest), _) => ingest.token.as_ref(),
        (None, Sink::Serve(serve)) => Some(&serve.token),
        (None, _) => None,
    }
}

/// Returns the transfers that can be deleted. A transfer can be deleted once it has stopped and its control plane has
/// been notified. `kept` is the number of the most recent such transfers to leave out, so that they are retained.
pub fn retired(state: &ClusterState, kept: usize) -> Vec<Records<'_>> {
    let ended = FoundTransfer::all(state)
        .filter(|(records, it)| it.transfer.notified && records.lifecycle(state) == Lifecycle::Stopped);
    let mut ended: Vec<Records<'_>> = ended.map(|(records, _)| records).collect();
    ended.sort_by_key(|records| records.flow.modified);
    ended.truncate(ended.len().saturating_sub(kept));
    ended
}
