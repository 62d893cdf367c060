//! The work that is done inside an SQLite transaction: claims, batches and probes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use rusqlite::Connection;
use tenure_core::{
    flow::{Reason, reason::Code},
    id::FlowId,
};

use super::{
    Rows,
    fault::Fault as Meaning,
    fence,
    insert::{Halt, insert},
    rejected::RejectedCounts,
    table::{Layout, Table, ensure_own, has_own},
    thread::Claim,
};
use crate::sink::{
    ClaimError, Claimed,
    committer::{Answer, Fault, Member, Nonce, Payload, RefusedRow, RowRefusal, Target, refuses_all, too_many},
};

/// Cached information about the tables in the database file.
pub(super) struct Tables {
    /// The file's name, for use in reasons.
    file: String,
    /// Whether Tenure's own tables existed when they were last checked.
    own: bool,
    /// The last seen `schema_version`, which SQLite increments on every schema change.
    version: Option<i64>,
    layouts: HashMap<Target, Arc<Layout>>,
    aside: RejectedCounts,
}

/// Returns an error if the batch stores no row and too many consecutive rows have been rejected. Committing it would
/// only advance the position past rows that are not stored.
fn refuses_too_often(member: &Member<Rows>, refused: &[RefusedRow]) -> Option<Halt> {
    let load = &member.what.load;
    let all = member.aside.len() + refused.len();
    let last = refused.last().or(member.aside.last())?;
    too_many(load.refused_before(), load.rows() - all, all).then(|| {
        let told = refuses_all(&member.what.target, load.refused_before() as usize + all, &last.error);
        Halt::Flow(RefusedRow { row: last.row, error: told.detail.into() })
    })
}

fn refused(
    RefusedRow { row, error }: RefusedRow,
    fault: Fault,
    target: Option<Target>,
    member: &Member<Rows>,
) -> Answer {
    Answer::Refused(RowRefusal { error, target, row: Some((member.what.ticket, row)), fault })
}

impl Tables {
    pub(super) fn of(file: String) -> Tables {
        Tables { file, own: false, version: None, layouts: HashMap::new(), aside: RejectedCounts::default() }
    }

    /// Clears the cache. Call this after a rollback, or when a different file is opened.
    pub(super) fn forget(&mut self) {
        self.own = false;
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

    pub(super) fn claim(
        &mut self,
        db: &Connection,
        claims: &[Claim],
    ) -> rusqlite::Result<Vec<Result<Claimed, ClaimError>>> {
        if !self.own {
            ensure_own(db)?;
            self.own = true;
        }
        let one = |claim: &Claim| {
            if let Some(table) = &claim.table
                && let Err(error) = self.layout(table, || table.ensure(db))
            {
                if db.is_autocommit() {
                    // The error has rolled back the transaction, so it affects all the claims.
                    return Err(error);
                }
                // An unusable table fails only the claim of its own flow.
                return Ok(Err(ClaimError::Failed(self.reason(&error))));
            }
            fence::claim(db, &claim.grant, claim.table.as_ref().map(|table| &*table.about))
        };
        claims.iter().map(one).collect()
    }

    /// Advances the members' fences and writes their rows. The caller must commit if the result is
    /// [`WorkResult::Done`], and roll back otherwise.
    pub(super) fn commit(
        &mut self,
        db: &Connection,
        nonce: Nonce,
        members: &[Member<Rows>],
    ) -> rusqlite::Result<Answer> {
        if !self.has_own(db)? {
            // The file has been replaced or Tenure's tables have been dropped, so every flow must claim again.
            return Ok(Answer::Fenced(members.iter().map(|member| (member.what.flow.clone(), None)).collect()));
        }
        let mut fenced = Vec::new();
        for member in members {
            let position = member.what.load.batch.position.as_ref();
            if !fence::advance(db, &member.what, nonce, position)? {
                fenced.push((member.what.flow.clone(), fence::read(db, &member.what.flow)?));
            }
        }
        if !fenced.is_empty() {
            return Ok(Answer::Fenced(fenced));
        }
        let mut aside = Vec::new();
        for member in members {
            let refused = match self.insert(db, member) {
                Ok(refused) => refused,
                Err(halt) => return self.halted(halt, member, members.len() == 1),
            };
            if let Some(halt) = refuses_too_often(member, &refused) {
                return self.halted(halt, member, members.len() == 1);
            }
            self.aside.keep(db, member, &refused)?;
            aside.push((member.what.ticket, refused.len() as u64));
        }
        Ok(Answer::Done { aside })
    }

    /// Tests whether these rows of one flow would abort a transaction. The caller must always roll back.
    pub(super) fn probe(&mut self, db: &Connection, member: &Member<Rows>) -> rusqlite::Result<Answer> {
        match self.insert(db, member) {
            // Rows that fail without aborting the transaction are found again at the commit, and rejected there.
            Ok(_) => Ok(Answer::Done { aside: Vec::new() }),
            Err(halt) => self.halted(halt, member, true),
        }
    }

    pub(super) fn look(&mut self, db: &Connection, flows: &[FlowId]) -> rusqlite::Result<Answer> {
        let mut rows = BTreeMap::new();
        if self.has_own(db)? {
            for flow in flows {
                rows.extend(fence::read(db, flow)?.map(|stored| (flow.clone(), stored)));
            }
        }
        Ok(Answer::Looked(rows))
    }

    fn insert(&mut self, db: &Connection, member: &Member<Rows>) -> Result<Vec<RefusedRow>, Halt> {
        let table = &member.what.load.table;
        let layout = self.layout(table, || table.layout(db)).map_err(Halt::of_table)?;
        insert(db, &layout, member)
    }

    fn halted(&self, halt: Halt, member: &Member<Rows>, alone: bool) -> rusqlite::Result<Answer> {
        let target = Some(Arc::clone(&member.what.target));
        Ok(match halt {
            Halt::File(error) => return Err(error),
            Halt::Table(error) => Answer::Unfit { target, reason: self.reason(&error) },
            Halt::Flow(told) if alone => {
                let detail = format!("{}: {}", self.file, told.error);
                Answer::Unfit { target: None, reason: Reason::new(Code::SinkRefuses, detail) }
            }
            // To avoid failing the other flows, name this flow so that it is retried without them.
            Halt::Row(told) => refused(told, Fault::Row, target, member),
            Halt::Flow(told) => refused(told, Fault::Flow, target, member),
        })
    }

    fn has_own(&mut self, db: &Connection) -> rusqlite::Result<bool> {
        self.own = self.own || has_own(db)?;
        Ok(self.own)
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

    /// Converts an error into a reason with the file's name and SQLite's message.
    pub(super) fn reason(&self, error: &rusqlite::Error) -> Reason {
        let code = match Meaning::of(error) {
            Meaning::Later | Meaning::Doubt => Code::SinkUnreachable,
            Meaning::Row | Meaning::Table | Meaning::Other => Code::SinkRefuses,
        };
        Reason::new(code, format!("{}: {error}", self.file))
    }
}
