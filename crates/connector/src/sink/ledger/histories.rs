//! Reads all gaps of a flow. After a failover, thousands of flows may need theirs at once, so concurrent reads share a
//! query.

use std::{
    collections::{BTreeSet, VecDeque},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::gap::{Gap, MAX_GAPS_PER_FLOW};
use tokio::sync::oneshot;

use super::{Ledger, LedgerError, RECHECK_INTERVAL, ROUND_INTERVAL};
use crate::sink::archive::{Archive, StoredGaps};

/// The age up to which gaps are read. It keeps the start of the period a valid time in every database.
const HISTORY_PERIOD: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Maximum number of flows in one query. Each flow can have [`MAX_GAPS_PER_FLOW`] rows.
pub(super) const MAX_FLOWS_PER_READ: usize = 50;

/// The reads that wait for a query.
#[derive(Default)]
pub(super) struct HistoryQueue {
    waiting: VecDeque<HistoryRead>,
    is_reading: bool,
}

struct HistoryRead {
    flow: FlowId,
    archive: Arc<dyn Archive>,
    reply: oneshot::Sender<Result<StoredGaps, LedgerError>>,
}

impl Ledger {
    /// Reads the flow's gaps, including all that were written before this call. `archive` must belong to this
    /// ledger's database.
    pub fn history(
        &self,
        flow: &FlowId,
        archive: Arc<dyn Archive>,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        let (reply, result) = oneshot::channel();
        let mut queue = self.0.histories.lock();
        queue.waiting.push_back(HistoryRead { flow: flow.clone(), archive, reply });
        if !std::mem::replace(&mut queue.is_reading, true) {
            drop(queue);
            self.0.world.spawn(Box::pin(self.clone().read_histories()));
        }
        let cancelled = || Reason::new(Code::SinkUnreachable, "the read of tenure_gaps was cancelled");
        Box::pin(async move { result.await.unwrap_or_else(|_| Err(LedgerError::Failed(cancelled()))) })
    }

    /// Reads the flow's gaps once its queued events are written, and retries until the result is dropped. The query runs
    /// in a task of its own, because a pipeline polls nothing else while it waits to send its next request.
    pub fn read_back(&self, flow: &FlowId, archive: Arc<dyn Archive>) -> BoxFuture<'static, Vec<Gap>> {
        let (ledger, flow, (sender, receiver)) = (self.clone(), flow.clone(), oneshot::channel());
        self.0.world.spawn(Box::pin(async move {
            while !sender.is_closed() {
                if ledger.is_behind(&flow) {
                    ledger.0.world.sleep(ROUND_INTERVAL).await;
                    continue;
                }
                match ledger.history(&flow, Arc::clone(&archive)).await {
                    Ok(stored) => return drop(sender.send(stored.gaps)),
                    Err(LedgerError::Unavailable(_)) => return,
                    Err(LedgerError::Failed(_)) => ledger.0.world.sleep(RECHECK_INTERVAL).await,
                }
            }
        }));
        Box::pin(async { receiver.await.unwrap_or_default() })
    }

    /// Serves the waiting reads until none is left.
    pub(super) async fn read_histories(self) {
        while let Some(reads) = self.next_history_reads() {
            // A panic drops the replies, which fails these reads. It must not leave the later ones without a task.
            drop(AssertUnwindSafe(self.serve_history_reads(reads)).catch_unwind().await);
        }
    }

    async fn serve_history_reads(&self, reads: Vec<HistoryRead>) {
        let mut groups = vec![reads];
        while let Some(reads) = groups.pop() {
            let flows = Vec::from_iter(BTreeSet::from_iter(reads.iter().map(|read| read.flow.clone())));
            let limit = flows.len() * MAX_GAPS_PER_FLOW;
            match reads[0].archive.gaps(flows, HISTORY_PERIOD.as_millis() as u64, limit).await {
                // The cause may be one flow's damaged file, and the other flows must not act as if they had no gaps.
                Err(LedgerError::Unavailable(_)) if reads.len() > 1 => {
                    groups.extend(reads.into_iter().map(|read| vec![read]));
                }
                // The later reads fail too. Otherwise the last one would wait for many timeouts in a row.
                Err(error @ LedgerError::Failed(_)) => {
                    let later = std::mem::take(&mut self.0.histories.lock().waiting);
                    let all = reads.into_iter().chain(groups.drain(..).flatten()).chain(later);
                    all.for_each(|read| drop(read.reply.send(Err(error.clone()))));
                }
                result => {
                    for HistoryRead { flow, reply, .. } in reads {
                        drop(reply.send(result.as_ref().map(|all| gaps_of_flow(all, &flow)).map_err(Clone::clone)));
                    }
                }
            }
        }
    }

    fn next_history_reads(&self) -> Option<Vec<HistoryRead>> {
        let mut queue = self.0.histories.lock();
        let waiting = std::iter::from_fn(|| queue.waiting.pop_front());
        let reads = Vec::from_iter(waiting.filter(|read| !read.reply.is_closed()).take(MAX_FLOWS_PER_READ));
        if reads.is_empty() {
            *queue = HistoryQueue::default();
            return None;
        }
        Some(reads)
    }
}

fn gaps_of_flow(stored: &StoredGaps, flow: &FlowId) -> StoredGaps {
    StoredGaps {
        now: stored.now,
        gaps: stored.gaps.iter().filter(|gap| gap.flow == *flow).cloned().collect(),
        recorded_since: stored.recorded_since.get(flow).map(|since| (flow.clone(), *since)).into_iter().collect(),
    }
}
