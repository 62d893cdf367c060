//! Inserts the rows of a flow with several tables, so that each row is in all of its tables or in none.

use std::{slice, sync::Arc};

use rusqlite::Connection;
use tenure_connector::committer::{Member, RejectedRow, Target};

use super::{
    Rows, TableRows,
    insert::{InsertError, LeftOut, insert},
    table::Layout,
};

/// The rows of one flow that were not inserted.
pub(super) struct LeftOutOfTables {
    pub(super) rejected: Vec<RejectedRow>,
    /// The number of skipped rows for each table.
    pub(super) skipped: Vec<u64>,
}

/// An error, and the table at which it occurred.
pub(super) type TableError = (InsertError, Target);

/// Inserts one flow's rows. `layouts` has the layout of each of its tables.
pub(super) fn insert_all(
    db: &Connection,
    layouts: &[Arc<Layout>],
    member: &Member<Rows>,
) -> Result<LeftOutOfTables, TableError> {
    if !member.submission.load.has_routes() {
        return insert_until_rejected(db, layouts, TableRows::of(member));
    }
    // A rejection is rare, so try all rows together before paying for one savepoint for each row.
    let together = insert_or_undo(db, layouts, member, TableRows::of(member))?;
    if together.rejected.is_empty() {
        return Ok(together);
    }
    let mut left_out = LeftOutOfTables { rejected: Vec::new(), skipped: vec![0; layouts.len()] };
    for row in member.rows.iter().cloned().flatten() {
        let range = row..row + 1;
        let alone = insert_or_undo(db, layouts, member, TableRows::among(member, slice::from_ref(&range)))?;
        if alone.rejected.is_empty() {
            left_out.skipped.iter_mut().zip(alone.skipped).for_each(|(total, skipped)| *total += skipped);
        }
        left_out.rejected.extend(alone.rejected);
    }
    Ok(left_out)
}

/// Like [`insert_until_rejected`], but a rejection undoes all inserts.
fn insert_or_undo<'m>(
    db: &Connection,
    layouts: &[Arc<Layout>],
    member: &Member<Rows>,
    tables: impl Iterator<Item = TableRows<'m>>,
) -> Result<LeftOutOfTables, TableError> {
    let execute = |sql: &str| {
        let done = db.prepare_cached(sql).and_then(|mut statement| statement.execute([]));
        done.map(drop).map_err(|error| (InsertError::File(error), Arc::clone(&member.submission.target)))
    };
    execute("SAVEPOINT tenure_tables")?;
    let left_out = insert_until_rejected(db, layouts, tables)?;
    if !left_out.rejected.is_empty() {
        execute("ROLLBACK TO tenure_tables")?;
    }
    execute("RELEASE tenure_tables")?;
    Ok(left_out)
}

/// Writes the tables in order, and stops after the first one that rejects any rows.
fn insert_until_rejected<'m>(
    db: &Connection,
    layouts: &[Arc<Layout>],
    tables: impl Iterator<Item = TableRows<'m>>,
) -> Result<LeftOutOfTables, TableError> {
    let mut left_out = LeftOutOfTables { rejected: Vec::new(), skipped: vec![0; layouts.len()] };
    for rows in tables.filter(|rows| !rows.ranges.is_empty()) {
        let LeftOut { rejected, skipped } =
            insert(db, &layouts[rows.rank], &rows).map_err(|error| (error, Arc::clone(&rows.part.own.target)))?;
        (left_out.rejected, left_out.skipped[rows.rank]) = (rejected, skipped);
        if !left_out.rejected.is_empty() {
            break;
        }
    }
    Ok(left_out)
}
