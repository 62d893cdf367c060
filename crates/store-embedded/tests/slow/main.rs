//! Slow tests and benchmarks. Part of `cargo xtask test`.

#[path = "../support/mod.rs"]
mod support;

mod alike;
mod chaos;
mod cluster;
mod hung;
mod kill;
mod replaced;
mod speed;
