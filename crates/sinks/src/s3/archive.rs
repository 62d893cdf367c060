//! Reads gaps and rejected records for the API and for replays.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use tenure_codec::record::RejectionStage;
use tenure_connector::{
    sink::{
        archive::{Archive, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected},
        ledger::LedgerError,
    },
    world::World,
};
use tenure_document::{flow::Reason, id::FlowId, token::Token};

use super::{log::FileLog, rejected, store::ObjectStore};

/// Maximum number of flows whose rejected records are counted at a time.
const MAX_CONCURRENT_COUNTS: usize = 32;
/// Number of a flow's newest objects that are read for a count. In older objects, every entry counts as a record.
const MAX_COUNTED_PARTS: usize = 16;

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
        Box::pin(async move { page(FileLog::new(&store, &flow), order, limit).await })
    }

    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        let (store, flow) = (Arc::clone(&self.store), flow.clone());
        Box::pin(async move {
            let log = FileLog::new(&store, &flow);
            let Some(newest) = log.newest().await? else { return Ok(0) };
            let parts = rejected::parts(log, &newest).await?;
            let counted = parts.iter().filter(|part| through.is_none_or(|through| part.token <= through));
            Ok(counted.map(|part| part.records.end.saturating_sub(part.records.start.max(newest.replayed))).sum())
        })
    }

    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        let reads = Vec::from_iter(flows.into_iter().map(|flow| count_waiting(Arc::clone(&self.store), flow)));
        Box::pin(async move {
            let (mut reads, mut counts) =
                (stream::iter(reads).buffer_unordered(MAX_CONCURRENT_COUNTS), BTreeMap::new());
            while let Some(read) = reads.next().await {
                counts.extend(read?);
            }
            Ok(counts)
        })
    }
}

/// Returns the flow with the number of its records that await a replay, unless that number is 0.
async fn count_waiting(store: Arc<ObjectStore>, flow: FlowId) -> Result<Option<(FlowId, u64)>, Reason> {
    let log = FileLog::new(&store, &flow);
    let Some(newest) = log.newest().await? else { return Ok(None) };
    let mut count = 0;
    for (age, part) in rejected::parts(log, &newest).await?.into_iter().rev().enumerate() {
        count += if age < MAX_COUNTED_PARTS {
            let records = rejected::read(log, &part, newest.replayed..newest.rejected).await?;
            records.iter().filter(|stored| RejectionStage::WAITING.contains(&stored.record.stage)).count() as u64
        } else {
            part.records.end.saturating_sub(part.records.start.max(newest.replayed))
        };
    }
    Ok((count > 0).then_some((flow, count)))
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
            bytes += stored.record.stored_size();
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
