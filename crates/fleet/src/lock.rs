//! Blocks an SQLite database by holding its write lock, as a long transaction of another program would.

use std::{io, path::Path, time::Duration};

use rusqlite::{Connection, ErrorCode, OpenFlags};
use tokio::time::{Instant, sleep};

/// Delay between attempts to take the lock. It is short, because busy nodes leave the lock free only for moments.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// An open write transaction. No other connection can write to the database until this value is dropped.
#[derive(Debug)]
pub struct WriteLock {
    _connection: Connection,
}

impl WriteLock {
    /// Takes the write lock of `file`. Fails if the file does not exist, or if it is still locked after `timeout`.
    pub async fn acquire(file: &Path, timeout: Duration) -> io::Result<WriteLock> {
        let failed = |error: rusqlite::Error| io::Error::other(format!("cannot lock {}: {error}", file.display()));
        let connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(failed)?;
        connection.busy_timeout(Duration::ZERO).map_err(failed)?;
        let start = Instant::now();
        while let Err(error) = connection.execute_batch("BEGIN IMMEDIATE") {
            if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) || start.elapsed() >= timeout {
                return Err(failed(error));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(WriteLock { _connection: connection })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::rows_sqlite;

    #[test]
    fn a_locked_database_can_be_read_but_not_written_until_the_lock_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("feeds.db");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let acquire = || runtime.block_on(WriteLock::acquire(&file, Duration::from_millis(10)));
        assert!(acquire().is_err() && !file.exists());
        let writer = Connection::open(&file).unwrap();
        writer.pragma_update(None, "journal_mode", "wal").unwrap();
        writer.busy_timeout(Duration::ZERO).unwrap();
        writer.execute_batch("CREATE TABLE trades (seq)").unwrap();
        let insert = || writer.execute_batch("INSERT INTO trades VALUES (1)").map_err(|it| it.sqlite_error_code());

        let lock = acquire().unwrap();
        assert_eq!(rows_sqlite(&file, "trades"), Some(0));
        assert_eq!(insert(), Err(Some(ErrorCode::DatabaseBusy)));
        assert!(acquire().is_err());
        drop(lock);
        assert_eq!(insert(), Ok(()));
    }
}
