//! Fence rows in PostgreSQL. This module has the SQL that creates Tenure's tables, and that claims and reads fences.

mod switch;

use std::collections::BTreeMap;

use tenure_connector::committer::{Nonce, StoredFence};
use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::{gap::FenceBefore, grant::Grant};
use tokio_postgres::{Client, Row, SimpleQueryMessage};

pub(super) use self::switch::switch_scopes;
use super::sql::{SCHEMA_LOCK, SCHEMA_LOCK_TIMEOUT_SQL, sink_time};

pub(super) const TABLE: &str = "tenure_flow_fence";

const SCHEMA_EXISTS: &str =
    "SELECT (to_regclass('tenure_flow_fence') IS NOT NULL AND to_regclass('tenure_rejected') IS NOT NULL)::text";

/// SQL that creates Tenure's tables.
///
/// Flow IDs always use the "C" collation (byte order), so that every statement locks rows in the same order. The fence
/// table has a fill factor of 50, which leaves room to update its frequently changed rows within the same page.
pub(super) const TABLES: &str = r#"
CREATE TABLE IF NOT EXISTS tenure_flow_fence (
    flow text COLLATE "C" PRIMARY KEY,
    lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL,
    holder text NOT NULL, seq bigint NOT NULL, nonce bigint NOT NULL,
    position text, about text, origin bigint NOT NULL, at timestamptz NOT NULL DEFAULT clock_timestamp()
) WITH (fillfactor = 50);
CREATE TABLE IF NOT EXISTS tenure_rejected (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    flow text COLLATE "C" NOT NULL,
    lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL,
    seq bigint NOT NULL, error text NOT NULL, raw bytea NOT NULL, length bigint NOT NULL,
    at timestamptz NOT NULL DEFAULT clock_timestamp(), stage text, original bytea, context text
);
CREATE INDEX IF NOT EXISTS tenure_rejected_flow ON tenure_rejected (flow, id);
COMMENT ON TABLE tenure_flow_fence IS 'One row per Tenure flow: who may write (lineage, epoch, attempt, holder), and the last durable batch and position. Safe to read.';
COMMENT ON TABLE tenure_rejected IS 'Records that Tenure rejected: the newest 100,000 or 256 MiB per flow. Safe to read and to empty.';
"#;

/// Returns the statement that claims fences in flow ID order. It returns only the rows whose claim succeeded.
///
/// The `origin` column counts how often the flow was restarted from the beginning. If the claim has a higher origin
/// than the row, the stored position is discarded. The `about` column says what the position refers to. If the row has
/// another `about` than the claim, the caller must continue with [`switch_scopes`]. The last batch's sequence number and
/// nonce are always kept, because they prove that the batch was committed.
///
/// The outer query does not see the changes of the claim, so it returns each row as it was before. See [`before`].
/// It reads those rows from `progress`, which is the fence table or the view that includes packed commits.
pub(super) fn claim_statement(progress: &str) -> String {
    format!(
        "
WITH claimed AS (
INSERT INTO tenure_flow_fence AS x (flow, lineage, epoch, attempt, holder, seq, nonce, origin, about)
SELECT w.flow, w.lineage, w.epoch, w.attempt, w.holder, 0, 0, w.origin, w.about
  FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::bigint[], $5::text[], $6::bigint[], $7::text[])
       AS w(flow, lineage, epoch, attempt, holder, origin, about)
 ORDER BY w.flow COLLATE \"C\"
ON CONFLICT (flow) DO UPDATE
   SET lineage = excluded.lineage, epoch = excluded.epoch, attempt = excluded.attempt,
       holder = excluded.holder, at = clock_timestamp(), about = coalesce(x.about, excluded.about),
       origin = greatest(excluded.origin, x.origin),
       position = CASE WHEN excluded.origin > x.origin THEN NULL ELSE x.position END
 WHERE (x.lineage, x.epoch, x.attempt) < (excluded.lineage, excluded.epoch, excluded.attempt)
    OR ((x.lineage, x.epoch, x.attempt) = (excluded.lineage, excluded.epoch, excluded.attempt)
        AND x.holder = excluded.holder)
RETURNING flow, seq, position, at, about, origin, nonce)
SELECT c.flow, c.seq, c.position, c.at, was.*, c.about, c.origin, c.nonce FROM claimed c LEFT JOIN LATERAL (
    SELECT lineage, epoch, attempt, seq, position, at FROM {progress} f WHERE f.flow = c.flow LIMIT 1) was ON true"
    )
}

/// Query that takes a list of flow IDs and returns the IDs whose fence rows are not locked.
pub(super) const SELECT_UNLOCKED: &str =
    "SELECT flow FROM tenure_flow_fence WHERE flow = ANY ($1::text[]) FOR NO KEY UPDATE SKIP LOCKED";

/// Returns the query that reads the given flows from `progress`, which is as for [`claim_statement`].
pub(super) fn read_statement(progress: &str) -> String {
    format!("SELECT flow, lineage, epoch, attempt, holder, seq, nonce FROM {progress} WHERE flow = ANY ($1::text[])")
}

/// Creates Tenure's tables and function if any of them is missing.
pub(super) async fn ensure(client: &Client) -> Result<(), tokio_postgres::Error> {
    let there = client.simple_query(SCHEMA_EXISTS).await?;
    let there = there.iter().any(|m| matches!(m, SimpleQueryMessage::Row(row) if row.get(0) == Some("true")));
    if there {
        return Ok(());
    }
    let sql = format!("BEGIN; {SCHEMA_LOCK_TIMEOUT_SQL} SELECT pg_advisory_xact_lock({SCHEMA_LOCK}); {TABLES} COMMIT");
    let done = client.batch_execute(&sql).await;
    if done.is_err() {
        // If the rollback fails too, the connection is gone, and the caller will notice.
        let _closed = client.batch_execute("ROLLBACK").await;
    }
    done
}

/// The array parameters of the claim statement. Each flow appears at most once.
#[derive(Default)]
pub(super) struct ClaimArrays<'g> {
    pub(super) flows: Vec<&'g str>,
    pub(super) lineages: Vec<i64>,
    pub(super) epochs: Vec<i64>,
    pub(super) attempts: Vec<i64>,
    pub(super) holders: Vec<String>,
    pub(super) origins: Vec<i64>,
    pub(super) abouts: Vec<Option<&'g str>>,
}

impl<'g> ClaimArrays<'g> {
    /// Builds the arrays. Values are converted to `i64`, because PostgreSQL has no unsigned integers. They cannot
    /// overflow: a fencing token's lineage is a time in seconds, and its epoch is a counter.
    pub(super) fn of(claims: impl Iterator<Item = (&'g Grant, Option<&'g str>)>) -> ClaimArrays<'g> {
        let mut arrays = ClaimArrays::default();
        for (grant, about) in claims {
            arrays.flows.push(grant.flow.as_str());
            arrays.lineages.push(grant.token.lineage as i64);
            arrays.epochs.push(grant.token.epoch as i64);
            arrays.attempts.push(grant.token.attempt.into());
            arrays.holders.push(grant.holder.to_string());
            arrays.origins.push(grant.origin as i64);
            arrays.abouts.push(about);
        }
        arrays
    }
}

/// Returns the fence as it was before a claim, given a row that [`claim_statement`] returned. Returns `None` if the
/// claim created the fence.
pub(super) fn before(row: &Row) -> Option<FenceBefore> {
    let number = |at: usize| row.get::<_, Option<i64>>(at).map(|number| number as u64);
    let token = Token { lineage: number(4)?, epoch: number(5)?, attempt: number(6)? as u32 };
    let seq = number(1)?;
    // If the claim had to wait for a commit, the previous values are from before that commit, which ended just now.
    let (position, at) = match number(7)? == seq {
        true => (row.get(8), row.try_get(9)),
        false => (row.get::<_, Option<String>>(2).or_else(|| row.get(8)), row.try_get(3)),
    };
    Some(FenceBefore { token, seq, at: sink_time(at.ok()?), position })
}

/// Parses the rows returned by the fence query.
pub(super) fn stored(rows: &[Row]) -> BTreeMap<FlowId, StoredFence> {
    let one = |row: &Row| {
        let number = |at: usize| row.get::<_, i64>(at) as u64;
        let token = Token { lineage: number(1), epoch: number(2), attempt: number(3) as u32 };
        let stored = StoredFence { token, holder: holder(row.get(4)), seq: number(5), nonce: Nonce(number(6)) };
        Some((FlowId::new(row.get(0)).ok()?, stored))
    };
    rows.iter().filter_map(one).collect()
}

/// Parses a holder ID from hex. An invalid value becomes 0, so the fence appears to be held by another process.
fn holder(hex: &str) -> Holder {
    Holder(u128::from_str_radix(hex, 16).unwrap_or(0))
}

#[cfg(test)]
mod tests {

    use crate::postgres::sql::literal;

    #[test]
    fn quotes_and_backslashes_in_a_sql_literal_are_escaped() {
        assert_eq!(literal(r"it's \ '; DROP"), r"E'it''s \\ ''; DROP'");
    }
}
