//! Reads gaps and rejected records.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_connector::{
    committer::MAX_TABLES,
    sink::{
        archive::{
            Archive, DailyUsage, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected, TableCheck,
        },
        ledger::LedgerError,
    },
};
use tenure_document::{
    flow::{Reason, Spec},
    id::FlowId,
    token::Token,
};
use tenure_postgres::{
    error::error_message,
    sqlstate::{ErrorClass, error_class},
};
use tokio_postgres::{Row, error::SqlState, types::Type};

use super::{
    PostgresHub,
    alter::{find_tables, type_refusal},
    definition::DIALECT,
    gaps, privileges,
    rejected::FIND_DETAILS,
    session::{Session, Values, unreachable},
    shared::Shared,
    sql::{literal, quoted, sink_time},
    usage,
};
use crate::{
    flow_rows::exists_query,
    own_tables::{
        OwnRow as _,
        gaps::{NEWEST_FIRST, column_list, sorted},
        rejected::{UNREADABLE_ROW, count_query, detail_columns, details_size, read, read_waiting, waiting_query},
        saturated,
    },
    table_checks::TableChecks,
};

/// A longer window is shortened to 200 years, so that its start is a valid `timestamptz`.
const MAX_WINDOW_MS: u64 = 200 * 365 * 24 * 60 * 60 * 1000;

/// Query for the server's time, and the start of each flow's oldest gap. It returns at least one row.
const SELECT_RECORDED_SINCE: &str = "SELECT clock_timestamp(), oldest.* FROM (SELECT) AS one LEFT JOIN (
    SELECT f.id, g.started_at FROM unnest($1::text[]) AS f(id), LATERAL (
        SELECT started_at::timestamptz FROM tenure_gaps WHERE flow = f.id
         ORDER BY lineage, epoch, attempt, seq, part LIMIT 1) g) oldest ON true";

/// Read access to one database. It keeps the hub open, so that concurrent readers share the hub's connection for reads.
pub(super) struct PostgresArchive(pub(super) Arc<PostgresHub>);

impl Archive for PostgresArchive {
    fn gaps(
        &self,
        flows: Vec<FlowId>,
        window_ms: u64,
        limit: usize,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        let hub = Arc::clone(&self.0);
        Box::pin(async move {
            let shared = Arc::clone(&hub.shared);
            let read = hub.reader.read(move |session| {
                Box::pin(async move { read_gaps(&shared, session, &flows, window_ms, limit).await })
            });
            read.await.map_err(LedgerError::Failed)?
        })
    }

    fn rejected(
        &self,
        flow: &FlowId,
        order: RejectedOrder,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        let (hub, flow) = (Arc::clone(&self.0), flow.clone());
        Box::pin(async move {
            let shared = Arc::clone(&hub.shared);
            let read = hub.reader.read(move |session| {
                Box::pin(async move { read_rejected(&shared, session, &flow, order, limit).await })
            });
            read.await?
        })
    }

    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        let (hub, flow) = (Arc::clone(&self.0), flow.clone());
        Box::pin(async move {
            let shared = Arc::clone(&hub.shared);
            let read = hub
                .reader
                .read(move |session| Box::pin(async move { count_rejected(&shared, session, &flow, through).await }));
            read.await?
        })
    }

    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        let hub = Arc::clone(&self.0);
        Box::pin(async move {
            let shared = Arc::clone(&hub.shared);
            let read =
                hub.reader.read(move |session| Box::pin(async move { count_waiting(&shared, session, &flows).await }));
            read.await?
        })
    }

    fn usage(&self, from: String, to: String) -> BoxFuture<'static, Result<DailyUsage, Reason>> {
        let hub = Arc::clone(&self.0);
        Box::pin(async move {
            let shared = Arc::clone(&hub.shared);
            hub.reader
                .read(move |session| Box::pin(async move { usage::read(&shared, session, &from, &to).await }))
                .await?
        })
    }

    fn has_rows(&self, flow: Arc<Spec>) -> BoxFuture<'static, Result<bool, Reason>> {
        let table = |name: &str| Vec::from_iter(name.split('.').map(quoted)).join(".");
        let (hub, sql) = (Arc::clone(&self.0), exists_query(&flow, [table, quoted, literal]));
        Box::pin(async move {
            let shared = Arc::clone(&hub.shared);
            hub.reader.read(move |session| Box::pin(async move { search(&shared, session, &sql).await })).await?
        })
    }

    fn missing_columns(&self, flows: Vec<Arc<Spec>>) -> BoxFuture<'static, Result<Vec<TableCheck>, Reason>> {
        let (hub, checks) = (Arc::clone(&self.0), TableChecks::of(flows));
        Box::pin(async move {
            let mut found = Vec::new();
            for names in checks.tables.chunks(MAX_TABLES) {
                let (shared, names) = (Arc::clone(&hub.shared), names.to_vec());
                let read = hub
                    .reader
                    .read(move |session| Box::pin(async move { find_tables(&shared, session, &names).await }));
                found.extend(read.await??);
            }
            let mut refusals = BTreeMap::new();
            for sql_type in checks.types_to_add(&DIALECT, &found) {
                let (shared, name) = (Arc::clone(&hub.shared), sql_type.clone());
                let read = hub
                    .reader
                    .read(move |session| Box::pin(async move { type_refusal(&shared, session, &name).await }));
                refusals.extend(read.await??.map(|why| (sql_type, why)));
            }
            let mut all = checks.compare_with_types(&DIALECT, &found, |_, sql_type| refusals.get(sql_type).cloned());
            let shared = Arc::clone(&hub.shared);
            let read = hub
                .reader
                .read(move |session| Box::pin(async move { privileges::check(&shared, session, &checks.flows).await }));
            all.extend(read.await??);
            Ok(all)
        })
    }
}

async fn read_gaps(
    shared: &Shared,
    session: &Session,
    flows: &[FlowId],
    window_ms: u64,
    limit: usize,
) -> Result<StoredGaps, LedgerError> {
    let failed = |error: tokio_postgres::Error| gaps::ledger_error(shared, session, &error);
    if !gaps::exists(shared, session).await? {
        let rows = session.query("SELECT clock_timestamp()", &[]).await.map_err(failed)?;
        return Ok(StoredGaps { now: rows.first().map_or(0, |row| sink_time(row.get(0))), ..StoredGaps::default() });
    }
    let columns = column_list(str::to_owned);
    let sql = format!(
        "SELECT {columns} FROM tenure_gaps WHERE flow = ANY ($1::text[])
            AND (ended_at IS NULL OR ended_at >= now() - $2::float8 * interval '1 millisecond')
          ORDER BY started_at DESC, {NEWEST_FIRST} LIMIT $3"
    );
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let (window, limit) = (window_ms.min(MAX_WINDOW_MS) as f64, saturated(limit as u64));
    let values: &Values<'_> = &[(&ids, Type::TEXT_ARRAY), (&window, Type::FLOAT8), (&limit, Type::INT8)];
    let rows = session.query_by_index("", &sql, values).await.map_err(failed)?;
    let gaps = sorted(gaps::parse_all(shared, &rows)?);

    let rows = session.query_by_index("", SELECT_RECORDED_SINCE, &values[..1]).await.map_err(failed)?;
    let recorded_since = rows.iter().filter_map(|row| row.flow_at(1).zip(row.time_at(2))).collect();
    Ok(StoredGaps { now: rows.last().map_or(0, |row| sink_time(row.get(0))), gaps, recorded_since })
}

/// Reads rejected records in the order of their IDs. That is also the order of their fencing tokens, because the fence
/// lets no batch commit after a claim with a higher token.
async fn read_rejected(
    shared: &Shared,
    session: &Session,
    flow: &FlowId,
    order: RejectedOrder,
    limit: usize,
) -> Result<Vec<StoredRejected>, Reason> {
    let (direction, before) = match order {
        RejectedOrder::OldestFirst => ("ASC", i64::MAX),
        RejectedOrder::NewestFirst { before: None } => ("DESC", i64::MAX),
        RejectedOrder::NewestFirst { before: Some(id) } => {
            let invalid = |_| shared.sink_error("`before` is not the ID of a rejected record, which is an integer");
            ("DESC", id.0.parse().map_err(invalid)?)
        }
    };
    let has_details = has_details(shared, session).await?;
    let details = detail_columns(has_details);
    let details_size = details_size(has_details, "octet_length");
    // With `flow = $1`, the planner could walk the primary key through the records of all other flows. The range leaves
    // it only the index on `(flow, id)`. `octet_length` does not read a large value.
    let sql = format!(
        "SELECT id, lineage, epoch, attempt, at, error, raw, length, stage::text, original::bytea, context::text FROM (
            SELECT *, sum(size) OVER (ORDER BY id {direction} ROWS UNBOUNDED PRECEDING) - size AS size_before FROM (
                SELECT id, lineage, epoch, attempt, at, error, raw, length, {details},
                       octet_length(raw)::bigint + octet_length(error) + {details_size} AS size
                  FROM tenure_rejected WHERE flow >= $1 AND (flow, id) < ($1, $2)
                 ORDER BY flow {direction}, id {direction} LIMIT $3) AS page) AS sized
          WHERE size_before < {MAX_REJECTED_READ_BYTES} ORDER BY id {direction}"
    );
    let (flow, limit) = (flow.as_str(), saturated(limit as u64));
    let values: &Values<'_> = &[(&flow, Type::TEXT), (&before, Type::INT8), (&limit, Type::INT8)];
    let rows = query_rejected(shared, session, &sql, values).await?;
    let unreadable = || shared.sink_error(&format!("cannot read tenure_rejected: {UNREADABLE_ROW}"));
    rows.iter().map(read).collect::<Option<_>>().ok_or_else(unreadable)
}

async fn count_rejected(
    shared: &Shared,
    session: &Session,
    flow: &FlowId,
    through: Option<Token>,
) -> Result<u64, Reason> {
    let sql = count_query("$1", through, "bigint", has_details(shared, session).await?);
    let rows = query_rejected(shared, session, &sql, &[(&flow.as_str(), Type::TEXT)]).await?;
    Ok(rows.first().map_or(0, |row| row.get::<_, i64>(0) as u64))
}

async fn count_waiting(shared: &Shared, session: &Session, flows: &[FlowId]) -> Result<BTreeMap<FlowId, u64>, Reason> {
    let sql = waiting_query("flow = ANY ($1::text[])", "bigint", has_details(shared, session).await?);
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let rows = query_rejected(shared, session, &sql, &[(&ids, Type::TEXT_ARRAY)]).await?;
    Ok(rows.iter().filter_map(read_waiting).collect())
}

/// Returns whether a query on the user's tables has a result.
async fn search(shared: &Shared, session: &Session, sql: &str) -> Result<bool, Reason> {
    // With this setting, a policy that would hide rows causes an error.
    match session.query_with("SET LOCAL row_security = off; SET LOCAL statement_timeout = '10s';", sql, &[]).await {
        Ok(rows) => Ok(!rows.is_empty()),
        Err(error) if matches!(error_class(&error), ErrorClass::Lost | ErrorClass::Server | ErrorClass::Blocked) => {
            session.mark_broken();
            Err(unreachable(&shared.address, &error))
        }
        Err(error) => Err(shared.sink_error(&error_message(&error))),
    }
}

async fn has_details(shared: &Shared, session: &Session) -> Result<bool, Reason> {
    Ok(query_rejected(shared, session, FIND_DETAILS, &[]).await?.first().is_some_and(|row| row.get(0)))
}

/// Runs a query on `tenure_rejected`. Returns no rows if the table does not exist.
async fn query_rejected(
    shared: &Shared,
    session: &Session,
    sql: &str,
    values: &Values<'_>,
) -> Result<Vec<Row>, Reason> {
    match session.query_by_index("", sql, values).await {
        Ok(rows) => Ok(rows),
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(Vec::new()),
        Err(error) if matches!(error_class(&error), ErrorClass::Lost | ErrorClass::Server) => {
            session.mark_broken();
            Err(unreachable(&shared.address, &error))
        }
        Err(error) => Err(shared.sink_error(&format!("cannot read tenure_rejected: {}", error_message(&error)))),
    }
}
