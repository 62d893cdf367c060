//! Stores rejected records, in the same transaction as the batch that they came with, and deletes the records that
//! a batch replays.

use std::sync::atomic::Ordering;

use tenure_codec::record::{MAX_REJECTED_PER_FLOW, MAX_VALID_REJECTED_BYTES, Rejected};
use tenure_pipeline::committer::Member;
use tokio_postgres::types::Type;
use tracing::warn;

use super::{
    encoded::Encoded,
    session::{Session, Values},
    shared::Shared,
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
/// Statement that deletes each flow's oldest rejected records. It skips locked rows instead of waiting, and leaves them
/// for the next cleanup.
const DELETE_OLDEST: &str = "DELETE FROM tenure_rejected WHERE id IN (
    SELECT old.id FROM unnest($1::text[]) AS f(flow), LATERAL (
        SELECT id FROM tenure_rejected r WHERE r.flow = f.flow ORDER BY id DESC OFFSET $2 FOR UPDATE SKIP LOCKED) old)";
const DELETE_REPLAYED: &str = "DELETE FROM tenure_rejected WHERE id = ANY ($2::bigint[]) AND flow = $1";

pub(super) async fn store(
    shared: &Shared,
    session: &Session,
    members: &[Member<Encoded>],
) -> Result<(), tokio_postgres::Error> {
    let mut all: Vec<(&Member<Encoded>, Rejected)> = Vec::new();
    for member in members {
        let load = &member.submission.load;
        if !load.batch.replayed.is_empty() {
            let ids: Vec<i64> = load.batch.replayed.iter().filter_map(|id| id.0.parse().ok()).collect();
            let flow = member.submission.flow.as_str();
            session.client.execute_typed(DELETE_REPLAYED, &[(&flow, Type::TEXT), (&ids, Type::INT8_ARRAY)]).await?;
        }
        let of_rows = member.rejected_rows.iter().map(|r| load.rejected_record(r));
        all.extend(load.batch.rejected.iter().cloned().chain(of_rows).map(|rejected| (member, rejected)));
    }
    if all.is_empty() {
        return Ok(());
    }
    let submissions = || all.iter().map(|(member, _)| &member.submission);
    let mut flows: Vec<&str> = submissions().map(|submission| submission.flow.as_str()).collect();
    let lineages: Vec<i64> = submissions().map(|submission| submission.token.lineage as i64).collect();
    let epochs: Vec<i64> = submissions().map(|submission| submission.token.epoch as i64).collect();
    let attempts: Vec<i64> = submissions().map(|submission| submission.token.attempt.into()).collect();
    let seqs: Vec<i64> = submissions().map(|submission| submission.seq as i64).collect();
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
        (&contexts, text.clone()),
    ];
    let has_details = ensure_details(session).await?;
    if !has_details && !shared.warned_about_originals.swap(true, Ordering::Relaxed) {
        warn!(
            sink = %shared.address,
            "cannot add three columns to tenure_rejected, so rejected records are stored without their originals; as \
             the table's owner, run: ALTER TABLE tenure_rejected ADD COLUMN IF NOT EXISTS stage text, \
             ADD COLUMN IF NOT EXISTS original bytea, ADD COLUMN IF NOT EXISTS context text"
        );
    }
    insert(session, if has_details { values } else { &values[..8] }).await?;
    // Delete a flow's old rejected records only occasionally. Deleting requires counting them, which costs more than
    // storing new ones.
    flows.retain(|flow| shared.rejected_counts.count_and_check(flow));
    flows.dedup();
    if flows.is_empty() {
        return Ok(());
    }
    let most = MAX_REJECTED_PER_FLOW as i64;
    session.client.execute_typed(DELETE_OLDEST, &[(&flows, text), (&most, Type::INT8)]).await.map(drop)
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
