//! Decides when a server's gateway may serve a pull transfer, and when the stop of such a transfer is confirmed.
//!
//! Every server fetches for the transfer's consumer by itself, and checks only its own view of the cluster. Two rules
//! make a stop hold on all of them:
//!
//! - A gateway serves only while its session is valid, and while its view shows its own [`GatewayRecord`]. That record
//!   is attached to the session's lease, and names a revision that the view has reached.
//! - A stop is confirmed only when every such record names a revision that includes the stop.
//!
//! A gateway has therefore either seen the stop, or registered after it, or lost its session. In the last case it has
//! stopped serving before the store deleted its record.

use std::{collections::BTreeMap, sync::Arc};

use tenure_document::id::{FlowId, NodeName, Revision, SessionId};

use super::{TransferState, rules::SignalDecision};
pub use crate::store_entry::transfer::{Forwarded, Gateway, GatewayRecord, Participants};
use crate::{
    cluster_state::{ClusterState, Stored},
    store_entry::{Desired, Flow},
};

/// The records of the servers whose gateways may be serving.
pub type GatewayRecords = BTreeMap<NodeName, Stored<GatewayRecord>>;

/// The reason why a gateway may not serve a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GatewayDenial {
    /// There is no such transfer, or gateways do not serve it.
    Unknown,
    /// The transfer is suspended.
    Suspended,
    /// The transfer is terminated or completed.
    Ended,
    /// This server might not learn of a stop in time.
    OutOfTouch,
}

/// Returns the flow of a transfer that the server `me` may serve now. `session` is the server's session, if that is
/// valid at this moment.
///
/// # Errors
/// Returns the reason why the server must not serve the transfer.
pub fn admit<'s>(
    state: &'s ClusterState,
    me: &NodeName,
    session: Option<SessionId>,
    id: &FlowId,
) -> Result<&'s Stored<Arc<Flow>>, GatewayDenial> {
    let has_session = session.is_some_and(|session| state.is_live(me, session));
    let flow = state.flows.get(id).filter(|flow| flow.value.gateway().is_some());
    match flow.map(|flow| (flow, flow.value.desired)) {
        Some((_, Desired::Terminated)) => Err(GatewayDenial::Ended),
        _ if !has_session => Err(GatewayDenial::OutOfTouch),
        None => Err(GatewayDenial::Unknown),
        Some((_, Desired::Suspended)) => Err(GatewayDenial::Suspended),
        Some((flow, Desired::Run)) if state.gateways.contains_key(me) => Ok(flow),
        Some((_, Desired::Run)) => Err(GatewayDenial::OutOfTouch),
    }
}

/// Returns the revision that the gateways must report because of this flow, or `None` if they do not serve the flow.
/// For a running flow, any revision is enough.
pub fn required_revision(flow: &Stored<Arc<Flow>>) -> Option<Revision> {
    flow.value.gateway()?;
    Some(if flow.value.desired == Desired::Run { Revision(0) } else { flow.modified })
}

/// Returns the record that the server `me` must write, if any. `state` is its view at the revision `at`, and `required`
/// is the highest [`required_revision`] that it has seen.
pub fn due_record(state: &ClusterState, at: Revision, me: &NodeName, required: Revision) -> Option<GatewayRecord> {
    let is_due = state.gateways.get(me).is_none_or(|record| record.value.seen < required);
    (is_due && at >= required).then_some(GatewayRecord { seen: at })
}

impl SignalDecision {
    /// Delays a response that confirms the stop of `flow` until no gateway can serve the flow any more. `gateways` must
    /// not be older than `flow`.
    #[must_use]
    pub fn after_gateways(self, flow: Option<&Stored<Arc<Flow>>>, gateways: &GatewayRecords) -> SignalDecision {
        use TransferState::{Completed, Suspended, Terminated};
        let required = flow.and_then(required_revision).unwrap_or_default();
        let is_unseen = gateways.values().any(|record| record.value.seen < required);
        match self {
            SignalDecision::Respond(Suspended | Completed | Terminated) if is_unseen => SignalDecision::Wait,
            decision => decision,
        }
    }
}
