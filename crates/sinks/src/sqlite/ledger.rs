//! Runs the gap ledger's reads and writes on the writer thread, between the transactions of the flows.
//!
//! The writer thread already follows a file that is moved or replaced. A second writing connection would have to do the
//! same, and would compete with the flows for the write lock.

use std::{
    path::PathBuf,
    sync::{Arc, mpsc::Sender},
    time::Duration,
};

use futures_util::future::BoxFuture;
use rusqlite::ffi;
use tenure_connector::{
    sink::ledger::{GapTable, LedgerError},
    world::World,
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::gap::{Gap, SinkTime};
use tokio::sync::oneshot;

use super::{
    fault::sqlite_error,
    file::{File, is_busy},
    gaps,
    job::{Job, LedgerWork},
    time,
};

/// Maximum time to wait for the writer thread, which may itself be waiting for a locked file.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of attempts to acquire the write lock, of about 125 ms each. The ledger repeats a failed write later.
const MAX_LOCK_ATTEMPTS: u32 = 8;

/// The table `tenure_gaps` of one file. It keeps the writer thread running after the hub has been dropped.
pub(super) struct SqliteGaps {
    pub(super) path: PathBuf,
    pub(super) jobs: Sender<Job>,
    pub(super) world: Arc<dyn World>,
}

impl SqliteGaps {
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut File) -> rusqlite::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, LedgerError>> {
        let (reply, receiver) = oneshot::channel();
        let work: LedgerWork = Box::new(move |file| {
            if !reply.is_closed() {
                drop(reply.send(file.and_then(work)));
            }
        });
        // If the thread has exited, `reply` is dropped with the job, which the receiver reports.
        drop(self.jobs.send(Job::Ledger(work)));
        let (path, world) = (self.path.clone(), Arc::clone(&self.world));
        Box::pin(async move {
            let Some(Ok(result)) = world.timeout(LEDGER_TIMEOUT, receiver).await else {
                let detail = format!("{}: the sink's writer thread did not get to tenure_gaps in time", path.display());
                return Err(LedgerError::Failed(Reason::new(Code::SinkUnreachable, detail)));
            };
            result.map_err(|error| gaps::ledger_error(&path, &error))
        })
    }
}

impl GapTable for SqliteGaps {
    fn latest(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        self.run(move |file| {
            gaps::ensure(&file.db)?;
            file.db.execute_batch("BEGIN")?;
            let latest = gaps::latest(&file.db, &flows)?;
            file.db.execute_batch("COMMIT")?;
            // Read the clock last, because the ledger compares it with the node's clock when the result arrives.
            Ok((time::now(&file.db)?, latest))
        })
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        self.run(move |file| {
            begin(file)?;
            gaps::ensure(&file.db)?;
            gaps::store(&file.db, &gaps)?;
            if file.has_moved() {
                return Err(sqlite_error(ffi::SQLITE_READONLY_DBMOVED, "the file was moved or replaced".to_owned()));
            }
            file.db.execute_batch("COMMIT")
        })
    }
}

fn begin(file: &mut File) -> rusqlite::Result<()> {
    for _ in 1..MAX_LOCK_ATTEMPTS {
        match file.begin() {
            Err(error) if is_busy(&error) => {}
            done => return done,
        }
    }
    file.begin()
}
