//! What is done within a transaction: claims, batches, and trials of rows.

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

/// The file's tables, as far as they are known.
pub(super) struct Tables {
    /// How the file is called in reasons.
    file: String,
    /// True if Tenure's own were there when last seen.
    own: bool,
    /// SQLite counts the changes to a file's tables.
    version: Option<i64>,
    layouts: HashMap<Target, Arc<Layout>>,
    aside: RejectedCounts,
}

/// A batch that would only move the position past rows that nobody stores.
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

    /// After a transaction that was not committed, and in another file.
    pub(super) fn forget(&mut self) {
        self.own = false;
        self.layouts.clear();
    }

    /// Forgets the users' tables if somebody changed one. At the start of each transaction.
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
                    // It has ended the transaction for all.
                    return Err(error);
                }
                // One flow's unusable table is no other flow's trouble.
                return Ok(Err(ClaimError::Failed(self.reason(&error))));
            }
            fence::claim(db, &claim.grant, claim.table.as_ref().map(|table| &*table.about))
        };
        claims.iter().map(one).collect()
    }

    /// To be committed if the answer is [`Answer::Done`], and else to be undone.
    pub(super) fn commit(
        &mut self,
        db: &Connection,
        nonce: Nonce,
        members: &[Member<Rows>],
    ) -> rusqlite::Result<Answer> {
        if !self.has_own(db)? {
            // Another file is here now, or somebody removed the tables: each flow has to claim anew.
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

    /// Tells whether these rows of one flow would end a transaction. To be undone in any case.
    pub(super) fn probe(&mut self, db: &Connection, member: &Member<Rows>) -> rusqlite::Result<Answer> {
        match self.insert(db, member) {
            // Rows that are only refused are found again, and kept aside, at the commit.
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
            // Others must not suffer: the flow that is named is tried again without them.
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

    /// An error as people read it: the file, and SQLite's own words.
    pub(super) fn reason(&self, error: &rusqlite::Error) -> Reason {
        let code = match Meaning::of(error) {
            Meaning::Later | Meaning::Doubt => Code::SinkUnreachable,
            Meaning::Row | Meaning::Table | Meaning::Other => Code::SinkRefuses,
        };
        Reason::new(code, format!("{}: {error}", self.file))
    }
}
