//! Tests the PostgreSQL and MongoDB sinks against real servers.

mod ambiguous;
mod database;
#[cfg(feature = "mongodb")]
mod mongodb;
mod many_tables;
mod postgres;
mod postgres_gaps;
mod postgres_replay;
mod fences;
mod proxy;
mod takeover;
