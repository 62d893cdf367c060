//! What a flow's run leaves to its next run on the same node.

use std::{sync::Arc, time::Duration};

use tenure_codec::{decoder::Repeats, record::Position};
use tenure_document::{flow::Spec, moment::Moment};
use tenure_flow_rules::{attempts::NextRequest, vitals::DataMonitor};

/// A flow that has not restarted after this time is assumed to have been removed or moved to another node.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

#[derive(Debug)]
pub(super) struct PreviousRun {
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
    /// Present if a write has failed, because a batch of the same size might fail on every retry.
    pub(super) window: Option<FirstWindow>,
}

/// The batch size limit with which a flow restarts after a failed write.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstWindow {
    pub(super) records: usize,
    /// For how long the limit must not grow.
    pub(super) held_for: Duration,
    /// Whether the first batch waits for more records, because it must not end where the failed one did.
    pub(super) awaits_more: bool,
}
