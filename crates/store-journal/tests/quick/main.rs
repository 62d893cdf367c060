//! The journal over a table in memory. Part of `cargo test`.

#[path = "../support/mod.rs"]
mod support;

mod asleep;
mod contract;
mod doubt;
mod failing;
mod forgotten;
mod formats;
