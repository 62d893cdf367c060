//! The statements for the table `tenure_gaps`.

use std::{collections::BTreeSet, ops::Range, path::Path, sync::LazyLock};

use rusqlite::{Connection, OptionalExtension, params, params_from_iter, types::Value};
use tenure_connector::sink::{archive::StoredGaps, ledger::LedgerError};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::gap::{Gap, MAX_GAPS_PER_FLOW, SinkTime};

use super::{
    fault::ErrorClass,
    time::{self, to_millis, to_text},
};
use crate::own_tables::gaps::{COLUMNS, GapField, KEY_COLUMNS, NEWEST_FIRST, OLDEST_FIRST, column_list, read, sorted};

/// The table has row IDs, so that its primary key is a narrow index of its own. Finding a flow's oldest gaps scans only
/// that index.
const CREATE_TABLE: &str = "
CREATE TABLE IF NOT EXISTS tenure_gaps (
    flow TEXT NOT NULL,
    lineage INTEGER NOT NULL, epoch INTEGER NOT NULL, attempt INTEGER NOT NULL,
    seq INTEGER NOT NULL, part INTEGER NOT NULL,
    kind TEXT NOT NULL, reason TEXT NOT NULL, detail TEXT NOT NULL, last_error TEXT,
    started_at TEXT NOT NULL, is_start_exact INTEGER NOT NULL, ended_at TEXT, last_commit_at TEXT,
    position_before TEXT, position_after TEXT, records TEXT, missing INTEGER,
    PRIMARY KEY (flow, lineage, epoch, attempt, seq, part)
)";

/// The start of a query for rows that [`read`] can read.
static SELECT: LazyLock<String> = LazyLock::new(|| format!("SELECT {} FROM tenure_gaps", column_list(to_millis)));

/// Creates the table if it is missing, and checks that it has all columns. An existing table needs no write lock.
pub(super) fn ensure(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch(CREATE_TABLE)?;
    db.prepare_cached(&format!("{} LIMIT 0", *SELECT))?.exists([]).map(drop)
}

/// Reads the gap with the highest key for each flow that has one.
pub(super) fn latest(db: &Connection, flows: &[FlowId]) -> rusqlite::Result<Vec<Gap>> {
    let mut query = db.prepare_cached(&format!("{} WHERE flow = ? ORDER BY {NEWEST_FIRST} LIMIT 1", *SELECT))?;
    let mut gaps = Vec::new();
    for flow in flows {
        gaps.extend(query.query_row([flow.as_str()], |row| Ok(read(row))).optional()?.flatten());
    }
    Ok(gaps)
}

/// Inserts or replaces the gaps, and deletes the oldest gaps of the flows that gained a row.
pub(super) fn store(db: &Connection, gaps: &[Gap]) -> rusqlite::Result<()> {
    let mark = |(at, (_, field)): (usize, &(&str, GapField))| match field {
        GapField::Time(_) => to_text(&format!("?{}", at + 1)),
        GapField::Text(_) | GapField::Integer(_) | GapField::Flag(_) => format!("?{}", at + 1),
    };
    let (names, marks) = (COLUMNS.map(|(name, _)| name), Vec::from_iter(COLUMNS.iter().enumerate().map(mark)));
    let pairs = |at: Range<usize>| format!("({}) = ({})", names[at.clone()].join(", "), marks[at].join(", "));
    let (key, others) = (pairs(0..KEY_COLUMNS), pairs(KEY_COLUMNS..COLUMNS.len()));
    let mut update = db.prepare_cached(&format!("UPDATE tenure_gaps SET {others} WHERE {key}"))?;
    let mut insert =
        db.prepare_cached(&format!("INSERT INTO tenure_gaps ({}) VALUES ({})", names.join(", "), marks.join(", ")))?;
    let mut grown = BTreeSet::new();
    for gap in gaps {
        let row = COLUMNS.map(|(_, field)| match field {
            GapField::Text(of) => Value::from(of(gap).map(String::from)),
            GapField::Integer(of) | GapField::Time(of) => of(gap).into(),
            GapField::Flag(of) => of(gap).into(),
        });
        if update.execute(params_from_iter(&row))? == 0 {
            insert.execute(params_from_iter(&row))?;
            grown.insert(gap.flow.as_str());
        }
    }
    let mut delete_oldest = db.prepare_cached(&format!(
        "DELETE FROM tenure_gaps WHERE flow = ?1 AND ({OLDEST_FIRST}) <=
         (SELECT {OLDEST_FIRST} FROM tenure_gaps WHERE flow = ?1 ORDER BY {NEWEST_FIRST} LIMIT 1 OFFSET {MAX_GAPS_PER_FLOW})"
    ))?;
    grown.into_iter().try_for_each(|flow| delete_oldest.execute([flow]).map(drop))
}

/// Reads the gaps for [`Archive::gaps`](tenure_connector::sink::archive::Archive::gaps). The table must exist.
pub(super) fn recent(db: &Connection, flows: &[FlowId], window_ms: u64, limit: usize) -> rusqlite::Result<StoredGaps> {
    let now = time::now(db)?;
    let mut query = db.prepare(&format!(
        "{} WHERE flow IN (SELECT value FROM json_each(?1)) AND (ended_at IS NULL OR ended_at >= {})
         ORDER BY started_at DESC, {NEWEST_FIRST} LIMIT ?3",
        *SELECT,
        to_text("?2")
    ))?;
    let ids = serde_json::Value::from_iter(flows.iter().map(FlowId::as_str)).to_string();
    let (from, limit) = (now.saturating_sub_unsigned(window_ms).max(0), i64::try_from(limit).unwrap_or(i64::MAX));
    let rows = query.query_map(params![ids, from, limit], |row| Ok(read(row)))?;
    let gaps = sorted(rows.filter_map(Result::transpose).collect::<rusqlite::Result<_>>()?);
    let mut stored = StoredGaps { now, gaps, ..StoredGaps::default() };
    let oldest =
        format!("SELECT {} FROM tenure_gaps WHERE flow = ? ORDER BY {OLDEST_FIRST} LIMIT 1", to_millis("started_at"));
    let mut oldest = db.prepare(&oldest)?;
    for flow in flows {
        let since: Option<SinkTime> = oldest.query_row([flow.as_str()], |row| row.get(0)).optional()?.flatten();
        stored.recorded_since.extend(since.map(|since| (flow.clone(), since)));
    }
    Ok(stored)
}

/// Classifies an error of one of the statements above.
pub(super) fn ledger_error(path: &Path, error: &rusqlite::Error) -> LedgerError {
    let path = path.display();
    // An error in the text of a statement, such as a missing column, has no result code and quotes the whole statement.
    let (class, cause) = match error {
        rusqlite::Error::SqlInputError { msg, .. } => (ErrorClass::Table, msg.clone()),
        error => (ErrorClass::of(error), error.to_string()),
    };
    let remedy = match class {
        ErrorClass::Transient | ErrorClass::Ambiguous => {
            return LedgerError::Failed(Reason::new(Code::SinkUnreachable, format!("{path}: {error}")));
        }
        ErrorClass::Row | ErrorClass::Table => {
            "rename or drop the existing tenure_gaps, so that Tenure can create its own"
        }
        ErrorClass::Other => "check that the file is writable, and run `PRAGMA integrity_check` on it",
    };
    LedgerError::Unavailable(format!("{path}: cannot use the table tenure_gaps: {cause}; {remedy}"))
}
