//! The SQLite sink. A database file is shared by the flows of this process, and possibly by other processes. One
//! dedicated thread writes to it.
//!
//! SQLite allows only one writer at a time anyway. The thread prepares everything before `BEGIN IMMEDIATE`, so the file
//! is locked only for the flush. If the file is busy, the thread waits, and this never fails a flow. A process that
//! freezes while it holds the lock blocks every writer of the file, and cannot be terminated remotely.
//!
//! Users can access the file too. It may already exist with its own tables and journal mode (see `column` and `file`),
//! and it may be moved, replaced or deleted at any time. A batch counts as committed only if it is in the file that is
//! currently at the path, and the fence rows in that file decide what is written next (see `thread`).

mod job;
mod rejected;
mod alter;
mod archive;
mod batch;
mod column;
mod fault;
mod fence;
mod file;
mod gaps;
mod insert;
mod ledger;
mod routed;
mod row;
mod table;
mod thread;
mod time;
mod usage;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc as std_mpsc,
    },
};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use tenure_codec::record::Cell;
use tenure_connector::{
    committer::Target,
    committer_task::{Group, WriterCommand},
    sink::{
        ClaimError, Claimed, FenceState, FlowSink, Hub, Pacing, PendingWrite, archive::Archive, ledger::Ledger,
        position_scope,
    },
    world::World,
};
use tenure_document::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{Column, Database, Sink},
    },
    id::FlowId,
};
use tenure_flow_rules::grant::{Grant, Permit};
use tokio::sync::{mpsc, oneshot};

use self::{
    archive::SqliteArchive,
    job::{Claim, Job},
    ledger::SqliteGaps,
    table::Table,
};
use crate::{
    database::{DatabaseHub, DatabaseKind, HubSettings},
    handle::{DatabaseSink, FlowTable},
    load::{Load, NewLoad, OwnLoad},
    rejections::RejectionStreaks,
    repeat_key::RepeatKey,
};

/// The writer thread and other state shared by all flows that write to one database file.
struct SqliteHub {
    path: PathBuf,
    jobs: std_mpsc::Sender<Job>,
    group: Group<Rows>,
    closing: Arc<AtomicBool>,
    ledger: Ledger,
    archive: Arc<SqliteArchive>,
}

/// One flow's batch, as it is passed to the writer thread.
type Rows = Load<Arc<Table>>;

/// The rows that one flow writes to one table.
type TableRows<'m> = crate::load::TableRows<'m, Arc<Table>>;

impl OwnLoad for Arc<Table> {
    fn target(&self) -> &Target {
        &self.target
    }

    fn columns(&self) -> &[Box<str>] {
        &self.columns
    }
}

pub(crate) struct SqliteSinks;

impl DatabaseKind for SqliteSinks {
    fn kind(&self) -> &'static str {
        "sqlite"
    }

    fn address(&self, database: &Database) -> Result<String, Reason> {
        // Unlike `Display`, this format keeps the bytes of a path that is not UTF-8.
        Ok(format!("{:?}", SqliteHub::path(database)?))
    }

    fn start(&self, settings: HubSettings<'_>) -> Result<Arc<dyn DatabaseHub>, Reason> {
        Ok(Arc::new(SqliteHub::start(SqliteHub::path(settings.database)?, settings.world)))
    }

    /// SQLite stores any value in a column of any type.
    fn check_value(&self, _: &str, _: &Column, _: Cell<'_>, _: bool) -> Result<(), String> {
        Ok(())
    }
}

impl SqliteHub {
    /// Returns the canonical path of a database file, so that flows that use different paths to the same file share one
    /// writer thread. Fails if the directory does not exist or cannot be read.
    fn path(database: &Database) -> Result<PathBuf, Reason> {
        let Database::Sqlite(path) = database else { unreachable!("the sink was chosen by its kind") };
        let path = Path::new(path);
        let directory = path.parent().filter(|d| !d.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let name = path.file_name().ok_or_else(|| unreadable(path, "the path has no file name"))?;
        let directory = directory.canonicalize().map_err(|error| unreadable(path, &error.to_string()))?;
        let path = directory.join(name);
        // The file may itself be a symbolic link, so resolve the full path too. This works only if the file exists.
        Ok(path.canonicalize().unwrap_or(path))
    }

    /// Starts the writer thread. The file is not opened before the first claim. Must be called inside a Tokio runtime.
    fn start(path: PathBuf, world: Arc<dyn World>) -> SqliteHub {
        let (jobs, job_receiver) = std_mpsc::channel();
        let (result_sender, results) = mpsc::unbounded_channel();
        let closing = Arc::new(AtomicBool::new(false));
        thread::start(path.clone(), Arc::clone(&world), job_receiver, result_sender, Arc::clone(&closing));
        let to_thread = jobs.clone();
        let writer = Box::new(move |command: WriterCommand<Rows>| {
            // The result can be ignored. Sending fails only if the writer thread has exited, and the thread runs for as
            // long as this sender exists.
            drop(to_thread.send(Job::Command(command)));
        });
        let gaps = SqliteGaps { path: path.clone(), jobs: jobs.clone(), world: Arc::clone(&world) };
        let ledger = Ledger::new(Box::new(gaps), Arc::clone(&world));
        let archive = Arc::new(SqliteArchive { path: path.clone(), world: Arc::clone(&world) });
        let group = Group::start(world, tenure_connector::sink::nonce_rng(), vec![writer], results);
        SqliteHub { path, jobs, group, closing, ledger, archive }
    }
}

impl DatabaseHub for SqliteHub {
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink> {
        let table = |flow: &Spec| {
            let Sink::Sqlite(sink) = &flow.sink else { unreachable!("the hub was chosen by the sink's kind") };
            Arc::new(Table::of(sink, position_scope(spec), RepeatKey::of(flow)))
        };
        let tables = spec.each_table().iter().map(table).collect();
        DatabaseSink::open(SqliteTable { hub: self, tables }, spec, rejections)
    }
}

impl Drop for SqliteHub {
    fn drop(&mut self) {
        // Tell the writer thread to stop waiting if the database file is locked.
        self.closing.store(true, Ordering::Release);
    }
}

impl Hub for SqliteHub {
    /// Reads the fences on a separate connection. The writer thread is not used, because it may be waiting for the
    /// write lock. Reading does not need that lock.
    fn read_fences(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, FenceState>, Reason>> {
        let path = self.path.clone();
        Box::pin(async move {
            let result = tokio::task::spawn_blocking(move || file::read_fences(&path, &flows)).await;
            result.unwrap_or_else(|error| Err(Reason::new(Code::SinkUnreachable, error.to_string())))
        })
    }
}

/// One flow's handle to its tables.
struct SqliteTable {
    hub: Arc<SqliteHub>,
    tables: Box<[Arc<Table>]>,
}

impl FlowTable for SqliteTable {
    fn raise(self: Arc<Self>, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let ((reply, receiver), tables) =
            (oneshot::channel(), if will_write { self.tables.clone() } else { Box::default() });
        let claim = Claim { grant: grant.clone(), tables, ledger: self.hub.ledger.clone(), reply };
        drop(self.hub.jobs.send(Job::Claim(claim)));
        // The future holds the hub, so that its writer thread keeps running until the claim has completed.
        Box::pin(receiver.unwrap_or_else(move |_| {
            let path = self.hub.path.display();
            let detail = format!("{path}: cannot claim the fence because the sink's writer thread has exited");
            Err(ClaimError::Failed(Reason::new(Code::SinkUnreachable, detail)))
        }))
    }

    fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad) -> PendingWrite {
        let load = load.with(|index, _, _| Arc::clone(&self.tables[index]));
        self.hub.group.write(permit, seq, load.target(), load)
    }

    fn warnings(&self) -> Vec<Reason> {
        let details = self.tables.iter().filter_map(|table| table.notice.get());
        details.map(|detail| Reason::new(Code::NumberAsText, &**detail)).collect()
    }

    fn ledger(&self) -> &Ledger {
        &self.hub.ledger
    }

    fn archive(&self) -> Arc<dyn Archive> {
        self.hub.archive.clone()
    }
}

impl Pacing for SqliteTable {
    fn hurry(&self, flow: &FlowId) {
        self.hub.group.hurry(flow);
    }
}

fn unreadable(path: &Path, why: &str) -> Reason {
    let detail = format!("{}: {why}; the directory of an SQLite sink must exist on every node", path.display());
    Reason::new(Code::SinkUnreachable, detail)
}
