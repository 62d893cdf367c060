//! Stores rejected records and deletes replayed ones, in the same transaction as the batch that they came with.

use rusqlite::{
    Connection, OptionalExtension as _, ToSql, params,
    types::{Assign, ValueRef},
};
use tenure_codec::record::{MAX_VALID_REJECTED_BYTES, StoredDetails};
use tenure_connector::committer::{Member, RejectedRow};
use tenure_document::token::Token;

use super::{Rows, time};
use crate::{
    cleanup::Cleanup,
    own_tables::rejected::{column_list, read},
    retention::{RejectedHistory, excess_query, read_excess},
};

/// SQL that adds the columns of release 0.4.0 to a table of an earlier release.
const ADD_DETAILS: &str = "ALTER TABLE tenure_rejected ADD COLUMN stage TEXT;
    ALTER TABLE tenure_rejected ADD COLUMN original BLOB;
    ALTER TABLE tenure_rejected ADD COLUMN context TEXT";

const DELETE: &str = "DELETE FROM tenure_rejected WHERE id = ? AND flow = ?";

/// Stores the batch's rejected records and the rows that the table has refused, and deletes the records that it replays.
pub(super) fn store(
    db: &Connection,
    history: &RejectedHistory,
    member: &Member<Rows>,
    refused: &[RejectedRow],
) -> rusqlite::Result<()> {
    let (mut write, flow) = (history.prepare(member, refused, true), member.submission.flow.as_str());
    if !write.replaced.is_empty() {
        // A replay reads the records in the order of their tokens. The first replay creates the index for that order, so
        // that other files do not have to build or maintain it.
        db.execute_batch(
            "CREATE INDEX IF NOT EXISTS tenure_rejected_token ON tenure_rejected (flow, lineage, epoch, attempt)",
        )?;
    }
    if !write.records.is_empty() && !has_details(db)? {
        db.execute_batch(ADD_DETAILS)?;
    }
    for index in std::mem::take(&mut write.seen_before) {
        let columns = column_list(time::to_millis, true);
        let query =
            format!("SELECT {columns} FROM tenure_rejected WHERE flow = ? AND raw = ? ORDER BY id DESC LIMIT 1");
        let found =
            db.prepare_cached(&query)?.query_row(params![flow, Raw(&write.records[index].raw)], |row| Ok(read(row)));
        write.include(index, found.optional()?.flatten());
    }
    for id in write.replaced_numbers() {
        db.prepare_cached(DELETE)?.execute(params![id, flow])?;
    }
    for rejected in &write.records {
        let (seq, length) = (member.submission.seq as i64, rejected.length as i64);
        let Token { lineage, epoch, attempt } = write.token_of(rejected);
        let StoredDetails { stage, original, context } = rejected.details(MAX_VALID_REJECTED_BYTES);
        let (error, raw, original, context) =
            (&*rejected.error, Raw(&rejected.raw), original.map(Raw), context.as_deref());
        let (lineage, epoch) = (lineage as i64, epoch as i64);
        let mut insert = db.prepare_cached(
            "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length, stage, original, context, at)
             VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))",
        )?;
        insert.execute(params![flow, lineage, epoch, attempt, seq, error, raw, length, stage, original, context])?;
    }
    if let Some(cleanup) = write.cleanup {
        write.note_deleted(delete_oldest(db, flow, cleanup)?);
    }
    Ok(())
}

/// Returns true if the table has the columns `stage`, `original` and `context`.
pub(super) fn has_details(db: &Connection) -> rusqlite::Result<bool> {
    db.prepare_cached("SELECT 1 FROM pragma_table_info('tenure_rejected') WHERE name = 'context'")?.exists([])
}

/// Returns the number of records that the deleted rows stood for.
fn delete_oldest(db: &Connection, flow: &str, cleanup: Cleanup) -> rusqlite::Result<u64> {
    let mut query = db.prepare_cached(&excess_query("?1", cleanup, true))?;
    let excess = query.query_map([flow], |row| Ok(read_excess(row)))?.collect::<rusqlite::Result<Vec<_>>>()?;
    let delete = |(id, records)| db.prepare_cached(DELETE)?.execute(params![id, flow]).map(|_| records);
    excess.into_iter().flatten().map(delete).sum()
}

/// A record's bytes, bound as text if they are valid UTF-8 so that users can read them, and as a blob otherwise.
struct Raw<'r>(&'r [u8]);

impl ToSql for Raw<'_> {
    fn to_sql(&self, target: Assign<'_>) -> rusqlite::Result<()> {
        let value = if std::str::from_utf8(self.0).is_ok() { ValueRef::Text(self.0) } else { ValueRef::Blob(self.0) };
        value.to_sql(target)
    }
}
