//! Sinks against real database servers. Part of `cargo xtask test`.

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod databases;
mod idle;
mod sinks;
