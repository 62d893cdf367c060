//! Moves the backlogs off a node that is shutting down, because its disk may be deleted.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join;
use tenure_connector::world::World;
use tenure_document::id::FlowId;
use tenure_flow_rules::{
    backlog::{HandoverStep, HandoverWatch},
    shutdown::ShutdownDeadline,
};
use tracing::{error, warn};

use super::{Courier, CourierStage, POLL_INTERVAL};

/// How long the leftovers wait for their flows' next holders before any node may receive them.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time for the last write to the spool.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(2);

impl Courier {
    /// Runs beside the handover of the node's flows, and shortens it if backlogs are waiting. Never completes.
    pub(crate) async fn hurry_handover(&self, clock: &dyn World, deadline: ShutdownDeadline) {
        let mut watch = HandoverWatch::new(deadline);
        loop {
            let (now, status) = (clock.now(), self.parts.backlogs.status());
            let waiting = status.flows.iter().filter(|(_, backlog)| backlog.records > 0).map(|(flow, _)| flow);
            let bytes = status.flows.values().map(|backlog| backlog.bytes).fold(0, u64::saturating_add);
            if let HandoverStep::Release { deadline, mut overdue } = watch.observe(now, waiting, bytes) {
                self.parts.node.leave(true, false, deadline);
                self.parts.node.release_stopped_backlogs().await;
                self.state.lock().stage = CourierStage::Exiting;
                overdue.retain(|flow| !self.receivers(flow).is_empty());
                self.parts.node.abort_stopping(overdue);
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Saves the backlogs, waits for other nodes to accept them, and logs what remains.
    pub(crate) async fn finish(&self, clock: &dyn World, deadline: ShutdownDeadline) {
        let backlogs = &self.parts.backlogs;
        if !self.remaining().is_empty() {
            let passing = join(backlogs.save_all(), self.wait_for_deliveries(clock));
            clock.timeout(deadline.handover_ends_at().since(clock.now()), passing).await;
        }
        self.state.lock().stage = CourierStage::Stopped;
        // The spool must also record the deliveries, or the next process would send those records again.
        let timeout = deadline.cleanup_ends_at().since(clock.now()).min(FINAL_SAVE_TIMEOUT);
        let unsaved = clock.timeout(timeout, backlogs.save_all()).await;
        log_remaining(&self.remaining(), unsaved);
    }

    async fn wait_for_deliveries(&self, clock: &dyn World) {
        let started = clock.now();
        loop {
            clock.sleep(POLL_INTERVAL).await;
            let (now, remaining) = (clock.now(), self.remaining());
            let is_exiting = now.since(started) >= HOLDER_TIMEOUT;
            if is_exiting {
                self.state.lock().stage = CourierStage::Exiting;
            }
            let is_alone = is_exiting && remaining.keys().all(|flow| self.receivers(flow).is_empty());
            if remaining.is_empty() || is_alone {
                return;
            }
        }
    }

    /// Returns the number of records in each backlog, including those of flows that have not stopped yet.
    fn remaining(&self) -> BTreeMap<FlowId, u64> {
        let (backlogs, status) = (&self.parts.backlogs, self.parts.backlogs.status());
        let flows = backlogs.leftovers().into_iter().chain(status.flows.keys().cloned());
        flows.filter_map(|flow| backlogs.waiting(&flow).map(|waiting| (flow, waiting.records))).collect()
    }
}

/// `unsaved` is the number of records that are only in memory, or `None` if the spool has not responded.
fn log_remaining(remaining: &BTreeMap<FlowId, u64>, unsaved: Option<u64>) {
    let total = remaining.values().copied().fold(0, u64::saturating_add);
    let lost = unsaved.unwrap_or_default().min(total);
    if lost > 0 {
        error!(records = lost, "records are lost, because neither the spool nor another node could take them");
    }
    if total > 0 && unsaved.is_none() {
        error!(records = total, "timed out writing to the spool; some of the remaining records may be lost");
    } else if total > lost {
        warn!(
            records = total - lost,
            "records remain in the spool; start a node with the same spool directory to store them"
        );
    }
    for (flow, records) in remaining {
        warn!(%flow, records, "no other node has taken this flow's backlog");
    }
}
