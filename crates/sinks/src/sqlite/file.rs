//! The database file: opening it, waiting while it is locked, and closing it after it has been moved, replaced or
//! deleted.
//!
//! | file | journal mode |
//! | --- | --- |
//! | new | write-ahead log (WAL), so readers and the writer do not block each other |
//! | existing | unchanged, because other programs may need the current mode, for example for read-only access |
//! | on a network file system | never WAL, because WAL requires all processes to share memory |

use std::{
    collections::BTreeMap,
    ffi::{OsString, c_int},
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use rusqlite::{Connection, DEFAULT_NAME, FileControl, OpenFlags, ffi};
use tenure_connector::sink::FenceState;
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_system::disk::Disk;
use tracing::warn;

use super::{fault::sqlite_error, fence};

/// Maximum number of times that the busy handler sleeps, for a few milliseconds each. The handler then gives up, so
/// that the caller can decide whether to keep waiting.
const MAX_BUSY_RETRIES: i32 = 25;
/// Number of attempts, 10 ms apart, to change the journal mode. The change briefly needs exclusive access to the file,
/// and another process may be changing the mode at the same time.
const MAX_JOURNAL_ATTEMPTS: u32 = 100;
/// Number of attempts to checkpoint the write-ahead log of a file that has moved. Each attempt takes about 125 ms.
/// Several may be needed, because readers of the file can block the checkpoint.
const MAX_CHECKPOINT_ATTEMPTS: u32 = 16;

/// An open database file.
pub(super) struct File {
    pub(super) db: Connection,
    path: PathBuf,
    /// The path with symbolic links resolved. The write-ahead log is next to this path.
    real: PathBuf,
    device: u64,
    /// The device and inode numbers of the write-ahead log and of its index file, if those files exist.
    log: [Option<Identity>; 2],
}

/// A file's device and inode numbers.
type Identity = (u64, u64);
/// The file name suffixes of the write-ahead log and of its index.
const WAL_SUFFIXES: [&str; 2] = ["-wal", "-shm"];

impl File {
    /// Opens the file, and creates it if it is missing.
    pub(super) fn open(path: &Path) -> rusqlite::Result<File> {
        let disk = Disk::under(path);
        if disk == Disk::Network {
            warn!(path = %path.display(), "the SQLite file is on a network file system, where locks are unreliable; \
                keep all of its flows on one machine");
        }
        File::open_on(path, disk)
    }

    /// Opens the file. Fails if it is missing.
    pub(super) fn open_existing(path: &Path) -> rusqlite::Result<File> {
        let db = Connection::open_with_flags(path, OpenFlags::default() - OpenFlags::SQLITE_OPEN_CREATE)?;
        File::configure(db, path, Disk::under(path))
    }

    fn open_on(path: &Path, disk: Disk) -> rusqlite::Result<File> {
        File::configure(Connection::open(path)?, path, disk)
    }

    fn configure(mut db: Connection, path: &Path, disk: Disk) -> rusqlite::Result<File> {
        db.busy_handler(Some(busy_handler))?;
        db.set_prepared_statement_cache_capacity(256);
        let pages: i64 = db.query_row("PRAGMA page_count", [], |row| row.get(0))?;
        if disk == Disk::Network {
            set_journal_mode(&db, "DELETE")
                .map_err(|error| if is_busy(&error) { wal_in_use_error() } else { error })?;
        } else if pages == 0 && disk != Disk::Fuse {
            set_journal_mode(&db, "WAL")?;
        }
        // Sync every commit to disk. Without a write-ahead log, the directory must be synced too, which `EXTRA` does.
        db.execute_batch("PRAGMA synchronous = EXTRA")?;
        // The first read opens the write-ahead log.
        db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
        let real = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let device = identity(&real).map_or(0, |(device, _)| device);
        let file = File { db, device, log: [None; 2], path: path.to_owned(), real };
        let log = file.current_log();
        if matches!(log, [Some(_), None]) {
            // Wait, because the write-ahead log's index file has been deleted but another connection of this process
            // still has it open. The new connection would share the deleted file. SQLite keeps its locks in the index
            // file, so other processes would not see the new connection's locks.
            thread::sleep(Duration::from_millis(10));
            return Err(sqlite_error(
                ffi::SQLITE_BUSY,
                "the file's previous write-ahead log is still in use".to_owned(),
            ));
        }
        Ok(File { log, ..file })
    }

    /// Begins a write transaction.
    pub(super) fn begin(&mut self) -> rusqlite::Result<()> {
        self.db.execute_batch("BEGIN IMMEDIATE")?;
        // Look for a write-ahead log again, because another client may have switched the file to WAL mode since this
        // connection opened it.
        if self.log[0].is_none() {
            self.log = self.current_log();
        }
        Ok(())
    }

    /// Returns true if writes no longer reach the file at the configured path. This happens when the file is replaced
    /// or deleted, or when its write-ahead log disappears.
    pub(super) fn has_moved(&self) -> bool {
        // Check the configured path as well as the resolved path, because a symbolic link may now point to a different
        // file.
        self.is_replaced()
            || identity(&self.path) != identity(&self.real)
            || (self.log[0].is_some() && self.log != self.current_log())
    }

    fn is_replaced(&self) -> bool {
        let mut moved: c_int = 0;
        // SQLite detects a replaced file only by its inode number, so the device number is compared separately below.
        let result = self.db.file_control(DEFAULT_NAME, FileControl::HasMoved(&mut moved));
        result.is_err() || moved != 0 || identity(&self.real).is_none_or(|(device, _)| device != self.device)
    }

    /// Closes a database file that has moved. Its write-ahead log may still be at the old path, where SQLite would
    /// apply it to the new database file and corrupt that file. To prevent this, the log is checkpointed into the old
    /// file and then removed.
    pub(super) fn close_moved(self) {
        let there = self.current_log();
        // There is nothing to clean up if the write-ahead log is still next to its own database file. The next
        // connection will read the log.
        if self.log[0].is_none() || (self.log[0] == there[0] && !self.is_replaced()) {
            return;
        }
        let busy = || self.db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
        let empty = (0..MAX_CHECKPOINT_ATTEMPTS).any(|_| matches!(busy(), Ok(0)));
        // Take the write lock, so that any other process that is closing this file waits until the old write-ahead log
        // has been removed.
        let locked = (0..MAX_CHECKPOINT_ATTEMPTS).any(|_| self.db.execute_batch("BEGIN IMMEDIATE").is_ok());
        let there = self.current_log();
        if there[0].is_some() && there[0] == self.log[0] {
            if empty && locked {
                self.warn_on_cleanup_error(fs::remove_file(self.beside(WAL_SUFFIXES[0])));
            } else {
                let kept = self.beside("-wal.former");
                warn!(log = %kept.display(), "the previous SQLite file is missing its newest rows, because other processes blocked the \
                    WAL checkpoint. To recover the rows, rename this WAL file to `<previous file>-wal`");
                self.warn_on_cleanup_error(fs::rename(self.beside(WAL_SUFFIXES[0]), kept));
            }
        }
        if there[1].is_some() && there[1] == self.log[1] {
            self.warn_on_cleanup_error(fs::remove_file(self.beside(WAL_SUFFIXES[1])));
        }
    }

    fn warn_on_cleanup_error(&self, done: io::Result<()>) {
        if let Err(error) = done {
            warn!(
                path = %self.path.display(), %error,
                "cannot remove the write-ahead log of a moved or deleted SQLite file; it conflicts with the new file"
            );
        }
    }

    fn current_log(&self) -> [Option<Identity>; 2] {
        WAL_SUFFIXES.map(|ending| identity(&self.beside(ending)))
    }

    fn beside(&self, ending: &str) -> PathBuf {
        let mut name = OsString::from(&self.real);
        name.push(ending);
        name.into()
    }
}

/// Sets the journal mode, retrying while another connection has the file locked.
fn set_journal_mode(db: &Connection, mode: &str) -> rusqlite::Result<()> {
    let attempt = || db.query_row(&format!("PRAGMA journal_mode = {mode}"), [], |_| Ok(()));
    for _ in 1..MAX_JOURNAL_ATTEMPTS {
        match attempt() {
            Err(error) if is_busy(&error) => thread::sleep(Duration::from_millis(10)),
            done => return done,
        }
    }
    attempt()
}

fn wal_in_use_error() -> rusqlite::Error {
    let message = "the file is on a network file system and uses a write-ahead log, which does not work there; the \
        journal mode cannot be changed while other processes have the file open; stop those processes \
        briefly so that Tenure can change it, or move the file to a local disk";
    sqlite_error(ffi::SQLITE_CANTOPEN, message.to_owned())
}

fn identity(path: &Path) -> Option<Identity> {
    fs::metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

/// The busy handler, which sleeps briefly while the file is locked. SQLite's default handler sleeps for up to 100 ms,
/// but shorter sleeps let competing processes get the lock sooner. The delay depends on the process ID, so that
/// processes do not all retry at the same moment.
fn busy_handler(tries: i32) -> bool {
    let step = 1 + (std::process::id() as u64 + tries as u64 * 7) % 9;
    thread::sleep(Duration::from_millis(step));
    tries < MAX_BUSY_RETRIES
}

pub(super) fn is_busy(error: &rusqlite::Error) -> bool {
    use rusqlite::ErrorCode::{DatabaseBusy, DatabaseLocked};
    matches!(error.sqlite_error_code(), Some(DatabaseBusy | DatabaseLocked))
}

/// Reads the fences of these flows on a separate connection, without involving the writer thread.
pub(super) fn read_fences(path: &Path, flows: &[FlowId]) -> Result<BTreeMap<FlowId, FenceState>, Reason> {
    let read = || -> rusqlite::Result<BTreeMap<FlowId, FenceState>> {
        let db = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        db.busy_timeout(Duration::from_secs(1))?;
        let mut fences = BTreeMap::new();
        for flow in flows {
            if let Some(stored) = fence::read(&db, flow)? {
                fences.insert(flow.clone(), stored.into());
            }
        }
        Ok(fences)
    };
    read().map_err(|error| Reason::new(Code::SinkUnreachable, format!("{}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(db: &Connection) -> String {
        db.query_row("PRAGMA journal_mode", [], |row| row.get(0)).unwrap()
    }

    #[test]
    fn wal_mode_is_not_used_on_a_network_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.db");
        assert_eq!(mode(&File::open_on(&path, Disk::Network).unwrap().db), "delete");
        // Simulate another client, or an earlier release of Tenure, that has enabled WAL mode.
        let other = Connection::open(&path).unwrap();
        other.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (n)").unwrap();
        let Err(error) = File::open_on(&path, Disk::Network) else {
            panic!("opening must fail while another connection has the file open")
        };
        assert!(error.to_string().contains("move the file to a local disk"), "{error}");
        drop(other);
        assert_eq!(mode(&File::open_on(&path, Disk::Network).unwrap().db), "delete");
    }
}
