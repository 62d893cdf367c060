//! A model of a transactional sink, with the behaviour of PostgreSQL that matters to Tenure. It has fence rows with
//! locks, and transactions that outlive their clients or hang while they hold locks. Responses to commits and claims
//! can be lost, the server can restart, and a failover loses the commits that were not yet replicated.
//!
//! The model reimplements the effects of Tenure's SQL statements (`tenure_sinks::postgres::fence`). The connectors'
//! tests check against a real server that the SQL has the same effects.

mod archive;
mod packing;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use tenure_codec::record::PositionTag;
use tenure_connector::committer::{Nonce, StoredFence};
use tenure_document::{
    id::FlowId,
    moment::Rng,
    token::{Holder, Token},
};
use tenure_flow_rules::gap::FenceBefore;

use self::{archive::GapRows, packing::PackedTables};
pub use self::{
    archive::RejectedRecord,
    packing::{PackedTransaction, Recording, Slot},
};
use crate::{
    event::{Event, FenceRow},
    executor::{Executor, lock},
    history::History,
    time::Time,
};

/// A batch waits this long for locked rows.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A transaction is aborted if its client is idle for this long.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// The statement timeouts of a batch and of a claim.
const BATCH_MAX: Duration = Duration::from_secs(15);
const CLAIM_MAX: Duration = Duration::from_secs(10);
/// How long the server takes to detect that a client has closed its connection.
const NOTICED: Duration = Duration::from_secs(1);
/// The average time to make a transaction durable.
const SYNC_MICROS: u64 = 1_500;
/// The average time to insert a batch's rows.
const TAKE_MICROS: u64 = 200;
/// While the hang fault is active, one in this many transactions hangs.
const HANG_ONE_IN: u64 = 3;
/// The maximum age of a commit that a failover can lose, unless [`Database::allow_lag`] has raised it.
const REPLICATION_LAG: Duration = Duration::from_millis(400);

/// One flow's part in a batch.
#[derive(Clone, Debug)]
pub struct Part {
    /// Which flow.
    pub flow: FlowId,
    /// Under which token.
    pub token: Token,
    /// By which process.
    pub holder: Holder,
    /// The batch's sequence number. The number in the fence row must be exactly one lower.
    pub seq: u64,
    /// The numbers of its records.
    pub records: Vec<u64>,
    /// The numbers of the records that the table has rejected, which are stored in `tenure_rejected`.
    pub aside: Vec<u64>,
    /// The records of a live feed that the pipeline has rejected, because they may be stored already.
    pub possible_duplicates: Vec<u64>,
    /// The IDs of the rejected records that the batch replays.
    pub replayed: Vec<usize>,
    /// The feed's position after these records.
    pub position: Option<Box<str>>,
    /// Identifies the last record.
    pub tag: PositionTag,
    /// Whether the batch is packed.
    pub recording: Recording,
    /// Receives the number of rows that the table's unique key has skipped, when the batch is committed.
    pub skipped: Arc<Mutex<u64>>,
}

/// The result of inserting a batch's rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taken {
    /// The rows were added to the transaction.
    Well,
    /// The server rejected a row. The value is the row's index, if the server's error identifies the row.
    Refused(Option<usize>),
    /// The server is unavailable.
    Away,
}

/// How a batch ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Done {
    /// The batch is durable.
    Well,
    /// These fence rows do not have the token, holder or sequence number that the writer expects.
    Fenced(Vec<(FlowId, Option<StoredFence>)>),
    /// These fence rows are locked.
    Held(Vec<FlowId>),
    /// The transaction's writer of packed commits must start again.
    Abandoned,
    /// The transaction timed out and was rolled back.
    TimedOut,
    /// The connection is gone.
    Broken,
}

/// How a claim ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Claim {
    /// The fence is raised.
    Raised {
        /// The sequence number of the last durable batch.
        seq: u64,
        /// The position stored with that batch.
        position: Option<Box<str>>,
        /// The tag stored with that batch.
        tag: PositionTag,
        /// The fence row as the claim found it.
        before: Option<FenceBefore>,
    },
    /// The fence already holds this token, which is higher or belongs to another process.
    Higher(Token),
    /// The fence row stayed locked, or the statement timed out.
    InTheWay,
    /// The server is unavailable, or the connection was lost.
    Gone,
}

/// Identifies a database session and its transaction, like the process IDs that `pg_blocking_pids` returns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Backend(u64);

impl Backend {
    /// Returns a number that no other session of the database has had.
    pub fn id(self) -> u64 {
        self.0
    }
}

type Tell<T> = Box<dyn FnOnce(T) + Send>;

/// One simulated database server. Clones share the same state.
#[derive(Clone)]
pub struct Database {
    number: usize,
    executor: Arc<Executor>,
    history: History,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    dice: Rng,
    rows: BTreeMap<FlowId, Row>,
    tables: BTreeMap<FlowId, Table>,
    gaps: GapRows,
    packed: PackedTables,
    /// The records that each flow's table rejects, and whether the server's error identifies the row.
    poison: BTreeMap<FlowId, BTreeMap<u64, bool>>,
    locked: BTreeMap<FlowId, Backend>,
    /// The transactions that have inserted their rows and are waiting for the client's commit, each with the time at
    /// which it became idle.
    idle: BTreeMap<Backend, Time>,
    open: BTreeMap<Backend, Open>,
    waiting: Vec<Waiting>,
    backends: u64,
    /// The number of active outages. `slow` and `hangs` track the other active faults in the same way.
    down: u32,
    slow: Vec<u64>,
    hangs: u32,
    /// How long the commits stay in `undo`.
    max_lag: Duration,
    undo: Vec<(Time, FlowId, Option<Row>, Lengths)>,
}

/// A flow's data in the sink, in commit order.
#[derive(Clone, Debug, Default)]
struct Table {
    /// The rows from the live feed.
    records: Vec<u64>,
    /// The writer of each of those rows.
    writers: Vec<(Token, Holder)>,
    /// The rows from replays.
    replayed: Vec<u64>,
    /// All records that were ever rejected.
    aside: Vec<RejectedRecord>,
    /// The IDs of the rejected records that replays have deleted.
    deleted: Vec<usize>,
    /// See [`Part::possible_duplicates`]. This list includes the records that a failover has lost.
    possible_duplicates: Vec<u64>,
    /// Whether the table has a unique key on the record's number, and skips the rows that conflict with it.
    has_unique_key: bool,
}

/// The lengths of a table's lists. The lists only grow, so their lengths identify an earlier state of the table.
type Lengths = [usize; 4];

impl Table {
    fn lengths(&self) -> Lengths {
        [self.records.len(), self.replayed.len(), self.aside.len(), self.deleted.len()]
    }

    /// Removes the rows from a batch that the unique key skips.
    fn skip_conflicts(&mut self, part: &mut Part) {
        if !self.has_unique_key {
            return;
        }
        let (all, mut seen) = (part.records.len(), BTreeSet::new());
        part.records.retain(|record| !self.records.contains(record) && seen.insert(*record));
        *lock(&part.skipped) = (all - part.records.len()) as u64;
    }

    fn truncate(&mut self, [records, replayed, aside, deleted]: Lengths) {
        self.records.truncate(records);
        self.writers.truncate(records);
        self.replayed.truncate(replayed);
        self.aside.truncate(aside);
        self.deleted.truncate(deleted);
    }
}

#[derive(Clone, Debug)]
struct Row {
    token: Token,
    holder: Holder,
    seq: u64,
    nonce: Nonce,
    position: Option<Box<str>>,
    origin: u64,
    /// The time of the last commit or claim.
    at: Time,
    /// The flow's slot for packed commits, unless it was revoked.
    slot: Option<Slot>,
}

impl Row {
    fn before_claim(&self) -> FenceBefore {
        let position = self.position.as_deref().map(str::to_owned);
        FenceBefore { token: self.token, seq: self.seq, at: self.at.on_sink_clock(), position }
    }

    fn stored(&self) -> StoredFence {
        StoredFence { token: self.token, holder: self.holder, seq: self.seq, nonce: self.nonce }
    }

    fn noted(&self) -> FenceRow {
        let Row { token, holder, seq, origin, .. } = *self;
        FenceRow { token, holder, seq, position: number(self.position.as_deref()), origin }
    }
}

/// A transaction that has its locks and is being made durable.
struct Open {
    asks: Asks,
    hang: Option<Hang>,
}

/// The stage at which a transaction hangs. The transaction keeps its locks even if its client has died.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Hang {
    /// Before the commit, for example on a stalled page or a slow trigger. Termination or a timeout rolls the
    /// transaction back.
    Working,
    /// After the commit, because a standby does not confirm it. Termination only ends the wait.
    Standby,
    /// During disk I/O, where the transaction cannot be terminated.
    Disk,
}

/// A statement that waits for its locks.
struct Waiting {
    backend: Backend,
    asks: Asks,
}

/// A client's request: either to check the fences and commit a batch, or to raise a fence.
enum Asks {
    Batch {
        nonce: Nonce,
        packed: Option<PackedTransaction>,
        parts: Vec<Part>,
        within: Option<Duration>,
        tell: Tell<Done>,
    },
    Claim {
        flow: FlowId,
        token: Token,
        holder: Holder,
        origin: u64,
        tell: Tell<Claim>,
    },
}

impl Asks {
    /// Returns the flows whose fence rows the request locks, in locking order.
    fn flows(&self) -> Vec<FlowId> {
        match self {
            Asks::Batch { parts, .. } => parts.iter().map(|part| part.flow.clone()).collect(),
            Asks::Claim { flow, .. } => vec![flow.clone()],
        }
    }

    /// Returns the statement timeout, which starts once the request has its locks.
    fn longest(&self) -> Duration {
        match self {
            Asks::Batch { within, .. } => within.map_or(BATCH_MAX, |within| within.min(BATCH_MAX)),
            Asks::Claim { .. } => CLAIM_MAX,
        }
    }

    /// Sends the outcome to the client. A successful claim is not reported here, because its response has more data.
    fn tell(self, told: Told) {
        match (self, told) {
            (Asks::Batch { tell, .. }, Told::TimedOut) => tell(Done::TimedOut),
            (Asks::Batch { tell, .. }, Told::Well) => tell(Done::Well),
            (Asks::Batch { tell, .. }, Told::Broken) => tell(Done::Broken),
            (Asks::Claim { tell, .. }, Told::TimedOut) => tell(Claim::InTheWay),
            (Asks::Claim { tell, .. }, Told::Well | Told::Broken) => tell(Claim::Gone),
        }
    }
}

/// The outcome of a transaction, as reported to its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Told {
    Well,
    TimedOut,
    Broken,
}

impl Inner {
    fn takes(&mut self, micros: u64) -> Duration {
        Duration::from_micros((micros / 2 + self.dice.below(micros)) * self.slow.iter().max().unwrap_or(&1))
    }

    /// Draws the duration of the next commit, and whether the commit hangs for that time.
    fn commits_in(&mut self) -> (Duration, Option<Hang>) {
        if self.hangs == 0 || self.dice.below(HANG_ONE_IN) > 0 {
            return (self.takes(SYNC_MICROS), None);
        }
        let hang = match self.dice.below(3) {
            0 => Hang::Working,
            1 => Hang::Standby,
            _ => Hang::Disk,
        };
        (Duration::from_millis(10_000 + self.dice.below(50_000)), Some(hang))
    }

    fn refused(&self, rows: &[(FlowId, u64)]) -> Result<(), Taken> {
        let named = |(flow, record): &(FlowId, u64)| self.poison.get(flow)?.get(record).copied();
        match rows.iter().enumerate().find_map(|(place, row)| named(row).map(|named| named.then_some(place))) {
            Some(place) => Err(Taken::Refused(place)),
            None => Ok(()),
        }
    }

    /// Returns the fence rows that differ from what the batch's writer expects.
    fn fenced(&self, parts: &[Part]) -> Vec<(FlowId, Option<StoredFence>)> {
        let differs = |part: &&Part| {
            !matches!(part.recording, Recording::Entry(_))
                && !self.rows.get(&part.flow).is_some_and(|row| expects(part, row))
        };
        let stored = |part: &Part| (part.flow.clone(), self.rows.get(&part.flow).map(Row::stored));
        parts.iter().filter(differs).map(stored).collect()
    }

    /// Lets each waiting request, in arrival order, lock its rows until it reaches a row that another request has
    /// locked. Removes and returns the first request that has all of its locks.
    fn next(&mut self) -> Option<Waiting> {
        let Inner { waiting, locked, .. } = self;
        let ready = |waiting: &Waiting| {
            let flows = waiting.asks.flows();
            flows.into_iter().all(|flow| *locked.entry(flow).or_insert(waiting.backend) == waiting.backend)
        };
        waiting.iter().position(ready).map(|at| self.waiting.remove(at))
    }

    fn stop_waiting(&mut self, backend: Backend) -> Option<Asks> {
        let at = self.waiting.iter().position(|waiting| waiting.backend == backend)?;
        self.unlock(backend);
        Some(self.waiting.remove(at).asks)
    }

    fn unlock(&mut self, backend: Backend) {
        self.locked.retain(|_, by| *by != backend);
    }

    /// Returns true if the backend is running a batch. Claims use another `application_name`, and are never terminated.
    fn is_a_batch(&self, backend: Backend) -> bool {
        let waiting = self.waiting.iter().find(|waiting| waiting.backend == backend).map(|waiting| &waiting.asks);
        let asks = waiting.or_else(|| self.open.get(&backend).map(|open| &open.asks));
        matches!(asks, Some(Asks::Batch { .. }))
    }

    /// Returns the backends that hold the locks that `backend` is waiting for.
    fn in_the_way_of(&self, backend: Backend) -> BTreeSet<Backend> {
        let asks = self.waiting.iter().find(|waiting| waiting.backend == backend).map(|waiting| waiting.asks.flows());
        let by = |flow: FlowId| self.locked.get(&flow).copied().filter(|by| *by != backend);
        asks.into_iter().flatten().filter_map(by).collect()
    }
}

impl Database {
    /// An empty database.
    pub fn new(number: usize, executor: Arc<Executor>, history: History, dice: Rng) -> Database {
        let inner = Inner {
            dice,
            rows: BTreeMap::new(),
            tables: BTreeMap::new(),
            gaps: GapRows::default(),
            packed: PackedTables::default(),
            poison: BTreeMap::new(),
            locked: BTreeMap::new(),
            idle: BTreeMap::new(),
            open: BTreeMap::new(),
            waiting: Vec::new(),
            backends: 0,
            down: 0,
            slow: Vec::new(),
            hangs: 0,
            max_lag: REPLICATION_LAG,
            undo: Vec::new(),
        };
        Database { number, executor, history, inner: Arc::new(Mutex::new(inner)) }
    }

    /// The numbers of the records in a flow's table, in the order of their commits.
    pub fn table(&self, flow: &FlowId) -> Vec<u64> {
        lock(&self.inner).tables.get(flow).map(|table| table.records.clone()).unwrap_or_default()
    }

    /// Returns the numbers of a flow's rejected records.
    pub fn aside(&self, flow: &FlowId) -> Vec<u64> {
        self.rejected(flow).iter().map(|row| row.record).collect()
    }

    /// Makes a flow's table reject a record from now on. If `named` is true, the error identifies the row.
    pub fn poison(&self, flow: FlowId, record: u64, named: bool) {
        lock(&self.inner).poison.entry(flow).or_default().insert(record, named);
    }

    /// Gives a flow's table a unique key, for a flow with `on_conflict: skip`.
    pub fn add_unique_key(&self, flow: &FlowId) {
        lock(&self.inner).tables.entry(flow.clone()).or_default().has_unique_key = true;
    }

    /// Returns true if the flow's table rejects the record.
    pub fn refuses(&self, flow: &FlowId, record: u64) -> bool {
        lock(&self.inner).poison.get(flow).is_some_and(|poison| poison.contains_key(&record))
    }

    /// Opens a new session for a request.
    pub fn backend(&self) -> Backend {
        let mut inner = lock(&self.inner);
        inner.backends += 1;
        Backend(inner.backends)
    }

    /// Inserts a batch's rows, each given as a flow and a record number. This takes no lock that a claim needs.
    pub fn take(&self, backend: Backend, rows: &[(FlowId, u64)], tell: Tell<Taken>) {
        let takes = {
            let inner = &mut *lock(&self.inner);
            if inner.down > 0 { Err(Taken::Away) } else { inner.refused(rows).and(Ok(inner.takes(TAKE_MICROS))) }
        };
        let takes = match takes {
            Ok(takes) => takes,
            Err(answer) => return tell(answer),
        };
        let this = self.clone();
        self.executor.after(takes, move || {
            {
                let inner = &mut *lock(&this.inner);
                if inner.down > 0 {
                    return drop(tell);
                }
                inner.idle.insert(backend, this.executor.now());
            }
            tell(Taken::Well);
        });
    }

    /// Rolls back the backend's idle transaction.
    pub fn roll_back(&self, backend: Backend) {
        lock(&self.inner).idle.remove(&backend);
    }

    /// Handles the single message that checks all fences, advances them and commits. The rows must already have been
    /// inserted with [`Self::take`]. `within` is the time left until the earliest permit expires, and limits the
    /// statement's duration.
    pub fn commit(
        &self,
        backend: Backend,
        (nonce, packed): (Nonce, Option<PackedTransaction>),
        parts: Vec<Part>,
        within: Option<Duration>,
        tell: Tell<Done>,
    ) {
        let began = lock(&self.inner).idle.remove(&backend);
        if began.is_none_or(|began| self.executor.now().since(began) > IDLE_MAX) {
            return tell(Done::Broken);
        }
        self.wait(backend, Asks::Batch { nonce, packed, parts, within, tell });
        let (held, late) = (self.clone(), self.clone());
        match within.filter(|within| *within < LOCK_TIMEOUT) {
            Some(within) => self.executor.after(within, move || late.time_out(backend)),
            None => self.executor.after(LOCK_TIMEOUT, move || held.give_up(backend)),
        }
    }

    /// Raises a fence, unless its row stays locked for longer than `patience`.
    pub fn claim(
        &self,
        backend: Backend,
        (flow, token, holder, origin): (FlowId, Token, Holder, u64),
        patience: Duration,
        tell: Tell<Claim>,
    ) {
        if lock(&self.inner).down > 0 {
            return tell(Claim::Gone);
        }
        self.wait(backend, Asks::Claim { flow, token, holder, origin, tell });
        let this = self.clone();
        self.executor.after(patience, move || this.give_up(backend));
    }

    /// Terminates the batches that hold locks that `backend` is waiting for, except for the caller's `own` backends.
    pub fn clear_the_way(&self, backend: Backend, own: &BTreeSet<Backend>) {
        let blocking = lock(&self.inner).in_the_way_of(backend);
        let batches: Vec<Backend> = {
            let inner = lock(&self.inner);
            blocking.difference(own).copied().filter(|other| inner.is_a_batch(*other)).collect()
        };
        batches.into_iter().for_each(|other| self.terminate(other));
    }

    /// Handles a client closing its connection, which the server detects after a delay.
    pub fn closed(&self, backend: Backend) {
        let this = self.clone();
        self.executor.after(NOTICED, move || {
            let (waited, works) = {
                let inner = &mut *lock(&this.inner);
                inner.idle.remove(&backend);
                let works = inner.open.get(&backend).is_some_and(|open| open.hang == Some(Hang::Working));
                (inner.stop_waiting(backend), works)
            };
            drop(waited);
            if works {
                this.end(backend, false, Told::Broken);
            }
            this.serve();
        });
    }

    /// Returns the fence rows of these flows, or `None` while the server is down.
    pub fn look(&self, flows: &[FlowId]) -> Option<BTreeMap<FlowId, StoredFence>> {
        let inner = lock(&self.inner);
        let row = |flow: &FlowId| inner.rows.get(flow).map(|row| (flow.clone(), row.stored()));
        (inner.down == 0).then(|| flows.iter().filter_map(row).collect())
    }

    /// Multiplies the duration of every operation by `times`.
    pub fn slow_down(&self, times: u64) {
        lock(&self.inner).slow.push(times);
    }

    /// Ends one slowdown that [`Self::slow_down`] started with the same factor.
    pub fn speed_up(&self, times: u64) {
        let slow = &mut lock(&self.inner).slow;
        if let Some(at) = slow.iter().position(|other| *other == times) {
            slow.swap_remove(at);
        }
    }

    /// Starts or ends a fault during which transactions may hang for 10 to 60 seconds while they hold their locks.
    pub fn hang(&self, hangs: bool) {
        let mut inner = lock(&self.inner);
        inner.hangs = if hangs { inner.hangs + 1 } else { inner.hangs.saturating_sub(1) };
    }

    /// Ends all hang faults, and commits the transactions that are hanging.
    fn come_unstuck(&self) {
        let stuck: Vec<Backend> = {
            let inner = &mut *lock(&self.inner);
            inner.hangs = 0;
            inner.open.iter().filter(|(_, open)| open.hang.is_some()).map(|(backend, _)| *backend).collect()
        };
        stuck.into_iter().for_each(|backend| self.end(backend, true, Told::Well));
    }

    /// Stops the server and breaks all connections. A commit in progress may or may not become durable.
    pub fn stop(&self) {
        let (open, waiting) = {
            let inner = &mut *lock(&self.inner);
            inner.down += 1;
            inner.idle.clear();
            let waiting = std::mem::take(&mut inner.waiting);
            waiting.iter().for_each(|waiting| inner.unlock(waiting.backend));
            let open: Vec<_> = inner.open.iter().map(|(backend, open)| (*backend, open.hang)).collect();
            (open, waiting)
        };
        for (backend, hang) in open {
            let durable = match hang {
                Some(Hang::Working) => false,
                Some(Hang::Standby) => true,
                Some(Hang::Disk) | None => lock(&self.inner).dice.below(2) == 0,
            };
            self.end(backend, durable, Told::Broken);
        }
        waiting.into_iter().for_each(|waiting| waiting.asks.tell(Told::Broken));
    }

    /// Ends one outage. The server is up again once all overlapping outages have ended.
    pub fn start(&self) {
        let mut inner = lock(&self.inner);
        inner.down = inner.down.saturating_sub(1);
    }

    /// Ends all faults of the database.
    pub fn mend(&self) {
        {
            let mut inner = lock(&self.inner);
            inner.down = 0;
            inner.slow.clear();
        }
        self.come_unstuck();
    }

    /// Lets a later failover lose the commits of up to `lag`.
    pub fn allow_lag(&self, lag: Duration) {
        lock(&self.inner).max_lag = lag;
    }

    /// Removes all fences and gaps, and keeps the flows' rows, as a migration that omits Tenure's tables does.
    pub fn lose_own_tables(&self) {
        self.stop();
        let lost: Vec<_> = {
            let Inner { rows, tables, gaps, packed, undo, .. } = &mut *lock(&self.inner);
            (*gaps, *packed, *undo) = Default::default();
            let events = |flow: FlowId| {
                let records = tables.get(&flow).map_or(0, |table| table.records.len());
                [Event::GapsLost(flow.clone()), Event::Rewound { sink: self.number, flow, row: None, records }]
            };
            std::mem::take(rows).into_keys().flat_map(events).collect()
        };
        lost.into_iter().for_each(|event| self.history.record(event));
        self.start();
    }

    /// Stops the server and switches to a standby, which lacks the commits of the last `lag`, or of a short random time.
    pub fn fail_over(&self, lag: Option<Duration>) {
        self.stop();
        let forgotten = {
            let inner = &mut *lock(&self.inner);
            let lag = lag.unwrap_or_else(|| inner.dice.jitter(REPLICATION_LAG));
            let cutoff = self.executor.now().0.saturating_sub(lag.as_micros() as u64);
            let keep = inner.undo.partition_point(|(at, ..)| at.0 <= cutoff);
            inner.packed.rewind(Time(cutoff));
            let lost_gaps = inner.gaps.rewind(Time(cutoff)).into_iter().map(Event::GapsLost);
            let mut flows = BTreeSet::new();
            for (_, flow, row, records) in inner.undo.split_off(keep).into_iter().rev() {
                match row {
                    Some(row) => drop(inner.rows.insert(flow.clone(), row)),
                    None => drop(inner.rows.remove(&flow)),
                }
                if let Some(table) = inner.tables.get_mut(&flow) {
                    table.truncate(records);
                }
                flows.insert(flow);
            }
            let known = |flow: FlowId| {
                let row = inner.rows.get(&flow).map(Row::noted);
                let records = inner.tables.get(&flow).map_or(0, |table| table.records.len());
                Event::Rewound { sink: self.number, flow, row, records }
            };
            flows.into_iter().map(known).chain(lost_gaps).collect::<Vec<_>>()
        };
        forgotten.into_iter().for_each(|event| self.history.record(event));
    }

    fn wait(&self, backend: Backend, asks: Asks) {
        lock(&self.inner).waiting.push(Waiting { backend, asks });
        self.serve();
    }

    /// Starts every waiting request that can get all of its locks.
    fn serve(&self) {
        loop {
            let next = lock(&self.inner).next();
            let Some(Waiting { backend, asks }) = next else { return };
            self.begin(backend, asks);
        }
    }

    /// Starts a request that has all of its locks. If the fence rows reject the request, the locks are released.
    fn begin(&self, backend: Backend, asks: Asks) {
        let Some(asks) = self.unless_refused(backend, asks) else { return };
        let longest = asks.longest();
        let (takes, hang) = {
            let inner = &mut *lock(&self.inner);
            let (takes, hang) = inner.commits_in();
            inner.open.insert(backend, Open { asks, hang });
            (takes, hang)
        };
        if let Some(hang) = hang {
            let secs = takes.as_secs();
            self.history.note(format!("db{}: a transaction ({backend:?}) hangs, {hang:?}, for {secs} s", self.number));
        }
        let this = self.clone();
        if hang == Some(Hang::Working) && takes > longest {
            self.executor.after(longest, move || this.end(backend, false, Told::TimedOut));
        } else {
            self.executor.after(takes, move || this.end(backend, true, Told::Well));
        }
    }

    /// Returns the request if the fence rows allow it. Otherwise, releases its locks and sends the client the
    /// rejection.
    fn unless_refused(&self, backend: Backend, asks: Asks) -> Option<Asks> {
        let mut inner = lock(&self.inner);
        match asks {
            Asks::Batch { nonce, packed, parts, within, tell } => {
                let (fenced, recordings) = (inner.fenced(&parts), Vec::from_iter(parts.iter().map(|it| it.recording)));
                if fenced.is_empty() && packed.as_ref().is_none_or(|packed| inner.packed.allows(packed, &recordings)) {
                    return Some(Asks::Batch { nonce, packed, parts, within, tell });
                }
                inner.unlock(backend);
                drop(inner);
                tell(if fenced.is_empty() { Done::Abandoned } else { Done::Fenced(fenced) });
            }
            Asks::Claim { flow, token, holder, origin, tell } => {
                let higher = inner.rows.get(&flow).map(|row| (row.token, row.holder));
                let theirs = |(other, by): &(Token, Holder)| *other > token || (*other == token && *by != holder);
                let Some((higher, _)) = higher.filter(theirs) else {
                    return Some(Asks::Claim { flow, token, holder, origin, tell });
                };
                inner.unlock(backend);
                drop(inner);
                tell(Claim::Higher(higher));
            }
        }
        None
    }

    /// Commits or rolls back the backend's transaction, if it is still open, and responds to the client.
    fn end(&self, backend: Backend, durable: bool, told: Told) {
        let Some(Open { asks, .. }) = lock(&self.inner).open.remove(&backend) else { return };
        let raised = if durable { self.make_durable(&asks) } else { None };
        lock(&self.inner).unlock(backend);
        match (asks, raised) {
            (Asks::Claim { tell, .. }, Some(raised)) if told == Told::Well => tell(raised),
            (asks, _) => asks.tell(told),
        }
        self.serve();
    }

    /// Applies a request durably. For a claim, returns the response to the client.
    fn make_durable(&self, asks: &Asks) -> Option<Claim> {
        match asks {
            Asks::Batch { nonce, packed, parts, .. } => {
                parts.iter().for_each(|part| self.write(*nonce, part.clone()));
                if let Some(packed) = packed {
                    *lock(&packed.revoked) = lock(&self.inner).packed.commit(self.executor.now(), packed);
                }
                None
            }
            Asks::Claim { flow, token, holder, origin, .. } => Some(self.raise(flow, *token, *holder, *origin)),
        }
    }

    fn write(&self, nonce: Nonce, mut part: Part) {
        let now = self.executor.now();
        let replay = {
            let inner = &mut *lock(&self.inner);
            self.remember(inner, &part.flow);
            // An entry counts only while its slot belongs to the flow.
            let entry = if let Recording::Entry(slot) = part.recording { Some(slot) } else { None };
            if let Some(row) = inner.rows.get_mut(&part.flow).filter(|row| entry.is_none() || entry == row.slot) {
                if let Recording::Join(slot) = part.recording {
                    row.slot.replace(slot).into_iter().for_each(|slot| inner.packed.revoke(now, &part.flow, slot));
                }
                (row.seq, row.nonce, row.at) = (part.seq, Nonce(part.tag.in_nonce(nonce.0)), now);
                row.position = part.position.clone().or(row.position.take());
            }
            let table = inner.tables.entry(part.flow.clone()).or_default();
            table.skip_conflicts(&mut part);
            table.store(now, &part)
        };
        if let Some(event) = replay {
            self.history.record(event);
        }
        let Part { flow, token, holder, seq, records, replayed, position, .. } = part;
        let records = if replayed.is_empty() { records } else { Vec::new() };
        let (sink, position) = (self.number, number(position.as_deref()));
        self.history.record(Event::Committed { sink, flow, token, holder, seq, records, position });
    }

    fn remember(&self, inner: &mut Inner, flow: &FlowId) {
        let now = self.executor.now();
        let old = now.0.saturating_sub(inner.max_lag.as_micros() as u64);
        let replicated = inner.undo.partition_point(|(at, ..)| at.0 < old);
        inner.undo.drain(..replicated);
        let (row, records) =
            (inner.rows.get(flow).cloned(), inner.tables.get(flow).map(Table::lengths).unwrap_or_default());
        inner.undo.push((now, flow.clone(), row, records));
    }

    fn raise(&self, flow: &FlowId, token: Token, holder: Holder, origin: u64) -> Claim {
        let (seq, position, tag, before) = {
            let inner = &mut *lock(&self.inner);
            self.remember(inner, flow);
            let row = raised(inner.rows.get(flow).cloned(), token, holder, origin, self.executor.now());
            let before = inner.rows.insert(flow.clone(), row.clone());
            if let Some(slot) = before.as_ref().and_then(|before| before.slot) {
                inner.packed.revoke(row.at, flow, slot);
            }
            (row.seq, row.position, PositionTag::of_nonce(row.nonce.0), before.as_ref().map(Row::before_claim))
        };
        let noted = number(position.as_deref());
        let (sink, flow) = (self.number, flow.clone());
        self.history.record(Event::Claimed { sink, flow, token, holder, seq, position: noted, origin });
        Claim::Raised { seq, position, tag, before }
    }

    /// Terminates a backend, unless it is in a state in which it cannot be interrupted.
    fn terminate(&self, backend: Backend) {
        let waited = lock(&self.inner).stop_waiting(backend);
        if let Some(asks) = waited {
            asks.tell(Told::Broken);
            return self.serve();
        }
        let hang = lock(&self.inner).open.get(&backend).map(|open| open.hang);
        match hang {
            Some(Some(Hang::Working)) => self.end(backend, false, Told::Broken),
            Some(Some(Hang::Standby)) => self.end(backend, true, Told::Broken),
            // A backend cannot be interrupted during disk I/O. If it has not reached that stage, it is rolled back.
            Some(None) if lock(&self.inner).dice.below(2) == 0 => self.end(backend, false, Told::Broken),
            Some(Some(Hang::Disk) | None) | None => (),
        }
    }

    /// Fails a request that is still waiting for locks when its lock timeout expires.
    fn give_up(&self, backend: Backend) {
        let (asks, held) = {
            let inner = &mut *lock(&self.inner);
            let Some(asks) = inner.stop_waiting(backend) else { return };
            let held = asks.flows().into_iter().filter(|flow| inner.locked.contains_key(flow)).collect();
            (asks, held)
        };
        match asks {
            Asks::Batch { tell, .. } => tell(Done::Held(held)),
            Asks::Claim { tell, .. } => tell(Claim::InTheWay),
        }
        self.serve();
    }

    /// Fails a batch that is still waiting for locks when its deadline (`within`) passes.
    fn time_out(&self, backend: Backend) {
        let waited = lock(&self.inner).stop_waiting(backend);
        if let Some(asks) = waited {
            asks.tell(Told::TimedOut);
            self.serve();
        }
    }
}

fn expects(part: &Part, row: &Row) -> bool {
    (row.token, row.holder, row.seq + 1) == (part.token, part.holder, part.seq)
}

fn raised(there: Option<Row>, token: Token, holder: Holder, origin: u64, at: Time) -> Row {
    match there {
        None => Row { token, holder, seq: 0, nonce: Nonce(0), position: None, origin, at, slot: None },
        Some(row) => {
            let position = if origin > row.origin { None } else { row.position };
            Row { token, holder, position, origin: row.origin.max(origin), at, slot: None, ..row }
        }
    }
}

/// Parses a position. The positions of the simulated feeds are numbers.
fn number(position: Option<&str>) -> Option<u64> {
    position.and_then(|position| position.parse().ok())
}
