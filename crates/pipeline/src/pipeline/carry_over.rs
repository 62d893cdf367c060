//! State that is kept when a flow stops, and reused if the flow restarts on the same node.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tenure_codec::{decoder::Repeats, record::Position};
use tenure_connector::sink::Claimed;
use tenure_document::{flow::Spec, id::FlowId, moment::Moment};
use tenure_flow_rules::{attempts::NextRequest, grant::Grant, vitals::DataMonitor};

/// How long a stopped flow's state is kept for reuse. A flow that has not restarted by then is assumed to have been
/// removed or moved to another node.
const CARRY_OVER_TTL: Duration = Duration::from_secs(2 * 3600);

/// The state that a flow left behind when it stopped.
#[derive(Debug)]
pub(super) struct CarryOver {
    pub(super) spec: Arc<Spec>,
    pub(super) origin: u64,
    pub(super) ended: Moment,
    /// The sequence number and the position that the flow's next claim must find. Other values mean that the sink has
    /// changed since the flow stopped. `None` if the flow stopped before storing all the records that it had read.
    pub(super) stored: Option<(u64, Option<Position>)>,
    pub(super) request: NextRequest,
    pub(super) repeats: Option<Box<Repeats>>,
    /// Present if the flow has read any rows.
    pub(super) monitor: Option<Box<DataMonitor>>,
    /// Whether the flow writes files, and has stored a row.
    pub(super) has_stored_rows: bool,
}

/// The state that is kept between a flow's stop and its restart, for all flows on a node.
#[derive(Debug, Default)]
pub(crate) struct CarryOvers {
    states: Mutex<HashMap<FlowId, CarryOver>>,
}

impl CarryOvers {
    pub(super) fn leave(&self, left: CarryOver) {
        let mut all = self.all();
        if all.len() == all.capacity() {
            all.retain(|_, other| left.ended.since(other.ended) < CARRY_OVER_TTL);
        }
        all.insert(left.spec.id.clone(), left);
    }

    /// Checks the state saved from the flow's previous run, and discards whatever no longer matches the flow or its
    /// sink. Returns the parameters of the source's next HTTP request, and the earliest time to send that request.
    pub(super) fn check(&self, spec: &Spec, grant: &Grant, claimed: &Claimed) -> Option<(NextRequest, Moment)> {
        let mut all = self.all();
        let left = all.get_mut(&spec.id)?;
        if left.origin != grant.origin || !left.spec.same_pipeline(spec) {
            all.remove(&spec.id);
            return None;
        }
        if left.stored != Some((claimed.seq, claimed.position.clone())) {
            (left.repeats, left.request.etag) = (None, None);
        }
        Some((left.request.clone(), left.request.not_before(left.ended)))
    }

    /// Removes the flow's entry and returns it. Call this only after the source has been opened. Otherwise the state
    /// would be lost if opening the source failed.
    pub(super) fn take(&self, flow: &FlowId) -> Option<CarryOver> {
        self.all().remove(flow)
    }

    fn all(&self) -> MutexGuard<'_, HashMap<FlowId, CarryOver>> {
        self.states.lock()
    }
}
