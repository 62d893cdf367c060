//! Stores rejected records and deletes replayed ones, in the transaction of their batch.

use std::sync::atomic::Ordering;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use tenure_codec::record::{MAX_REJECTED_PER_FLOW, MAX_VALID_REJECTED_BYTES, Rejected};
use tenure_pipeline::committer::{Member, RejectedRow};
use tracing::warn;

use super::{
    error::SqlError,
    load::Load,
    pool::Pool,
    session::{MAX_REQUEST_BYTES, Session},
    sql,
    sql::{Inserts, literal, or_null},
};

pub(super) const TABLE: &str = "tenure_rejected";
pub(super) const COLUMNS: &str = "id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY, flow varbinary(128) NOT NULL,
    lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL, seq bigint NOT NULL,
    error text NOT NULL, raw longblob NOT NULL, length bigint NOT NULL,
    at datetime(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3), stage varchar(16), original longblob, context longtext,
    KEY tenure_rejected_flow (flow, id), KEY tenure_rejected_token (flow, lineage, epoch, attempt, id)";

/// Query for the columns that release 0.4.0 added.
const FIND_DETAILS: &str = "SHOW COLUMNS FROM tenure_rejected WHERE Field IN ('stage', 'original', 'context')";
/// Statement that adds those columns.
const ADD_DETAILS: &str = "ALTER TABLE tenure_rejected ADD COLUMN stage varchar(16), ADD COLUMN original longblob, \
    ADD COLUMN context longtext";
const DETAIL_COLUMNS: usize = 3;

/// Maximum size of a stored error.
const MAX_ERROR_BYTES: usize = 16 * 1024;

/// Returns true if the table has the columns `stage`, `original` and `context`.
pub(super) async fn has_details(pool: &Pool) -> Result<bool, SqlError> {
    Ok(pool.query(FIND_DETAILS.to_owned()).await?.len() == DETAIL_COLUMNS)
}

/// Adds those columns to a table of an earlier release. If the user may not do that, if the table is locked, or if the
/// server would have to copy it, records are stored without them.
pub(super) async fn add_details(pool: &Pool) {
    if matches!(has_details(pool).await, Ok(false)) {
        drop(pool.query(format!("{ADD_DETAILS}, ALGORITHM=INSTANT")).await);
    }
}

/// Stores and deletes the records of all `members`. `invalid` has each member's rows that could not be encoded.
pub(super) async fn store(
    pool: &Pool,
    session: &mut Session,
    members: &[Member<Load>],
    invalid: &[Vec<RejectedRow>],
) -> Result<(), SqlError> {
    let has_records = invalid.iter().any(|rows| !rows.is_empty())
        || members.iter().any(|it| !it.rejected_rows.is_empty() || !it.submission.load.batch.rejected.is_empty());
    let has_details = has_records
        && session.run(&[FIND_DETAILS.to_owned()]).await?.iter().any(|reply| reply.rows.len() == DETAIL_COLUMNS);
    if has_records && !has_details && !pool.warned_about_originals.swap(true, Ordering::Relaxed) {
        warn!(
            sink = %pool.address,
            "cannot add three columns to tenure_rejected, so rejected records are stored without their originals; as \
             a user with the ALTER privilege, run: {ADD_DETAILS}"
        );
    }
    let statements = statements(pool, members, invalid, session.max_packet, has_details);
    session.run(&statements).await.map(drop)
}

fn statements(
    pool: &Pool,
    members: &[Member<Load>],
    invalid: &[Vec<RejectedRow>],
    max_packet: usize,
    has_details: bool,
) -> Vec<String> {
    let head = if has_details {
        "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length, stage, original, context)"
    } else {
        "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length)"
    };
    let (mut inserts, mut statements) = (Inserts::new(head, "", MAX_REQUEST_BYTES), Vec::new());
    let max_raw = (max_packet - 3 * MAX_ERROR_BYTES) / 4 * 3;
    for (Member { submission, rejected_rows, .. }, invalid) in members.iter().zip(invalid) {
        let (batch, flow) = (&submission.load.batch, || literal(submission.flow.as_str()));
        let ids = Vec::from_iter(batch.replayed.iter().filter_map(|id| Some(id.0.parse::<i64>().ok()?.to_string())));
        if !ids.is_empty() {
            statements.push(format!("DELETE FROM {TABLE} WHERE flow = {} AND id IN ({})", flow(), ids.join(",")));
        }
        let rows = rejected_rows.iter().chain(invalid).map(|it| submission.load.rejected_record(it));
        let mut needs_cleanup = false;
        for record in batch.rejected.iter().cloned().chain(rows) {
            let (Rejected { error, raw, length, .. }, token) = (&record, sql::token(submission.token));
            let error = literal(&error[..error.floor_char_boundary(MAX_ERROR_BYTES)]);
            let details = if has_details { detail_values(&record, max_raw) } else { String::new() };
            let raw = blob(&raw[..raw.len().min(max_raw.saturating_sub(details.len() / 4 * 3))]);
            inserts.push(&format!("{},{token},{},{error},{raw},{length}{details}", flow(), submission.seq));
            needs_cleanup |= pool.rejected_counts.count_and_check(submission.flow.as_str());
        }
        if needs_cleanup {
            // A subquery in the DELETE would lock rows of other flows, whereas this query locks nothing.
            statements.extend([
                "SET @oldest = 0".to_owned(),
                format!(
                    "SELECT id INTO @oldest FROM {TABLE} WHERE flow = {} \
                 ORDER BY id DESC LIMIT {MAX_REJECTED_PER_FLOW}, 1",
                    flow()
                ),
                format!(
                    "DELETE r FROM {TABLE} r FORCE INDEX (tenure_rejected_flow) \
                 WHERE flow = {} AND id BETWEEN 1 AND @oldest",
                    flow()
                ),
            ]);
        }
    }
    statements.extend(inserts.finish());
    statements
}

/// Returns the values of `stage`, `original` and `context`, each after a comma.
fn detail_values(record: &Rejected, max_raw: usize) -> String {
    // Escapes can double the size of the context.
    let details = record.details((max_raw / 2).min(MAX_VALID_REJECTED_BYTES));
    let (stage, context) = (details.stage.map(literal), details.context.as_deref().map(literal));
    format!(",{},{},{}", or_null(stage), or_null(details.original.map(blob)), or_null(context))
}

fn blob(bytes: &[u8]) -> String {
    format!("FROM_BASE64('{}')", BASE64_STANDARD.encode(bytes))
}
