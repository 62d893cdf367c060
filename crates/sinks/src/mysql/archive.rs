//! Reads gaps and rejected records for the API and for replays.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_connector::sink::{
    archive::{Archive, DailyUsage, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected, TableCheck},
    ledger::LedgerError,
};
use tenure_document::{
    flow::{Reason, Spec},
    id::FlowId,
    token::Token,
};

use super::{
    alter::find_table,
    error::{SqlError, or_empty},
    gaps,
    pool::Pool,
    rejected::has_details,
    sql::{self, literal, to_millis},
    table::DIALECT,
    usage,
};
use crate::{
    flow_rows::exists_query,
    own_tables::rejected::{column_list, count_query, details_size, read, read_waiting, waiting_query},
    table_checks::TableChecks,
};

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
        Box::pin(async move {
            let count = async { pool.query(count_query(&flow, through, "SIGNED", has_details(&pool).await?)).await };
            let rows = or_empty(pool.in_background(count).await).map_err(|error| pool.reason(&error))?;
            Ok(rows.first().and_then(|row| row.integer(0)).unwrap_or(0) as u64)
        })
    }

    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        let pool = Arc::clone(&self.0);
        Box::pin(async move {
            or_empty(pool.in_background(count_waiting(&pool, &flows)).await).map_err(|error| pool.reason(&error))
        })
    }

    fn usage(&self, from: String, to: String) -> BoxFuture<'static, Result<DailyUsage, Reason>> {
        let pool = Arc::clone(&self.0);
        Box::pin(async move { pool.in_background(usage::read(&pool, &from, &to)).await.map_err(|it| pool.reason(&it)) })
    }

    fn has_rows(&self, flow: Arc<Spec>) -> BoxFuture<'static, Result<bool, Reason>> {
        let (pool, query) = (Arc::clone(&self.0), exists_query(&flow, [sql::table_name, sql::identifier, literal]));
        Box::pin(async move {
            pool.in_background(pool.query(query)).await.map(|rows| !rows.is_empty()).map_err(|it| pool.reason(&it))
        })
    }

    fn missing_columns(&self, flows: Vec<Arc<Spec>>) -> BoxFuture<'static, Result<Vec<TableCheck>, Reason>> {
        let (pool, checks) = (Arc::clone(&self.0), TableChecks::of(flows));
        Box::pin(async move {
            let mut found = Vec::new();
            for name in &checks.tables {
                let table = pool.in_background(find_table(&pool, name)).await;
                found.push(table.map_err(|error| pool.reason(&error.within(&format!("cannot read table {name}"))))?);
            }
            Ok(checks.compare(&DIALECT, &found))
        })
    }
}

async fn count_waiting(pool: &Pool, flows: &[FlowId]) -> Result<BTreeMap<FlowId, u64>, SqlError> {
    let query = waiting_query(&sql::flow_in(flows), "SIGNED", has_details(pool).await?);
    Ok(pool.query(query).await?.iter().filter_map(read_waiting).collect())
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
    let has_details = has_details(pool).await?;
    let details_size = details_size(has_details, "length");
    let (mut count, mut bytes) = (0, 0);
    for row in pool.query(format!("SELECT length(raw) + {details_size} {rest} LIMIT {limit}")).await? {
        count += usize::from(bytes < MAX_REJECTED_READ_BYTES);
        bytes += row.integer(0).unwrap_or(0) as usize;
    }
    let query = format!("SELECT {} {rest} LIMIT {count}", column_list(to_millis, has_details));
    Ok(pool.query(query).await?.iter().filter_map(read).collect())
}
