//! The statements for the table `tenure_gaps`.

use std::{collections::BTreeSet, path::Path, sync::LazyLock};

use rusqlite::{Connection, OptionalExtension, Row, params};
use tenure_core::{
    flow::{
        Reason,
        gap::{Gap, GapKey, GapKind, GapRecords, MAX_GAPS_PER_FLOW, SinkTime},
        reason::Code,
    },
    id::FlowId,
    token::Token,
};
use tenure_pipeline::sink::{archive::StoredGaps, ledger::LedgerError};

use super::{
    fault::ErrorClass,
    time::{self, to_millis, to_text},
};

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
const KEY: &str = "lineage, epoch, attempt, seq, part";
const NEWEST_FIRST: &str = "lineage DESC, epoch DESC, attempt DESC, seq DESC, part DESC";

/// The start of a query for rows that [`parsed`] can read.
static SELECT: LazyLock<String> = LazyLock::new(|| {
    let [started_at, ended_at, last_commit_at] = ["started_at", "ended_at", "last_commit_at"].map(to_millis);
    format!(
        "SELECT flow, {KEY}, kind, reason, detail, last_error, {started_at}, is_start_exact, {ended_at},
         {last_commit_at}, position_before, position_after, records, missing FROM tenure_gaps"
    )
});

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
        gaps.extend(query.query_row([flow.as_str()], |row| Ok(parsed(row))).optional()?.flatten());
    }
    Ok(gaps)
}

/// Inserts or replaces the gaps, and deletes the oldest gaps of the flows that gained a row.
pub(super) fn store(db: &Connection, gaps: &[Gap]) -> rusqlite::Result<()> {
    let columns = "kind, reason, detail, last_error, started_at, is_start_exact, ended_at, last_commit_at, \
        position_before, position_after, records, missing";
    let [started_at, ended_at, last_commit_at] = ["?11", "?13", "?14"].map(to_text);
    let values = format!("?7, ?8, ?9, ?10, {started_at}, ?12, {ended_at}, {last_commit_at}, ?15, ?16, ?17, ?18");
    let mut update = db.prepare_cached(&format!(
        "UPDATE tenure_gaps SET ({columns}) = ({values}) WHERE (flow, {KEY}) = (?1, ?2, ?3, ?4, ?5, ?6)"
    ))?;
    let mut insert = db.prepare_cached(&format!(
        "INSERT INTO tenure_gaps (flow, {KEY}, {columns}) VALUES (?1, ?2, ?3, ?4, ?5, ?6, {values})"
    ))?;
    let mut grown = BTreeSet::new();
    for gap in gaps {
        let GapKey { token, seq, part } = gap.key;
        let row = params![
            gap.flow.as_str(),
            token.lineage as i64,
            token.epoch as i64,
            token.attempt,
            seq as i64,
            part,
            gap.kind.as_str(),
            gap.reason,
            gap.detail,
            gap.last_error,
            gap.started_at,
            gap.is_start_exact,
            gap.ended_at,
            gap.last_commit_at,
            gap.position_before,
            gap.position_after,
            gap.records.map(GapRecords::as_str),
            gap.missing.map(|missing| i64::try_from(missing).unwrap_or(i64::MAX)),
        ];
        if update.execute(row)? == 0 {
            insert.execute(row)?;
            grown.insert(gap.flow.as_str());
        }
    }
    let mut delete_oldest = db.prepare_cached(&format!(
        "DELETE FROM tenure_gaps WHERE flow = ?1 AND ({KEY}) <=
         (SELECT {KEY} FROM tenure_gaps WHERE flow = ?1 ORDER BY {NEWEST_FIRST} LIMIT 1 OFFSET {MAX_GAPS_PER_FLOW})"
    ))?;
    grown.into_iter().try_for_each(|flow| delete_oldest.execute([flow]).map(drop))
}

/// Reads the gaps for [`Archive::gaps`](tenure_pipeline::sink::archive::Archive::gaps). The table must exist.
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
    let rows = query.query_map(params![ids, from, limit], |row| Ok(parsed(row)))?;
    let mut gaps: Vec<Gap> = rows.filter_map(Result::transpose).collect::<rusqlite::Result<_>>()?;
    gaps.sort_by(|a, b| (&a.flow, a.key).cmp(&(&b.flow, b.key)));

    let mut stored = StoredGaps { now, gaps, ..StoredGaps::default() };
    let oldest = format!("SELECT {} FROM tenure_gaps WHERE flow = ? ORDER BY {KEY} LIMIT 1", to_millis("started_at"));
    let mut oldest = db.prepare(&oldest)?;
    for flow in flows {
        let since: Option<SinkTime> = oldest.query_row([flow.as_str()], |row| row.get(0)).optional()?.flatten();
        stored.recorded_since.extend(since.map(|since| (flow.clone(), since)));
    }
    Ok(stored)
}

/// Parses a row of [`SELECT`]. Returns `None` for a row that a user has made unreadable, so that it cannot stop the
/// ledger of other flows.
fn parsed(row: &Row<'_>) -> Option<Gap> {
    let number = |at: usize| row.get::<_, i64>(at).ok().map(|n| n as u64);
    let time = |at: usize| row.get::<_, SinkTime>(at).ok();
    let text = |at: usize| row.get::<_, String>(at).ok();
    let token = Token { lineage: number(1)?, epoch: number(2)?, attempt: number(3)? as u32 };
    Some(Gap {
        flow: FlowId::new(&text(0)?).ok()?,
        key: GapKey { token, seq: number(4)?, part: number(5)? as u32 },
        kind: GapKind::parse(&text(6)?),
        reason: text(7)?,
        detail: text(8)?,
        last_error: text(9),
        started_at: time(10)?,
        is_start_exact: number(11)? != 0,
        ended_at: time(12),
        last_commit_at: time(13),
        position_before: text(14),
        position_after: text(15),
        records: text(16).as_deref().map(GapRecords::parse),
        missing: number(17),
    })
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
