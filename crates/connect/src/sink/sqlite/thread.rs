//! The thread that owns the database file: claims, batches, looks, one after another.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use rusqlite::Connection;
use tenure_core::{
    flow::{Reason, reason::Code},
    grant::Grant,
};
use tokio::sync::oneshot;
use tracing::warn;

use super::{
    Rows,
    batch::Tables,
    fault::Fault,
    file::{File, is_busy},
    table::Table,
};
use crate::{
    descriptors,
    sink::{
        ClaimError, Claimed,
        committer::{Answer, Deadlines, Work},
        committer_task::{Answers, Order},
    },
    world::World,
};

/// What the thread is asked to do.
pub(super) enum Job {
    Order(Order<Rows>),
    Claim(Claim),
}

pub(super) struct Claim {
    pub(super) grant: Grant,
    /// None: the fence alone, for nothing will be written.
    pub(super) table: Option<Arc<Table>>,
    pub(super) tell: oneshot::Sender<Result<Claimed, ClaimError>>,
}

/// The database, its write-ahead log, the index of that, and what a directory or a spilled batch takes for a moment.
const FILES: u64 = 5;
/// After this long a busy file is worth a line in the log.
const BUSY_TOLD: Duration = Duration::from_secs(5);
/// How often somebody looks whether the file is still there while nothing is written.
const WATCH_EVERY: Duration = Duration::from_millis(200);
/// How long nobody opens what is at the path after the file has moved: until every process has left the old one,
/// and a process that removes it has removed its log, too. Two logs of one file would overwrite each other.
const AWAY_FOR: Duration = Duration::from_millis(500);
/// Readers of a rollback journal are waited for at the commit, and no new ones get in meanwhile. After so long
/// they are let in, and the transaction starts anew.
const READERS_MAX: Duration = Duration::from_secs(1);
/// For how long they are let in.
const GIVE_WAY: Duration = Duration::from_millis(100);

/// Starts the thread; it ends when the senders of its jobs are gone.
pub(super) fn start(
    path: PathBuf,
    world: Arc<dyn World>,
    jobs: Receiver<Job>,
    answers: Answers,
    closing: Arc<AtomicBool>,
) {
    let tables = Tables::of(path.display().to_string());
    let writer = FileWriter { path, world, answers, closing, file: None, tables };
    let spawned = thread::Builder::new().name("tenure-sqlite".to_owned()).spawn(move || writer.run(&jobs));
    if let Err(error) = spawned {
        warn!(%error, "no thread for an SQLite sink; its flows will fail and be started again");
    }
}

/// Why a transaction did not happen.
enum Trouble {
    Sqlite(rusqlite::Error),
    /// The permit ended, or the hub was closed, while the file was busy.
    GaveUp,
}

impl From<rusqlite::Error> for Trouble {
    fn from(error: rusqlite::Error) -> Trouble {
        Trouble::Sqlite(error)
    }
}

/// What becomes of a transaction whose work is done.
enum Done<T> {
    Keep(T),
    Undo(T),
}

struct FileWriter {
    path: PathBuf,
    world: Arc<dyn World>,
    answers: Answers,
    closing: Arc<AtomicBool>,
    file: Option<File>,
    tables: Tables,
}

impl FileWriter {
    fn run(mut self, jobs: &Receiver<Job>) {
        loop {
            let job = match jobs.recv_timeout(WATCH_EVERY) {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) => {
                    self.leave_if_moved();
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let mut claims = Vec::new();
            let mut orders = Vec::new();
            // Claims that came together share a transaction; a starting node brings hundreds.
            for job in std::iter::once(job).chain(jobs.try_iter()) {
                match job {
                    Job::Claim(claim) => claims.push(claim),
                    Job::Order(order) => orders.push(order),
                }
            }
            if !claims.is_empty() {
                self.claim(claims);
            }
            for order in orders {
                match order {
                    Order::Do(batch, work) => {
                        let answer = self.work(work);
                        drop(self.answers.send((batch, answer)));
                    }
                    // Nothing to cut: the thread looks at the permit's end by itself.
                    Order::Cut(_) => {}
                }
            }
        }
    }

    fn claim(&mut self, mut claims: Vec<Claim>) {
        let room = if self.file.is_none() { descriptors::room_for(FILES).map(Some) } else { Ok(None) };
        if let Err(reason) = &room {
            // To stop a flow its fence has to be raised, for which there is always room.
            for claim in claims.extract_if(.., |claim| claim.table.is_some()) {
                drop(claim.tell.send(Err(ClaimError::Failed(reason.clone()))));
            }
        }
        if claims.is_empty() {
            return;
        }
        let done = self.transaction(&Deadlines::default(), |tables, db| tables.claim(db, &claims).map(Done::Keep));
        let failed = match &done {
            Ok(_) => None,
            Err(Trouble::GaveUp) => Some(self.closed()),
            Err(Trouble::Sqlite(error)) => {
                // Perhaps somebody removed Tenure's tables; a new connection makes them again.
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
            drop(claim.tell.send(result));
        }
    }

    fn work(&mut self, work: Work<Rows>) -> Answer {
        let done = match work {
            Work::Commit { nonce, members, until } => self.transaction(&until, |tables, db| {
                let answer = tables.commit(db, nonce, &members)?;
                Ok(if matches!(answer, Answer::Done { .. }) { Done::Keep(answer) } else { Done::Undo(answer) })
            }),
            Work::Probe(member) => {
                self.transaction(&Deadlines::default(), |tables, db| tables.probe(db, &member).map(Done::Undo))
            }
            Work::Look(flows) => {
                self.leave_if_moved();
                self.open().and_then(|(tables, file)| tables.look(&file.db, &flows)).map_err(Trouble::from)
            }
        };
        done.unwrap_or_else(|trouble| self.answer_to(trouble))
    }

    // ---- transactions ----

    /// Does the work in one transaction of the file that people see at the path. If it was replaced meanwhile, or
    /// its readers had to be let in, all of it is done anew, and the fence rows that are there decide.
    fn transaction<T>(
        &mut self,
        until: &Deadlines,
        work: impl Fn(&mut Tables, &Connection) -> rusqlite::Result<Done<T>>,
    ) -> Result<T, Trouble> {
        loop {
            self.begin(until)?;
            let done = self.open().and_then(|(tables, file)| {
                tables.refresh(&file.db)?;
                work(tables, &file.db)
            });
            let committed = match done {
                Ok(Done::Keep(value)) => self.commit(until).map(|committed| committed.then_some(value)),
                Ok(Done::Undo(value)) => {
                    self.roll_back();
                    Ok(Some(value))
                }
                Err(error) => Err(error.into()),
            };
            match committed {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => {}
                Err(trouble) => {
                    self.roll_back();
                    return Err(trouble);
                }
            }
        }
    }

    /// Gets the file's write lock, however long others hold it.
    fn begin(&mut self, until: &Deadlines) -> Result<(), Trouble> {
        let since = self.world.now();
        let mut told = false;
        loop {
            self.go_on(until)?;
            self.leave_if_moved();
            match self.open().and_then(|(_, file)| file.begin()) {
                Err(error) if is_busy(&error) => {}
                done => return Ok(done?),
            }
            if !told && self.world.now().since(since) >= BUSY_TOLD {
                told = true;
                warn!(path = %self.path.display(), "another process has held the SQLite file's write lock for 5 s; waiting on (a process frozen within a transaction must be ended on its own machine)");
            }
        }
    }

    /// False if the work is not in the file that people see.
    fn commit(&mut self, until: &Deadlines) -> Result<bool, Trouble> {
        let since = self.world.now();
        loop {
            if self.is_over(until) {
                return Err(Trouble::GaveUp);
            }
            let (_, file) = self.open()?;
            if file.has_moved() {
                self.roll_back();
                return Ok(false);
            }
            match file.db.execute_batch("COMMIT") {
                // It may have been replaced in that very moment.
                Ok(()) => return Ok(!file.has_moved()),
                Err(error) if is_busy(&error) => {}
                Err(error) => return Err(error.into()),
            }
            self.go_on(until)?;
            if self.world.now().since(since) >= READERS_MAX {
                self.roll_back();
                thread::sleep(GIVE_WAY);
                return Ok(false);
            }
        }
    }

    fn roll_back(&mut self) {
        self.tables.forget();
        let rolled = |file: &File| file.db.is_autocommit() || file.db.execute_batch("ROLLBACK").is_ok();
        if !self.file.as_ref().is_none_or(rolled) {
            // Closing the connection rolls back for certain.
            self.file = None;
        }
    }

    /// An error if a busy file is not to be waited for any more.
    fn go_on(&self, until: &Deadlines) -> Result<(), Trouble> {
        if self.is_over(until) || self.closing.load(Ordering::Acquire) { Err(Trouble::GaveUp) } else { Ok(()) }
    }

    fn is_over(&self, until: &Deadlines) -> bool {
        until.first().is_some_and(|until| self.world.now() >= until)
    }

    // ---- the file ----

    fn open(&mut self) -> rusqlite::Result<(&mut Tables, &mut File)> {
        let file = match self.file.take() {
            Some(file) => file,
            None => {
                self.tables.forget();
                File::open(&self.path)?
            }
        };
        Ok((&mut self.tables, self.file.insert(file)))
    }

    fn leave_if_moved(&mut self) {
        if let Some(file) = self.file.take_if(|file| file.has_moved()) {
            warn!(path = %self.path.display(), "the SQLite file or its write-ahead log was moved, replaced or deleted; its flows go on with what is there now");
            file.leave();
            thread::sleep(AWAY_FOR);
        }
    }

    // ---- what an error means ----

    fn answer_to(&mut self, trouble: Trouble) -> Answer {
        let error = match trouble {
            Trouble::GaveUp => return Answer::Again { target: None, reason: self.closed() },
            Trouble::Sqlite(error) => error,
        };
        let reason = self.tables.reason(&error);
        // Whatever it was, a fresh connection and a fresh look at the tables are cheap.
        self.file = None;
        match Fault::of(&error) {
            Fault::Doubt => Answer::Ambiguous(reason),
            Fault::Later => Answer::Again { target: None, reason },
            Fault::Row | Fault::Table | Fault::Other => Answer::Unfit { target: None, reason },
        }
    }

    fn closed(&self) -> Reason {
        Reason::new(Code::SinkUnreachable, format!("{}: not written in time", self.path.display()))
    }
}
