//! Stores rejected records and deletes replayed ones, in the same transaction as the batch that they came with.

use std::collections::HashMap;

use rusqlite::{
    Connection, ToSql, params,
    types::{ToSqlOutput, ValueRef},
};
use tenure_codec::record::{MAX_REJECTED_PER_FLOW, MAX_VALID_REJECTED_BYTES, Rejected, StoredDetails};
use tenure_document::{id::FlowId, token::Token};
use tenure_pipeline::committer::{Member, RejectedRow};

use super::Rows;

/// Number of rejected records that a flow may store beyond [`MAX_REJECTED_PER_FLOW`] before the oldest records are
/// deleted. Finding the oldest records requires a scan of all the flow's rejected records, which is too slow to do for
/// every batch.
const MAX_EXCESS: usize = MAX_REJECTED_PER_FLOW / 10;

/// SQL that adds the columns of release 0.4.0 to a table of an earlier release.
const ADD_DETAILS: &str = "ALTER TABLE tenure_rejected ADD COLUMN stage TEXT;
    ALTER TABLE tenure_rejected ADD COLUMN original BLOB;
    ALTER TABLE tenure_rejected ADD COLUMN context TEXT";

/// For each flow, the number of records rejected since the last cleanup of that flow's old rejected records.
#[derive(Default)]
pub(super) struct RejectedCounts(HashMap<FlowId, usize>);

impl RejectedCounts {
    /// Stores the batch's rejected records and the rows that the table rejected.
    pub(super) fn store(
        &mut self,
        db: &Connection,
        member: &Member<Rows>,
        rejected_rows: &[RejectedRow],
    ) -> rusqlite::Result<()> {
        let load = &member.submission.load;
        let of_rows = member.rejected_rows.iter().chain(rejected_rows).map(|it| load.rejected_record(it));
        let all: Vec<Rejected> = load.batch.rejected.iter().cloned().chain(of_rows).collect();
        if all.is_empty() {
            return Ok(());
        }
        let Token { lineage, epoch, attempt } = member.submission.token;
        let flow = member.submission.flow.as_str();
        if !has_details(db)? {
            db.execute_batch(ADD_DETAILS)?;
        }
        let mut insert = db.prepare_cached(
            "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length, stage, original, context, at)
             VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))",
        )?;
        // Skip the oldest records of an oversized batch, because they would be deleted immediately.
        for rejected in &all[all.len().saturating_sub(MAX_REJECTED_PER_FLOW)..] {
            let (seq, length) = (member.submission.seq as i64, rejected.length as i64);
            let StoredDetails { stage, original, context } = rejected.details(MAX_VALID_REJECTED_BYTES);
            let (error, raw, original, context) =
                (&*rejected.error, Raw(&rejected.raw), original.map(Raw), context.as_deref());
            let (lineage, epoch) = (lineage as i64, epoch as i64);
            insert
                .execute(params![flow, lineage, epoch, attempt, seq, error, raw, length, stage, original, context])?;
        }
        // On a flow's first batch, it is not known how many rejected records the flow has already stored. Start the
        // counter at `MAX_EXCESS` to force a cleanup.
        let since = self.0.entry(member.submission.flow.clone()).or_insert(MAX_EXCESS);
        *since += all.len();
        if *since >= MAX_EXCESS {
            *since = 0;
            delete_oldest(db, flow)?;
        }
        Ok(())
    }
}

/// Returns true if the table has the columns `stage`, `original` and `context`.
pub(super) fn has_details(db: &Connection) -> rusqlite::Result<bool> {
    db.prepare_cached("SELECT 1 FROM pragma_table_info('tenure_rejected') WHERE name = 'context'")?.exists([])
}

/// Deletes the rejected records that the batch replays.
pub(super) fn delete_replayed(db: &Connection, member: &Member<Rows>) -> rusqlite::Result<()> {
    let replayed = &member.submission.load.batch.replayed;
    if replayed.is_empty() {
        return Ok(());
    }
    // A replay reads the records in the order of their tokens. The first replay creates the index for that order, so
    // that other files do not have to build or maintain it.
    db.execute_batch(
        "CREATE INDEX IF NOT EXISTS tenure_rejected_token ON tenure_rejected (flow, lineage, epoch, attempt)",
    )?;
    let mut delete = db.prepare_cached("DELETE FROM tenure_rejected WHERE id = ? AND flow = ?")?;
    let mut ids = replayed.iter().filter_map(|id| id.0.parse::<i64>().ok());
    ids.try_for_each(|id| delete.execute(params![id, member.submission.flow.as_str()]).map(drop))
}

fn delete_oldest(db: &Connection, flow: &str) -> rusqlite::Result<()> {
    let sql = "DELETE FROM tenure_rejected WHERE flow = ?1 AND id <=
        (SELECT id FROM tenure_rejected WHERE flow = ?1 ORDER BY id DESC LIMIT 1 OFFSET ?2)";
    db.prepare_cached(sql)?.execute(params![flow, MAX_REJECTED_PER_FLOW as i64]).map(drop)
}

/// A record's bytes, bound as text if they are valid UTF-8 so that users can read them, and as a blob otherwise.
struct Raw<'r>(&'r [u8]);

impl ToSql for Raw<'_> {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        let value = if std::str::from_utf8(self.0).is_ok() { ValueRef::Text(self.0) } else { ValueRef::Blob(self.0) };
        Ok(ToSqlOutput::Borrowed(value))
    }
}
