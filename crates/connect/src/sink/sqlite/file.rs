//! The database file: how it is opened, how a busy one is waited for, and how it is left when it is no longer
//! the one that people see.
//!
//! | the file | its journal |
//! | --- | --- |
//! | is new | a write-ahead log (WAL): readers and the writer do not wait for each other |
//! | was there | stays as it is: others may have reasons, such as readers without the right to write |
//! | is on a network file system | never a WAL, which needs memory that all processes share |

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
use tenure_core::{
    flow::{Reason, reason::Code},
    id::FlowId,
    token::Token,
};
use tracing::warn;

use super::{fault::said, fence};
use crate::disk::Disk;

/// So often SQLite itself waits a few milliseconds before we look whether the file is still wanted.
const BUSY_SLICE_TRIES: i32 = 25;
/// So often, 10 ms apart, another journal is asked for: that needs the file for itself for a moment, and
/// another process may do the same.
const JOURNAL_TRIES: u32 = 100;
/// So often a file that has moved is asked to take in its log, an eighth of a second each: readers of it may
/// be in the way.
const LEAVE_TRIES: u32 = 16;

/// An open database file.
pub(super) struct File {
    pub(super) db: Connection,
    path: PathBuf,
    /// Where it is without links: there is its log, too.
    real: PathBuf,
    device: u64,
    /// Its write-ahead log, if it has one, and the index of that.
    log: [Option<Identity>; 2],
}

/// Device and inode.
type Identity = (u64, u64);
/// What the names of the log and of its index end with.
const LOG: [&str; 2] = ["-wal", "-shm"];

impl File {
    pub(super) fn open(path: &Path) -> rusqlite::Result<File> {
        let disk = Disk::under(path);
        if disk == Disk::Network {
            warn!(path = %path.display(), "the SQLite file is on a network file system: do not count on its locks, and keep its flows on one machine");
        }
        File::open_on(path, disk)
    }

    fn open_on(path: &Path, disk: Disk) -> rusqlite::Result<File> {
        let mut db = Connection::open(path)?;
        db.busy_handler(Some(wait_a_little))?;
        db.set_prepared_statement_cache_capacity(256);
        let pages: i64 = db.query_row("PRAGMA page_count", [], |row| row.get(0))?;
        if disk == Disk::Network {
            journal(&db, "DELETE").map_err(|error| if is_busy(&error) { in_wal_elsewhere() } else { error })?;
        } else if pages == 0 && disk != Disk::Fuse {
            journal(&db, "WAL")?;
        }
        // A commit is on the disk before it counts; without a WAL that takes the directory, too.
        db.execute_batch("PRAGMA synchronous = EXTRA")?;
        // Reading opens the log.
        db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
        let real = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let device = identity(&real).map_or(0, |(device, _)| device);
        let file = File { db, device, log: [None; 2], path: path.to_owned(), real };
        let log = file.log_there();
        if matches!(log, [Some(_), None]) {
            // The index holds the locks. Another connection of this process still has one that is gone, which
            // would be taken for this one's, and no other process would see its locks.
            thread::sleep(Duration::from_millis(10));
            return Err(said(ffi::SQLITE_BUSY, "its former write-ahead log is still in use".to_owned()));
        }
        Ok(File { log, ..file })
    }

    /// Starts a transaction that writes.
    pub(super) fn begin(&mut self) -> rusqlite::Result<()> {
        self.db.execute_batch("BEGIN IMMEDIATE")?;
        // Its users may have given it a log since it was opened.
        if self.log[0].is_none() {
            self.log = self.log_there();
        }
        Ok(())
    }

    /// True if what is written goes where nobody looks: another file is at the path, or none, or its log is gone.
    pub(super) fn has_moved(&self) -> bool {
        // A link may lead elsewhere by now.
        self.is_replaced()
            || identity(&self.path) != identity(&self.real)
            || (self.log[0].is_some() && self.log != self.log_there())
    }

    fn is_replaced(&self) -> bool {
        let mut moved: c_int = 0;
        // SQLite compares the inode with that of the file which it has open, but not the device.
        let asked = self.db.file_control(DEFAULT_NAME, FileControl::HasMoved(&mut moved));
        asked.is_err() || moved != 0 || identity(&self.real).is_none_or(|(device, _)| device != self.device)
    }

    /// Gives up a file that has moved. Its log may still be at the old place, where SQLite would take it for the
    /// new file's and spoil that. So the rows in it go where they belong, and then it goes.
    pub(super) fn leave(self) {
        let there = self.log_there();
        // A log that is where it was, beside its own file, is read by the next connection.
        if self.log[0].is_none() || (self.log[0] == there[0] && !self.is_replaced()) {
            return;
        }
        let busy = || self.db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
        let empty = (0..LEAVE_TRIES).any(|_| matches!(busy(), Ok(0)));
        // Other processes that leave the file wait for the lock, and then find no log, or a new one.
        let locked = (0..LEAVE_TRIES).any(|_| self.db.execute_batch("BEGIN IMMEDIATE").is_ok());
        let there = self.log_there();
        if there[0].is_some() && there[0] == self.log[0] {
            if empty && locked {
                self.tidied(fs::remove_file(self.beside(LOG[0])));
            } else {
                let kept = self.beside("-wal.former");
                warn!(log = %kept.display(), "the SQLite file that was here before lacks its last rows, because others kept reading it; if it still exists, put this file beside it, named as it is with -wal at the end");
                self.tidied(fs::rename(self.beside(LOG[0]), kept));
            }
        }
        if there[1].is_some() && there[1] == self.log[1] {
            self.tidied(fs::remove_file(self.beside(LOG[1])));
        }
    }

    fn tidied(&self, done: io::Result<()>) {
        if let Err(error) = done {
            warn!(path = %self.path.display(), %error, "the write-ahead log of an SQLite file that is gone cannot be removed, and is in the way of the new file");
        }
    }

    fn log_there(&self) -> [Option<Identity>; 2] {
        LOG.map(|ending| identity(&self.beside(ending)))
    }

    fn beside(&self, ending: &str) -> PathBuf {
        let mut name = OsString::from(&self.real);
        name.push(ending);
        name.into()
    }
}

/// Asks for another journal, for as long as others are in the way by chance.
fn journal(db: &Connection, mode: &str) -> rusqlite::Result<()> {
    let ask = || db.query_row(&format!("PRAGMA journal_mode = {mode}"), [], |_| Ok(()));
    for _ in 1..JOURNAL_TRIES {
        match ask() {
            Err(error) if is_busy(&error) => thread::sleep(Duration::from_millis(10)),
            done => return done,
        }
    }
    ask()
}

fn in_wal_elsewhere() -> rusqlite::Error {
    let words = "it is on a network file system and has a write-ahead log, which does not work there, and others have \
                 it open; end them once, or move the file to a local disk";
    said(ffi::SQLITE_CANTOPEN, words.to_owned())
}

fn identity(path: &Path) -> Option<Identity> {
    fs::metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

/// SQLite's own busy handler sleeps up to 100 ms; several busy processes take turns faster with
/// short sleeps, and the process id keeps them out of step.
fn wait_a_little(tries: i32) -> bool {
    let step = 1 + (std::process::id() as u64 + tries as u64 * 7) % 9;
    thread::sleep(Duration::from_millis(step));
    tries < BUSY_SLICE_TRIES
}

pub(super) fn is_busy(error: &rusqlite::Error) -> bool {
    use rusqlite::ErrorCode::{DatabaseBusy, DatabaseLocked};
    matches!(error.sqlite_error_code(), Some(DatabaseBusy | DatabaseLocked))
}

/// Reads fences without the thread.
pub(super) fn look(path: &Path, flows: &[FlowId]) -> Result<BTreeMap<FlowId, Token>, Reason> {
    let read = || -> rusqlite::Result<BTreeMap<FlowId, Token>> {
        let db = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        db.busy_timeout(Duration::from_secs(1))?;
        let mut fences = BTreeMap::new();
        for flow in flows {
            if let Some(stored) = fence::read(&db, flow)? {
                fences.insert(flow.clone(), stored.token);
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
    fn on_a_network_file_system_there_is_no_write_ahead_log() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("x.db");
        assert_eq!(mode(&File::open_on(&path, Disk::Network).unwrap().db), "delete");
        // Somebody turned it on, or an earlier Tenure did.
        let other = Connection::open(&path).unwrap();
        other.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (n)").unwrap();
        let Err(error) = File::open_on(&path, Disk::Network) else { panic!("another one has it open") };
        assert!(error.to_string().contains("move the file to a local disk"), "{error}");
        drop(other);
        assert_eq!(mode(&File::open_on(&path, Disk::Network).unwrap().db), "delete");
    }
}
