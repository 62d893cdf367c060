//! The work that is done inside an SQLite transaction: claiming fences, writing batches, and testing whether rows can
//! be inserted.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use rusqlite::Connection;
use tenure_connector::{
    committer::{Fault, Member, Nonce, RejectedRow, RowRejection, Target, WorkResult},
    sink::ClaimError,
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};

use super::{
    Rows,
    fault::ErrorClass,
    fence,
    fence::ClaimOutcome,
    insert::InsertError,
    job::Claim,
    rejected,
    routed::{LeftOutOfTables, TableError, insert_all},
    table::{Layout, Table, ensure_own, has_own},
    usage,
};
use crate::{retention::RejectedHistory, usage_log::Counts};

/// Cached information about the tables in the database file.
pub(super) struct Tables {
    /// The database file's name, for error messages.
    file: String,
    /// Whether Tenure's own tables existed when they were last checked.
    has_own_tables: bool,
    /// The last seen `schema_version`, which SQLite increments on every schema change.
    version: Option<i64>,
    layouts: HashMap<Target, Arc<Layout>>,
    rejected: RejectedHistory,
}

/// Returns an error if the flow must stop instead of committing the batch without its rejected rows.
fn check_rejected_limit(member: &Member<Rows>, refused: &[RejectedRow]) -> Option<InsertError> {
    let reason = member.submission.check_rejected(&member.rejected_rows, refused).err()?;
    let last = refused.last().or(member.rejected_rows.last())?;
    Some(InsertError::Flow(RejectedRow { row: last.row, error: reason.detail.into() }))
}

fn refused(
    RejectedRow { row, error }: RejectedRow,
    fault: Fault,
    target: Option<Target>,
    member: &Member<Rows>,
) -> WorkResult {
    WorkResult::Rejected(RowRejection { error, target, row: Some((member.submission.ticket, row)), fault })
}

impl Tables {
    pub(super) fn of(file: String) -> Tables {
        Tables {
            file,
            has_own_tables: false,
            version: None,
            layouts: HashMap::new(),
            rejected: RejectedHistory::default(),
        }
    }

    /// Clears the cache. Call this after a rollback, or when a different file is opened.
    pub(super) fn forget(&mut self) {
        self.has_own_tables = false;
        self.layouts.clear();
    }

    /// Clears the cached layouts if the schema has changed. Call this at the start of each transaction.
    pub(super) fn refresh(&mut self, db: &Connection) -> rusqlite::Result<()> {
        let version = db.prepare_cached("PRAGMA schema_version")?.query_row([], |row| row.get(0))?;
        if self.version.replace(version) != Some(version) {
            self.layouts.clear();
        }
        Ok(())
    }

    pub(super) fn claim(&mut self, db: &Connection, claims: &[Claim]) -> rusqlite::Result<Vec<ClaimOutcome>> {
        if !self.has_own_tables {
            ensure_own(db)?;
            self.has_own_tables = true;
        }
        let one = |claim: &Claim| {
            let prepare = |table: &Arc<Table>| -> rusqlite::Result<()> {
                let is_missing = !self.layouts.contains_key(&table.target) && table.is_missing(db)?;
                table.check_repeat_key(db)?;
                self.layout(table, || table.ensure(db))?;
                if is_missing {
                    claim.ledger.note_created(&table.name);
                }
                Ok(())
            };
            if let Err(error) = claim.tables.iter().try_for_each(prepare) {
                if db.is_autocommit() {
                    // The error has rolled back the transaction, so it affects all the claims.
                    return Err(error);
                }
                // An unusable table fails only the claim of its own flow.
                return Ok(Err(ClaimError::Failed(self.reason(&error))));
            }
            fence::claim(db, &claim.grant, claim.tables.first().map(|table| &*table.about))
        };
        claims.iter().map(one).collect()
    }

    /// Advances the fence and writes the rows of each flow in the batch. The caller must commit if the result is
    /// [`WorkResult::Done`], and roll back otherwise.
    pub(super) fn commit(
        &mut self,
        db: &Connection,
        nonce: Nonce,
        members: &[Member<Rows>],
    ) -> rusqlite::Result<WorkResult> {
        if !self.has_own(db)? {
            // The file has been replaced or Tenure's tables have been dropped, so every flow must claim again.
            return Ok(WorkResult::Fenced(
                members.iter().map(|member| (member.submission.flow.clone(), None)).collect(),
            ));
        }
        let mut fenced = Vec::new();
        for member in members {
            let position = member.submission.load.batch.position.as_ref();
            if !fence::advance(db, &member.submission, member.submission.stored_nonce(nonce), position)? {
                fenced.push((member.submission.flow.clone(), fence::read(db, &member.submission.flow)?));
            }
        }
        if !fenced.is_empty() {
            return Ok(WorkResult::Fenced(fenced));
        }
        let (mut rejected_counts, mut counts) = (Vec::new(), Counts::default());
        for member in members {
            let LeftOutOfTables { rejected: refused, skipped } = match self.insert(db, member) {
                Ok(left_out) => left_out,
                Err(halt) => return self.error_result(halt, member, members.len() == 1),
            };
            if let Some(halt) = check_rejected_limit(member, &refused) {
                return self.error_result((halt, Arc::clone(&member.submission.target)), member, members.len() == 1);
            }
            member.submission.load.parts.iter().zip(skipped).for_each(|(part, rows)| part.skipped.note(nonce, rows));
            rejected::store(db, &self.rejected, member, &refused)?;
            rejected_counts.push((member.submission.ticket, refused.len() as u64));
            counts.add(member, &refused, nonce);
        }
        counts.finish().iter().try_for_each(|counts| usage::append(db, counts))?;
        Ok(WorkResult::Done { rejected_rows: rejected_counts })
    }

    /// Tests whether these rows of one flow would abort a transaction. The caller must always roll back.
    pub(super) fn probe(&mut self, db: &Connection, member: &Member<Rows>) -> rusqlite::Result<WorkResult> {
        match self.insert(db, member) {
            // Ignore rows that fail without aborting the transaction. They will fail again when the batch is committed,
            // and be rejected then.
            Ok(_) => Ok(WorkResult::Done { rejected_rows: Vec::new() }),
            Err(halt) => self.error_result(halt, member, true),
        }
    }

    pub(super) fn read_fences(&mut self, db: &Connection, flows: &[FlowId]) -> rusqlite::Result<WorkResult> {
        let mut rows = BTreeMap::new();
        if self.has_own(db)? {
            for flow in flows {
                rows.extend(fence::read(db, flow)?.map(|stored| (flow.clone(), stored)));
            }
        }
        Ok(WorkResult::FencesRead(rows))
    }

    fn insert(&mut self, db: &Connection, member: &Member<Rows>) -> Result<LeftOutOfTables, TableError> {
        let layout = |table: &Arc<Table>| {
            let layout = self.layout(table, || table.layout(db));
            layout.map_err(|error| (InsertError::of_table(error), Arc::clone(&table.target)))
        };
        let layouts: Result<Vec<_>, _> =
            member.submission.load.parts.iter().map(|part| &part.own).map(layout).collect();
        insert_all(db, &layouts?, member)
    }

    fn error_result(&self, error: TableError, member: &Member<Rows>, alone: bool) -> rusqlite::Result<WorkResult> {
        let (halt, target) = (error.0, Some(error.1));
        Ok(match halt {
            InsertError::File(error) => return Err(error),
            InsertError::Table(error) => WorkResult::TableUnusable { target, reason: self.reason(&error) },
            InsertError::Flow(rejected) if alone => {
                let detail = format!("{}: {}", self.file, rejected.error);
                WorkResult::TableUnusable { target: None, reason: Reason::new(Code::SinkRefuses, detail) }
            }
            // Report which flow caused the error, so that it is retried on its own and does not fail the other flows.
            InsertError::Row(rejected) => refused(rejected, Fault::Row, target, member),
            InsertError::Flow(rejected) => refused(rejected, Fault::Flow, target, member),
        })
    }

    fn has_own(&mut self, db: &Connection) -> rusqlite::Result<bool> {
        self.has_own_tables = self.has_own_tables || has_own(db)?;
        Ok(self.has_own_tables)
    }

    fn layout(
        &mut self,
        table: &Table,
        read: impl FnOnce() -> rusqlite::Result<Layout>,
    ) -> rusqlite::Result<Arc<Layout>> {
        if let Some(known) = self.layouts.get(&table.target) {
            return Ok(Arc::clone(known));
        }
        let layout = Arc::new(read()?);
        self.layouts.insert(Arc::clone(&table.target), Arc::clone(&layout));
        Ok(layout)
    }

    /// Converts an error into a [`Reason`] that contains the database file's name and SQLite's message.
    pub(super) fn reason(&self, error: &rusqlite::Error) -> Reason {
        let code = match ErrorClass::of(error) {
            ErrorClass::Transient | ErrorClass::Ambiguous => Code::SinkUnreachable,
            ErrorClass::Row | ErrorClass::Table | ErrorClass::Other => Code::SinkRefuses,
        };
        Reason::new(code, format!("{}: {error}", self.file))
    }
}
