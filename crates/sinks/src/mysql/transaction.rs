//! The statements of one transaction with the batches of many flows.
//!
//! The rows are encoded inside the transaction, because each value must be checked against its column's current type.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::join;
use tenure_pipeline::committer::{
    Deadlines, Member, Nonce, Payload as _, RejectedRow, Ticket, all_rejected_reason, too_many_rejected,
};

use super::{
    error::{ErrorClass, NO_SUCH_TABLE, NULL_NOT_ALLOWED, SqlError},
    fence,
    load::Load,
    pool::Pool,
    rejected,
    session::{MAX_REQUEST_BYTES, Session},
    sql::Inserts,
    table::{Layout, Shape},
};

/// The room that a request needs besides one row and the names of its columns.
const REQUEST_OVERHEAD_BYTES: usize = 64;
/// Number of rows that are encoded while the server inserts the previous ones.
const CHUNK_ROWS: usize = 2_500;

pub(super) struct Transaction<'t> {
    pub(super) pool: &'t Pool,
    pub(super) session: &'t mut Session,
    pub(super) members: &'t [Member<Load>],
}

/// The reason why a transaction was not confirmed.
pub(super) enum Abort {
    /// A fence is locked, is missing or has unexpected values.
    Fence,
    MissingTable(Arc<Shape>, SqlError),
    /// The whole table is locked, as by `LOCK TABLES` or `ALTER TABLE`.
    LockedTable(Arc<Shape>),
    /// A statement failed. It was for the given table, or else for one of Tenure's own.
    Statement(Option<Arc<Shape>>, SqlError),
    /// Too many consecutive rows of this submission's flow are invalid.
    AllRejected(Ticket, Box<str>),
    /// The transaction may have committed.
    Unknown(SqlError),
}

/// A table, and the indexes of the members that have rows for it.
type TableRows<'t> = (&'t Arc<Shape>, Vec<usize>);

impl Transaction<'_> {
    /// Writes the batches, and commits if `until` is given. Otherwise, and after an error, the caller must roll back.
    pub(super) async fn run(mut self, nonce: Nonce, until: Option<&Deadlines>) -> Result<(), Abort> {
        let tables = by_table(self.members);
        let layouts = self.begin(&tables, nonce).await?;
        let invalid = self.insert(&tables, &layouts, nonce).await?;
        for ((shape, _), layout) in tables.iter().zip(&layouts) {
            shape
                .check_ids(self.session, layout)
                .await
                .map_err(|error| Abort::Statement(Some(Arc::clone(shape)), error))?;
        }
        let Some(until) = until else { return Ok(()) };

        self.members.iter().zip(&invalid).try_for_each(|(member, invalid)| note_invalid(member, invalid))?;
        rejected::store(self.pool, self.session, self.members, &invalid)
            .await
            .map_err(|error| Abort::Statement(None, error))?;
        if until.first().is_some_and(|end| self.pool.world.now() >= end) {
            let why = "the node could not renew its session in time, so the transaction was not committed";
            return Err(Abort::Statement(None, SqlError::unavailable(why)));
        }
        self.session.run(&["COMMIT".to_owned()]).await.map(drop).map_err(Abort::Unknown)
    }

    /// Locks the definitions of the tables, advances the fences, and returns the layout of each table. The tables come
    /// first, so that a locked table does not keep a flow's fence locked.
    async fn begin(&mut self, tables: &[TableRows<'_>], nonce: Nonce) -> Result<Vec<Arc<Layout>>, Abort> {
        let mut statements = vec!["BEGIN".to_owned()];
        statements.extend(tables.iter().flat_map(|(shape, _)| shape.lock()));
        let first_fence = statements.len();
        statements.extend(fence::advance(self.members, nonce));
        let replies = self.session.run_indexed(&statements).await.map_err(|(index, error)| {
            match index.checked_sub(1).and_then(|index| tables.get(index / 2)).map(|(shape, _)| Arc::clone(shape)) {
                Some(shape) if error.code == NO_SUCH_TABLE => Abort::MissingTable(shape, error),
                Some(shape) if error.class == ErrorClass::Locked => Abort::LockedTable(shape),
                None if error.code == NULL_NOT_ALLOWED || error.class == ErrorClass::Locked => Abort::Fence,
                shape => Abort::Statement(shape, error),
            }
        })?;
        if replies[first_fence..].iter().map(|reply| reply.affected).sum::<u64>() != 2 * self.members.len() as u64 {
            return Err(Abort::Fence);
        }
        let mut layouts = Vec::new();
        for ((shape, _), replies) in tables.iter().zip(replies[1..].chunks(2)) {
            let layout = shape.layout(self.session, &replies[1]).await;
            layouts.push(layout.map_err(|error| Abort::Statement(Some(Arc::clone(shape)), error))?);
        }
        Ok(layouts)
    }

    /// Inserts the rows that fit their tables, and returns the other rows of each member. Notes the skipped rows.
    async fn insert(
        &mut self,
        tables: &[TableRows<'_>],
        layouts: &[Arc<Layout>],
        nonce: Nonce,
    ) -> Result<Vec<Vec<RejectedRow>>, Abort> {
        let (members, max_packet, mut places) = (self.members, self.session.max_packet, Vec::new());
        for (table, (_, indexes)) in tables.iter().enumerate() {
            for &member in indexes {
                places.extend(members[member].rows.iter().cloned().flatten().map(|row| RowPlace {
                    table,
                    member,
                    row,
                }));
            }
        }
        let mut encoder = Encoder { members, layouts, max_packet, invalid: vec![Vec::new(); members.len()] };
        let (mut statements, mut owners) = (Vec::new(), Vec::<usize>::new());
        let (mut affected, mut older) = (vec![0_u64; members.len()], vec![0_u64; members.len()]);
        for chunk in places.chunks(CHUNK_ROWS).chain([&[][..]]) {
            let (inserted, next) =
                join(self.session.run_indexed(&statements), async { encoder.statements(chunk) }).await;
            let replies = inserted.map_err(|(index, error)| {
                Abort::Statement(owners.get(index).map(|it| Arc::clone(&members[*it].submission.load.own.shape)), error)
            })?;
            for (owner, reply) in owners.iter().zip(replies) {
                affected[*owner] += reply.affected;
                older[*owner] += reply.rows.len() as u64;
            }
            (statements, owners) = next;
        }
        for ((member, invalid), (affected, older)) in
            members.iter().zip(&encoder.invalid).zip(affected.into_iter().zip(older))
        {
            let load = &member.submission.load;
            if load.own.shape.wanted.newer_by.is_some() {
                load.skipped.note(nonce, older);
            } else if load.skipped.is_counted() {
                // The server does not count a row that `ON DUPLICATE KEY UPDATE` leaves unchanged.
                let sent = member.rows.iter().map(|rows| rows.len()).sum::<usize>() - invalid.len();
                load.skipped.note(nonce, (sent as u64).saturating_sub(affected));
            }
        }
        Ok(encoder.invalid)
    }
}

/// The indexes that locate one row in a transaction.
struct RowPlace {
    table: usize,
    member: usize,
    row: usize,
}

struct Encoder<'t> {
    members: &'t [Member<Load>],
    layouts: &'t [Arc<Layout>],
    max_packet: usize,
    /// For each member, the rows that do not fit its table.
    invalid: Vec<Vec<RejectedRow>>,
}

impl Encoder<'_> {
    /// Returns the statements for some rows, and the index of each statement's first member. Flows that count their
    /// skipped rows do not share a statement, because the server reports only one row count for each statement.
    fn statements(&mut self, places: &[RowPlace]) -> (Vec<String>, Vec<usize>) {
        let (mut statements, mut owners, mut values, limit) = (Vec::new(), Vec::new(), String::new(), self.max_packet);
        let (members, layouts) = (self.members, self.layouts);
        let row_at = |place: &RowPlace| members[place.member].submission.load.batch.rows.row(place.row);
        let is_counted = |place: &RowPlace| members[place.member].submission.load.skipped.is_counted();
        let share_statement = |a: &RowPlace, b: &RowPlace| {
            (a.member == b.member || (a.table == b.table && !is_counted(a) && !is_counted(b)))
                && members[a.member].submission.load.own.shape.may_combine(&layouts[a.table], row_at(a), row_at(b))
        };
        for places in places.chunk_by(share_statement) {
            let (shape, layout) =
                (&self.members[places[0].member].submission.load.own.shape, &self.layouts[places[0].table]);
            let first = row_at(&places[0]);
            let merge = || shape.update_clause(&layout.key, |cell| !shape.keeps(layout, first, cell));
            let on_duplicate = shape.wanted.merges().then(merge);
            let on_duplicate = on_duplicate.as_ref().unwrap_or(&layout.on_duplicate);
            let mut inserts = Inserts::new(&shape.insert, on_duplicate, MAX_REQUEST_BYTES);
            let overhead = shape.insert.len() + layout.on_duplicate.len() + REQUEST_OVERHEAD_BYTES;
            for &RowPlace { member, row, .. } in places {
                let mut reject = |error: String| self.invalid[member].push(RejectedRow { row, error: error.into() });
                let load = &members[member].submission.load;
                let cells = load.batch.rows.row(row);
                let has_key = load.own.repeat_key.as_deref().map_or(Ok(()), |key| shape.check_key(layout, cells, key));
                match has_key.and_then(|()| shape.encode(layout, cells, &mut values)) {
                    Ok(()) if values.len() + overhead <= limit => inserts.push(&values),
                    Ok(()) => reject(format!("the row exceeds the server's max_allowed_packet of {limit} bytes")),
                    Err(error) => reject(error),
                }
            }
            let inserts = inserts.finish();
            let version = shape.wanted.newer_by.filter(|_| !inserts.is_empty());
            statements.extend(inserts);
            statements.extend(version.and_then(|cell| shape.newer_row_query(layout, first, cell).ok()));
            owners.resize(statements.len(), places[0].member);
        }
        (statements, owners)
    }
}

/// Groups the members by table. Flows that count their skipped rows come last, so the others can share a statement.
fn by_table(members: &[Member<Load>]) -> Vec<TableRows<'_>> {
    let mut tables = BTreeMap::<_, TableRows<'_>>::new();
    for (index, Member { submission, .. }) in members.iter().enumerate().filter(|(_, it)| !it.rows.is_empty()) {
        tables.entry(&submission.target).or_insert_with(|| (&submission.load.own.shape, Vec::new())).1.push(index);
    }
    for (_, indexes) in tables.values_mut() {
        indexes.sort_by_key(|index| members[*index].submission.load.skipped.is_counted());
    }
    tables.into_values().collect()
}

/// Records how many rows of a batch are invalid. Fails if the flow must stop instead of skipping them.
fn note_invalid(Member { submission, rejected_rows, .. }: &Member<Load>, invalid: &[RejectedRow]) -> Result<(), Abort> {
    let (load, rejected) = (&submission.load, rejected_rows.len() + invalid.len());
    load.own.invalid.store(invalid.len() as u64, Ordering::Relaxed);
    match invalid.last() {
        Some(last)
            if !load.is_replay() && too_many_rejected(load.rejected_before(), load.rows() - rejected, rejected) =>
        {
            let reason = all_rejected_reason("the table", load.rejected_before() as usize + rejected, &last.error);
            Err(Abort::AllRejected(submission.ticket, reason.detail.into()))
        }
        _ => Ok(()),
    }
}
