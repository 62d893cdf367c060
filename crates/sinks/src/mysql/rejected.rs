//! Stores rejected records and deletes replayed ones, in the transaction of their batch.

use std::sync::atomic::Ordering;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use tenure_codec::record::{MAX_VALID_REJECTED_BYTES, Rejected};
use tenure_connector::committer::{Member, RejectedRow};
use tracing::warn;

use super::{
    error::SqlError,
    load::Load,
    pool::Pool,
    session::{MAX_REQUEST_BYTES, Session},
    sql,
    sql::{Inserts, literal, or_null, to_millis},
};
use crate::{
    own_tables::rejected::{column_list, read},
    retention::{RejectedWrite, excess_query, read_excess},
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
/// Maximum number of IDs in one statement.
const MAX_DELETED_IDS: usize = 1_000;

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
    let max_raw = (session.max_packet - 3 * MAX_ERROR_BYTES) / 4 * 3;
    let writes =
        members.iter().zip(invalid).map(|(member, invalid)| pool.rejected.prepare(member, invalid, has_details));
    let mut writes = Vec::from_iter(writes.filter(|write| !write.records.is_empty() || !write.replaced.is_empty()));
    include_repeats(session, &mut writes, max_raw).await?;
    session.run(&statements(&writes, max_raw, has_details)).await?;
    writes.retain(|write| write.cleanup.is_some());
    let queries = Vec::from_iter(
        writes.iter().filter_map(|it| Some(excess_query(&literal(it.flow()), it.cleanup?, has_details))),
    );
    for (write, reply) in writes.iter().zip(session.run(&queries).await?) {
        let (ids, records): (Vec<i64>, Vec<u64>) = reply.rows.iter().filter_map(read_excess).unzip();
        session.run(&Vec::from_iter(deletions(write.flow(), &ids))).await?;
        write.note_deleted(records.into_iter().sum());
    }
    Ok(())
}

/// Finds the stored records that the batches reject again.
async fn include_repeats<T>(
    session: &mut Session,
    writes: &mut [RejectedWrite<'_, T>],
    max_raw: usize,
) -> Result<(), SqlError> {
    let (mut places, mut queries) = (Vec::new(), Vec::new());
    for (at, write) in writes.iter().enumerate() {
        for index in write.seen_before.iter().filter(|index| write.records[**index].raw.len() <= max_raw) {
            let (columns, flow, raw) =
                (column_list(to_millis, true), literal(write.flow()), &write.records[*index].raw);
            places.push((at, *index));
            queries.push(format!(
                "SELECT {columns} FROM {TABLE} FORCE INDEX (tenure_rejected_flow) \
                 WHERE flow = {flow} AND length = {} AND raw = {} ORDER BY id DESC LIMIT 1",
                write.records[*index].length,
                blob(raw)
            ));
        }
    }
    for ((at, index), reply) in places.into_iter().zip(session.run(&queries).await?) {
        writes[at].include(index, reply.rows.first().and_then(read));
    }
    Ok(())
}

/// Returns the statements that delete rows by their IDs. A range or a subquery would lock rows of other flows.
fn deletions(flow: &str, ids: &[i64]) -> impl Iterator<Item = String> {
    ids.chunks(MAX_DELETED_IDS).map(|ids| {
        let ids = Vec::from_iter(ids.iter().map(i64::to_string)).join(",");
        format!("DELETE r FROM {TABLE} r FORCE INDEX (PRIMARY) WHERE flow = {} AND id IN ({ids})", literal(flow))
    })
}

fn statements<T>(writes: &[RejectedWrite<'_, T>], max_raw: usize, has_details: bool) -> Vec<String> {
    let head = if has_details {
        "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length, stage, original, context)"
    } else {
        "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length)"
    };
    let (mut inserts, mut statements) = (Inserts::new(head, "", MAX_REQUEST_BYTES), Vec::new());
    for write in writes {
        statements.extend(deletions(write.flow(), &write.replaced_numbers()));
        for record in &write.records {
            let (Rejected { error, raw, length, .. }, token) = (record, sql::token(write.token_of(record)));
            let error = literal(&error[..error.floor_char_boundary(MAX_ERROR_BYTES)]);
            let details = if has_details { detail_values(record, max_raw) } else { String::new() };
            let raw = blob(&raw[..raw.len().min(max_raw.saturating_sub(details.len() / 4 * 3))]);
            let (flow, seq) = (literal(write.flow()), write.submission.seq);
            inserts.push(&format!("{flow},{token},{seq},{error},{raw},{length}{details}"));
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
