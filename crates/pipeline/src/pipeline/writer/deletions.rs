//! Reports the rejected records that the sink has deleted because the flow had too many.

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::MAX_REJECTED_PER_FLOW;
use tenure_flow_rules::{
    gap::{LossCause, RecordLoss},
    rejected_limit::{DeletedRejections, MIN_CHECKED_REJECTIONS, RejectedSample},
};

use super::{Parts, Writer};

/// Pause before each count of the sink's rejected records.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// How long the end of a run waits for the last count.
const LAST_COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Yields the number of rejected records in the sink, and the number that the run had rejected before the query.
type Counting = BoxFuture<'static, Option<(u64, u64)>>;

pub(super) struct DeletionWatch {
    count: DeletedRejections,
    counting: Option<Counting>,
}

impl Writer {
    /// Notes that the sink has committed rejected records.
    pub(super) fn note_rejections(&mut self, parts: &Parts) {
        if rejected(parts) < MIN_CHECKED_REJECTIONS || self.replay.is_some() {
            return;
        }
        let watch = self.deletions.get_or_insert_with(|| {
            let has_replayed = parts.gauge.is_replay_done.load(Ordering::Relaxed);
            let count = DeletedRejections::new(MAX_REJECTED_PER_FLOW as u64, has_replayed);
            Box::new(DeletionWatch { count, counting: None })
        });
        if watch.counting.is_none() && watch.count.is_due(rejected(parts)) {
            watch.counting = count_after(COUNT_INTERVAL, parts);
        }
    }

    pub(super) fn poll_deletions(&mut self, cx: &mut Context<'_>, parts: &Parts) {
        let Some(watch) = &mut self.deletions else { return };
        if let Some(Poll::Ready(counted)) = watch.counting.as_mut().map(|counting| counting.as_mut().poll(cx)) {
            watch.counting = None;
            self.report_deletions(counted, parts);
            self.note_rejections(parts);
            // The next count has not been polled yet.
            cx.waker().wake_by_ref();
        }
    }

    /// Reports the latest deletions without a delay, because the run is ending.
    pub(super) async fn report_remaining_deletions(&mut self, parts: &Parts) {
        if self.deletions.as_ref().is_some_and(|watch| watch.count.is_over_limit(rejected(parts)))
            && let Some(counting) = count_after(Duration::ZERO, parts)
        {
            let counted = parts.world.timeout(LAST_COUNT_TIMEOUT, counting).await;
            self.report_deletions(counted.flatten(), parts);
        }
    }

    fn report_deletions(&mut self, counted: Option<(u64, u64)>, parts: &Parts) {
        let Some((watch, (kept, rejected_before))) = self.deletions.as_mut().zip(counted) else { return };
        let rejected_after = rejected(parts) + self.intake.unconfirmed() as u64;
        if let deleted @ 1.. = watch.count.observe(RejectedSample { kept, rejected_before, rejected_after }) {
            self.end_recovery(parts);
            parts.loss_report(self.seq).send(RecordLoss::new(LossCause::RejectedDeleted, Some(deleted)));
        }
    }
}

fn rejected(parts: &Parts) -> u64 {
    parts.gauge.rejected.load(Ordering::Relaxed)
}

/// Returns `None` if the sink keeps no rejected records.
fn count_after(delay: Duration, parts: &Parts) -> Option<Counting> {
    let (archive, pause) = (parts.sink.archive()?, parts.world.sleep(delay));
    let (flow, gauge) = (parts.grant.flow.clone(), Arc::clone(&parts.gauge));
    Some(Box::pin(async move {
        pause.await;
        let rejected = gauge.rejected.load(Ordering::Relaxed);
        Some((archive.count_rejected(&flow, None).await.ok()?, rejected))
    }))
}
