//! Reads rejected records and writes the gap ledger, through the simulated network.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_codec::record::{Rejected, RejectedId, RejectionStage};
use tenure_connector::sink::{
    archive::{Archive, RejectedOrder, StoredGaps, StoredRejected},
    ledger::{GapTable, LedgerError},
};
use tenure_document::{
    flow::{Reason, Spec},
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::gap::{Gap, SinkTime};

use super::{REJECTION, Shared, unreachable};
use crate::database::{Database, RejectedRecord};

/// Runs `query` on the server. After an error, the query may or may not have run.
fn request<T: Send + 'static>(
    shared: &Shared,
    query: impl FnOnce(&Database) -> T + Send + 'static,
) -> BoxFuture<'static, Result<T, Reason>> {
    let (line, place, database) = (shared.line.clone(), shared.place(), shared.database.clone());
    Box::pin(async move {
        let response = line.ask(place, move |reply| reply(database.is_up().then(|| query(&database)))).await;
        response.flatten().ok_or_else(|| unreachable("the database did not respond"))
    })
}

/// One process's access to `tenure_gaps`.
pub(super) struct SimGapTable {
    pub(super) shared: Arc<Shared>,
    pub(super) writer: Holder,
}

impl GapTable for SimGapTable {
    fn latest(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        let response = request(&self.shared, move |database| database.latest_gaps(&flows));
        Box::pin(async move { response.await.map_err(LedgerError::Failed) })
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        let writer = self.writer;
        let response = request(&self.shared, move |database| database.write_gaps(writer, gaps));
        Box::pin(async move { response.await.map_err(LedgerError::Failed) })
    }
}

/// One process's access to `tenure_rejected`.
pub(super) struct SimArchive(pub(super) Arc<Shared>);

impl Archive for SimArchive {
    fn gaps(
        &self,
        flows: Vec<FlowId>,
        window_ms: u64,
        _: usize,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        let response = request(&self.0, move |database| {
            let now = database.latest_gaps(&[]).0;
            let is_recent = |gap: &Gap| gap.ended_at.is_none_or(|end| end >= now.saturating_sub_unsigned(window_ms));
            let gaps = flows.iter().flat_map(|flow| database.gaps(flow)).filter(is_recent).collect();
            StoredGaps { now, gaps, ..StoredGaps::default() }
        });
        Box::pin(async move { response.await.map_err(LedgerError::Failed) })
    }

    fn rejected(
        &self,
        flow: &FlowId,
        order: RejectedOrder,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        let flow = flow.clone();
        request(&self.0, move |database| {
            let mut rows = database.rejected(&flow);
            match order {
                RejectedOrder::OldestFirst => rows.sort_by_key(|row| row.token),
                RejectedOrder::NewestFirst { before } => {
                    rows.retain(|row| before.as_ref().is_none_or(|before| row.id < row_id(before)));
                    rows.reverse();
                }
            }
            rows.into_iter().take(limit).map(stored).collect()
        })
    }

    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        let flow = flow.clone();
        let is_counted = move |row: &RejectedRecord| through.is_none_or(|through| row.token <= through);
        request(&self.0, move |database| database.rejected(&flow).into_iter().filter(is_counted).count() as u64)
    }

    fn has_rows(&self, flow: Arc<Spec>) -> BoxFuture<'static, Result<bool, Reason>> {
        request(&self.0, move |database| !database.table(&flow.id).is_empty())
    }

    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        request(&self.0, move |database| {
            let counts = flows.iter().map(|flow| (flow.clone(), database.rejected(flow).len() as u64));
            counts.filter(|(_, count)| *count > 0).collect()
        })
    }
}

/// A row that the table rejected is stored as a JSON object of its columns.
fn stored(row: RejectedRecord) -> StoredRejected {
    StoredRejected {
        id: RejectedId(row.id.to_string().into()),
        token: row.token,
        at: row.at.on_sink_clock(),
        record: Rejected::valid(REJECTION, format!(r#"{{"n":{}}}"#, row.record).as_bytes())
            .at_stage(RejectionStage::Table),
    }
}

pub(super) fn row_id(id: &RejectedId) -> usize {
    id.0.parse().expect("an ID that the archive returned")
}
