//! What one attempt of a flow leaves for the next one on the same node.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tenure_core::{
    flow::{Spec, supervisor::BACKOFF_MAX},
    id::FlowId,
    moment::Moment,
};

use super::Parts;
use crate::{codec::Repeats, sink::Claimed};

/// A flow that has not started again after this long has been removed, or runs elsewhere.
const KEPT_FOR: Duration = Duration::from_secs(2 * 3600);

/// What the responses of an HTTP source said about the next request.
#[derive(Clone, Debug, Default)]
pub(super) struct NextRequest {
    /// The least pause after a response.
    pub(super) retry: Duration,
    /// The `ETag` of the previous response, if the next request is the same.
    pub(super) etag: Option<Box<str>>,
    /// That response had records, so it is a sign of life if it is unchanged.
    pub(super) had_records: bool,
}

/// What an attempt leaves.
#[derive(Debug)]
pub(super) struct CarryOver {
    pub(super) spec: Arc<Spec>,
    pub(super) origin: u64,
    pub(super) ended: Moment,
    /// What the sink held at the end; none if records were read and not stored.
    pub(super) stored: Option<Claimed>,
    pub(super) request: NextRequest,
    pub(super) repeats: Option<Box<Repeats>>,
}

/// Those of a node's flows.
#[derive(Debug, Default)]
pub(crate) struct CarryOvers(Mutex<HashMap<FlowId, CarryOver>>);

impl CarryOvers {
    pub(super) fn leave(&self, left: CarryOver) {
        let mut all = self.all();
        if all.len() == all.capacity() {
            all.retain(|_, other| left.ended.since(other.ended) < KEPT_FOR);
        }
        all.insert(left.spec.id.clone(), left);
    }

    /// Discards whatever no longer holds, now that the claim has told what the sink has. Returns what is known for the
    /// next request, and the earliest time for it.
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
        // Nothing explains this wait to a person, and a restart does not end it, so it is no longer than a backoff.
        Some((left.request.clone(), left.ended.after(left.request.retry.min(BACKOFF_MAX))))
    }

    /// To be called once the source is open. Until then everything is kept, because opening may fail.
    pub(super) fn take_repeats(&self, flow: &FlowId) -> Option<Box<Repeats>> {
        self.all().remove(flow)?.repeats
    }

    fn all(&self) -> MutexGuard<'_, HashMap<FlowId, CarryOver>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
