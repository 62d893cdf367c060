//! Connects and logs in to PostgreSQL as libpq does, for sinks, catalogs and the journal store.

pub mod address;
pub mod error;
pub mod server;
pub mod sqlstate;
