//! Reads gaps and rejected records for the API and for replays.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tenure_core::{flow::Reason, id::FlowId, token::Token};
use tenure_pipeline::{
    sink::{
        archive::{Archive, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected},
        ledger::LedgerError,
    },
    world::World,
};

use super::{log::FileLog, rejected, store::ObjectStore};

#[derive(Clone)]
pub(super) struct S3Archive {
    pub(super) store: Arc<ObjectStore>,
    pub(super) world: Arc<dyn World>,
}

impl Archive for S3Archive {
    fn gaps(
        &self,
        flows: Vec<FlowId>,
        window_ms: u64,
        limit: usize,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        Box::pin(self.clone().recent_gaps(flows, window_ms, limit))
    }

    fn rejected(
        &self,
        flow: &FlowId,
        order: RejectedOrder,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        let (store, flow) = (Arc::clone(&self.store), flow.clone());
        Box::pin(async move { page(FileLog { store: &store, flow: &flow }, order, limit).await })
    }

    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        let (store, flow) = (Arc::clone(&self.store), flow.clone());
        Box::pin(async move {
            let log = FileLog { store: &store, flow: &flow };
            let Some(newest) = log.newest().await? else { return Ok(0) };
            let parts = rejected::parts(log, &newest).await?;
            let counted = parts.iter().filter(|part| through.is_none_or(|through| part.token <= through));
            Ok(counted.map(|part| part.records.end.saturating_sub(part.records.start.max(newest.replayed))).sum())
        })
    }
}

async fn page(log: FileLog<'_>, order: RejectedOrder, limit: usize) -> Result<Vec<StoredRejected>, Reason> {
    let Some(newest) = log.newest().await? else { return Ok(Vec::new()) };
    let end = match &order {
        RejectedOrder::NewestFirst { before: Some(id) } => id.0.parse().unwrap_or(0),
        _ => newest.rejected,
    };
    let mut parts = rejected::parts(log, &newest).await?;
    parts.retain(|part| part.records.start < end);
    let (mut parts, mut records) = (in_order(parts, &order), Vec::<StoredRejected>::new().into_iter());
    let (mut page, mut bytes) = (Vec::new(), 0);
    while page.len() < limit && bytes < MAX_REJECTED_READ_BYTES {
        if let Some(stored) = records.next() {
            bytes += stored.record.raw.len();
            page.push(stored);
        } else {
            let Some(part) = parts.next() else { break };
            records = in_order(rejected::read(log, &part, newest.replayed..end).await?, &order);
        }
    }
    Ok(page)
}

fn in_order<T>(mut oldest_first: Vec<T>, order: &RejectedOrder) -> std::vec::IntoIter<T> {
    if *order != RejectedOrder::OldestFirst {
        oldest_first.reverse();
    }
    oldest_first.into_iter()
}
