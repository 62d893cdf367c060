//! Carries out `add_columns` on a database server, after the server has refused a flow's claim.
//!
//! `ALTER TABLE` needs an exclusive lock. While it waits for a long reader, all writers of the table wait behind it,
//! and so do the other tables in their transactions. The statement therefore runs on a connection of its own, with a
//! short lock timeout. A node makes one attempt at a time for each URL. After a timeout, it leaves the table alone for
//! a growing period. It also leaves the other tables alone briefly, because a backup locks all of them.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_backoff::delay;
use tenure_connector::{sink::ClaimError, world::World};
use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};
use tokio::sync::Mutex;
use tracing::info;

use crate::wanted_table::{FoundTable, WantedColumn, WantedTable};

/// The lock timeout doubles up to this value, because a busy table may never be free for a shorter time. It is below
/// the lock timeout of a transaction that writes only this table.
const MAX_LOCK_TIMEOUT: Duration = Duration::from_millis(800);
/// After a lock timeout, no table is altered for this many times as long, which leaves most of the time to the writers.
const PAUSE_FACTOR: u32 = 4;
/// Maximum delay between two attempts on a locked table. It is long, because the attempts of all nodes add up.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a claim waits for a locked table. It then fails, so that its flow shows the reason.
const LOCKED_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one request to the server, and for the wait until the requests of other flows have finished.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the flows of a table share its description, and the errors of the statements that were based on it.
const DESCRIPTION_TTL: Duration = Duration::from_secs(1);
/// Maximum number of consecutive statements for one flow. Another one is needed if another node has just added some of
/// the columns.
const MAX_STATEMENTS: usize = 3;

/// The part of adding columns that differs between database servers.
pub(crate) trait TableAlterer: Send + Sync {
    /// Returns the lock timeout of the first attempt.
    fn min_lock_timeout(&self) -> Duration;

    /// Describes the table, without waiting for its readers or writers.
    fn find_table<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<FoundTable, Reason>>;

    /// Adds the columns without rewriting the table. Keeps the table's writers waiting for at most `lock_timeout`.
    fn add_columns<'a>(
        &'a self,
        table: &'a WantedTable,
        columns: &'a [&'a WantedColumn],
        lock_timeout: Duration,
    ) -> BoxFuture<'a, Result<(), AlterError>>;
}

/// The reason why columns were not added.
pub(crate) enum AlterError {
    /// Another transaction holds a lock on the table.
    Locked,
    /// The server does not allow the change. Contains the cause.
    Refused(String),
    Unreachable(Reason),
}

/// Adds columns for all flows that use one URL.
pub(crate) struct ColumnAdder {
    server: Arc<dyn TableAlterer>,
    /// The name of the database in messages.
    place: String,
    world: Arc<dyn World>,
    /// Locked for the duration of an attempt.
    attempts: Mutex<Attempts>,
}

/// What earlier attempts have found. The tables are named as in the documents.
#[derive(Default)]
struct Attempts {
    descriptions: HashMap<Box<str>, Description>,
    locked: HashMap<Box<str>, LockedTable>,
    /// No table is altered before this time.
    paused_until: Moment,
}

struct Description {
    at: Moment,
    found: Result<FoundTable, Reason>,
    /// The statements that have failed, with their errors.
    failures: HashMap<String, Reason>,
}

#[derive(Clone, Copy, Default)]
struct LockedTable {
    timeouts: u32,
    retry_at: Moment,
}

/// The result of an attempt that did not fail.
enum Progress {
    Complete,
    /// A lock prevents another attempt before the given time.
    Paused(Moment, Reason),
}

impl ColumnAdder {
    pub(crate) fn new(server: Arc<dyn TableAlterer>, place: String, world: Arc<dyn World>) -> ColumnAdder {
        ColumnAdder { server, place, world, attempts: Mutex::default() }
    }

    /// Completes a flow's claim, whose first result is `claimed`. If the database refused it, adds any missing columns
    /// to the `tables` that have `add_columns`, and claims again. A claim that succeeds costs no further query.
    pub(crate) async fn complete_claim<T, F: Future<Output = Result<T, ClaimError>>>(
        &self,
        tables: Vec<&WantedTable>,
        claimed: Result<T, ClaimError>,
        claim_again: impl FnOnce() -> F,
    ) -> Result<T, ClaimError> {
        let is_refused = matches!(&claimed, Err(ClaimError::Failed(reason)) if reason.code == Code::SinkRefuses);
        if !(is_refused && tables.iter().any(|table| table.adds_columns)) {
            return claimed;
        }
        for table in tables {
            if table.adds_columns {
                Box::pin(self.add(table)).await.map_err(ClaimError::Failed)?;
            }
        }
        claim_again().await
    }

    async fn add(&self, table: &WantedTable) -> Result<(), Reason> {
        let deadline = self.world.now().after(LOCKED_TIMEOUT);
        loop {
            let Some(mut attempts) = self.world.timeout(REQUEST_TIMEOUT, self.attempts.lock()).await else {
                return Err(self.reason(Code::SinkSlow, "this node is still adding columns for other flows; retrying"));
            };
            let progress = self.attempt(&mut attempts, table).await?;
            drop(attempts);
            match progress {
                Progress::Complete => return Ok(()),
                Progress::Paused(until, reason) if until > deadline => return Err(reason),
                Progress::Paused(until, _) => self.world.sleep(until.since(self.world.now())).await,
            }
        }
    }

    async fn attempt(&self, attempts: &mut Attempts, table: &WantedTable) -> Result<Progress, Reason> {
        let now = self.world.now();
        attempts.descriptions.retain(|_, description| now.since(description.at) < DESCRIPTION_TTL);
        attempts.locked.retain(|_, locked| now.since(locked.retry_at) < MAX_RETRY_DELAY);
        if !attempts.descriptions.contains_key(&table.name) {
            let description = self.describe(table, HashMap::new()).await;
            attempts.descriptions.insert(table.name.clone(), description);
        }
        let mut statements = 0;
        loop {
            let description = &attempts.descriptions[&table.name];
            let found = description.found.as_ref().map_err(Reason::clone)?;
            let columns = table.columns_to_add(found).map_err(|why| self.reason(Code::SinkRefuses, &why))?;
            if columns.is_empty() || statements == MAX_STATEMENTS {
                return Ok(Progress::Complete);
            }
            let statement = table.alter_statement(&columns);
            if let Some(reason) = description.failures.get(&statement) {
                return Err(reason.clone());
            }
            if let Some(paused) = self.pause(attempts, table, &columns) {
                return Ok(paused);
            }
            statements += 1;
            let mut failures = description.failures.clone();
            let (timeouts, min) = (attempts.lock_of(table).timeouts, self.server.min_lock_timeout());
            let lock_timeout = delay(min, MAX_LOCK_TIMEOUT.max(min), timeouts);
            let added =
                self.world.timeout(REQUEST_TIMEOUT, self.server.add_columns(table, &columns, lock_timeout)).await;
            match added.unwrap_or_else(|| Err(AlterError::Unreachable(self.timed_out(table)))) {
                Ok(()) => {
                    info!(sink = %self.place, %statement, "added the columns that a flow's table lacked");
                    attempts.locked.remove(&table.name);
                }
                Err(AlterError::Locked) => {
                    let now = self.world.now();
                    let retry_at = now.after(delay(min * PAUSE_FACTOR, MAX_RETRY_DELAY, timeouts));
                    attempts.locked.insert(table.name.clone(), LockedTable { timeouts: timeouts + 1, retry_at });
                    attempts.paused_until = now.after(lock_timeout * PAUSE_FACTOR);
                }
                Err(AlterError::Refused(cause)) => {
                    failures.insert(statement, self.reason(Code::SinkRefuses, &table.refusal(&columns, cause)));
                }
                Err(AlterError::Unreachable(reason)) => {
                    failures.insert(statement, reason);
                }
            }
            // Even after an error, the columns may exist now, because other nodes try to add them too.
            let description = self.describe(table, failures).await;
            attempts.descriptions.insert(table.name.clone(), description);
        }
    }

    /// Returns the pause that currently keeps this node from altering the table, if there is one.
    fn pause(&self, attempts: &Attempts, table: &WantedTable, columns: &[&WantedColumn]) -> Option<Progress> {
        let locked = attempts.lock_of(table);
        let until = locked.retry_at.max(attempts.paused_until);
        let subject = if locked.timeouts > 0 { "the table" } else { "another table that also needs columns" };
        (self.world.now() < until).then(|| {
            let why = format!(
                "another transaction, such as a long query or a backup, holds a lock on {subject}; retrying until that \
                 transaction ends"
            );
            Progress::Paused(until, self.reason(Code::SinkSlow, &table.cannot_add(columns, why)))
        })
    }

    async fn describe(&self, table: &WantedTable, failures: HashMap<String, Reason>) -> Description {
        let found = self.world.timeout(REQUEST_TIMEOUT, self.server.find_table(&table.name)).await;
        Description { at: self.world.now(), found: found.unwrap_or_else(|| Err(self.timed_out(table))), failures }
    }

    fn timed_out(&self, table: &WantedTable) -> Reason {
        self.reason(Code::SinkUnreachable, &format!("timed out while adding columns to table {}", table.name))
    }

    fn reason(&self, code: Code, detail: &str) -> Reason {
        Reason::new(code, format!("{}: {detail}", self.place))
    }
}

impl Attempts {
    fn lock_of(&self, table: &WantedTable) -> LockedTable {
        self.locked.get(&table.name).copied().unwrap_or_default()
    }
}
