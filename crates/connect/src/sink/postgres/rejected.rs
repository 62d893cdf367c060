//! Stores rejected records, in the same transaction as the batch that they came with.

use tokio_postgres::types::Type;

use super::{encoded::Encoded, session::Session, shared::Shared};
use crate::{
    record::Rejected,
    sink::{
        committer::Member,
        rejected::{ASIDE_KEPT, refused_row},
    },
};

const KEEP: &str = "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length)
    SELECT * FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::bigint[], $5::bigint[], $6::text[], $7::bytea[], $8::bigint[])";
/// Statement that deletes each flow's oldest rejected records. It skips locked rows instead of waiting, and leaves them
/// for the next cleanup.
const FORGET_OLD: &str = "DELETE FROM tenure_rejected WHERE id IN (
    SELECT old.id FROM unnest($1::text[]) AS f(flow), LATERAL (
        SELECT id FROM tenure_rejected r WHERE r.flow = f.flow ORDER BY id DESC OFFSET $2 FOR UPDATE SKIP LOCKED) old)";

pub(super) async fn keep_aside(
    shared: &Shared,
    session: &Session,
    members: &[Member<Encoded>],
) -> Result<(), tokio_postgres::Error> {
    let mut all: Vec<(&Member<Encoded>, Rejected)> = Vec::new();
    for member in members {
        let load = &member.what.load;
        let of_rows = member.aside.iter().map(|r| refused_row(&load.layout().columns, load.rows.row(r.row), r));
        all.extend(load.rejected.iter().cloned().chain(of_rows).map(|rejected| (member, rejected)));
    }
    if all.is_empty() {
        return Ok(());
    }
    let whats = || all.iter().map(|(member, _)| &member.what);
    let mut flows: Vec<&str> = whats().map(|what| what.flow.as_str()).collect();
    let lineages: Vec<i64> = whats().map(|what| what.token.lineage as i64).collect();
    let epochs: Vec<i64> = whats().map(|what| what.token.epoch as i64).collect();
    let attempts: Vec<i64> = whats().map(|what| what.token.attempt.into()).collect();
    let seqs: Vec<i64> = whats().map(|what| what.seq as i64).collect();
    let errors: Vec<String> = all.iter().map(|(_, r)| told(&r.error, session.holds_unicode)).collect();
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
    session.client.execute_typed(KEEP, &values).await?;
    // Counting a flow's rejected records costs more than storing them, so old ones are deleted only occasionally.
    flows.retain(|flow| shared.kept.one_more(flow));
    flows.dedup();
    if flows.is_empty() {
        return Ok(());
    }
    let most = ASIDE_KEPT as i64;
    session.client.execute_typed(FORGET_OLD, &[(&flows, text), (&most, Type::INT8)]).await.map(drop)
}

/// Escapes the characters in an error message that the database cannot store. The message may quote the very value that
/// was rejected for such a character.
fn told(error: &str, holds_unicode: bool) -> String {
    let keeps = |c: &char| *c != '\0' && (holds_unicode || c.is_ascii());
    error.chars().map(|c| if keeps(&c) { c.to_string() } else { c.escape_unicode().to_string() }).collect()
}
