//! The statements of one transaction with the batches of many flows.
//!
//! The rows are encoded inside the transaction, because each value must be checked against its column's current type.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::join;
use tenure_connector::committer::{Deadlines, Member, Nonce, RejectedRow, Ticket};

use super::{
    error::{ErrorClass, NO_SUCH_TABLE, NULL_NOT_ALLOWED, SqlError},
    fence,
    load::{Load, TableRows},
    pool::Pool,
    rejected,
    session::{MAX_REQUEST_BYTES, Session},
    sql::Inserts,
    table::{Layout, Shape},
    usage,
};
use crate::usage_log::{Counts, today};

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

/// The rows that one flow writes to one table.
struct FlowRows<'t> {
    rows: TableRows<'t>,
    /// The index of the table in the transaction.
    table: usize,
    /// The index of the flow's member.
    member: usize,
}

impl FlowRows<'_> {
    fn shape(&self) -> &Arc<Shape> {
        &self.rows.part.own.table.shape
    }

    fn is_counted(&self) -> bool {
        self.rows.part.skipped.is_counted()
    }

    /// Replaces `values` with those of a row, or returns why the row does not fit the table.
    #[inline]
    fn encode(&self, layout: &Layout, row: usize, max_packet: usize, values: &mut String) -> Result<(), RejectedRow> {
        let (shape, cells) = (self.shape(), self.rows.row(row));
        let key = self.rows.part.own.table.repeat_key.as_deref();
        let has_key = key.map_or(Ok(()), |key| shape.check_key(layout, cells, key));
        let overhead = shape.insert.len() + layout.on_duplicate.len() + REQUEST_OVERHEAD_BYTES;
        let error = match has_key.and_then(|()| shape.encode(layout, cells, values)) {
            Ok(()) if values.len() + overhead <= max_packet => return Ok(()),
            Ok(()) => format!("the row exceeds the server's max_allowed_packet of {max_packet} bytes"),
            Err(error) => error,
        };
        Err(self.rows.reject(row, &error))
    }
}

impl Transaction<'_> {
    /// Writes the batches, and commits if `until` is given. Otherwise, and after an error, the caller must roll back.
    pub(super) async fn run(mut self, nonce: Nonce, until: Option<&Deadlines>) -> Result<(), Abort> {
        let (tables, flows) = by_table(self.members);
        let layouts = self.begin(&tables, nonce).await?;
        let invalid = self.insert(flows, &layouts, nonce).await?;
        for (shape, layout) in tables.iter().zip(&layouts) {
            shape
                .check_ids(self.session, layout)
                .await
                .map_err(|error| Abort::Statement(Some(Arc::clone(shape)), error))?;
        }
        let Some(until) = until else { return Ok(()) };

        self.members.iter().zip(&invalid).try_for_each(|(member, invalid)| note_invalid(member, invalid))?;
        rejected::store(self.pool, self.session, self.members, &invalid).await.map_err(|error| {
            Abort::Statement(None, error.within("cannot write to Tenure's own table tenure_rejected"))
        })?;
        self.count_usage(&invalid, nonce).await.map_err(|error| Abort::Statement(None, error))?;
        if until.first().is_some_and(|end| self.pool.world.now() >= end) {
            let why = "the node could not renew its session in time, so the transaction was not committed";
            return Err(Abort::Statement(None, SqlError::unavailable(why)));
        }
        self.session.run(&["COMMIT".to_owned()]).await.map(drop).map_err(Abort::Unknown)
    }

    async fn count_usage(&mut self, invalid: &[Vec<RejectedRow>], nonce: Nonce) -> Result<(), SqlError> {
        let (pool, mut counts) = (self.pool, Counts::default());
        if pool.usage.is_available() {
            self.members.iter().zip(invalid).for_each(|(member, invalid)| counts.add(member, invalid, nonce));
        }
        let Some(counts) = counts.finish() else { return Ok(()) };
        let Err(error) = self.session.run(&[usage::insert(&today(&*pool.world), &counts)]).await else { return Ok(()) };
        if error.code == 0 || error.class == ErrorClass::Unavailable {
            return Err(error);
        }
        pool.usage.set_available(error.is_transient());
        if error.code == NO_SUCH_TABLE {
            // The open transaction holds a lock on the table's name.
            self.session.run(&["ROLLBACK".to_owned()]).await?;
            let _retried_later = usage::check(pool).await;
        }
        Err(SqlError::unavailable(format!("cannot write to tenure_usage: {}", error.message)))
    }

    /// Locks the definitions of the tables, advances the fences, and returns the layout of each table. The tables come
    /// first, so that a locked table does not keep a flow's fence locked.
    async fn begin(&mut self, tables: &[Arc<Shape>], nonce: Nonce) -> Result<Vec<Arc<Layout>>, Abort> {
        let mut statements = vec!["BEGIN".to_owned()];
        statements.extend(tables.iter().flat_map(|shape| shape.lock()));
        let first_fence = statements.len();
        statements.extend(fence::advance(self.members, nonce));
        let replies = self.session.run_indexed(&statements).await.map_err(|(index, error)| {
            match index.checked_sub(1).and_then(|index| tables.get(index / 2)).cloned() {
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
        for (shape, replies) in tables.iter().zip(replies[1..].chunks(2)) {
            let layout = shape.layout(self.session, &replies[1]).await;
            layouts.push(layout.map_err(|error| Abort::Statement(Some(Arc::clone(shape)), error))?);
        }
        Ok(layouts)
    }

    /// Inserts the rows that fit their tables, and returns the other rows of each member. Notes the skipped rows.
    async fn insert(
        &mut self,
        mut flows: Vec<FlowRows<'_>>,
        layouts: &[Arc<Layout>],
        nonce: Nonce,
    ) -> Result<Vec<Vec<RejectedRow>>, Abort> {
        let (max_packet, mut invalid) = (self.session.max_packet, vec![Vec::new(); self.members.len()]);
        exclude_invalid_routed_rows(&mut flows, layouts, max_packet, &mut invalid);
        let mut places = Vec::new();
        for (flow, FlowRows { rows, .. }) in flows.iter().enumerate() {
            places.extend(rows.indexes().map(|row| RowPlace { flow, row }));
        }
        let unsent = vec![0; flows.len()];
        let mut encoder = Encoder { flows: &flows, layouts, max_packet, invalid, unsent };
        let (mut statements, mut owners) = (Vec::new(), Vec::<usize>::new());
        let (mut affected, mut older) = (vec![0_u64; flows.len()], vec![0_u64; flows.len()]);
        for chunk in places.chunks(CHUNK_ROWS).chain([&[][..]]) {
            let (inserted, next) =
                join(self.session.run_indexed(&statements), async { encoder.statements(chunk) }).await;
            let replies = inserted.map_err(|(index, error)| {
                Abort::Statement(owners.get(index).map(|it| Arc::clone(flows[*it].shape())), error)
            })?;
            for (owner, reply) in owners.iter().zip(replies) {
                affected[*owner] += reply.affected;
                older[*owner] += reply.rows.len() as u64;
            }
            (statements, owners) = next;
        }
        for ((flow, unsent), (affected, older)) in flows.iter().zip(encoder.unsent).zip(affected.into_iter().zip(older))
        {
            let skipped = &flow.rows.part.skipped;
            if flow.shape().wanted.newer_by.is_some() {
                skipped.note(nonce, older);
            } else if skipped.is_counted() {
                // The server does not count a row that `ON DUPLICATE KEY UPDATE` leaves unchanged.
                skipped.note(nonce, ((flow.rows.count() - unsent) as u64).saturating_sub(affected));
            }
        }
        Ok(encoder.invalid)
    }
}

/// Finds the rows of flows with routes that do not fit one of their tables, before any table gets them. Moves them from
/// all tables to their member's list in `invalid`.
fn exclude_invalid_routed_rows(
    flows: &mut [FlowRows<'_>],
    layouts: &[Arc<Layout>],
    max_packet: usize,
    invalid: &mut [Vec<RejectedRow>],
) {
    let (mut excluded, mut values) = (BTreeSet::new(), String::new());
    for flow in flows.iter().filter(|flow| flow.rows.member.submission.load.has_routes()) {
        for row in flow.rows.indexes() {
            if let Err(rejected) = flow.encode(&layouts[flow.table], row, max_packet, &mut values)
                && excluded.insert((flow.member, row))
            {
                invalid[flow.member].push(rejected);
            }
        }
    }
    for FlowRows { rows, member, .. } in flows.iter_mut().filter(|flow| !invalid[flow.member].is_empty()) {
        rows.retain(|row| !excluded.contains(&(*member, row)));
    }
    invalid.iter_mut().for_each(|rows| rows.sort_by_key(|rejected| rejected.row));
}

/// The indexes that locate one row in a transaction.
struct RowPlace {
    flow: usize,
    row: usize,
}

struct Encoder<'t> {
    flows: &'t [FlowRows<'t>],
    layouts: &'t [Arc<Layout>],
    max_packet: usize,
    /// For each member, the rows that do not fit a table.
    invalid: Vec<Vec<RejectedRow>>,
    /// For each of `flows`, how many of its rows the encoder has added to `invalid`.
    unsent: Vec<usize>,
}

impl Encoder<'_> {
    /// Returns the statements for some rows, and the index of each statement's first flow. Flows that count their
    /// skipped rows do not share a statement, because the server reports only one row count for each statement.
    fn statements(&mut self, places: &[RowPlace]) -> (Vec<String>, Vec<usize>) {
        let (mut statements, mut owners, mut values) = (Vec::new(), Vec::new(), String::new());
        let (flows, layouts) = (self.flows, self.layouts);
        let row_at = |place: &RowPlace| flows[place.flow].rows.row(place.row);
        let share_statement = |a: &RowPlace, b: &RowPlace| {
            let (one, other) = (&flows[a.flow], &flows[b.flow]);
            (a.flow == b.flow || (one.table == other.table && !one.is_counted() && !other.is_counted()))
                && one.shape().may_combine(&layouts[one.table], row_at(a), row_at(b))
        };
        for places in places.chunk_by(share_statement) {
            let (owner, first) = (&flows[places[0].flow], row_at(&places[0]));
            let (shape, layout) = (owner.shape(), &layouts[owner.table]);
            let merge = || shape.update_clause(&layout.key, |cell| !shape.keeps(layout, first, cell));
            let on_duplicate = shape.wanted.merges().then(merge);
            let on_duplicate = on_duplicate.as_ref().unwrap_or(&layout.on_duplicate);
            let mut inserts = Inserts::new(&shape.insert, on_duplicate, MAX_REQUEST_BYTES);
            for &RowPlace { flow, row } in places {
                match flows[flow].encode(layout, row, self.max_packet, &mut values) {
                    Ok(()) => inserts.push(&values),
                    Err(rejected) => {
                        self.invalid[flows[flow].member].push(rejected);
                        self.unsent[flow] += 1;
                    }
                }
            }
            let inserts = inserts.finish();
            let version = shape.wanted.newer_by.filter(|_| !inserts.is_empty());
            statements.extend(inserts);
            statements.extend(version.and_then(|cell| shape.newer_row_query(layout, first, cell).ok()));
            owners.resize(statements.len(), places[0].flow);
        }
        (statements, owners)
    }
}

/// Returns the tables that get rows, and those rows in the order of the tables. Within a table, the flows that count
/// their skipped rows come last, so the others can share a statement.
fn by_table(members: &[Member<Load>]) -> (Vec<Arc<Shape>>, Vec<FlowRows<'_>>) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (index, member) in members.iter().enumerate() {
        for rows in TableRows::of(member).filter(|rows| !rows.ranges.is_empty()) {
            groups.entry((rows.rank, &rows.part.own.table.shape.target)).or_default().push((index, rows));
        }
    }
    let (mut tables, mut flows) = (Vec::new(), Vec::with_capacity(members.len()));
    for (table, mut group) in groups.into_values().enumerate() {
        tables.push(Arc::clone(&group[0].1.part.own.table.shape));
        group.sort_by_key(|(_, rows)| rows.part.skipped.is_counted());
        flows.extend(group.into_iter().map(|(member, rows)| FlowRows { rows, table, member }));
    }
    (tables, flows)
}

/// Records how many rows of a batch are invalid. Fails if the flow must stop instead of skipping them.
fn note_invalid(Member { submission, rejected_rows, .. }: &Member<Load>, invalid: &[RejectedRow]) -> Result<(), Abort> {
    submission.load.parts[0].own.invalid.store(invalid.len() as u64, Ordering::Relaxed);
    let checked = submission.check_rejected(rejected_rows, invalid);
    checked.map_err(|reason| Abort::AllRejected(submission.ticket, reason.detail.into()))
}
