//! The interface that a database must implement to hold the store: four operations on numbered rows.

use futures_util::future::BoxFuture;

/// Maximum size of a row's body, in bytes. A body of this size fits in a DynamoDB item together with the item's
/// attribute names and numeric attributes.
pub const MAX_BODY_BYTES: usize = 390 * 1024;

/// A section of the table. Each space holds one kind of row and is numbered separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Space {
    /// The log entries, numbered consecutively without gaps.
    Log = 0,
    /// One row for each lease.
    Lease = 1,
    /// Snapshots of the state, split into pieces.
    Snapshot = 2,
}

/// A row of the journal table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JournalRow {
    /// The row's number within its space.
    pub at: u64,
    /// A random number chosen by the writer, so that rows from different writers can always be told apart.
    pub tag: u64,
    /// The encoded content of the row.
    pub body: Vec<u8>,
}

/// A page of rows, in ascending order of row number.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The rows. Empty if there are no rows at or after the requested number.
    pub rows: Vec<JournalRow>,
    /// Whether more rows may follow this page.
    pub more: bool,
}

/// The condition under which a row is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum If {
    /// The row number is not in use yet.
    Absent,
    /// The row number is not in use yet, and the preceding row has the given tag.
    After(u64),
    /// A row with the same number already exists and has the given tag. The write replaces that row.
    Tagged(u64),
}

/// The ways in which a database request can fail.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DriverError {
    /// The request definitely had no effect and will have none.
    #[error("{0}")]
    NotSent(Cause),
    /// The outcome is unknown: the request may have taken effect, or may still do so.
    #[error("{0}")]
    NoResponse(Cause),
}

/// The cause of a failed request or login.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Cause {
    /// A description for the user.
    pub message: String,
    /// Whether the failure is just a timeout. Any other recent error is more informative, and is shown instead.
    pub is_timeout: bool,
}

impl Cause {
    /// Creates a cause that is not a timeout.
    pub fn new(message: impl Into<String>) -> Cause {
        Cause { message: message.into(), is_timeout: false }
    }

    /// Creates the cause for a timeout.
    pub fn timeout(message: impl Into<String>) -> Cause {
        Cause { message: message.into(), is_timeout: true }
    }
}

/// A journal table in a database. Calls must be linearisable: each takes effect atomically at some point between
/// request and response, and sees every call that completed before it began. A future may be dropped, in which case the
/// outcome of the call is unknown.
pub trait Driver: Send + Sync + 'static {
    /// Reads a page of rows, starting at row number `from`.
    fn read(&self, space: Space, from: u64) -> BoxFuture<'_, Result<Page, DriverError>>;

    /// Writes a row if the condition holds. Returns whether the row was written.
    fn put(&self, space: Space, row: JournalRow, condition: If) -> BoxFuture<'_, Result<bool, DriverError>>;

    /// Removes a row if it has the given tag. Returns whether the row was removed.
    fn remove(&self, space: Space, at: u64, tag: u64) -> BoxFuture<'_, Result<bool, DriverError>>;

    /// Removes all rows numbered below `below`. This need not be atomic, but log entries must be removed in ascending
    /// order. Otherwise a writer that is far behind could find an entry whose successor is missing, and write its own
    /// entry into the gap.
    fn trim(&self, space: Space, below: u64) -> BoxFuture<'_, Result<(), DriverError>>;
}

impl DriverError {
    /// Returns the error message.
    pub fn why(&self) -> &str {
        &self.cause().message
    }

    pub(crate) fn is_timeout(&self) -> bool {
        self.cause().is_timeout
    }

    pub(crate) fn cause(&self) -> &Cause {
        match self {
            DriverError::NotSent(cause) | DriverError::NoResponse(cause) => cause,
        }
    }
}

/// The reason why the journal table could not be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TableOpenError {
    /// The database is unreachable or not responding properly. A retry may succeed.
    #[error("{0}")]
    Unreachable(String),
    /// The table cannot be used until an operator intervenes. The message says what to do.
    #[error("{0}")]
    Unusable(String),
}
