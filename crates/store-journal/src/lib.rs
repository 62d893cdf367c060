//! The store without disks of its own: a journal of commands in a database that the user already runs.
//!
//! All servers are alike. Each applies the same commands in the same order to its copy of
//! [`StoreState`](tenure_store::state::StoreState), and nobody leads: the database decides who is next.
//!
//! # The life of a commit
//!
//! 1. A server has one task that writes (`appender`). It puts all that waits as the next entry, on the condition that
//!    there is none of that number *and that the one before it is the last that this server has applied*. So who slept
//!    while others went on, and trimmed the log, cannot write where nobody reads any more.
//! 2. If the condition held, nothing is missing here: the entry is applied, and all who wait are answered, readers too.
//! 3. If not, or if there is no answer, it reads on from its last entry. Its own tag is there: done. Another's: it applies
//!    that one and tries the next number. Nothing: it puts the same row there again.
//! 4. After [`Settings::patience`] (two seconds by default) the answer is `Unavailable` if no attempt is left without an
//!    answer, else `Unknown`.
//!
//! What is too large for a row is said in several entries (`pieces`). Every 10,000 entries somebody saves a snapshot, and the log
//! before the former one is trimmed (`snapshot`).
//!
//! # A database that fails
//!
//! Requests that keep failing are spaced out by one growing pause per server (`backoff`), and the database's own error is kept
//! for callers, the log and the status report (`health`).
//!
//! # Leases
//!
//! Each has a row of its own, which a renewal writes anew (`leases`): at rest that is all that is written. Every server
//! measures by its own steady clock when one is over (`expiry`). The rows also name the servers.
//!
//! # A database that forgets
//!
//! Every read begins with the last entry that was applied. If it is not there, the database has gone back in time: nobody is
//! served until no holder of a lease can count on what is forgotten, and then all go on from what is left, with revisions and
//! leases above all that were ever given out (`recovery`).

pub mod driver;
pub mod dynamodb;
pub mod postgres;
pub mod table;

mod backoff;
mod database;
mod entry;
mod expiry;
mod health;
mod journal;
mod appender;
mod leases;
mod observer;
mod pieces;
mod recovery;
mod replica;
mod settings;
mod shared;
mod snapshot;

pub use crate::{
    entry::Unreadable,
    expiry::ServerLease,
    health::DatabaseHealth,
    journal::{Journal, OpenError},
    leases::{lease_tags, servers},
    settings::{Hooks, Recovery, Settings},
};
