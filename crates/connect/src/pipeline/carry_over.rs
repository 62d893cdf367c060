//! State that is kept when a flow stops, and reused if the flow restarts on the same node.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tenure_core::{
    flow::{Spec, supervisor::MAX_BACKOFF},
    id::FlowId,
    moment::Moment,
};

use super::Parts;
use crate::{codec::Repeats, sink::Claimed};

/// How long the state is kept. A flow that has not restarted by then has been removed or runs on another node.
const CARRY_OVER_TTL: Duration = Duration::from_secs(2 * 3600);

/// Information from an HTTP source's responses that applies to its next request.
#[derive(Clone, Debug, Default)]
pub(super) struct NextRequest {
    /// Minimum delay between a response and the next request.
    pub(super) retry: Duration,
    /// The `ETag` of the previous response, if the next request is the same.
    pub(super) etag: Option<Box<str>>,
    /// Whether the previous response had records. If so, an unchanged response counts as activity of the feed.
    pub(super) had_records: bool,
}

/// The state that a flow left behind when it stopped.
#[derive(Debug)]
pub(super) struct CarryOver {
    pub(super) spec: Arc<Spec>,
    pub(super) origin: u64,
    pub(super) ended: Moment,
    /// The sink's state when the flow stopped, or `None` if some records were read but not stored.
    pub(super) stored: Option<Claimed>,
    pub(super) request: NextRequest,
    pub(super) repeats: Option<Box<Repeats>>,
}

/// The carried-over state of all flows on a node.
#[derive(Debug, Default)]
pub(crate) struct CarryOvers(Mutex<HashMap<FlowId, CarryOver>>);

impl CarryOvers {
    pub(super) fn leave(&self, left: CarryOver) {
        let mut all = self.all();
        if all.len() == all.capacity() {
            all.retain(|_, other| left.ended.since(other.ended) < CARRY_OVER_TTL);
        }
        all.insert(left.spec.id.clone(), left);
    }

    /// Discards any saved state that does not match what the claim found in the sink. Returns the parameters of the
    /// next request and the earliest time to send it.
    pub(super) fn check(&self, parts: &Parts, claimed: &Claimed) -> Option<(NextRequest, Moment)> {
        let mut all = self.all();
        let left = all.get_mut(&parts.spec.id)?;
        if left.origin != parts.grant.origin || !left.spec.same_pipeline(&parts.spec) {
            all.remove(&parts.spec.id);
            return None;
        }
        if left.stored.as_ref() != Some(claimed) {
            (left.repeats, left.request.etag) = (None, None);
        }
        // Cap the delay at the maximum backoff, because the flow's status does not explain this wait and restarting the
        // flow does not cut it short.
        Some((left.request.clone(), left.ended.after(left.request.retry.min(MAX_BACKOFF))))
    }

    /// Removes the flow's entry and returns its duplicate-detection state. Call this only once the source is open, so
    /// that the state survives a failure to open it.
    pub(super) fn take_repeats(&self, flow: &FlowId) -> Option<Box<Repeats>> {
        self.all().remove(flow)?.repeats
    }

    fn all(&self) -> MutexGuard<'_, HashMap<FlowId, CarryOver>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
