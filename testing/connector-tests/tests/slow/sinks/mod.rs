//! Tests the sinks against real servers.

mod ambiguous;
mod commit_faults;
mod database;
#[cfg(feature = "mongodb")]
mod mongodb;
mod many_tables;
#[cfg(feature = "mysql")]
mod mysql;
mod packed;
mod postgres;
mod postgres_columns;
mod postgres_conflicts;
mod postgres_gaps;
mod postgres_without_copy;
mod postgres_replay;
mod faults;
mod fences;
#[cfg(feature = "s3")]
mod s3;
mod snapshots;
mod takeover;
