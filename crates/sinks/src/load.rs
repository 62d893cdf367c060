//! One flow's batch on its way to a database.
//!
//! A batch has one [`Part`] for each of the flow's tables. Rows are always identified by their index in the batch, so
//! a row that one table rejects is left out of all of them.

use std::{
    borrow::Cow,
    ops::Range,
    sync::{Arc, OnceLock},
};

use smallvec::SmallVec;
use tenure_codec::record::{
    Batch, OpenRows, PositionTag, Rejected, Row,
    routing::{Routing, TableCells},
};
use tenure_connector::{
    committer::{Member, Nonce, Payload, RejectedRow, RowRejection, Submission, Target, route_rejected_reason},
    sink::{BatchAdvice, PendingWrite, Written},
};
use tenure_document::{
    flow::{Reason, Spec},
    id::FlowId,
};
use tenure_flow_rules::skipped_rows::counts_skipped;

use crate::{
    cleanup::Cleanup,
    own_tables::rejected::{record_of_row, rejected_record},
    rejections::{RejectionStreaks, RouteStreaks},
    retry::Retries,
    skipped::SkippedRows,
};

/// How a flow's rows are divided among its tables.
#[derive(Clone, Debug)]
pub(crate) enum Division {
    OneTable { counts_skipped: bool },
    Routes(Arc<Routes>),
}

#[derive(Debug)]
pub(crate) struct Routes {
    routing: Routing,
    /// The sink's word for a table.
    noun: &'static str,
    /// For each table, whether the rows that it skips are counted.
    counts_skipped: Box<[bool]>,
    streaks: RouteStreaks,
}

impl Division {
    pub(crate) fn of(spec: &Spec, rejections: &RejectionStreaks) -> Division {
        let Some(routing) = Routing::of(&spec.sink) else {
            return Division::OneTable { counts_skipped: counts_skipped(spec) };
        };
        let counts_skipped = spec.each_table().iter().map(|flow| counts_skipped(flow)).collect();
        let streaks = RouteStreaks::new(rejections.clone(), spec.id.clone());
        Division::Routes(Arc::new(Routes { routing, noun: spec.sink.table_noun(), counts_skipped, streaks }))
    }

    /// Notes that a batch has been committed, unless it was a replay.
    pub(crate) fn committed(&self) {
        self.routes().inspect(|routes| routes.streaks.committed());
    }

    fn routes(&self) -> Option<&Routes> {
        if let Division::Routes(routes) = self { Some(routes) } else { None }
    }

    /// Adds the name of the table at `index` to an error, if the flow has routes.
    fn locate(&self, index: usize, error: &str) -> Box<str> {
        self.routes().map_or_else(|| error.into(), |it| format!("{}: {error}", it.describe(index)).into())
    }
}

impl Routes {
    fn describe(&self, index: usize) -> String {
        format!("{} {}", self.noun, self.routing.tables[index].name)
    }
}

/// A batch to which the database has not added anything yet.
pub(crate) struct NewLoad {
    pub(crate) batch: Batch,
    /// See [`Payload::rejected_before`].
    pub(crate) rejected_before: u32,
    pub(crate) retries: Arc<Retries>,
    pub(crate) division: Division,
}

/// A batch, and what the database adds to it for its writer.
#[derive(Debug)]
pub(crate) struct Load<T> {
    pub(crate) batch: Batch,
    pub(crate) retries: Arc<Retries>,
    /// One part for each of the flow's tables, in order.
    pub(crate) parts: SmallVec<Part<T>, 1>,
    rejected_before: u32,
    division: Division,
    /// Present if the flow has routes.
    combined: Option<Box<CombinedParts>>,
    /// Whether every attempt to commit the batch also deletes the flow's oldest rejected records.
    pub(crate) cleanup: OnceLock<Option<Cleanup>>,
}

/// One table's part of a batch.
#[derive(Debug)]
pub(crate) struct Part<T> {
    cells: TableCells,
    pub(crate) skipped: SkippedRows,
    pub(crate) own: T,
}

#[derive(Debug)]
struct CombinedParts {
    targets: Box<[Target]>,
    invalid_rows: Vec<RejectedRow>,
    /// How many more rows the tables get than the batch has, because some rows go to several tables.
    copies: u64,
}

/// What one kind of database adds to a batch for each table, such as the table's description or its encoded rows.
pub(crate) trait OwnLoad: Send + Sync + Sized + 'static {
    /// Returns the table's target.
    fn target(&self) -> &Target;

    /// Returns the names of the table's columns.
    fn columns(&self) -> &[Box<str>];

    /// See [`Payload::weight`].
    fn weight(&self, batch: &Batch) -> usize {
        batch.weight()
    }

    /// See [`Payload::invalid_rows`].
    fn invalid_rows(&self) -> &[RejectedRow] {
        &[]
    }

    /// See [`Payload::share`].
    fn share(&mut self, _rows: &mut OpenRows) {}

    /// See [`Payload::conclude`]. Unless the write is repeated, its result must pass through [`Load::end`].
    fn conclude(part: &Submission<Load<Self>>, written: Written) -> PendingWrite {
        Load::end(part, written)
    }
}

/// Returns the number of rows and of rejected records, unless the batch says nothing about the feed.
fn feed_records(batch: &Batch) -> Option<(u64, u64)> {
    (!batch.is_beside_feed()).then(|| (batch.rows.len() as u64, batch.rejected.len() as u64))
}

fn end_write(
    flow: &FlowId,
    records: Option<(u64, u64)>,
    retries: &Retries,
    division: &Division,
    written: Written,
) -> Written {
    if let Some((rows, unreadable)) = records {
        retries.streaks.note(flow, &written, rows, unreadable);
        if matches!(written, Written::Committed { .. }) {
            division.committed();
        }
    }
    retries.end(written)
}

impl NewLoad {
    /// Returns the equivalent of [`Load::end`], for a sink that has no committer.
    #[cfg(feature = "s3")]
    pub(crate) fn ending(&self) -> impl FnOnce(&FlowId, Written) -> Written + use<> {
        let (records, retries, division) =
            (feed_records(&self.batch), Arc::clone(&self.retries), self.division.clone());
        move |flow, written| end_write(flow, records, &retries, &division, written)
    }

    /// Calls `own` for each of the flow's tables, with the table's index and its part of the rows.
    pub(crate) fn with<T: OwnLoad>(self, mut own: impl FnMut(usize, TableCells, &mut Batch) -> T) -> Load<T> {
        let NewLoad { mut batch, rejected_before, retries, division } = self;
        let mut part = |index, cells, is_counted| Part {
            cells,
            skipped: SkippedRows::new(is_counted),
            own: own(index, cells, &mut batch),
        };
        let parts: SmallVec<Part<T>, 1> = match &division {
            Division::OneTable { counts_skipped } => [part(0, TableCells::ALL, *counts_skipped)].into(),
            Division::Routes(routes) => (routes.routing.tables.iter().enumerate())
                .map(|(index, table)| part(index, table.cells(), routes.counts_skipped[index]))
                .collect(),
        };
        let combined = division.routes().map(|_| Box::new(CombinedParts::of(&parts, &batch, &division)));
        Load { batch, retries, parts, rejected_before, division, combined, cleanup: OnceLock::new() }
    }
}

impl CombinedParts {
    fn of<T: OwnLoad>(parts: &[Part<T>], batch: &Batch, division: &Division) -> CombinedParts {
        let mut invalid_rows = Vec::new();
        for (index, part) in parts.iter().enumerate() {
            let located = |it: &RejectedRow| RejectedRow { row: it.row, error: division.locate(index, &it.error) };
            invalid_rows.extend(part.own.invalid_rows().iter().map(located));
        }
        invalid_rows.sort_by_key(|invalid| invalid.row);
        invalid_rows.dedup_by_key(|invalid| invalid.row);
        let copies_of = |row| parts.iter().filter(|part| part.cells.includes(row)).skip(1).count() as u64;
        let targets = parts.iter().map(|part| Arc::clone(part.own.target())).collect();
        CombinedParts { targets, invalid_rows, copies: batch.rows.iter().map(copies_of).sum() }
    }
}

impl<T: OwnLoad> Load<T> {
    /// Returns the target under which the batch is submitted.
    pub(crate) fn target(&self) -> Target {
        match &self.combined {
            Some(combined) => combined.targets.join(", ").into(),
            None => Arc::clone(self.parts[0].own.target()),
        }
    }

    /// Notes the result of a write that is not repeated.
    pub(crate) fn end(part: &Submission<Load<T>>, written: Written) -> PendingWrite {
        let Load { batch, retries, division, .. } = &part.load;
        PendingWrite::done(end_write(&part.flow, feed_records(batch), retries, division, written))
    }

    pub(crate) fn has_routes(&self) -> bool {
        self.combined.is_some()
    }

    /// Returns a copy of the batch that is due at once, without what the database has added.
    pub(crate) fn repeated(&self) -> NewLoad {
        let mut batch = Batch { may_wait: false, ..self.batch.clone() };
        // The copy may wait for a long time, and must not keep the rows of other flows.
        batch.rows.unshare();
        NewLoad {
            batch,
            rejected_before: self.rejected_before,
            retries: Arc::clone(&self.retries),
            division: self.division.clone(),
        }
    }

    /// Converts a row that a table rejected into a rejected record, and reports it to the batch's tap.
    pub(crate) fn rejected_record(&self, rejected: &RejectedRow) -> Rejected {
        let Batch { rows, tap, .. } = &self.batch;
        match self.division.routes() {
            Some(routes) => record_of_row(&routes.routing.readable(rows.row(rejected.row)), rows, rejected, tap),
            None => rejected_record(self.parts[0].own.columns(), rows, rejected, tap),
        }
    }
}

impl<T: OwnLoad> Payload for Load<T> {
    fn rows(&self) -> usize {
        self.batch.rows.len()
    }

    fn rejected(&self) -> usize {
        self.batch.rejected.len()
    }

    fn weight(&self) -> usize {
        if self.has_routes() { self.batch.weight() } else { self.parts[0].own.weight(&self.batch) }
    }

    fn memory(&self) -> usize {
        self.batch.weight()
    }

    fn share(&mut self, rows: &mut OpenRows) {
        rows.take_rows(&mut self.batch.rows);
        self.parts.iter_mut().for_each(|part| part.own.share(rows));
    }

    fn conclude(part: &Submission<Self>, written: Written) -> PendingWrite {
        T::conclude(part, written)
    }

    fn routed_targets(&self) -> &[Target] {
        self.combined.as_ref().map_or(&[], |combined| &combined.targets)
    }

    fn row_error(&self, RowRejection { error, target, .. }: &RowRejection) -> Box<str> {
        let index = self.routed_targets().iter().position(|it| Some(it) == target.as_ref());
        index.map_or_else(|| error.clone(), |index| self.division.locate(index, error))
    }

    fn may_wait(&self) -> bool {
        self.batch.may_wait
    }

    fn tag(&self) -> PositionTag {
        self.batch.tag
    }

    fn invalid_rows(&self) -> &[RejectedRow] {
        self.combined.as_ref().map_or_else(|| self.parts[0].own.invalid_rows(), |combined| &combined.invalid_rows)
    }

    fn rejected_before(&self) -> u32 {
        self.rejected_before
    }

    fn check_routes(&self, rejected: [&[RejectedRow]; 2]) -> Result<(), Reason> {
        let Some(routes) = self.division.routes() else { return Ok(()) };
        let (rows, rejected) = (&self.batch.rows, rejected.into_iter().flatten());
        let rejected_for =
            |table: usize| rejected.clone().filter(move |it| self.parts[table].cells.includes(rows.row(it.row)));
        let count = |table: usize| {
            let (all, rejected) =
                (rows.iter().filter(|row| self.parts[table].cells.includes(*row)), rejected_for(table));
            let rejected = rejected.count();
            (all.count().saturating_sub(rejected), rejected)
        };
        let names = routes.routing.tables.iter().map(|table| &*table.name);
        routes.streaks.attempt(names, rejected.clone().next().is_some(), count).map_err(|(table, count)| {
            let error = rejected_for(table).next_back().map_or("", |it| &it.error);
            route_rejected_reason(&routes.describe(table), count, error)
        })
    }

    fn is_replay(&self) -> bool {
        self.batch.is_beside_feed()
    }

    fn outlasts(&self, error: &Reason) -> bool {
        self.retries.continue_after(error, true)
    }

    fn advise(&self, advice: BatchAdvice) {
        *self.retries.advice.lock() = Some(advice);
    }

    /// A database reports how many rows a table has skipped, but not which. If rows go to several tables, the result is
    /// therefore the number of rows that certainly were skipped by all of their tables.
    fn skipped(&self, nonce: Nonce) -> u64 {
        let skipped: u64 = self.parts.iter().map(|part| part.skipped.of(nonce)).sum();
        skipped.saturating_sub(self.combined.as_ref().map_or(0, |combined| combined.copies))
    }
}

/// The rows that one flow writes to one of its tables in a transaction.
pub(crate) struct TableRows<'m, T> {
    pub(crate) member: &'m Member<Load<T>>,
    /// The table's index in the flow's list. A writer must write the lower ones first, because of foreign keys.
    pub(crate) rank: usize,
    pub(crate) part: &'m Part<T>,
    /// The indexes of the rows in the batch.
    pub(crate) ranges: Cow<'m, [Range<usize>]>,
}

impl<'m, T> TableRows<'m, T> {
    /// Divides a member's rows among the flow's tables. A table may get no rows.
    pub(crate) fn of(member: &'m Member<Load<T>>) -> impl Iterator<Item = TableRows<'m, T>> {
        TableRows::among(member, &member.rows)
    }

    /// Like [`TableRows::of`], for some of the member's rows.
    pub(crate) fn among(
        member: &'m Member<Load<T>>,
        ranges: &'m [Range<usize>],
    ) -> impl Iterator<Item = TableRows<'m, T>> {
        let load = &member.submission.load;
        load.parts.iter().enumerate().map(move |(rank, part)| {
            let mut rows = TableRows { member, rank, part, ranges: Cow::Borrowed(ranges) };
            if load.combined.is_some() {
                rows.retain(|row| part.cells.includes(load.batch.rows.row(row)));
            }
            rows
        })
    }

    /// Leaves out the rows for whose index `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(usize) -> bool) {
        let mut kept: Vec<Range<usize>> = Vec::new();
        for row in self.indexes().filter(|row| keep(*row)) {
            match kept.last_mut() {
                Some(last) if last.end == row => last.end += 1,
                _ => kept.push(row..row + 1),
            }
        }
        self.ranges = kept.into();
    }

    pub(crate) fn indexes(&self) -> impl Iterator<Item = usize> {
        self.ranges.iter().cloned().flatten()
    }

    pub(crate) fn count(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// Returns the table's cells of the batch's row at `index`.
    #[inline]
    pub(crate) fn row(&self, index: usize) -> Row<'m> {
        self.part.cells.of(self.member.submission.load.batch.rows.row(index))
    }

    /// Returns the rejection of a row by this table.
    pub(crate) fn reject(&self, row: usize, error: &str) -> RejectedRow {
        RejectedRow { row, error: self.member.submission.load.division.locate(self.rank, error) }
    }
}
