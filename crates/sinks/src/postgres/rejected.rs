//! Stores rejected records, in the same transaction as the batch that they came with, and deletes the records that
//! a batch replays.

use tenure_codec::record::{MAX_REJECTED_PER_FLOW, Rejected};
use tenure_pipeline::committer::Member;
use tokio_postgres::types::Type;

use super::{encoded::Encoded, session::Session, shared::Shared};
use crate::rejected::rejected_record;

const INSERT_REJECTED: &str = "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length)
    SELECT * FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::bigint[], $5::bigint[], $6::text[], $7::bytea[], $8::bigint[])";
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
        if !load.replayed.is_empty() {
            let ids: Vec<i64> = load.replayed.iter().filter_map(|id| id.0.parse().ok()).collect();
            let flow = member.submission.flow.as_str();
            session.client.execute_typed(DELETE_REPLAYED, &[(&flow, Type::TEXT), (&ids, Type::INT8_ARRAY)]).await?;
        }
        let of_rows =
            member.rejected_rows.iter().map(|r| rejected_record(&load.layout().columns, &load.rows, r, &load.tap));
        all.extend(load.rejected.iter().cloned().chain(of_rows).map(|rejected| (member, rejected)));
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
    let (text, number) = (Type::TEXT_ARRAY, Type::INT8_ARRAY);
    let values: [_; 8] = [
        (&flows as _, text.clone()),
        (&lineages as _, number.clone()),
        (&epochs as _, number.clone()),
        (&attempts as _, number.clone()),
        (&seqs as _, number.clone()),
        (&errors as _, text.clone()),
        (&raws as _, Type::BYTEA_ARRAY),
        (&lengths as _, number),
    ];
    session.client.execute_typed(INSERT_REJECTED, &values).await?;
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

/// Escapes any characters that the database cannot store. An error message can contain them, because it may quote a
/// value that was rejected for containing them.
pub(super) fn storable(text: &str, holds_unicode: bool) -> String {
    let keeps = |c: &char| *c != '\0' && (holds_unicode || c.is_ascii());
    if text.chars().all(|c| keeps(&c)) {
        return text.to_owned();
    }
    text.chars().map(|c| if keeps(&c) { c.to_string() } else { c.escape_unicode().to_string() }).collect()
}
