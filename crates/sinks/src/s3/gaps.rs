//! Keeps each flow's gaps in one JSON object. S3 has no clock to query, so the times come from the nodes' clocks.

use std::{cmp::Reverse, collections::BTreeMap};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use tenure_connector::sink::{
    archive::StoredGaps,
    ledger::{GapTable, LedgerError},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::gap::{Gap, MAX_GAPS_PER_FLOW, SinkTime};

use super::{archive::S3Archive, log::FileLog};

/// Number of flows whose gaps are read or written at the same time.
const CONCURRENT_FLOWS: usize = 24;

impl S3Archive {
    fn gaps_name(&self, flow: &FlowId) -> String {
        FileLog::new(&self.store, flow).own("gaps.json")
    }

    /// Returns all gaps of one flow after the other, each oldest first.
    fn gaps_of(&self, flows: Vec<FlowId>) -> BoxStream<'_, Result<Vec<Gap>, LedgerError>> {
        let read = move |flow: FlowId| async move {
            self.store.read(&self.gaps_name(&flow)).await.map(Option::unwrap_or_default).map_err(ledger_error)
        };
        stream::iter(flows).map(read).buffer_unordered(CONCURRENT_FLOWS).boxed()
    }

    /// Reads the gaps for [`Archive::gaps`](tenure_connector::sink::archive::Archive::gaps).
    pub(super) async fn recent_gaps(
        self,
        flows: Vec<FlowId>,
        window_ms: u64,
        limit: usize,
    ) -> Result<StoredGaps, LedgerError> {
        let mut stored = StoredGaps { now: self.world.unix_micros() / 1000, ..StoredGaps::default() };
        let (from, mut all) = (stored.now.saturating_sub_unsigned(window_ms), self.gaps_of(flows));
        while let Some(gaps) = all.try_next().await? {
            stored.recorded_since.extend(gaps.first().map(|gap| (gap.flow.clone(), gap.started_at)));
            stored.gaps.extend(gaps.into_iter().filter(|gap| gap.ended_at.is_none_or(|end| end >= from)));
            if stored.gaps.len() > limit {
                stored.gaps.sort_by_key(|gap| Reverse((gap.started_at, gap.key)));
                stored.gaps.truncate(limit);
            }
        }
        stored.gaps.sort_by(|a, b| (&a.flow, a.key).cmp(&(&b.flow, b.key)));
        Ok(stored)
    }

    async fn write_gaps(self, flow: FlowId, changed: Vec<Gap>) -> Result<(), LedgerError> {
        let merge = |stored: Option<Vec<Gap>>| {
            let mut all = BTreeMap::new();
            all.extend(stored.into_iter().flatten().chain(changed.iter().cloned()).map(|gap| (gap.key, gap)));
            let excess = all.len().saturating_sub(MAX_GAPS_PER_FLOW);
            Some(all.into_values().skip(excess).collect())
        };
        self.store.update(&self.gaps_name(&flow), merge).await.map_err(ledger_error)
    }
}

impl GapTable for S3Archive {
    fn latest(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        let archive = self.clone();
        Box::pin(async move {
            let (mut latest, mut all) = (Vec::new(), archive.gaps_of(flows));
            while let Some(mut gaps) = all.try_next().await? {
                latest.extend(gaps.pop());
            }
            Ok((archive.world.unix_micros() / 1000, latest))
        })
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        let (archive, mut by_flow) = (self.clone(), BTreeMap::<FlowId, Vec<Gap>>::new());
        gaps.into_iter().for_each(|gap| by_flow.entry(gap.flow.clone()).or_default().push(gap));
        let writes = stream::iter(by_flow).map(move |(flow, gaps)| archive.clone().write_gaps(flow, gaps));
        Box::pin(writes.buffer_unordered(CONCURRENT_FLOWS).try_collect())
    }
}

fn ledger_error(reason: Reason) -> LedgerError {
    if reason.code == Code::SinkUnreachable {
        LedgerError::Failed(reason)
    } else {
        LedgerError::Unavailable(reason.detail)
    }
}
