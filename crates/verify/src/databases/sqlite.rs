//! Reads what `tenure verify` needs from a SQLite file, opened read-only. A read transaction sees one snapshot. Reading
//! does not block writers if the file is in WAL mode. The sink creates all its files in that mode.

use std::{collections::BTreeMap, path::Path, sync::mpsc, thread, time::Duration};

use rusqlite::{Connection, ErrorCode, OpenFlags, Row, types::ValueRef};

use super::{VerifyError, no_trail, queries, queries::quoted};
use crate::{
    broker::{OffsetColumns, PartitionTally},
    fence::{Fence, Fences, Rank},
    finding::Finding,
    moment::{SinkFacts, gaps_to_read, rejected_to_read},
    rows::{RecordedGap, RejectedRecords, Run, Tallies},
    target::{CheckedSink, CheckedTable},
    trail::{AUDIT_TABLE, Trail, TrailEntry, TrailSummary},
};

/// How long to wait for a locked database. A writer only holds the lock while it flushes a batch.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
const AGE_SQL: &str = "CAST((julianday('now') - julianday(at)) * 86400 AS INTEGER)";

/// An open SQLite database file.
pub struct File {
    path: String,
    db: Connection,
    limit: Duration,
}

impl File {
    pub(super) fn open(path: &str, limit: Duration) -> Result<File, VerifyError> {
        let db = connect(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        let file = File { path: path.to_owned(), db, limit };
        file.db.execute_batch("PRAGMA query_only = on").map_err(|error| file.blame(&error))?;
        Ok(file)
    }

    pub(super) fn name(&self) -> String {
        format!("sqlite {}", self.path)
    }

    pub(super) fn fences(&self) -> Result<Option<Fences>, VerifyError> {
        Ok(self.in_snapshot(fences)?.fences)
    }

    pub(super) fn has(&self, table: &str) -> Result<bool, VerifyError> {
        columns(&self.db, table).map(|found| !found.is_empty()).map_err(|error| self.blame(&error))
    }

    pub(super) fn read_facts(&self, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        self.in_snapshot(|db| Ok(self.facts(db, target))).and_then(|facts| facts)
    }

    fn facts(&self, db: &Connection, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        let read = || -> rusqlite::Result<SinkFacts> { Ok(SinkFacts { rejected: count_rejected(db)?, ..fences(db)? }) };
        let mut facts = read().map_err(|error| self.blame(&error))?;
        for table in &target.tables {
            let tallies = self.tallies(db, table)?;
            if let Some(columns) = table.offset_columns().filter(|_| tallies.is_some()) {
                let found = partitions(db, table, columns).map_err(|error| self.blame(&error))?;
                facts.partitions.insert(table.name.clone(), found);
            }
            facts.tables.push(tallies);
        }
        for (table, flow) in rejected_to_read(target, &facts) {
            let records = facts.rejected.entry(flow.clone()).or_default();
            read_rejected(db, table, &flow, records).map_err(|error| self.blame(&error))?;
        }
        for flow in gaps_to_read(target, &facts) {
            let Ok(found) = gaps(db, &flow) else { break };
            facts.gaps.insert(flow, found);
        }
        Ok(facts)
    }

    fn tallies(&self, db: &Connection, table: &CheckedTable) -> Result<Option<Tallies>, VerifyError> {
        let found = columns(db, &table.name).map_err(|error| self.blame(&error))?;
        if found.is_empty() {
            return Ok(None);
        }
        // SQLite treats a quoted name that is not a column as a string literal, so check explicitly that the columns
        // exist.
        let offsets = table.offset_columns().into_iter().flat_map(OffsetColumns::names);
        for wanted in table.per.iter().chain(offsets).chain(table.sequence.as_ref().map(|s| &s.column)) {
            if !found.iter().any(|column| column.eq_ignore_ascii_case(wanted)) {
                let there = found.join(", ");
                return Err(VerifyError::Missing(format!(
                    "{}: {} has no column {wanted} (it has {there})",
                    self.name(),
                    table.name
                )));
            }
        }
        tallies(db, table).map(Some).map_err(|error| self.blame(&error))
    }

    pub(super) fn audit(&self) -> Result<(TrailSummary, Vec<Finding>), VerifyError> {
        let judged = self.in_snapshot(|db| {
            if columns(db, AUDIT_TABLE)?.is_empty() {
                return Ok(None);
            }
            let mut trail = Trail::default();
            let mut query = db.prepare(&queries::trail())?;
            let mut rows = query.query([])?;
            while let Some(row) = rows.next()? {
                entry(row)?.into_iter().for_each(|entry| trail.add(entry));
            }
            Ok(Some(trail.end(&fences(db)?.fences.unwrap_or_default())))
        })?;
        judged.ok_or_else(|| no_trail(&self.name()))
    }

    /// Runs `read` in a single transaction, and interrupts it if it exceeds the timeout.
    fn in_snapshot<T>(&self, read: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T, VerifyError> {
        let (done, waiting) = mpsc::channel::<()>();
        let (handle, limit) = (self.db.get_interrupt_handle(), self.limit);
        let clock = thread::spawn(move || {
            if waiting.recv_timeout(limit) == Err(mpsc::RecvTimeoutError::Timeout) {
                handle.interrupt();
            }
        });
        let transact = || {
            let transaction = self.db.unchecked_transaction()?;
            let facts = read(&transaction)?;
            transaction.rollback().map(|()| facts)
        };
        let result = transact();
        drop(done);
        let _ended = clock.join();
        result.map_err(|error| self.blame(&error))
    }

    fn blame(&self, error: &rusqlite::Error) -> VerifyError {
        if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) {
            return VerifyError::Refused(format!(
                "{}: the query timed out after {:?}; increase --timeout",
                self.name(),
                self.limit
            ));
        }
        blame(&self.path, error)
    }
}

/// Runs a script that modifies the database.
pub(super) fn run(path: &str, script: &str) -> Result<(), VerifyError> {
    let db = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    db.execute_batch(script).map_err(|error| blame(path, &error))
}

fn connect(path: &str, flags: OpenFlags) -> Result<Connection, VerifyError> {
    if !Path::new(path).exists() {
        return Err(VerifyError::Missing(format!(
            "sqlite {path}: no such file (relative paths start at the current directory)"
        )));
    }
    let open = || {
        let db = Connection::open_with_flags(path, flags)?;
        db.busy_timeout(BUSY_TIMEOUT)?;
        Ok(db)
    };
    open().map_err(|error| blame(path, &error))
}

fn blame(path: &str, error: &rusqlite::Error) -> VerifyError {
    let message = format!("sqlite {path}: {error}");
    match error.sqlite_error_code() {
        Some(ErrorCode::CannotOpen | ErrorCode::DatabaseBusy | ErrorCode::SystemIoFailure) => {
            VerifyError::Unreachable(message)
        }
        _ => VerifyError::Refused(message),
    }
}

/// Reads the fence rows. For each row, also reads how long ago it changed, and which table and field its position
/// refers to.
fn fences(db: &Connection) -> rusqlite::Result<SinkFacts> {
    if columns(db, crate::fence::TABLE)?.is_empty() {
        return Ok(SinkFacts::default());
    }
    let mut query = db.prepare(&queries::fences(AGE_SQL))?;
    let mut rows = query.query([])?;
    let (mut facts, mut fences) = (SinkFacts::default(), Fences::new());
    while let Some(row) = rows.next()? {
        let flow: String = row.get(0)?;
        facts.idle.extend(row.get::<_, Option<i64>>(9)?.map(|seconds| (flow.clone(), seconds)));
        facts.about.extend(row.get::<_, Option<String>>(10)?.map(|about| (flow.clone(), about)));
        fences.insert(flow.clone(), state(flow, row, 1)?);
    }
    Ok(SinkFacts { fences: Some(fences), ..facts })
}

fn state(flow: String, row: &Row<'_>, at: usize) -> rusqlite::Result<Fence> {
    Ok(Fence {
        flow,
        token: Rank(row.get(at)?, row.get(at + 1)?, row.get(at + 2)?),
        holder: row.get(at + 3)?,
        seq: row.get(at + 4)?,
        nonce: row.get(at + 5)?,
        position: row.get(at + 6)?,
        origin: row.get(at + 7)?,
    })
}

fn entry(row: &Row<'_>) -> rusqlite::Result<Option<TrailEntry>> {
    let (op, flow): (String, String) = (row.get(1)?, row.get(2)?);
    let there = |at: usize| row.get_ref(at).map(|value| value != ValueRef::Null);
    let part = |at: usize| if there(at)? { state(flow.clone(), row, at).map(Some) } else { Ok(None) };
    let (id, old, new) = (row.get(0)?, part(3)?, part(3 + queries::FENCE_COLUMNS.len())?);
    Ok((op != "began").then_some(TrailEntry { id, old, new, baseline: op == "seen" }))
}

/// Returns a table's column names. The result is empty if the table does not exist.
fn columns(db: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let mut query = db.prepare("SELECT name FROM pragma_table_info(?)")?;
    query.query_map([table], |row| row.get(0))?.collect()
}

fn count_rejected(db: &Connection) -> rusqlite::Result<BTreeMap<String, RejectedRecords>> {
    if columns(db, "tenure_rejected")?.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut query = db.prepare(queries::COUNT_REJECTED)?;
    let one = |row: &Row<'_>| Ok((row.get(0)?, RejectedRecords::counted(row.get(1)?, row.get(2)?)));
    let mut counts = query.query_map([], one)?.collect::<rusqlite::Result<BTreeMap<String, _>>>()?;
    if columns(db, "tenure_rejected")?.iter().any(|column| column == "context") {
        for row in db.prepare(queries::REPEATS)?.query_map([], |row| <(String, String)>::try_from(row))? {
            let (flow, context) = row?;
            counts.entry(flow).or_default().add_repeats(&context);
        }
    }
    Ok(counts)
}

fn read_rejected(
    db: &Connection,
    table: &CheckedTable,
    flow: &str,
    records: &mut RejectedRecords,
) -> rusqlite::Result<()> {
    let Some(sequence) = &table.sequence else { return Ok(()) };
    let mut query = db.prepare("SELECT raw, length FROM tenure_rejected WHERE flow = ?")?;
    let mut rows = query.query([flow])?;
    while let Some(row) = rows.next()? {
        if let ValueRef::Text(raw) | ValueRef::Blob(raw) = row.get_ref(0)? {
            records.read(raw, row.get(1)?, sequence);
        }
    }
    Ok(())
}

fn gaps(db: &Connection, flow: &str) -> rusqlite::Result<Vec<RecordedGap>> {
    let mut query = db.prepare(&queries::gaps("?"))?;
    let one = |row: &Row<'_>| Ok(RecordedGap::new([row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?]));
    query.query_map([flow], one)?.collect()
}

fn tallies(db: &Connection, table: &CheckedTable) -> rusqlite::Result<Tallies> {
    let group = table.per.as_ref().map_or_else(|| "NULL".to_owned(), |per| format!("CAST({} AS TEXT)", quoted(per)));
    let number = table.sequence.as_ref().map_or_else(|| "NULL".to_owned(), |s| number(&quoted(&s.column)));
    let sql = queries::runs(table, &quoted(&table.name), &group, &number);
    let gapless = table.sequence.as_ref().is_some_and(|sequence| sequence.gapless);
    let mut query = db.prepare(&sql)?;
    let mut rows = query.query([])?;
    let mut tallies = Tallies::new();
    while let Some(row) = rows.next()? {
        let span = row.get::<_, Option<i64>>(1)?.zip(row.get::<_, Option<i64>>(2)?);
        let run = Run { group: row.get(0)?, span, rows: row.get(3)?, copies: row.get(4)? };
        tallies.entry(run.group.clone()).or_default().add(&run, gapless);
    }
    Ok(tallies)
}

fn partitions(db: &Connection, table: &CheckedTable, columns: &OffsetColumns) -> rusqlite::Result<Vec<PartitionTally>> {
    let sql = queries::partitions(table, columns, &quoted(&table.name), |name| number(&quoted(name)));
    let tally = |row: &Row<'_>| {
        Ok(PartitionTally {
            group: row.get(0)?,
            partition: row.get(1)?,
            last: row.get(2)?,
            repeated: row.get(3)?,
            first_repeated: row.get(4)?,
        })
    };
    db.prepare(&sql)?.query_map([], tally)?.collect()
}

/// Returns a SQL expression for the column as an integer. Tenure creates columns without a type, so a value may be an
/// integer or text that contains one.
fn number(column: &str) -> String {
    format!(
        "CASE typeof({column}) WHEN 'integer' THEN {column}
         WHEN 'text' THEN CASE WHEN {column} <> '' AND {column} NOT GLOB '*[^0-9]*' AND length({column}) < 19
              THEN CAST({column} AS INTEGER) END END"
    )
}

#[cfg(test)]
mod tests;
