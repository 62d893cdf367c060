//! A store that needs no local disk: a journal of commands in a database that the user already runs.
//!
//! All servers are equal and there is no leader. Each applies the same commands in the same order to its own copy of
//! [`StoreState`](tenure_store::state::StoreState). Conditional writes in the database determine that order.
//!
//! # How a commit works
//!
//! Each server has one task that writes (`appender`).
//!
//! - The appender writes all waiting commands as the next entry, on the condition that no entry has that number *and
//!   that the preceding entry is the last one that this server applied*. A server that stalled while others advanced
//!   and trimmed the log therefore cannot write at a position that is no longer read.
//! - If the condition held, this server is up to date. It applies the entry and responds to all waiting callers,
//!   including readers.
//! - If the condition failed or there was no response, the appender reads the log from its last entry. Every entry has
//!   a random tag. If the appender finds the tag that it wrote, the commit succeeded. If it finds another server's
//!   entry, it applies that entry and tries the next number. If it finds nothing, it writes the same row again.
//! - After [`Settings::request_timeout`] (two seconds by default) the commit fails. The result is `Unavailable` if
//!   every attempt got a response, and `Unknown` otherwise.
//!
//! Commands that are too large for one row are split across several entries (`pieces`). Every 10,000 entries one server
//! saves a snapshot and trims the log up to the previous snapshot (`snapshot`).
//!
//! # Database failures
//!
//! Requests that keep failing share one exponential backoff per server (`backoff`). The database's own error is kept
//! for callers, the log and the status report (`health`).
//!
//! # Leases
//!
//! Each lease has its own row, which every renewal overwrites (`leases`). An idle cluster writes nothing else. Every
//! server uses its own monotonic clock to decide when a lease has expired (`expiry`). The lease rows also identify the
//! servers. No lease ages during a database outage, or during the [grace period](Settings::max_outage_grace) after it.
//!
//! # Lost commits
//!
//! Every read of the log starts at the last applied entry. If that entry is missing, the database has been rolled back.
//! No client is served until every lease holder has stopped relying on the lost commits. The cluster then continues
//! from the surviving state, with revisions and lease IDs higher than any issued before (`recovery`).

pub mod driver;
#[cfg(feature = "drivers")]
pub mod dynamodb;
#[cfg(feature = "drivers")]
pub mod postgres;
pub mod table;

mod backoff;
mod database;
mod entry;
mod expiry;
mod health;
mod journal;
mod appender;
mod pieces;
mod random;
mod replica;
mod settings;
mod shared;

pub use crate::{
    entry::Unreadable,
    expiry::ServerLease,
    health::DatabaseHealth,
    journal::{
        Journal, OpenError,
        leases::{lease_tags, servers},
    },
    settings::{Hooks, Recovery, Settings},
};
