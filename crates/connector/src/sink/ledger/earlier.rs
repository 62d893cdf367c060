//! Applies the events that change earlier gaps than a flow's latest one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tenure_document::id::FlowId;
use tenure_flow_rules::{
    gap::{Gap, GapEvent, MAX_GAPS_PER_FLOW},
    grant::Grant,
};
use tracing::warn;

use super::{Ledger, LedgerError, LedgerJob, RETRY_DELAY};
use crate::{
    gauge::Gauge,
    sink::archive::{Archive, StoredGaps},
};

/// How long failed reads and writes are repeated. Later events wait meanwhile.
const REVISION_TIMEOUT: Duration = Duration::from_secs(600);
/// How far the sink's clock may be ahead of this node's wall clock.
const READ_MARGIN_MS: i64 = 60_000;

impl Ledger {
    /// Like [`Ledger::record_loss`], for an event that [revises](GapEvent::revise) earlier gaps. Those are read from `archive`.
    pub fn revise(&self, grant: &Grant, event: GapEvent, gauge: &Arc<Gauge>, archive: Arc<dyn Archive>) {
        let job = LedgerJob::Record(grant.token, event, self.0.world.now(), Arc::downgrade(gauge));
        self.push_with_archive(grant.flow.clone(), job, Some(archive));
    }

    /// Applies the events among `jobs` that revise earlier gaps. The other events must be written already.
    pub(super) async fn revise_earlier_gaps(&self, jobs: &[(FlowId, LedgerJob)]) {
        let mut outcomes = BTreeMap::<&FlowId, Vec<&GapEvent>>::new();
        for (flow, job) in jobs {
            if let LedgerJob::Record(_, outcome, ..) = job
                && outcome.revises_since().is_some()
            {
                outcomes.entry(flow).or_default().push(outcome);
            }
        }
        let archive = outcomes.keys().find_map(|flow| self.queue().unwritten.get(*flow)?.archive.clone());
        let since = outcomes.values().flatten().filter_map(|outcome| outcome.revises_since()).min();
        let Some(since) = since else { return };
        let Some(archive) = archive else { return warn_of_stale_counts("the table was unavailable for too long") };
        let read = || {
            let window = (self.0.world.unix_micros() / 1000).saturating_sub(since).saturating_add(READ_MARGIN_MS);
            let flows = Vec::from_iter(outcomes.keys().copied().cloned());
            archive.gaps(flows, window.max(0) as u64, outcomes.len() * MAX_GAPS_PER_FLOW)
        };
        let Some(StoredGaps { now, gaps: stored, .. }) = self.with_retries(read).await else { return };
        let mut revised = stored.clone();
        for gaps in revised.chunk_by_mut(|a, b| a.flow == b.flow) {
            for outcome in outcomes.get(&gaps[0].flow).into_iter().flatten() {
                outcome.revise(gaps, now);
            }
        }
        let changed: Vec<Gap> =
            revised.into_iter().zip(stored).filter(|(new, old)| new != old).map(|it| it.0).collect();
        for gap in &changed {
            self.commits(&gap.flow).into_iter().for_each(|commits| commits.note_gaps(std::slice::from_ref(gap)));
        }
        // Only the write is repeated, because a second read could find the records subtracted already.
        if changed.is_empty() || self.with_retries(|| self.0.table.write(changed.clone())).await.is_none() {
            return;
        }
        for (flow, job) in jobs {
            if let LedgerJob::Record(_, event, _, gauge) = job
                && event.revises_since().is_some()
                && changed.iter().any(|gap| gap.flow == *flow)
                && let Some(gauge) = gauge.upgrade()
            {
                gauge.note_recorded_loss();
            }
        }
    }

    async fn with_retries<T, F: Future<Output = Result<T, LedgerError>>>(&self, attempt: impl Fn() -> F) -> Option<T> {
        let (world, began) = (&self.0.world, self.0.world.now());
        loop {
            let why = match attempt().await {
                Ok(value) => return Some(value),
                Err(LedgerError::Failed(_)) if world.now().since(began) < REVISION_TIMEOUT => {
                    world.sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(LedgerError::Failed(reason)) => reason.detail,
                Err(LedgerError::Unavailable(why)) => why,
            };
            warn_of_stale_counts(&why);
            return None;
        }
    }
}

fn warn_of_stale_counts(why: &str) {
    warn!(why, "cannot update earlier rows of tenure_gaps; their counts of missing records may be wrong");
}
