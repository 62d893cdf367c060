//! Reads gaps and rejected records for the API and for replays.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_codec::record::{Rejected, RejectedId};
use tenure_core::{flow::Reason, id::FlowId, token::Token};
use tenure_pipeline::sink::{
    archive::{Archive, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected},
    ledger::LedgerError,
};

use super::{
    error::{SqlError, or_empty},
    gaps,
    pool::Pool,
    session::MySqlRow,
    sql::{self, literal, to_millis},
};
use crate::rejected::awaits_replay;

pub(super) struct MySqlArchive(pub(super) Arc<Pool>);

impl Archive for MySqlArchive {
    fn gaps(
        &self,
        flows: Vec<FlowId>,
        window_ms: u64,
        limit: usize,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        let pool = Arc::clone(&self.0);
        Box::pin(async move {
            let stored = pool.in_background(gaps::recent(&pool, &flows, window_ms, limit)).await;
            stored.map_err(|error| gaps::ledger_error(&pool, error))
        })
    }

    fn rejected(
        &self,
        flow: &FlowId,
        order: RejectedOrder,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        let (pool, flow) = (Arc::clone(&self.0), flow.clone());
        Box::pin(async move {
            or_empty(pool.in_background(rejected(&pool, &flow, order, limit)).await).map_err(|it| pool.reason(&it))
        })
    }

    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        let (pool, flow) = (Arc::clone(&self.0), literal(flow.as_str()));
        let tokens = through.map(|token| format!("AND (lineage, epoch, attempt) <= ({})", sql::token(token)));
        let query = format!("SELECT count(*) FROM tenure_rejected WHERE flow = {flow} {}", tokens.unwrap_or_default());
        Box::pin(async move {
            let rows = or_empty(pool.in_background(pool.query(query)).await).map_err(|error| pool.reason(&error))?;
            Ok(rows.first().and_then(|row| row.integer(0)).unwrap_or(0) as u64)
        })
    }

    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        let pool = Arc::clone(&self.0);
        Box::pin(async move {
            or_empty(pool.in_background(count_waiting(&pool, &flows)).await).map_err(|error| pool.reason(&error))
        })
    }
}

async fn count_waiting(pool: &Pool, flows: &[FlowId]) -> Result<BTreeMap<FlowId, u64>, SqlError> {
    let (flows, waiting) = (sql::flow_in(flows), awaits_replay());
    let query = format!("SELECT flow, count(*) FROM tenure_rejected WHERE {flows} AND {waiting} GROUP BY flow");
    let count = |row: &MySqlRow| Some((FlowId::new(&row.text(0)?).ok()?, row.integer(1)? as u64));
    Ok(pool.query(query).await?.iter().filter_map(count).collect())
}

/// Reads the sizes of the records first, so that the server sends only those that are within the limit.
async fn rejected(
    pool: &Pool,
    flow: &FlowId,
    order: RejectedOrder,
    limit: usize,
) -> Result<Vec<StoredRejected>, SqlError> {
    let order = match order {
        RejectedOrder::OldestFirst => "ORDER BY lineage, epoch, attempt, id".to_owned(),
        RejectedOrder::NewestFirst { before } => {
            format!("AND id < {} ORDER BY id DESC", before.map_or(i64::MAX, |id| id.0.parse().unwrap_or(0)))
        }
    };
    let rest = format!("FROM tenure_rejected WHERE flow = {} {order}", literal(flow.as_str()));
    let (mut count, mut bytes) = (0, 0);
    for row in pool.query(format!("SELECT length(raw) {rest} LIMIT {limit}")).await? {
        count += usize::from(bytes < MAX_REJECTED_READ_BYTES);
        bytes += row.integer(0).unwrap_or(0) as usize;
    }
    let query =
        format!("SELECT id, lineage, epoch, attempt, {}, error, raw, length {rest} LIMIT {count}", to_millis("at"));
    Ok(pool.query(query).await?.iter().filter_map(parsed).collect())
}

fn parsed(row: &MySqlRow) -> Option<StoredRejected> {
    let record =
        Rejected { error: row.text(5)?.into(), raw: row.bytes(6)?.to_vec().into(), length: row.integer(7)? as u64 };
    Some(StoredRejected { id: RejectedId(row.text(0)?.into()), token: row.token(1)?, at: row.integer(4)?, record })
}
