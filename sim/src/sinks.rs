//! One process's access to the databases. It uses Tenure's real group committer, with writers that send their requests
//! to the simulated servers through the simulated network.
//!
//! This module checks `batches_do_not_wait`. An idle committer (the task that writes batches to a database) sends a new
//! batch within 60 ms. This limit does not apply after an error.

mod archive;
mod packing;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use futures_util::future::{BoxFuture, ready};
use tenure_codec::record::{Batch, Cell, OpenRows, Position, PositionTag, Row};
use tenure_connector::{
    committer::{
        BatchId, Deadlines, Fault, MAX_COMMIT_INTERVAL, MIN_COMMIT_INTERVAL, Member, Nonce, Payload, RETRY_TIMEOUT,
        RowRejection, Target, Ticket, Work, WorkResult,
    },
    committer_task::{Group, ResultSender, ToWriter, WriterCommand},
    sink::{
        ClaimError, Claimed, FenceStates, FlowSink, Pacing, PendingWrite, SinkOpener, Written, archive::Archive,
        ledger::Ledger,
    },
    world::World,
};
use tenure_document::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{CommitLayout, Secret, Sink},
    },
    id::FlowId,
    moment::Rng,
    token::{Holder, Token},
};
use tenure_flow_rules::{
    grant::{Grant, Permit},
    packing::Packer,
};
use tokio::sync::{mpsc, oneshot};

use self::archive::{SimArchive, SimGapTable, row_id};
use crate::{
    database::{Backend, Claim, Database, Done, Part, Recording, Taken},
    event::Event,
    executor::{Executor, Pid, lock},
    history::History,
    invariant::Violation,
    live,
    net::{Net, Place},
    stdout::{Paper, SimStdout},
};

/// The table that all flows write to.
const TABLE: &str = "t";
/// The error with which a table rejects a row.
const REJECTION: &str = "the table refuses a row";
/// How many connections a process writes through.
const WRITERS: usize = 2;
/// If a batch gets no response within this time, its outcome is unknown.
const ATTEMPT_MAX: Duration = Duration::from_secs(10);
/// After a request has waited this long for a lock, the blocking batches are terminated. This repeats at the same
/// interval.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);
/// The lock timeout of a claim's first attempt. `IMPATIENT` applies once the claim has timed out on a lock.
const PATIENT: Duration = Duration::from_millis(2_500);
const IMPATIENT: Duration = Duration::from_millis(300);
/// The delay before a failed claim is retried.
const PAUSE: Duration = Duration::from_millis(100);

/// The context that a process needs to send a request over the simulated network.
#[derive(Clone)]
pub struct Line {
    /// The executor that runs all tasks.
    pub executor: Arc<Executor>,
    /// The network.
    pub net: Net,
    /// The process that sends the requests.
    pub pid: Pid,
    /// The process's machine.
    pub machine: Place,
    /// The log of the run's events.
    pub history: History,
}

impl Line {
    /// Sends a request. Calls `tell` with the response, unless the request or the response is lost.
    fn send<T: Send + 'static>(
        &self,
        to: Place,
        request: impl FnOnce(Box<dyn FnOnce(T) + Send>) + Send + 'static,
        tell: impl FnOnce(T) + Send + 'static,
    ) {
        // If a message is lost, the caller detects the broken connection only after a timeout.
        let Some(there) = self.net.leg(self.machine, to) else {
            return self.executor.after(ATTEMPT_MAX, move || drop(tell));
        };
        let this = self.clone();
        self.executor.after(there, move || {
            request(Box::new(move |answer| match this.net.leg(to, this.machine) {
                Some(back) => this.executor.after(back, move || tell(answer)),
                None => this.executor.after(ATTEMPT_MAX, move || drop(tell)),
            }));
        });
    }

    /// Sends a request and returns the response. If either is lost, returns `None` after a timeout.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        to: Place,
        request: impl FnOnce(Box<dyn FnOnce(T) + Send>) + Send + 'static,
    ) -> Option<T> {
        let (tell, told) = oneshot::channel();
        self.send(to, request, move |answer| drop(tell.send(answer)));
        told.await.ok()
    }
}

/// Opens the sinks of one process: the simulated databases and standard output.
pub struct SimSinks {
    line: Line,
    terminal: SimStdout,
    hubs: Vec<Arc<Hub>>,
    /// See [`SimSinks::repairing`].
    repairs: bool,
}

/// The committer and the gap ledger for one database, which all flows of a process share.
struct Hub {
    shared: Arc<Shared>,
    group: Group<Rows>,
    ledger: OnceLock<Ledger>,
}

/// What a hub's writers and claims share.
struct Shared {
    number: usize,
    database: Database,
    line: Line,
    world: Arc<dyn World>,
    /// This process's own backends, which it never terminates.
    own: Mutex<BTreeSet<Backend>>,
    /// The number of batches that the writers have started, and the number that have succeeded.
    batches: Mutex<(u64, u64)>,
    /// The current writer of packed commits. A transaction holds the lock from its last message until the response.
    packer: tokio::sync::Mutex<Option<Packer>>,
}

/// A database connection with a request in progress.
struct Session {
    shared: Arc<Shared>,
    backend: Backend,
}

impl Drop for Session {
    fn drop(&mut self) {
        lock(&self.shared.own).remove(&self.backend);
    }
}

impl Shared {
    fn session(self: &Arc<Self>) -> Session {
        let backend = self.database.backend();
        lock(&self.own).insert(backend);
        Session { shared: Arc::clone(self), backend }
    }

    /// Checks `batches_do_not_wait`. A committer that has had no error and has no batch in progress may wait only
    /// briefly for more rows. Without this check, a lost wake-up would go unnoticed whenever a later batch wakes the
    /// committer. `caller` is dropped when the flow stops waiting, which withdraws its batch.
    fn expect_a_batch(self: Arc<Self>, since: (u64, u64), looks: u32, caller: Weak<()>) {
        if caller.strong_count() == 0 {
            return;
        }
        let Line { executor, pid, history, .. } = self.line.clone();
        if since.0 != since.1 || *lock(&self.batches) != since || !executor.is_alive(pid) || executor.is_frozen(pid) {
            return;
        }
        match looks {
            0 => history.accuse(Violation {
                rule: "batches_do_not_wait",
                detail: format!("{pid} sends nothing to db{}", self.number),
            }),
            _ => executor.after(MIN_COMMIT_INTERVAL * 4, move || self.expect_a_batch(since, looks - 1, caller)),
        }
    }

    fn place(&self) -> Place {
        Place::Sink(self.number)
    }

    /// Periodically terminates the batches that block `backend`. Never returns, so run it in a `select!` with the
    /// request.
    async fn clear_the_way(&self, backend: Backend) {
        loop {
            self.world.sleep(BLOCKED_AFTER).await;
            let (database, own) = (self.database.clone(), lock(&self.own).clone());
            let clear = move |reply: Box<dyn FnOnce(()) + Send>| {
                database.clear_the_way(backend, &own);
                reply(());
            };
            // The result does not matter, because the request is repeated anyway.
            let _cleared = self.line.ask(self.place(), clear).await;
        }
    }

    /// Closes the connection. The server detects this only if the message reaches it.
    fn close(&self, session: Session) {
        let (database, backend) = (self.database.clone(), session.backend);
        let closed = move |reply: Box<dyn FnOnce(()) + Send>| {
            database.closed(backend);
            reply(());
        };
        self.line.send(self.place(), closed, drop);
    }
}

/// A flow's submitted batch, its [`Part::skipped`], and how the flow records its commits.
#[derive(Debug)]
struct Rows(Batch, Arc<Mutex<u64>>, CommitLayout);

impl Payload for Rows {
    fn rows(&self) -> usize {
        self.0.rows.len()
    }
    fn rejected(&self) -> usize {
        self.0.rejected.len()
    }
    fn weight(&self) -> usize {
        self.0.rows.len() * 32
    }
    fn share(&mut self, rows: &mut OpenRows) {
        rows.take_rows(&mut self.0.rows);
    }
    fn may_wait(&self) -> bool {
        self.0.may_wait
    }
    fn tag(&self) -> PositionTag {
        self.0.tag
    }
    fn skipped(&self, _: Nonce) -> u64 {
        *lock(&self.1)
    }
}

impl SimSinks {
    /// Creates one process's sinks for these databases and for standard output.
    pub fn new(line: &Line, world: &Arc<dyn World>, databases: &[Database], paper: &Paper, dice: &Rng) -> SimSinks {
        let hub = |(number, database): (usize, &Database)| {
            let (answers, answered) = mpsc::unbounded_channel();
            let (line, database, own) = (line.clone(), database.clone(), Mutex::default());
            let shared = Arc::new(Shared {
                number,
                database,
                line,
                world: Arc::clone(world),
                own,
                batches: Mutex::default(),
                packer: Default::default(),
            });
            let writers = (0..WRITERS).map(|_| writer(&shared, &answers)).collect();
            let group = Group::start(Arc::clone(world), dice.fork(&format!("nonces{number}")), writers, answered);
            Arc::new(Hub { shared, group, ledger: OnceLock::new() })
        };
        let hubs = databases.iter().enumerate().map(hub).collect();
        let terminal = SimStdout { line: line.clone(), world: Arc::clone(world), paper: paper.clone() };
        SimSinks { line: line.clone(), terminal, hubs, repairs: false }
    }

    /// Sets whether the flows compare the databases with their commits, and repair losses. This needs a gap ledger.
    #[must_use]
    pub fn repairing(self, repairs: bool) -> SimSinks {
        SimSinks { repairs, ..self }
    }

    /// Makes the process `writer` keep a gap ledger in each database.
    pub fn record_gaps(&self, writer: Holder) {
        for hub in &self.hubs {
            let table = SimGapTable { shared: Arc::clone(&hub.shared), writer };
            hub.ledger.get_or_init(|| Ledger::new(Box::new(table), Arc::clone(&hub.shared.world)));
        }
    }

    fn hub(&self, spec: &Spec) -> Result<Arc<Hub>, Reason> {
        let Sink::Postgres(sink) = &spec.sink else {
            return Err(Reason::new(Code::SinkRefuses, "only databases are simulated"));
        };
        let number = match &sink.url {
            Secret::Env(name) => name.strip_prefix("DB").and_then(|number| number.parse::<usize>().ok()),
            Secret::File(_) | Secret::Value(_) | Secret::Sealed(_) => None,
        };
        let hub = number.and_then(|number| self.hubs.get(number).cloned());
        hub.ok_or_else(|| Reason::new(Code::SecretMissing, "there is no such database"))
    }
}

/// Starts a writer, which runs one command at a time against the database and sends one result for each.
fn writer(shared: &Arc<Shared>, answers: &ResultSender) -> ToWriter<Rows> {
    let (to_writer, orders) = mpsc::unbounded_channel();
    let writer = Writer { shared: Arc::clone(shared), orders, answers: answers.clone() };
    shared.world.spawn(Box::pin(writer.run()));
    Box::new(move |order| drop(to_writer.send(order)))
}

/// The equivalent of Tenure's database writer, which calls the simulated server instead of running SQL.
struct Writer {
    shared: Arc<Shared>,
    orders: mpsc::UnboundedReceiver<WriterCommand<Rows>>,
    answers: ResultSender,
}

impl Writer {
    async fn run(mut self) {
        while let Some(order) = self.orders.recv().await {
            // A `Cancel` that arrives here refers to a batch whose result has already been sent.
            let WriterCommand::Do(batch, work) = order else { continue };
            lock(&self.shared.batches).0 += 1;
            let answer = self.attend(batch, work).await;
            lock(&self.shared.batches).1 += u64::from(matches!(answer, WorkResult::Done { .. }));
            if self.answers.send((batch, answer)).is_err() {
                return;
            }
        }
    }

    async fn attend(&mut self, batch: BatchId, work: Work<Rows>) -> WorkResult {
        let shared = Arc::clone(&self.shared);
        let looking = matches!(work, Work::ReadFences(_));
        let session = shared.session();
        let lost = tokio::select! {
            biased;
            answer = work_on(&shared, session.backend, work) => return answer,
            () = cut(&mut self.orders, batch) => "cut off",
            () = shared.clear_the_way(session.backend) => "the way could not be cleared",
            () = shared.world.sleep(ATTEMPT_MAX) => "no answer",
        };
        // The writer can only close the connection. The server may still continue the transaction.
        shared.close(session);
        if looking { again(lost) } else { in_doubt(lost) }
    }
}

/// Completes when the committer cancels the batch, or closes the channel.
async fn cut(orders: &mut mpsc::UnboundedReceiver<WriterCommand<Rows>>, batch: BatchId) {
    loop {
        match orders.recv().await {
            Some(WriterCommand::Cancel(which)) if which == batch => return,
            Some(_) => {}
            None => return,
        }
    }
}

async fn work_on(shared: &Shared, backend: Backend, work: Work<Rows>) -> WorkResult {
    let database = shared.database.clone();
    match work {
        Work::Commit { nonce, members, until } => commit(shared, backend, nonce, &members, &until).await,
        Work::Probe(member) => {
            let answer = take(shared, backend, std::slice::from_ref(&member)).await;
            roll_back(shared, backend).await;
            answer.err().unwrap_or(WorkResult::Done { rejected_rows: Vec::new() })
        }
        Work::ReadFences(flows) => {
            let seen = shared.line.ask(shared.place(), move |reply| reply(database.look(&flows))).await;
            seen.flatten().map_or_else(|| again("the database is away"), WorkResult::FencesRead)
        }
    }
}

/// Inserts the rows first, which takes no lock that a claim needs. Then sends one message that checks the fences and
/// commits, unless a permit has expired in the meantime.
async fn commit(
    shared: &Shared,
    backend: Backend,
    nonce: Nonce,
    members: &[Member<Rows>],
    until: &Deadlines,
) -> WorkResult {
    if let Err(answer) = take(shared, backend, members).await {
        return answer;
    }
    let (now, until) = (shared.world.now(), until.first());
    if until.is_some_and(|until| now >= until) {
        roll_back(shared, backend).await;
        return again("a permit ended before the commit");
    }
    let within = until.map(|until| until.since(now));
    let (database, parts) = (shared.database.clone(), members.iter().map(part).collect());
    let packs = Vec::from_iter(members.iter().map(|member| member.submission.load.2 == CommitLayout::Packed));
    let done = if packs.contains(&true) {
        packing::commit(shared, (backend, nonce), parts, packs, within).await
    } else {
        shared
            .line
            .ask(shared.place(), move |reply| database.commit(backend, (nonce, None), parts, within, reply))
            .await
    };
    done.map_or_else(|| in_doubt("no answer"), answer)
}

/// Inserts the rows into the transaction. On failure, returns the result to report to the committer.
async fn take(shared: &Shared, backend: Backend, members: &[Member<Rows>]) -> Result<(), WorkResult> {
    let places: Vec<(Ticket, usize)> = members
        .iter()
        .flat_map(|member| member.rows.iter().cloned().flatten().map(|row| (member.submission.ticket, row)))
        .collect();
    let number = |member: &Member<Rows>, row: usize| number(member.submission.load.0.rows.row(row));
    let rows: Vec<(FlowId, u64)> = members
        .iter()
        .flat_map(|member| {
            let flow = &member.submission.flow;
            member.rows.iter().cloned().flatten().map(move |row| (flow.clone(), number(member, row)))
        })
        .collect();
    let database = shared.database.clone();
    match shared.line.ask(shared.place(), move |reply| database.take(backend, &rows, reply)).await {
        Some(Taken::Well) => Ok(()),
        Some(Taken::Refused(place)) => {
            let row = place.and_then(|place| places.get(place).copied());
            let target = row.map(|_| Target::from(TABLE));
            Err(WorkResult::Rejected(RowRejection { error: REJECTION.into(), target, row, fault: Fault::Row }))
        }
        Some(Taken::Away) | None => Err(again("the database is away")),
    }
}

async fn roll_back(shared: &Shared, backend: Backend) {
    let database = shared.database.clone();
    let back = move |reply: Box<dyn FnOnce(()) + Send>| {
        database.roll_back(backend);
        reply(());
    };
    // If the rollback fails too, the connection is lost, which also ends the transaction.
    let _closed = shared.line.ask(shared.place(), back).await;
}

fn unreachable(why: &str) -> Reason {
    Reason::new(Code::SinkUnreachable, why)
}

fn again(why: &str) -> WorkResult {
    WorkResult::Retry { target: None, reason: unreachable(why) }
}

fn in_doubt(why: &str) -> WorkResult {
    WorkResult::Ambiguous(unreachable(why))
}

fn part(member: &Member<Rows>) -> Part {
    let what = &member.submission;
    let batch = &what.load.0;
    let records = member.rows.iter().cloned().flatten().map(|row| batch.rows.row(row));
    let aside = member.rejected_rows.iter().map(|refused| batch.rows.row(refused.row));
    Part {
        flow: what.flow.clone(),
        token: what.token,
        holder: what.holder,
        seq: what.seq,
        records: records.map(number).collect(),
        aside: aside.map(number).collect(),
        possible_duplicates: possible_duplicates(batch).collect(),
        replayed: batch.replayed.iter().map(row_id).collect(),
        position: batch.position.as_ref().map(|position| position.0.as_str().into()),
        tag: batch.tag,
        recording: Recording::Fence,
        skipped: Arc::clone(&what.load.1),
    }
}

/// Returns the records of a live feed that the pipeline has rejected.
fn possible_duplicates(batch: &Batch) -> impl Iterator<Item = u64> {
    batch.rejected.iter().flat_map(|rejected| live::records::find(&rejected.raw)).map(|(_, record)| record)
}

/// The number of a record.
fn number(row: Row<'_>) -> u64 {
    match row.iter().next() {
        Some(Cell::Number(n)) => n.parse().unwrap_or(0),
        _ => 0,
    }
}

fn answer(done: Done) -> WorkResult {
    match done {
        Done::Well => WorkResult::Done { rejected_rows: Vec::new() },
        Done::Fenced(rows) => WorkResult::Fenced(rows),
        Done::Held(flows) => WorkResult::FenceLocked { flows, reason: unreachable("fence rows are locked") },
        Done::Abandoned => again("a packed flow has been claimed, or the previous packed commit is missing"),
        Done::TimedOut => again("canceling statement due to statement timeout"),
        Done::Broken => in_doubt("the connection is gone"),
    }
}

impl SinkOpener for SimSinks {
    fn open(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        let backend = match spec.sink.database() {
            None => Ok(Arc::new(self.terminal.clone()) as Arc<dyn FlowSink>),
            Some(_) => {
                let commits =
                    if let Sink::Postgres(sink) = &spec.sink { sink.commits } else { CommitLayout::default() };
                self.hub(&spec)
                    .map(|hub| Arc::new(SinkHandle { hub, repairs: self.repairs, commits }) as Arc<dyn FlowSink>)
            }
        };
        Box::pin(ready(backend))
    }

    fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        let mut poll =
            FencePoll { line: self.line.clone(), unread: flows.iter().map(|(flow, _)| flow.clone()).collect() };
        let mut by_hub: BTreeMap<usize, (Arc<Hub>, Vec<FlowId>)> = BTreeMap::new();
        for (flow, spec) in flows {
            if let Ok(hub) = self.hub(&spec) {
                by_hub.entry(hub.shared.number).or_insert_with(|| (hub, Vec::new())).1.push(flow);
            }
        }
        let line = self.line.clone();
        Box::pin(async move {
            let mut looked = FenceStates::new();
            for (number, (hub, flows)) in by_hub {
                let (asked, database) = (flows.clone(), hub.shared.database.clone());
                let seen = line.ask(Place::Sink(number), move |reply| reply(database.look(&asked))).await.flatten();
                looked.extend(flows.into_iter().map(|flow| {
                    let token = seen.as_ref().map(|seen| seen.get(&flow).map(|stored| (*stored).into()));
                    (flow, token.ok_or_else(|| unreachable("no answer")))
                }));
            }
            poll.finish(&looked);
            looked
        })
    }
}

/// Reports the flows for which a poll of the fences has failed or was abandoned.
struct FencePoll {
    line: Line,
    unread: Vec<FlowId>,
}

impl FencePoll {
    fn finish(&mut self, tokens: &FenceStates) {
        for (read, _) in tokens.iter().filter(|(_, token)| token.is_ok()) {
            self.unread.retain(|flow| flow != read);
        }
    }
}

impl Drop for FencePoll {
    fn drop(&mut self) {
        if !self.unread.is_empty() {
            self.line.history.record(Event::FencePollFailed(self.line.pid, std::mem::take(&mut self.unread)));
        }
    }
}

/// The sink of one flow.
struct SinkHandle {
    hub: Arc<Hub>,
    repairs: bool,
    commits: CommitLayout,
}

impl SinkHandle {
    /// Raises a fence in the same way as Tenure's real sink, except that claims of several flows are not combined.
    fn raise(&self, grant: &Grant, runs: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (shared, grant, ledger) = (Arc::clone(&self.hub.shared), grant.clone(), self.ledger().cloned());
        Box::pin(async move {
            let Line { pid, history, .. } = &shared.line;
            history.record(Event::ClaimSent { pid: *pid, flow: grant.flow.clone(), token: grant.token, runs });
            let (since, mut patience) = (shared.world.now(), PATIENT);
            loop {
                let failed = match claim(&shared, &grant, patience).await {
                    Some(Claim::Raised { seq, position, tag, before }) => {
                        if let Some(ledger) = &ledger {
                            ledger.claimed(&grant, before);
                        }
                        return Ok(Claimed { seq, position: position.map(|text| Position(text.into())), tag });
                    }
                    Some(Claim::Higher(token)) => return Err(ClaimError::Higher(token)),
                    Some(Claim::InTheWay) => {
                        // The first wait was long enough for Tenure's own timeouts to release the lock.
                        patience = IMPATIENT;
                        Reason::new(Code::SinkRefuses, "the fence row is locked by a transaction that does not end")
                    }
                    Some(Claim::Gone) | None => unreachable("no answer to a claim"),
                };
                if shared.world.now().since(since) >= RETRY_TIMEOUT {
                    return Err(ClaimError::Failed(failed));
                }
                shared.world.sleep(PAUSE).await;
            }
        })
    }
}

/// Makes one attempt to claim a fence. Returns `None` if there was no response.
async fn claim(shared: &Arc<Shared>, grant: &Grant, patience: Duration) -> Option<Claim> {
    let session = shared.session();
    let (database, backend) = (shared.database.clone(), session.backend);
    let what = (grant.flow.clone(), grant.token, grant.holder, grant.origin);
    let asked = shared.line.ask(shared.place(), move |reply| database.claim(backend, what, patience, reply));
    let answer = tokio::select! {
        biased;
        answer = asked => answer,
        () = shared.clear_the_way(backend) => None,
        () = shared.world.sleep(RETRY_TIMEOUT) => None,
    };
    if answer.is_none() {
        shared.close(session);
    }
    answer
}

impl FlowSink for SinkHandle {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        self.raise(grant, true)
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        let raised = self.raise(grant, false);
        Box::pin(async move { raised.await.map(drop) })
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> PendingWrite {
        let (hub, commits) = (Arc::clone(&self.hub), self.commits);
        let (grant, strict) = (permit.grant.clone(), permit.until.is_some());
        let Shared { number: sink, line, .. } = &*self.hub.shared;
        let (pid, sink, flow, token) = (line.pid, *sink, grant.flow.clone(), grant.token);
        line.history.record(Event::Sent { pid, sink, flow, token, seq });
        let all = batch.rows.len() as u64;
        let is_bad = |record: &u64| hub.shared.database.refuses(&grant.flow, *record);
        let bad_records: Vec<u64> = batch.rows.iter().map(number).filter(is_bad).collect();
        let (by_pipeline, caller) = (possible_duplicates(&batch).count() as u64, Arc::new(()));
        if !strict {
            let since = *lock(&hub.shared.batches);
            let paced = MAX_COMMIT_INTERVAL.div_duration_f32(MIN_COMMIT_INTERVAL * 4).ceil() as u32;
            let looks = if batch.may_wait { 3 + paced } else { 3 };
            Arc::clone(&hub.shared).expect_a_batch(since, looks, Arc::downgrade(&caller));
        }
        let skipped = Arc::<Mutex<u64>>::default();
        let write = hub.group.write(permit, seq, Target::from(TABLE), Rows(batch, Arc::clone(&skipped), commits));
        PendingWrite::running(async move {
            let (_caller, written) = (caller, write.await);
            let is_bad = |record: &u64| hub.shared.database.refuses(&grant.flow, *record);
            if let Written::Committed { rows, rejected } = written {
                // The table may have been repaired during the write.
                let (bad, still_bad) =
                    (bad_records.len() as u64, bad_records.into_iter().filter(is_bad).count() as u64);
                if rows + rejected + *lock(&skipped) != all + by_pipeline
                    || !(still_bad + by_pipeline..=bad + by_pipeline).contains(&rejected)
                {
                    let detail =
                        format!("{}: {rows} rows and {rejected} aside, and {bad} of {all} are bad", grant.flow);
                    hub.shared.line.history.accuse(Violation { rule: "exactly_once", detail });
                }
                let (flow, token): (FlowId, Token) = (grant.flow.clone(), grant.token);
                let Shared { number, line, .. } = &*hub.shared;
                line.history.record(Event::Settled { pid: line.pid, sink: *number, flow, token, seq });
            }
            written
        })
    }

    fn may_lose_commits(&self) -> bool {
        self.repairs
    }

    fn ledger(&self) -> Option<&Ledger> {
        self.hub.ledger.get()
    }

    fn archive(&self) -> Option<Arc<dyn Archive>> {
        Some(Arc::new(SimArchive(Arc::clone(&self.hub.shared))))
    }

    fn pacing(&self) -> &dyn Pacing {
        self
    }
}

impl Pacing for SinkHandle {
    fn hurry(&self, flow: &FlowId) {
        self.hub.group.hurry(flow);
    }
}
