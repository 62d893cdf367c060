//! What a database must be able to do to carry the store: four verbs over numbered rows.

use std::fmt;

use futures_util::future::BoxFuture;

/// A row's body has at most so many bytes: what an item of DynamoDB holds, with its names and numbers.
pub const BODY_MAX: usize = 390 * 1024;

/// Rows of different purpose are numbered apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Space {
    /// What happened, entry after entry, without a gap.
    Log = 0,
    /// One row for each lease.
    Lease = 1,
    /// Snapshots of the state, in pieces.
    Snapshot = 2,
}

/// A row of the table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JournalRow {
    /// Its number within its space.
    pub at: u64,
    /// Drawn by its writer, so that two writers' rows are never taken for each other.
    pub tag: u64,
    /// Its content.
    pub body: Vec<u8>,
}

/// Some rows, in order of their numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The rows; none, if there are none from that number on.
    pub rows: Vec<JournalRow>,
    /// Whether others may follow.
    pub more: bool,
}

/// What must hold for a row to be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum If {
    /// There is no row of that number.
    Absent,
    /// There is no row of that number, and the one before it has this tag.
    After(u64),
    /// There is a row of that number with this tag. It is replaced.
    Tagged(u64),
}

/// Why there is no answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failed {
    /// The call surely did nothing, and will do nothing.
    NotSent(String),
    /// The call may have happened, or may still happen.
    NoAnswer(String),
}

/// A table in some database. Each call happens whole, at one moment between the call and its answer, and sees all that
/// was answered before it began. Dropping a future is allowed; whether the call happens is then unknown.
pub trait Driver: Send + Sync + 'static {
    /// The rows from a number on: a page of them.
    fn read(&self, space: Space, from: u64) -> BoxFuture<'_, Result<Page, Failed>>;

    /// Writes a row if the condition holds. Whether it did.
    fn put(&self, space: Space, row: JournalRow, condition: If) -> BoxFuture<'_, Result<bool, Failed>>;

    /// Removes a row if it has that tag. Whether it did.
    fn remove(&self, space: Space, at: u64, tag: u64) -> BoxFuture<'_, Result<bool, Failed>>;

    /// Removes all rows below a number; not all at one moment, but those of the log in their order. If an entry went while
    /// the one before it was there, a writer that is far behind would put its own in its place.
    fn trim(&self, space: Space, below: u64) -> BoxFuture<'_, Result<(), Failed>>;
}

impl Failed {
    /// Why, for people.
    pub fn why(&self) -> &str {
        match self {
            Failed::NotSent(why) | Failed::NoAnswer(why) => why,
        }
    }

    /// Whether this only reports that time ran out, and so names no cause. Logins and HTTP clients report their errors as
    /// text, so the text decides. This affects which error is shown, and nothing else.
    pub(crate) fn is_timeout(&self) -> bool {
        const PHRASES: [&str; 4] = ["not answer", "no answer", "timed out", "deadline has elapsed"];
        PHRASES.iter().any(|phrase| self.why().contains(phrase))
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.why())
    }
}

impl std::error::Error for Failed {}

/// Why there is no table to begin with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unopened {
    /// Nobody answers as they should. Another attempt may find somebody.
    Away(String),
    /// It cannot be used until somebody has done something; what.
    Unusable(String),
}

impl fmt::Display for Unopened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unopened::Away(why) | Unopened::Unusable(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for Unopened {}
