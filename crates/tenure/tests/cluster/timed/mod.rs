//! Tests that measure failover times or load. `cargo xtask test` runs them one at a time, with no other tests running.

mod busy;
mod demo;
mod drain;
mod failover;
mod history;
mod join;
