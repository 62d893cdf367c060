//! Reads and writes the table `tenure_gaps`, outside the flows' transactions.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tenure_connector::sink::{
    archive::StoredGaps,
    ledger::{GapTable, LedgerError},
};
use tenure_document::id::FlowId;
use tenure_flow_rules::gap::{Gap, MAX_GAPS_PER_FLOW, SinkTime};

use super::{
    error::{SqlError, or_empty},
    pool::Pool,
    session::{MAX_REQUEST_BYTES, MySqlRow},
    sql::{Inserts, flow_in, from_millis, literal, or_null, to_millis},
    table::ensure,
};
use crate::own_tables::gaps::{COLUMNS, GapField, NEWEST_FIRST, OLDEST_FIRST, column_list, read, sorted};

const DEFINITIONS: &str = "flow varbinary(128) NOT NULL,
    lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL, seq bigint NOT NULL, part bigint NOT NULL,
    kind text NOT NULL, reason text NOT NULL, detail mediumtext NOT NULL, last_error mediumtext,
    started_at datetime(3) NOT NULL, is_start_exact boolean NOT NULL, ended_at datetime(3), last_commit_at datetime(3),
    position_before mediumtext, position_after mediumtext, records text, missing bigint,
    PRIMARY KEY (flow, lineage, epoch, attempt, seq, part)";

pub(super) struct MySqlGaps(pub(super) Arc<Pool>);

impl GapTable for MySqlGaps {
    fn latest(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        let pool = Arc::clone(&self.0);
        Box::pin(async move {
            let read = async {
                ensure(&pool, "tenure_gaps", DEFINITIONS).await?;
                let gaps = first_of_each(&pool, &flows, NEWEST_FIRST).await?;
                Ok((now(&pool).await?, gaps))
            };
            pool.in_background(read).await.map_err(|error| ledger_error(&pool, error))
        })
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        let pool = Arc::clone(&self.0);
        Box::pin(
            async move { pool.in_background(write(&pool, &gaps)).await.map_err(|error| ledger_error(&pool, error)) },
        )
    }
}

pub(super) fn ledger_error(pool: &Pool, error: SqlError) -> LedgerError {
    if error.is_transient() {
        return LedgerError::Failed(pool.reason(&error));
    }
    let cause = pool.reason(&error.within("cannot use the table tenure_gaps")).detail;
    LedgerError::Unavailable(format!("{cause}; see docs/sinks/mysql.md for the required privileges"))
}

/// Reads the gaps for [`Archive::gaps`](tenure_connector::sink::archive::Archive::gaps).
pub(super) async fn recent(
    pool: &Pool,
    flows: &[FlowId],
    window_ms: u64,
    limit: usize,
) -> Result<StoredGaps, SqlError> {
    let now = now(pool).await?;
    let from = from_millis(now.saturating_sub_unsigned(window_ms).max(0));
    let query = select(&format!(
        "{} AND (ended_at IS NULL OR ended_at >= {from}) ORDER BY started_at DESC, {NEWEST_FIRST} LIMIT {limit}",
        flow_in(flows)
    ));
    let gaps = sorted(or_empty(pool.query(query).await)?.iter().filter_map(read).collect());
    let oldest = or_empty(first_of_each(pool, flows, OLDEST_FIRST).await)?;
    Ok(StoredGaps { now, gaps, recorded_since: oldest.into_iter().map(|gap| (gap.flow, gap.started_at)).collect() })
}

async fn now(pool: &Pool) -> Result<SinkTime, SqlError> {
    let rows = pool.query(format!("SELECT {}", to_millis("NOW(3)"))).await?;
    rows.first().and_then(|row| row.integer(0)).ok_or_else(|| SqlError::refused("the server did not report its time"))
}

async fn first_of_each(pool: &Pool, flows: &[FlowId], order: &str) -> Result<Vec<Gap>, SqlError> {
    // The first query checks the table's columns, even if there are no flows.
    let mut queries = vec![select("FALSE")];
    queries.extend(flows.iter().map(|it| select(&format!("flow = {} ORDER BY {order} LIMIT 1", literal(it.as_str())))));
    Ok(pool.run(&queries).await?.iter().flat_map(|reply| &reply.rows).filter_map(read).collect())
}

fn select(condition: &str) -> String {
    format!("SELECT {} FROM tenure_gaps WHERE {condition}", column_list(to_millis))
}

fn values(gap: &Gap) -> String {
    let value = |(_, field)| match field {
        GapField::Text(of) => or_null(of(gap).as_deref().map(literal)),
        GapField::Integer(of) => or_null(of(gap).map(|number| number.to_string())),
        GapField::Time(of) => or_null(of(gap).map(from_millis)),
        GapField::Flag(of) => of(gap).to_string(),
    };
    COLUMNS.map(value).join(",")
}

async fn write(pool: &Pool, gaps: &[Gap]) -> Result<(), SqlError> {
    let head = format!("REPLACE INTO tenure_gaps ({})", column_list(str::to_owned));
    let mut inserts = Inserts::new(&head, "", MAX_REQUEST_BYTES);
    gaps.iter().for_each(|gap| inserts.push(&values(gap)));
    pool.run(&inserts.finish()).await?;
    let flows = flow_in(&Vec::from_iter(gaps.iter().map(|gap| gap.flow.clone())));
    let query = format!(
        "SELECT flow, count(*) - {MAX_GAPS_PER_FLOW} AS excess FROM tenure_gaps WHERE {flows} \
         GROUP BY flow HAVING excess > 0"
    );
    let delete = |row: &MySqlRow| {
        let (flow, excess) = (literal(&row.text(0)?), row.integer(1)?);
        Some(format!("DELETE FROM tenure_gaps WHERE flow = {flow} ORDER BY {OLDEST_FIRST} LIMIT {excess}"))
    };
    let deletions = Vec::from_iter(pool.query(query).await?.iter().filter_map(delete));
    pool.run(&deletions).await.map(drop)
}
