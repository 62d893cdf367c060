//! Stores rejected records, in the same transaction as the batch that they came with, and deletes the records that
//! a batch replays.

use std::{collections::HashMap, sync::atomic::Ordering};

use futures_util::future::join_all;
use tenure_codec::record::MAX_VALID_REJECTED_BYTES;
use tenure_connector::committer::Member;
use tokio_postgres::types::Type;
use tracing::warn;

use super::{
    encoded::Encoded,
    session::{Session, Values},
    shared::Shared,
};
use crate::{
    own_tables::rejected::{column_list, read},
    retention::{RejectedWrite, excess_query, read_excess},
};

/// The columns that a batch fills. The tables of releases before 0.4.0 may lack the last three.
const COLUMNS: [&str; 11] =
    ["flow", "lineage", "epoch", "attempt", "seq", "error", "raw", "length", "stage", "original", "context"];
/// The largest random distance from the highest ID at which IDs continue without the sequence. It keeps concurrent
/// transactions from choosing the same IDs, without a lock that a frozen node could hold.
const MAX_ID_DISTANCE: u32 = 1 << 24;
const DELETE_MISNUMBERED: &str = "DELETE FROM tenure_rejected WHERE id = ANY ($1)";
/// Query for whether the table has the columns that release 0.4.0 added, and whether the role may add them.
pub(super) const FIND_DETAILS: &str = "SELECT
    (SELECT count(*) = 3 FROM pg_attribute WHERE attrelid = c.oid AND attname IN ('stage', 'original', 'context')),
    pg_has_role(c.relowner, 'USAGE') FROM pg_class c WHERE c.oid = to_regclass('tenure_rejected')";
/// Statement that adds those columns. If it fails, for example because a backup has locked the table, the transaction
/// continues without them.
const ADD_DETAILS: &str = "DO $$ DECLARE previous text := current_setting('lock_timeout'); BEGIN
    PERFORM set_config('lock_timeout', '200ms', true);
    ALTER TABLE tenure_rejected ADD COLUMN IF NOT EXISTS stage text, ADD COLUMN IF NOT EXISTS original bytea,
        ADD COLUMN IF NOT EXISTS context text;
    PERFORM set_config('lock_timeout', previous, true);
EXCEPTION WHEN OTHERS THEN NULL; END $$";
/// Statement that deletes a flow's oldest rejected records. It skips locked rows instead of waiting, and leaves them for
/// the next cleanup.
const DELETE_OLDEST: &str = "DELETE FROM tenure_rejected
    WHERE id IN (SELECT id FROM tenure_rejected WHERE id = ANY ($1) FOR UPDATE SKIP LOCKED) RETURNING id";
const DELETE_REPLACED: &str = "DELETE FROM tenure_rejected WHERE id = ANY ($2::bigint[]) AND flow = $1";

pub(super) async fn store(
    shared: &Shared,
    session: &Session,
    members: &[Member<Encoded>],
) -> Result<(), tokio_postgres::Error> {
    let has_records =
        members.iter().any(|it| !it.rejected_rows.is_empty() || !it.submission.load.batch.rejected.is_empty());
    if !has_records && members.iter().all(|it| it.submission.load.batch.replayed.is_empty()) {
        return Ok(());
    }
    let has_details = has_records && ensure_details(session).await?;
    if has_records && !has_details && !shared.warned_about_originals.swap(true, Ordering::Relaxed) {
        warn!(
            sink = %shared.address,
            "cannot add three columns to tenure_rejected, so rejected records are stored without their originals; as \
             the table's owner, run: ALTER TABLE tenure_rejected ADD COLUMN IF NOT EXISTS stage text, \
             ADD COLUMN IF NOT EXISTS original bytea, ADD COLUMN IF NOT EXISTS context text"
        );
    }
    let writes = members.iter().map(|member| shared.rejected.prepare(member, &[], has_details));
    let mut writes = Vec::from_iter(writes.filter(|write| !write.records.is_empty() || !write.replaced.is_empty()));
    // The statements of all flows are pipelined. The first error is the cause of the others.
    join_all(writes.iter_mut().map(|write| delete_replaced(session, write)))
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;
    if has_records {
        insert_all(session, &writes, has_details).await?;
    }
    let cleanups = writes.iter().map(|write| clean_up(session, write, has_details));
    join_all(cleanups).await.into_iter().collect()
}

/// Deletes the records that a batch replays, and those that it rejects again.
async fn delete_replaced<T>(session: &Session, write: &mut RejectedWrite<'_, T>) -> Result<(), tokio_postgres::Error> {
    let (flow, seen_before) = (write.submission.flow.as_str(), std::mem::take(&mut write.seen_before));
    if !seen_before.is_empty() {
        let columns = column_list(str::to_owned, true);
        let query = format!(
            "SELECT found.*, place FROM unnest($2) WITH ORDINALITY AS new(bytes, place), LATERAL (
                SELECT {columns} FROM tenure_rejected WHERE flow = $1 AND raw = bytes ORDER BY id DESC LIMIT 1) AS found"
        );
        let raws = Vec::from_iter(seen_before.iter().map(|index| &*write.records[*index].raw));
        for row in session.client.query_typed(&query, &[(&flow, Type::TEXT), (&raws, Type::BYTEA_ARRAY)]).await? {
            write.include(seen_before[row.get::<_, i64>("place") as usize - 1], read(&row));
        }
    }
    let ids = write.replaced_numbers();
    if !ids.is_empty() {
        session.client.execute_typed(DELETE_REPLACED, &[(&flow, Type::TEXT), (&ids, Type::INT8_ARRAY)]).await?;
    }
    Ok(())
}

async fn clean_up<T>(
    session: &Session,
    write: &RejectedWrite<'_, T>,
    has_details: bool,
) -> Result<(), tokio_postgres::Error> {
    let Some(cleanup) = write.cleanup else { return Ok(()) };
    let rows =
        session.client.query_typed(&excess_query("$1", cleanup, has_details), &[(&write.flow(), Type::TEXT)]).await?;
    let excess = HashMap::<i64, u64>::from_iter(rows.iter().filter_map(read_excess));
    let ids = Vec::from_iter(excess.keys().copied());
    let deleted = session.client.query_typed(DELETE_OLDEST, &[(&ids, Type::INT8_ARRAY)]).await?;
    write.note_deleted(deleted.iter().filter_map(|row| excess.get(&row.get::<_, i64>(0))).sum());
    Ok(())
}

async fn insert_all<T>(
    session: &Session,
    writes: &[RejectedWrite<'_, T>],
    has_details: bool,
) -> Result<(), tokio_postgres::Error> {
    let all = Vec::from_iter(writes.iter().flat_map(|write| write.records.iter().map(move |record| (write, record))));
    let tokens = || all.iter().map(|(write, record)| write.token_of(record));
    let flows: Vec<&str> = all.iter().map(|(write, _)| write.flow()).collect();
    let lineages: Vec<i64> = tokens().map(|token| token.lineage as i64).collect();
    let epochs: Vec<i64> = tokens().map(|token| token.epoch as i64).collect();
    let attempts: Vec<i64> = tokens().map(|token| token.attempt.into()).collect();
    let seqs: Vec<i64> = all.iter().map(|(write, _)| write.submission.seq as i64).collect();
    let errors: Vec<String> = all.iter().map(|(_, r)| storable(&r.error, session.holds_unicode)).collect();
    let raws: Vec<&[u8]> = all.iter().map(|(_, r)| r.raw.as_ref()).collect();
    let lengths: Vec<i64> = all.iter().map(|(_, r)| r.length as i64).collect();
    let details = Vec::from_iter(all.iter().map(|(_, r)| r.details(MAX_VALID_REJECTED_BYTES)));
    let stages: Vec<Option<&str>> = details.iter().map(|details| details.stage).collect();
    let originals: Vec<Option<&[u8]>> = details.iter().map(|details| details.original).collect();
    let contexts: Vec<Option<&str>> = details.iter().map(|details| details.context.as_deref()).collect();
    let (text, number) = (Type::TEXT_ARRAY, Type::INT8_ARRAY);
    let values: &Values<'_> = &[
        (&flows, text.clone()),
        (&lineages, number.clone()),
        (&epochs, number.clone()),
        (&attempts, number.clone()),
        (&seqs, number.clone()),
        (&errors, text.clone()),
        (&raws, Type::BYTEA_ARRAY),
        (&lengths, number),
        (&stages, text.clone()),
        (&originals, Type::BYTEA_ARRAY),
        (&contexts, text),
    ];
    insert(session, if has_details { values } else { &values[..8] }).await
}

/// Inserts records with IDs above all stored ones. `values` has an array for each of the leading [`COLUMNS`].
///
/// The IDs normally come from the table's sequence, which nodes of earlier releases use too. Logical replication does
/// not copy a sequence, and the sink's role need not have the privilege to advance it. If the sequence is behind, the
/// records are therefore inserted again without it.
async fn insert(session: &Session, values: &Values<'_>) -> Result<(), tokio_postgres::Error> {
    let columns = COLUMNS[..values.len()].join(", ");
    let arrays = Vec::from_iter((1..=values.len()).map(|at| format!("${at}"))).join(", ");
    let rows = format!("{columns} FROM unnest({arrays}) WITH ORDINALITY AS r({columns}, place)");
    // `max` does not see the new rows. The result is NULL if their IDs are right, and otherwise lists them.
    let with_sequence = format!(
        "WITH added AS (INSERT INTO tenure_rejected ({columns}) SELECT {rows} ON CONFLICT DO NOTHING RETURNING id)
         SELECT CASE WHEN count(*) < cardinality($1) OR min(id) < (SELECT max(id) FROM tenure_rejected)
                     THEN coalesce(array_agg(id), ARRAY[]::bigint[]) END FROM added"
    );
    let result = session.client.query_typed(&with_sequence, values).await?;
    let Some(misnumbered) = result.first().and_then(|row| row.get::<_, Option<Vec<i64>>>(0)) else { return Ok(()) };
    session.client.execute_typed(DELETE_MISNUMBERED, &[(&misnumbered, Type::INT8_ARRAY)]).await?;
    let without_sequence = format!(
        "INSERT INTO tenure_rejected (id, {columns}) OVERRIDING SYSTEM VALUE
         SELECT (SELECT coalesce(max(id), 0) + (random() * {MAX_ID_DISTANCE})::bigint FROM tenure_rejected)
                + place, {rows}"
    );
    session.client.execute_typed(&without_sequence, values).await.map(drop)
}

/// Adds the columns `stage`, `original` and `context` to a table of an earlier release, if that is possible. Returns true
/// if the table has them.
async fn ensure_details(session: &Session) -> Result<bool, tokio_postgres::Error> {
    let (has_details, may_add) = find_details(session).await?;
    if has_details || !may_add {
        return Ok(has_details);
    }
    session.client.batch_execute(ADD_DETAILS).await?;
    Ok(find_details(session).await?.0)
}

async fn find_details(session: &Session) -> Result<(bool, bool), tokio_postgres::Error> {
    let rows = session.client.query_typed(FIND_DETAILS, &[]).await?;
    Ok(rows.first().map_or((false, false), |row| (row.get(0), row.get(1))))
}

/// Escapes any characters that the database cannot store. An error message can contain them, because it may quote a
/// value that was rejected for containing them.
pub(super) fn storable(text: &str, holds_unicode: bool) -> String {
    let keeps = |c: &char| *c != '\0' && (holds_unicode || c.is_ascii());
    if text.chars().all(|c| keeps(&c)) {
        return text.to_owned();
    }
    text.chars().map(|c| if keeps(&c) { c.to_string() } else { c.escape_unicode().to_string() }).collect()
}
