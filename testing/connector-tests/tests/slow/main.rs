//! Tests of the sinks against real database servers. They run as part of `cargo xtask test`.

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod databases;
mod idle;
mod row_hosts;
mod sinks;
