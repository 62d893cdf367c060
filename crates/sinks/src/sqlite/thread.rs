//! The thread that owns the database file. It runs claims, batches, fence queries and the work of the gap ledger, one
//! at a time.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use rusqlite::Connection;
use tenure_connector::{
    committer::{Deadlines, Work, WorkResult},
    committer_task::{ResultSender, WriterCommand},
    sink::ClaimError,
    world::World,
};
use tenure_document::flow::{Reason, reason::Code};
use tenure_system::descriptors;
use tokio::runtime::Handle;
use tracing::warn;

use super::{
    Rows,
    batch::Tables,
    fault::ErrorClass,
    file::{File, is_busy},
    job::{Claim, Job, LedgerWork},
};

/// Number of file descriptors that one SQLite database needs. It covers the database file, the write-ahead log and the
/// log's index. It also covers short-lived descriptors, for a directory or for a batch that spills to disk.
const FILE_DESCRIPTORS: u64 = 5;
/// How long the file must be locked before a warning is logged.
const BUSY_WARNING_THRESHOLD: Duration = Duration::from_secs(5);
/// How often the writer thread checks whether the database file has moved, while the thread is idle.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait before reopening the database after its file has moved. The delay lets every process close the old
/// file. If a process is deleting the database, the delay also lets it delete the write-ahead log. Without the delay,
/// one database file could end up with two logs that overwrite each other.
const REOPEN_DELAY: Duration = Duration::from_millis(500);
/// Maximum time that a commit waits for other connections to finish reading, when SQLite is in rollback journal mode.
/// The wait blocks new reads. When the time is up, the transaction is rolled back so that those reads can run, and is
/// then retried.
const READER_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait before retrying the transaction, so that blocked readers can finish.
const READER_YIELD_DELAY: Duration = Duration::from_millis(100);

/// Starts the writer thread. It exits when all senders of `jobs` have been dropped. Must be called inside a Tokio
/// runtime.
pub(super) fn start(
    path: PathBuf,
    world: Arc<dyn World>,
    jobs: Receiver<Job>,
    results: ResultSender,
    closing: Arc<AtomicBool>,
) {
    let tables = Tables::of(path.display().to_string());
    let writer = FileWriter { path, world, results, closing, file: None, tables };
    let runtime = Handle::current();
    let spawned = thread::Builder::new().name("tenure-sqlite".to_owned()).spawn(move || {
        // Reporting a claim to the ledger may spawn a task.
        let _guard = runtime.enter();
        writer.run(&jobs);
    });
    if let Err(error) = spawned {
        warn!(%error, "cannot start the writer thread of an SQLite sink; its flows will fail and be restarted");
    }
}

/// The error for a transaction that did not complete.
enum TransactionError {
    Sqlite(rusqlite::Error),
    /// The write's deadline passed, or the sink was closed, while another connection had the file locked.
    GaveUp,
}

impl From<rusqlite::Error> for TransactionError {
    fn from(error: rusqlite::Error) -> TransactionError {
        TransactionError::Sqlite(error)
    }
}

/// The result of a transaction's work, and whether to commit it or roll it back.
enum Done<T> {
    Commit(T),
    RollBack(T),
}

struct FileWriter {
    path: PathBuf,
    world: Arc<dyn World>,
    results: ResultSender,
    closing: Arc<AtomicBool>,
    file: Option<File>,
    tables: Tables,
}

impl FileWriter {
    fn run(mut self, jobs: &Receiver<Job>) {
        loop {
            let job = match jobs.recv_timeout(MOVE_CHECK_INTERVAL) {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) => {
                    self.close_if_moved();
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let mut claims = Vec::new();
            let mut commands = Vec::new();
            let mut ledger_work = Vec::new();
            // Collect all queued claims so that they share one transaction. A node sends hundreds of claims when it
            // starts.
            for job in std::iter::once(job).chain(jobs.try_iter()) {
                match job {
                    Job::Claim(claim) => claims.push(claim),
                    Job::Command(command) => commands.push(command),
                    Job::Ledger(work) => ledger_work.push(work),
                }
            }
            if !claims.is_empty() {
                self.claim(claims);
            }
            for command in commands {
                match command {
                    WriterCommand::Do(batch, work) => {
                        let result = self.work(work);
                        drop(self.results.send((batch, result)));
                    }
                    // Cancelling is unnecessary, because this thread already abandons a write whose deadline has
                    // passed.
                    WriterCommand::Cancel(_) => {}
                }
            }
            ledger_work.into_iter().for_each(|work| self.work_for_ledger(work));
        }
    }

    fn claim(&mut self, mut claims: Vec<Claim>) {
        let room = if self.file.is_none() { descriptors::room_for(FILE_DESCRIPTORS).map(Some) } else { Ok(None) };
        if let Err(reason) = &room {
            // Reject only the claims that will write rows. A claim that just raises the fence is exempt from the file
            // descriptor limit, because stopping a flow requires such a claim.
            for claim in claims.extract_if(.., |claim| !claim.tables.is_empty()) {
                drop(claim.reply.send(Err(ClaimError::Failed(reason.clone()))));
            }
        }
        if claims.is_empty() {
            return;
        }
        let done = self.transaction(&Deadlines::default(), |tables, db| tables.claim(db, &claims).map(Done::Commit));
        let failed = match &done {
            Ok(_) => None,
            Err(TransactionError::GaveUp) => Some(self.closed()),
            Err(TransactionError::Sqlite(error)) => {
                // Tenure's tables may have been dropped. A new connection creates them again.
                self.file = None;
                Some(self.tables.reason(error))
            }
        };
        let mut results = done.unwrap_or_default().into_iter();
        for claim in claims {
            let result = match &failed {
                Some(reason) => Err(ClaimError::Failed(reason.clone())),
                None => results.next().unwrap_or_else(|| Err(ClaimError::Failed(self.closed()))),
            };
            let result = result.map(|(claimed, before)| {
                claim.ledger.claimed(&claim.grant, before);
                claimed
            });
            drop(claim.reply.send(result));
        }
    }

    /// Runs work for the gap ledger. Unlike a claim, it never creates the file, and it also runs while the sink is
    /// closing.
    fn work_for_ledger(&mut self, work: LedgerWork) {
        self.close_if_moved();
        work(self.open_with(File::open_existing).map(|(_, file)| file));
        if self.file.as_ref().is_some_and(|file| !file.db.is_autocommit()) {
            self.roll_back();
        }
    }

    fn work(&mut self, work: Work<Rows>) -> WorkResult {
        let done = match work {
            Work::Commit { nonce, members, until } => self.transaction(&until, |tables, db| {
                let result = tables.commit(db, nonce, &members)?;
                Ok(if matches!(result, WorkResult::Done { .. }) {
                    Done::Commit(result)
                } else {
                    Done::RollBack(result)
                })
            }),
            Work::Probe(member) => {
                self.transaction(&Deadlines::default(), |tables, db| tables.probe(db, &member).map(Done::RollBack))
            }
            Work::ReadFences(flows) => {
                self.close_if_moved();
                self.open()
                    .and_then(|(tables, file)| tables.read_fences(&file.db, &flows))
                    .map_err(TransactionError::from)
            }
        };
        done.unwrap_or_else(|failure| self.error_result(failure))
    }

    // ---- transactions ----

    /// Runs `work` in one transaction on the file that is currently at the database's path.
    ///
    /// `work` runs again from scratch if the file is replaced in the meantime. It also runs again if the transaction is
    /// rolled back to unblock other connections' reads. Each run reads the fence rows again.
    fn transaction<T>(
        &mut self,
        until: &Deadlines,
        work: impl Fn(&mut Tables, &Connection) -> rusqlite::Result<Done<T>>,
    ) -> Result<T, TransactionError> {
        loop {
            self.begin(until)?;
            let done = self.open().and_then(|(tables, file)| {
                tables.refresh(&file.db)?;
                work(tables, &file.db)
            });
            let committed = match done {
                Ok(Done::Commit(value)) => self.commit(until).map(|committed| committed.then_some(value)),
                Ok(Done::RollBack(value)) => {
                    self.roll_back();
                    Ok(Some(value))
                }
                Err(error) => Err(error.into()),
            };
            match committed {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => {}
                Err(failure) => {
                    self.roll_back();
                    return Err(failure);
                }
            }
        }
    }

    /// Acquires the file's write lock, waiting for as long as another connection holds it.
    fn begin(&mut self, until: &Deadlines) -> Result<(), TransactionError> {
        let since = self.world.now();
        let mut warned = false;
        loop {
            self.check_deadline(until)?;
            self.close_if_moved();
            match self.open().and_then(|(_, file)| file.begin()) {
                Err(error) if is_busy(&error) => {}
                done => return Ok(done?),
            }
            if !warned && self.world.now().since(since) >= BUSY_WARNING_THRESHOLD {
                warned = true;
                warn!(path = %self.path.display(), "another process has held the SQLite file's write lock for 5 s; \
                    still waiting (if that process is frozen inside a transaction, \
                    kill it on its own machine)");
            }
        }
    }

    /// Commits the transaction. Returns false if the caller must repeat the transaction. That happens if the database
    /// file was moved or replaced, or if the transaction was rolled back to unblock other connections' reads.
    fn commit(&mut self, until: &Deadlines) -> Result<bool, TransactionError> {
        let since = self.world.now();
        loop {
            if self.is_expired(until) {
                return Err(TransactionError::GaveUp);
            }
            let (_, file) = self.open()?;
            if file.has_moved() {
                self.roll_back();
                return Ok(false);
            }
            match file.db.execute_batch("COMMIT") {
                // Check again, because the file may have been replaced during the commit.
                Ok(()) => return Ok(!file.has_moved()),
                Err(error) if is_busy(&error) => {}
                Err(error) => return Err(error.into()),
            }
            self.check_deadline(until)?;
            if self.world.now().since(since) >= READER_WAIT_TIMEOUT {
                self.roll_back();
                thread::sleep(READER_YIELD_DELAY);
                return Ok(false);
            }
        }
    }

    fn roll_back(&mut self) {
        self.tables.forget();
        let rolled = |file: &File| file.db.is_autocommit() || file.db.execute_batch("ROLLBACK").is_ok();
        if !self.file.as_ref().is_none_or(rolled) {
            // Close the connection, which is guaranteed to roll back the transaction.
            self.file = None;
        }
    }

    /// Returns an error if the thread must stop waiting for a locked database file. That is the case once a write's
    /// deadline has passed or the sink is closing.
    fn check_deadline(&self, until: &Deadlines) -> Result<(), TransactionError> {
        if self.is_expired(until) || self.closing.load(Ordering::Acquire) {
            Err(TransactionError::GaveUp)
        } else {
            Ok(())
        }
    }

    fn is_expired(&self, until: &Deadlines) -> bool {
        until.first().is_some_and(|until| self.world.now() >= until)
    }

    // ---- the file ----

    fn open(&mut self) -> rusqlite::Result<(&mut Tables, &mut File)> {
        self.open_with(File::open)
    }

    fn open_with(&mut self, open: fn(&Path) -> rusqlite::Result<File>) -> rusqlite::Result<(&mut Tables, &mut File)> {
        let file = match self.file.take() {
            Some(file) => file,
            None => {
                self.tables.forget();
                open(&self.path)?
            }
        };
        Ok((&mut self.tables, self.file.insert(file)))
    }

    fn close_if_moved(&mut self) {
        if let Some(file) = self.file.take_if(|file| file.has_moved()) {
            warn!(path = %self.path.display(), "the SQLite file or its write-ahead log was moved, replaced or \
                deleted; its flows continue with the file that is now at the path");
            file.close_moved();
            thread::sleep(REOPEN_DELAY);
        }
    }

    // ---- error handling ----

    fn error_result(&mut self, failure: TransactionError) -> WorkResult {
        let error = match failure {
            TransactionError::GaveUp => return WorkResult::Retry { target: None, reason: self.closed() },
            TransactionError::Sqlite(error) => error,
        };
        let reason = self.tables.reason(&error);
        // Reopen the file after any error. Opening a connection and reading the table definitions again is cheap.
        self.file = None;
        match ErrorClass::of(&error) {
            ErrorClass::Ambiguous => WorkResult::Ambiguous(reason),
            ErrorClass::Transient => WorkResult::Retry { target: None, reason },
            ErrorClass::Row | ErrorClass::Table | ErrorClass::Other => {
                WorkResult::TableUnusable { target: None, reason }
            }
        }
    }

    fn closed(&self) -> Reason {
        Reason::new(Code::SinkUnreachable, format!("{}: the write did not complete in time", self.path.display()))
    }
}
