//! A PostgreSQL writer, which writes one batch at a time on its own connection.
//!
//! The writer first sends the rows. This step takes no lock that could block a claim. The writer then sends one final
//! message, which verifies that the tables have not changed, checks and advances the fences, and commits. PostgreSQL
//! runs that whole message without waiting for the client. So a Tenure process never holds a lock on a fence row while
//! it is frozen.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use futures_util::future::{join, join_all};
use tenure_connector::{
    committer::{BatchId, Deadlines, Fault, Member, Nonce, RowRejection, Target, Ticket, Work, WorkResult},
    committer_task::{ResultSender, WriterCommand, cancelled},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_postgres::{
    error::error_message,
    sqlstate::{
        ErrorClass, error_class, is_locked, is_read_only, is_too_large, lacks_partition, named_line, violates_policy,
    },
};
use tokio::sync::mpsc;
use tokio_postgres::{error::SqlState, types::Type};

use super::{
    advance,
    encoded::{Encoded, TableRows},
    fence,
    packed::{self, Turn},
    rejected::store,
    row_time::Statement,
    rows,
    rows::Route,
    session::{Purpose, Session, unreachable},
    shape,
    shared::{Shared, for_writer},
    table::{Layout, LoadMethod},
    usage,
};
use crate::usage_log::Counts;

/// Lock timeout for a transaction with several tables. It is short, so that a locked table does not delay the others.
/// The rows for the locked table are then retried separately.
const SHARED_LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = '200ms';";
/// Lock timeout for a transaction with one table. It is just long enough to find and terminate a frozen Tenure
/// transaction that holds the lock. A longer timeout would delay the other flows that are waiting to use this
/// connection.
const TABLE_LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = '900ms';";
/// Lock timeout for the fence rows, which a claim may hold briefly.
const FENCE_LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = '4s';";

pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    /// This writer's index among the writers for the same database.
    pub(super) number: usize,
    pub(super) commands: mpsc::UnboundedReceiver<WriterCommand<Encoded>>,
    pub(super) results: ResultSender,
}

/// The rows that were sent to one table, in order.
type Sent = Vec<(Ticket, Vec<Range<usize>>)>;

/// The error of a failed step, and the point at which it occurred.
struct StepError {
    error: tokio_postgres::Error,
    /// The table that was being written, and what was sent to it.
    at: Option<(Arc<Layout>, Sent)>,
    /// Whether the final message, which commits, had been sent.
    committing: bool,
    /// Whether the step wrote to `tenure_rejected`.
    storing_rejected: bool,
}

impl StepError {
    /// Returns the table's name if the error occurred in one of Tenure's own, whose names are reserved.
    fn own_table(&self) -> Option<&str> {
        let named = self.error.as_db_error().and_then(|db| db.table()).filter(|name| name.starts_with("tenure_"));
        if self.storing_rejected { Some("tenure_rejected") } else { named.filter(|_| self.committing) }
    }

    /// Returns true if the server has reported that it is unavailable, but only one table may be affected. An extension,
    /// a trigger, a foreign table or a tablespace can cause such an error while all other tables work.
    fn may_be_of_table(&self) -> bool {
        self.error.as_db_error().is_some_and(|db| is_too_large(db) || self.at.is_some() && !is_read_only(db))
    }

    fn before(error: tokio_postgres::Error) -> StepError {
        StepError { error, at: None, committing: false, storing_rejected: false }
    }

    fn at((layout, members): &TableMembers<'_>, error: tokio_postgres::Error) -> StepError {
        let sent = members.iter().map(|rows| (rows.member.submission.ticket, rows.ranges.to_vec())).collect();
        StepError { at: Some((Arc::clone(layout), sent)), ..StepError::before(error) }
    }
}

/// The outcome of an attempt that had no error.
enum Outcome {
    Done,
    /// The write deadline passed before the final message, which commits the transaction, was sent.
    Expired,
    /// The transaction has packed batches, and the other connection's commit did not finish in time.
    Queued,
    /// The transaction was rolled back, because `tenure_usage` can no longer be used.
    Uncounted,
}

impl Writer {
    /// Runs the commands that the committer sends, until the committer's channels close.
    pub(super) async fn run(mut self) {
        while let Some(command) = self.commands.recv().await {
            match command {
                WriterCommand::Do(batch, work) => {
                    let result = self.execute(batch, work).await;
                    self.shared.set_slow_reason(self.number, None);
                    let is_committed = matches!(result, WorkResult::Done { .. });
                    if self.results.send((batch, result)).is_err() {
                        break;
                    }
                    if is_committed {
                        self.shared.review_fence_load(self.number).await;
                        usage::after_commit(&self.shared, self.number).await;
                    }
                }
                // The batch completed before its cancellation arrived.
                WriterCommand::Cancel(_) => {}
            }
        }
        self.shared.account.close_idle(self.number);
    }

    /// Runs `work` until it completes or is cancelled, or until its transaction disappears from the database server.
    /// While waiting, terminates any stalled Tenure transaction that blocks the work.
    async fn execute(&mut self, batch: BatchId, work: Work<Encoded>) -> WorkResult {
        let shared = Arc::clone(&self.shared);
        let is_read = matches!(work, Work::ReadFences(_));
        let session = match shared.connect(Purpose::Write, for_writer(self.number)).await {
            Ok(session) => session,
            Err(reason) => return WorkResult::Retry { target: None, reason },
        };
        let outcome = tokio::select! {
            result = work_on(&shared, &session, work) => Ok(result),
            () = cancelled(&mut self.commands, batch) => Err(shared.reason(
                "the write was cancelled because the node could not renew its session in time",
            )),
            () = shared.terminate_blockers(&session.backend) => Err(shared.reason(
                "cannot terminate the transactions that block the write",
            )),
            why = shared.watch(self.number, &session.backend) => Err(why),
        };
        // If the work was interrupted, the connection is closed. If it was a write, a later query of the fence row
        // shows whether the transaction committed.
        match outcome {
            Ok(result) => {
                session.release();
                result
            }
            Err(reason) if is_read => WorkResult::Retry { target: None, reason },
            Err(reason) => WorkResult::Ambiguous(reason),
        }
    }
}

async fn work_on(shared: &Arc<Shared>, session: &Session, work: Work<Encoded>) -> WorkResult {
    match work {
        Work::ReadFences(flows) => read_fences(shared, session, &flows).await,
        Work::Commit { nonce, members, until } => {
            let rows = table_rows(&members);
            let tables = tables(&rows);
            let done = commit(shared, session, nonce, &members, &tables, &until).await;
            let last_error = done.as_ref().err().filter(|failure| failure.committing).map(|failure| &failure.error);
            let locked = last_error.is_some_and(is_locked);
            let fenced = last_error.and_then(|it| it.as_db_error()).is_some_and(|it| advance::is_fenced(it.message()));
            match finish(shared, session, &tables, done).await {
                WorkResult::Retry { reason, .. } if locked => locked_flows(shared, session, &members, reason).await,
                WorkResult::Rejected(_) if fenced => fenced_flows(shared, session, &members).await,
                result => result,
            }
        }
        Work::Probe(member) => {
            let rows = table_rows(std::slice::from_ref(&member));
            let tables = tables(&rows);
            let done = probe(shared, session, &tables).await.map(|()| Outcome::Done);
            let result = finish(shared, session, &tables, done).await;
            session.roll_back().await;
            result
        }
    }
}

async fn read_fences(shared: &Shared, session: &Session, flows: &[FlowId]) -> WorkResult {
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    match session.query_by_index("", &fence::read_statement(shared.progress()), &[(&ids, Type::TEXT_ARRAY)]).await {
        Ok(rows) => WorkResult::FencesRead(fence::stored(&rows)),
        Err(error) => WorkResult::Retry { target: None, reason: unreachable(&shared.address, &error) },
    }
}

/// A table, and each flow's part of a batch that has rows or rejected rows for that table. All of them have the same
/// [rank](TableRows::rank).
type TableMembers<'m> = (Arc<Layout>, Vec<&'m TableRows<'m>>);

/// Returns the parts of the batches that have rows or rejected rows, in the order of their ranks.
fn table_rows(members: &[Member<Encoded>]) -> Vec<TableRows<'_>> {
    let mut all = Vec::with_capacity(members.len());
    let is_used = |rows: &TableRows<'_>| !rows.ranges.is_empty() || !rows.member.rejected_rows.is_empty();
    all.extend(members.iter().flat_map(TableRows::of).filter(is_used));
    all.sort_by_key(|rows| rows.rank);
    all
}

fn tables<'m>(all: &'m [TableRows<'m>]) -> Vec<TableMembers<'m>> {
    let (mut tables, mut places) = (Vec::<TableMembers<'_>>::new(), HashMap::new());
    for rows in all {
        let layout = rows.part.own.layout();
        let at = match tables.last() {
            Some((last, members)) if Arc::ptr_eq(last, layout) && members[0].rank == rows.rank => tables.len() - 1,
            _ => *places.entry((Arc::as_ptr(layout), rows.rank)).or_insert_with(|| {
                tables.push((Arc::clone(layout), Vec::new()));
                tables.len() - 1
            }),
        };
        tables[at].1.push(rows);
    }
    tables
}

async fn commit(
    shared: &Arc<Shared>,
    session: &Session,
    nonce: Nonce,
    members: &[Member<Encoded>],
    tables: &[TableMembers<'_>],
    until: &Deadlines,
) -> Result<Outcome, StepError> {
    send_data(shared, session, tables, Some(nonce)).await?;
    let stored = store(shared, session, members).await;
    stored.map_err(|error| StepError { storing_rejected: true, ..StepError::before(error) })?;
    let turn = match members.iter().any(|member| member.submission.load.is_packed()) {
        true => match Turn::take(shared).await {
            None => return Ok(Outcome::Queued),
            turn => turn,
        },
        false => None,
    };
    let (now, until) = (shared.world.now(), until.first());
    if until.is_some_and(|until| now >= until) {
        return Ok(Outcome::Expired);
    }
    let timeout_ms = until.map(|until| until.since(now).as_millis() as u64);
    let unchanged = shape::unchanged(tables.iter().map(|(layout, _)| (&*layout.quoted, &*layout.shape)));
    let start = |timeout_ms| [FENCE_LOCK_TIMEOUT_SQL, &unchanged, &advance::settings(timeout_ms)].concat();
    let last_message = async {
        match turn {
            Some(turn) => {
                turn.commit(session, start(timeout_ms.map(|ms| ms / packed::STATEMENTS)), members, nonce).await
            }
            None => {
                let fences = advance::statements(members.iter().map(|member| &*member.submission), nonce);
                session.client.simple_query(&(start(timeout_ms) + &fences + "COMMIT")).await
            }
        }
    };
    let mut counts = Counts::default();
    if shared.usage.is_available() {
        members.iter().for_each(|member| counts.add(member, &[], nonce));
    }
    // The server runs the two requests in this order. If the first one fails, it runs nothing of the second.
    let response = match join(usage::append(shared, session, counts.finish()), last_message).await {
        (Err(error), _) if error.as_db_error().is_some() && error_class(&error) != ErrorClass::Lost => {
            if usage::is_transient(&error) {
                return Err(StepError::before(error));
            }
            session.roll_back().await;
            usage::give_up(shared, session, &error).await;
            return Ok(Outcome::Uncounted);
        }
        (_, response) => response,
    };
    let response = response.map_err(|error| StepError { committing: true, ..StepError::before(error) })?;
    session.backend.clear();
    let obeying = members.iter().filter(|member| member.submission.load.obeys_interval()).count();
    shared.snapshots.add(advance::duration(&response).mul_f64(obeying as f64 / members.len() as f64));
    Ok(Outcome::Done)
}

async fn probe(shared: &Shared, session: &Session, tables: &[TableMembers<'_>]) -> Result<(), StepError> {
    send_data(shared, session, tables, None).await?;
    session.client.batch_execute("SET CONSTRAINTS ALL IMMEDIATE").await.map_err(StepError::before)
}

/// Begins a transaction and sends each table's rows. No rows are sent until `BEGIN` has succeeded, because outside a
/// transaction they would be committed immediately.
///
/// All `INSERT` statements of one rank are sent together, in one round trip. Each `COPY` takes two round trips of its
/// own.
async fn send_data(
    shared: &Shared,
    session: &Session,
    tables: &[TableMembers<'_>],
    nonce: Option<Nonce>,
) -> Result<(), StepError> {
    let with_rows: Vec<_> = tables.iter().filter(|(_, members)| rows::count(members) > 0).collect();
    let Some((first, _)) = with_rows.first() else { return session.begin().await.map_err(StepError::before) };
    let is_shared = tables.iter().any(|(layout, _)| layout.quoted != first.quoted);
    let begin = session.begin_with(if is_shared { SHARED_LOCK_TIMEOUT_SQL } else { TABLE_LOCK_TIMEOUT_SQL });
    // Preparing a statement changes no data, so it can be pipelined with `BEGIN`.
    let routes = with_rows.iter().map(|(layout, members)| Route::prepare(session, layout, members, with_rows.len()));
    let start = shared.world.now();
    let (begun, routes) = join(begin, join_all(routes)).await;
    begun.map_err(StepError::before)?;
    let routes = with_rows.iter().copied().zip(routes).map(|(table, route)| match route {
        Ok(route) => Ok((table, route)),
        Err(error) => Err(StepError::at(table, error)),
    });
    let mut routes = all_ok(routes)?;
    let mut since = shared.world.now();
    let (round_trip, mut sent) = (since.since(start), Vec::with_capacity(routes.len()));
    while let Some(rank) = routes.first().map(|((_, members), _)| members[0].rank) {
        let of_rank = routes.drain(..routes.partition_point(|((_, members), _)| members[0].rank == rank));
        let (inserts, copies): (Vec<_>, Vec<_>) = of_rank.partition(|(_, route)| route.is_insert());
        let inserts = inserts.into_iter().map(|(table, route)| send_table(shared, session, table, route, nonce));
        sent.extend(all_ok(join_all(inserts).await)?.into_iter().map(|done| (done, Duration::ZERO)));
        for (table, route) in copies {
            sent.push((send_table(shared, session, table, route, nonce).await?, 2 * round_trip));
        }
    }
    // The server runs the statements one after another, so each statement started when the previous one had finished.
    let mut statements = Vec::with_capacity(sent.len());
    for &((layout, finished), waited) in &sent {
        statements.push(Statement::new(layout, finished.since(since), waited));
        since = since.max(finished);
    }
    for (((layout, _), _), statement) in sent.iter().zip(&statements) {
        layout.set_row_time(statement.share_of(&statements));
    }
    Ok(())
}

/// Sends a table's rows. Returns the table, and the time at which the server had written the rows.
async fn send_table<'t>(
    shared: &Shared,
    session: &Session,
    table: &'t TableMembers<'_>,
    route: Route<'_>,
    nonce: Option<Nonce>,
) -> Result<(&'t Layout, Moment), StepError> {
    rows::send(session, &table.0, route, &table.1, nonce).await.map_err(|error| StepError::at(table, error))?;
    Ok((&table.0, shared.world.now()))
}

/// Returns the results of pipelined statements, or the error that aborted the transaction. The statements that ran after
/// that error report only that the transaction is aborted.
fn all_ok<T>(results: impl IntoIterator<Item = Result<T, StepError>>) -> Result<Vec<T>, StepError> {
    let (mut values, mut errors) = (Vec::new(), Vec::new());
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(error) => errors.push(error),
        }
    }
    let is_consequence = |failure: &StepError| failure.error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION);
    errors.into_iter().min_by_key(is_consequence).map_or(Ok(values), Err)
}

/// Finds the flows in a batch whose fence rows are locked by another transaction.
async fn locked_flows(shared: &Shared, session: &Session, members: &[Member<Encoded>], reason: Reason) -> WorkResult {
    let flows: Vec<&str> = members.iter().map(|member| member.submission.flow.as_str()).collect();
    match session.query(fence::SELECT_UNLOCKED, &[(&flows, Type::TEXT_ARRAY)]).await {
        Ok(rows) => {
            let free: BTreeSet<&str> = rows.iter().map(|row| row.get(0)).collect();
            let locked_flows =
                members.iter().map(|member| &member.submission.flow).filter(|flow| !free.contains(flow.as_str()));
            let flows: Vec<FlowId> = locked_flows.cloned().collect();
            let detail = format!("a row of tenure_flow_fence is locked by another transaction; {}", reason.detail);
            WorkResult::FenceLocked { flows, reason: Reason::new(reason.code, detail) }
        }
        Err(error) => WorkResult::Retry { target: None, reason: unreachable(&shared.address, &error) },
    }
}

/// Finds the flows in a batch whose fence rows do not have the expected values, after the transaction was aborted for
/// that reason.
async fn fenced_flows(shared: &Shared, session: &Session, members: &[Member<Encoded>]) -> WorkResult {
    let flows: Vec<FlowId> = members.iter().map(|member| member.submission.flow.clone()).collect();
    let stored = match read_fences(shared, session, &flows).await {
        WorkResult::FencesRead(stored) => stored,
        failed => return failed,
    };
    let unexpected = |member: &Member<Encoded>| {
        let (flow, submission) = (&member.submission.flow, &member.submission);
        let stored = stored.get(flow).copied();
        (!stored.is_some_and(|stored| submission.follows(stored))).then(|| (flow.clone(), stored))
    };
    let fenced: Vec<_> = members.iter().filter_map(unexpected).collect();
    if fenced.is_empty() {
        let detail = "a row of tenure_flow_fence has the expected values, but was not updated; check the table's \
            triggers and row-level security policies";
        return WorkResult::Retry { target: None, reason: shared.sink_error(detail) };
    }
    WorkResult::Fenced(fenced)
}

/// Converts the outcome of a commit attempt into a `WorkResult`, and leaves the connection ready for the next attempt.
async fn finish(
    shared: &Shared,
    session: &Session,
    tables: &[TableMembers<'_>],
    done: Result<Outcome, StepError>,
) -> WorkResult {
    let failure = match done {
        Ok(Outcome::Done) => {
            shared.locked.release(tables.iter().map(|(layout, _)| &*layout.quoted));
            return WorkResult::Done { rejected_rows: Vec::new() };
        }
        Ok(Outcome::Expired) => {
            session.roll_back().await;
            return WorkResult::Retry {
                target: None,
                reason: shared
                    .reason("the node could not renew its session in time, so the transaction was not committed"),
            };
        }
        Ok(Outcome::Uncounted) => {
            return WorkResult::Retry { target: None, reason: shared.reason("cannot write to tenure_usage") };
        }
        Ok(Outcome::Queued) => {
            session.roll_back().await;
            let reason =
                shared.slow_reason().unwrap_or_else(|| shared.reason("an earlier commit is still in progress"));
            return WorkResult::Retry { target: None, reason };
        }
        Err(failure) if failure.committing && packed::is_abandoned(&failure.error) => {
            session.roll_back().await;
            return WorkResult::Retry { target: None, reason: shared.reason(&error_message(&failure.error)) };
        }
        Err(failure) => failure,
    };
    // A policy of the flow's table rejects single rows, as a constraint does. A policy of one of Tenure's own tables is
    // not the fault of any row.
    let is_rejected_by_policy = failure.at.is_some() && failure.error.as_db_error().is_some_and(violates_policy);
    let class = if is_rejected_by_policy { ErrorClass::Row } else { error_class(&failure.error) };
    if class == ErrorClass::Lost {
        session.mark_broken();
        return error_result(shared, class, failure);
    }
    session.roll_back().await;
    if class == ErrorClass::Server && !failure.may_be_of_table() {
        // The database server may have become a standby. Drop the connection, so that the next one looks for the server
        // that accepts writes.
        session.mark_broken();
    }
    // Look for the "table has changed" error only in the response to the final message, because that message checks the
    // table. An error from an earlier message could quote a record that contains the same text.
    let message = failure.error.as_db_error().filter(|_| failure.committing).map_or("", |db| db.message());
    let mut changed = shape::changed(message).and_then(|at| tables.get(at)).map(|(layout, _)| Arc::clone(layout));
    // Check whether the table definition has changed before rejecting any rows. The rows may have failed only because
    // they were encoded for the old definition.
    if let (ErrorClass::Row | ErrorClass::Flow | ErrorClass::Table, Some((layout, _))) = (class, &failure.at)
        && !session.is_closed()
        && is_changed(session, layout).await
    {
        changed = Some(Arc::clone(layout));
    }
    match changed {
        Some(layout) => {
            shared.layouts.forget(&layout);
            let detail = format!(
                "postgres table {} was changed while the flow was running; reading its definition again",
                layout.name
            );
            let reason = Reason::new(Code::SinkRefuses, detail);
            WorkResult::TableUnusable { target: Some(Arc::clone(&layout.target)), reason }
        }
        None => error_result(shared, class, failure),
    }
}

/// Returns true if the table's definition differs from `layout`. Returns false if the query fails, because the next
/// write attempt checks the table again.
async fn is_changed(session: &Session, layout: &Layout) -> bool {
    let sql = format!("SELECT {} IS DISTINCT FROM $2", shape::of("$1"));
    let values: [_; 2] = [(&layout.quoted as _, Type::TEXT), (&layout.shape as _, Type::TEXT)];
    session.query(&sql, &values).await.is_ok_and(|rows| rows.first().is_some_and(|row| row.get(0)))
}

fn error_result(shared: &Shared, class: ErrorClass, failure: StepError) -> WorkResult {
    let own_error = failure.own_table().map(|table| format!("cannot write to Tenure's own table {table}: "));
    let may_be_of_table = failure.may_be_of_table();
    let StepError { error, at, committing, .. } = failure;
    let message = format!("{}{}", own_error.as_deref().unwrap_or_default(), error_message(&error));
    let target: Option<Target> = at.as_ref().map(|(layout, _)| Arc::clone(&layout.target));
    let place = match &at {
        Some((layout, _)) => format!("postgres table {}", layout.name),
        None => format!("postgres {}", shared.address),
    };
    let reason = |code| Reason::new(code, format!("{place}: {message}"));
    match class {
        ErrorClass::Row | ErrorClass::Flow => {
            let fault = match class {
                _ if own_error.is_some() => Fault::Flow,
                ErrorClass::Row => Fault::Row,
                _ if error.as_db_error().is_some_and(lacks_partition) => Fault::Partition,
                _ => Fault::Flow,
            };
            // The statement for `on_conflict` depends on the table's indexes, so the next claim must read them again.
            if let Some((layout, _)) = &at
                && matches!(layout.method, LoadMethod::Insert(_))
                && error.code() == Some(&SqlState::UNIQUE_VIOLATION)
            {
                shared.layouts.evict(layout);
            }
            let error_text = message.as_str().into();
            let row = named_line(&error).zip(at).and_then(|(line, (_, sent))| nth_row(&sent, line));
            WorkResult::Rejected(RowRejection { error: error_text, target, row, fault })
        }
        ErrorClass::Table => {
            if let Some((layout, _)) = &at {
                shared.layouts.forget(layout);
            }
            WorkResult::TableUnusable { target, reason: reason(Code::SinkRefuses) }
        }
        ErrorClass::Blocked if let Some((layout, _)) = at.as_ref().filter(|_| is_locked(&error)) => {
            shared.locked.note(&layout.quoted, shared.world.now());
            WorkResult::Retry { target, reason: reason(Code::SinkRefuses) }
        }
        ErrorClass::Blocked => WorkResult::Retry { target, reason: reason(Code::SinkRefuses) },
        ErrorClass::Server if error.as_db_error().is_some_and(is_too_large) => {
            WorkResult::TooLarge { target, reason: reason(Code::SinkUnreachable) }
        }
        ErrorClass::Server => {
            WorkResult::Retry { target: target.filter(|_| may_be_of_table), reason: reason(Code::SinkUnreachable) }
        }
        ErrorClass::Lost if committing => WorkResult::Ambiguous(reason(Code::SinkUnreachable)),
        ErrorClass::Lost => WorkResult::Retry { target: None, reason: reason(Code::SinkUnreachable) },
    }
}

/// Returns the row that was sent on line `line` of a `COPY`. Lines are numbered from 1.
fn nth_row(sent: &[(Ticket, Vec<Range<usize>>)], line: usize) -> Option<(Ticket, usize)> {
    let rows = sent.iter().flat_map(|(ticket, ranges)| ranges.iter().cloned().flatten().map(|row| (*ticket, row)));
    rows.into_iter().nth(line.checked_sub(1)?)
}
