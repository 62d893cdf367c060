//! The log file: a redb database with two tables, in which every value has a checksum.
//!
//! redb commits are atomic. If a crash interrupts a write, the write was never acknowledged, and redb rolls it back
//! without any need for repair. A crash cannot cause a wrong checksum, a gap in the log or a missing vote. These count
//! as corruption, and the file is rejected.

use std::{
    fmt,
    fs::OpenOptions,
    ops::RangeInclusive,
    os::unix::fs::OpenOptionsExt as _,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use redb::{
    BackendError, Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition,
};
use serde::Serialize;
use tenure_store::Revision;

use crate::{
    checksum::{self, Unreadable},
    data_dir::Stamp,
    error::EngineError,
    filesystem::PRIVATE_MODE,
    raft::{Entry, LogId, Vote, format},
};

/// Length of the magic number at the start of a redb file, in bytes.
const MAGIC_LEN: usize = 9;
/// Maximum size of redb's page cache. The log's entries are kept in memory and are read from the file only at startup,
/// so a larger cache would just hold a second copy of them.
const MAX_CACHE_BYTES: usize = 1024 * 1024;

const LOG: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("log");
const META: TableDefinition<'static, &'static str, &'static [u8]> = TableDefinition::new("meta");

/// Key of the [`Stamp`] in the meta table.
const STAMP: &str = "stamp";
pub(crate) const VOTE: &str = "vote";
pub(crate) const PURGED: &str = "purged";
pub(crate) const COMMITTED: &str = "committed";
/// Key of the latest request for an erasure that this file has been rewritten for.
const ERASED: &str = "erased";

/// Returns the simulated duration of the next batch of writes.
pub(super) type Delay = Arc<dyn Fn() -> Duration + Send + Sync>;
type OpenBackend = dyn Fn(&Path) -> std::io::Result<Box<dyn StorageBackend>> + Send + Sync;

/// The storage backend of the log. The default opens the file at the given path. Tests and simulators supply backends
/// that lose unsynced data, tear writes, or fail.
#[derive(Clone)]
pub struct LogBackend {
    open: Arc<OpenBackend>,
    delay: Option<Delay>,
    is_file: bool,
}

impl LogBackend {
    /// Creates a backend from a function. `open` is called once per start, with the path of the log file.
    pub fn new(open: impl Fn(&Path) -> std::io::Result<Box<dyn StorageBackend>> + Send + Sync + 'static) -> LogBackend {
        LogBackend { open: Arc::new(open), delay: None, is_file: false }
    }

    /// Adds a simulated delay to every batch of writes. The delay applies only in
    /// [`WriterMode::Task`](super::WriterMode::Task). This method is hidden from the documentation because that mode is
    /// for simulators only.
    #[doc(hidden)]
    #[must_use]
    pub fn with_delay(self, delay: impl Fn() -> Duration + Send + Sync + 'static) -> LogBackend {
        LogBackend { delay: Some(Arc::new(delay)), ..self }
    }

    /// Whether the backend stores the log in a real file at the given path.
    pub(crate) fn is_file(&self) -> bool {
        self.is_file
    }
}

impl Default for LogBackend {
    fn default() -> LogBackend {
        let file = LogBackend::new(|path| {
            let file =
                OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(PRIVATE_MODE).open(path)?;
            Ok(Box::new(redb::backends::FileBackend::new(file)))
        });
        LogBackend { is_file: true, ..file }
    }
}

impl fmt::Debug for LogBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogBackend")
    }
}

/// The contents of the log file, as read at startup.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) stamp: Option<Stamp>,
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    pub(crate) erased: Option<Revision>,
    /// The log entries, each with its encoded size in bytes.
    pub(crate) entries: Vec<(Entry, usize)>,
}

/// The open log file.
pub(crate) struct Disk {
    path: PathBuf,
    database: Database,
    backend: LogBackend,
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("path", &self.path).finish_non_exhaustive()
    }
}

/// One operation in a write transaction. Operations are applied in order.
#[derive(Debug)]
pub(crate) enum LogOp<'a> {
    Put(u64, &'a [u8]),
    Meta(&'a str, &'a [u8]),
    RemoveMeta(&'static str),
    Remove(RangeInclusive<u64>),
}

/// Encodes an entry as a checksummed record for its log index.
pub(crate) fn seal_entry(entry: &Entry) -> Vec<u8> {
    checksum::seal(&entry.log_id.index.to_le_bytes(), &format::Entry::from(entry.clone()))
}

/// Verifies and decodes the record that is stored at a log index.
pub(crate) fn unseal_entry(index: u64, record: &[u8]) -> Result<Entry, Unreadable> {
    let entry: format::Entry = checksum::unseal(&index.to_le_bytes(), record)?;
    Entry::try_from(entry).map_err(|e| Unreadable::Payload(e.to_string()))
}

/// Encodes a value as a checksummed record for its key in the meta table.
pub(crate) fn seal_meta<T: Serialize>(key: &'static str, value: &T) -> Vec<u8> {
    checksum::seal(key.as_bytes(), value)
}

impl Disk {
    /// Opens the log, reads all of it and verifies every record.
    ///
    /// `has_identity` says whether the data directory has an identity file. Until that file exists, the log cannot
    /// contain any acknowledged write.
    pub(crate) fn open(path: &Path, backend: &LogBackend, has_identity: bool) -> Result<(Disk, Loaded), EngineError> {
        let kind = backend.clone();
        let io_error = |e| EngineError::io(path.display(), e);
        let backend = Boxed((backend.open)(path).map_err(io_error)?);
        if !has_identity && backend.is_unfinished().map_err(|e| io_error(e.into()))? {
            tracing::info!("creation of {} was interrupted by a crash; creating it again", path.display());
            backend.set_len(0).map_err(|e| io_error(e.into()))?;
        }
        // redb may panic on a corrupt file, because it asserts some invariants. Treat a panic as corruption.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let refuse = |e: DatabaseError| classify_error(path, e.into());
            let mut database =
                Database::builder().set_cache_size(MAX_CACHE_BYTES).create_with_backend(backend).map_err(refuse)?;
            // Check all pages now. Otherwise, corruption that occurred while the file was closed would go unnoticed
            // until the page is read. A corrupt index page might never be noticed.
            match database.check_integrity() {
                Ok(true) => Ok(database),
                Ok(false) => Err(EngineError::damaged(path, "some pages of the database are corrupt")),
                Err(e) => Err(refuse(e)),
            }
        }));
        let damaged = |_| Err(EngineError::damaged(path, "the database is corrupt and cannot be opened"));
        let database = opened.unwrap_or_else(damaged)?;
        let disk = Disk { path: path.to_owned(), database, backend: kind };
        let loaded = catch_unwind(AssertUnwindSafe(|| disk.load()))
            .unwrap_or_else(|_| Err("a page of the database is corrupt".to_owned()))
            .map_err(|what| EngineError::damaged(path, what))?;
        Ok((disk, loaded))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn delay(&self) -> Option<Delay> {
        self.backend.delay.clone()
    }

    /// Durably writes the [`Stamp`], which identifies the log's owner. The caller is responsible for syncing the file's
    /// directory entry.
    pub(crate) fn stamp(&self, stamp: &Stamp) -> Result<(), EngineError> {
        let record = seal_meta(STAMP, stamp);
        self.try_write([LogOp::Meta(STAMP, &record)]).map_err(|e| classify_error(&self.path, e))
    }

    /// Atomically and durably clears the log and writes a new [`Stamp`]. `after` optionally gives a Raft vote to store,
    /// and the log ID after which the new log starts.
    pub(crate) fn reset(&self, stamp: &Stamp, after: Option<(&Vote, &LogId)>) -> Result<(), EngineError> {
        let mut records = vec![(STAMP, seal_meta(STAMP, stamp))];
        if let Some((vote, last)) = after {
            records.push((VOTE, seal_meta(VOTE, &format::Vote::from(*vote))));
            records.push((PURGED, seal_meta(PURGED, &format::LogId::from(*last))));
        }
        let forgotten = [VOTE, PURGED, COMMITTED, ERASED].map(LogOp::RemoveMeta);
        let meta = records.iter().map(|(key, record)| LogOp::Meta(key, record));
        let changes = [LogOp::Remove(0..=u64::MAX)].into_iter().chain(forgotten).chain(meta);
        self.try_write(changes).map_err(|e| classify_error(&self.path, e))
    }

    /// Writes the changes in one durable transaction. After an error, the caller must not acknowledge any further
    /// writes.
    pub(crate) fn write<'a>(&self, changes: impl IntoIterator<Item = LogOp<'a>>) -> Result<(), String> {
        self.try_write(changes).map_err(|e| e.to_string())
    }

    /// Replaces the file with a copy of its records, because redb leaves removed records in its free pages. The caller
    /// must sync the directory before the next write.
    pub(super) fn rewrite(&mut self, request: Revision) -> Result<(), redb::Error> {
        let erased = seal_meta(ERASED, &request);
        if !self.backend.is_file {
            return self.try_write([LogOp::Meta(ERASED, &erased)]);
        }
        let path = self.path.with_extension("tmp");
        let file = Boxed((self.backend.open)(&path)?);
        file.set_len(0).map_err(std::io::Error::from)?;
        let database = Database::builder().set_cache_size(MAX_CACHE_BYTES).create_with_backend(file)?;
        let copy = Disk { path, database, backend: self.backend.clone() };
        let txn = self.database.begin_read()?;
        let (log, meta) = (txn.open_table(LOG)?, txn.open_table(META)?);
        let (log, meta): (Vec<_>, Vec<_>) =
            (log.iter()?.collect::<Result<_, _>>()?, meta.iter()?.collect::<Result<_, _>>()?);
        let log = log.iter().map(|(index, record)| LogOp::Put(index.value(), record.value()));
        let meta = meta.iter().map(|(key, record)| LogOp::Meta(key.value(), record.value()));
        copy.try_write(log.chain(meta).chain([LogOp::Meta(ERASED, &erased)]))?;
        std::fs::rename(&copy.path, &self.path)?;
        self.database = copy.database;
        Ok(())
    }

    fn try_write<'a>(&self, changes: impl IntoIterator<Item = LogOp<'a>>) -> Result<(), redb::Error> {
        let mut txn = self.database.begin_write()?;
        txn.set_durability(Durability::Immediate)?;
        // With a two-phase commit, crash recovery never has to guess which of two commits was the last.
        txn.set_two_phase_commit(true);
        {
            let mut log = txn.open_table(LOG)?;
            let mut meta = txn.open_table(META)?;
            for change in changes {
                match change {
                    LogOp::Put(index, record) => {
                        log.insert(index, record)?;
                    }
                    LogOp::Meta(key, record) => {
                        meta.insert(key, record)?;
                    }
                    LogOp::RemoveMeta(key) => drop(meta.remove(key)?),
                    LogOp::Remove(range) => log.retain_in(range, |_, _| false)?,
                }
            }
        }
        txn.commit()?;
        Ok(())
    }

    fn load(&self) -> Result<Loaded, String> {
        let txn = self.database.begin_read().map_err(|e| e.to_string())?;
        let mut loaded = Loaded::default();
        let meta = match txn.open_table(META) {
            Ok(meta) => meta,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(loaded),
            Err(e) => return Err(e.to_string()),
        };
        loaded.stamp = read_meta(&meta, STAMP)?;
        loaded.vote = read_meta::<format::Vote>(&meta, VOTE)?.map(Into::into);
        loaded.purged = read_meta::<format::LogId>(&meta, PURGED)?.map(Into::into);
        loaded.committed = read_meta::<Option<format::LogId>>(&meta, COMMITTED)?.flatten().map(Into::into);
        loaded.erased = read_meta(&meta, ERASED)?;
        let log = txn.open_table(LOG).map_err(|e| e.to_string())?;
        let mut expected = loaded.purged.as_ref().map_or(0, |id: &LogId| id.index + 1);
        for item in log.iter().map_err(|e| e.to_string())? {
            let (index, bytes) = item.map_err(|e| e.to_string())?;
            let (index, bytes) = (index.value(), bytes.value());
            if index != expected {
                return Err(format!("log entry {expected} is missing; the next entry is {index}"));
            }
            let entry = unseal_entry(index, bytes).map_err(|e| format!("log entry {index} is unreadable: {e}"))?;
            loaded.entries.push((entry, bytes.len()));
            expected += 1;
        }
        // A log with one entry and no Raft vote is valid, because a new cluster writes its first entry before any
        // election.
        if loaded.vote.is_none() && expected > 1 {
            return Err("the log has entries but no vote".to_owned());
        }
        Ok(loaded)
    }
}

/// Classifies a redb error. A full or failing disk is an I/O error, so that the operator is not advised to wipe the
/// data. A truncated or invalid file is corruption.
fn classify_error(path: &Path, e: redb::Error) -> EngineError {
    use std::io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    match e {
        redb::Error::Io(e) if !matches!(e.kind(), UnexpectedEof | InvalidData | InvalidInput) => {
            EngineError::io(path.display(), e)
        }
        other => EngineError::damaged(path, other.to_string()),
    }
}

fn read_meta<T: serde::de::DeserializeOwned>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &'static str,
) -> Result<Option<T>, String> {
    let Some(record) = meta.get(key).map_err(|e| e.to_string())? else { return Ok(None) };
    checksum::unseal(key.as_bytes(), record.value())
        .map(Some)
        .map_err(|e| format!("the log's {key} record is unreadable: {e}"))
}

/// Wraps a boxed backend, because redb takes its backend by value.
#[derive(Debug)]
struct Boxed(Box<dyn StorageBackend>);

impl Boxed {
    /// Whether redb was interrupted while creating the file. redb writes the magic number last, after everything else
    /// is durable, so an unfinished file has an all-zero magic number. A single corrupt byte cannot zero the whole
    /// magic number, so such corruption is not mistaken for an unfinished file.
    fn is_unfinished(&self) -> Result<bool, BackendError> {
        let mut magic = [0; MAGIC_LEN];
        match self.0.len()? {
            0 => Ok(false),
            len if len < MAGIC_LEN as u64 => Ok(true),
            _ => self.0.read(0, &mut magic).map(|()| magic == [0; MAGIC_LEN]),
        }
    }
}

impl StorageBackend for Boxed {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.set_len(len)
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(offset, data)
    }
    fn close(&self) -> Result<(), BackendError> {
        self.0.close()
    }
}
