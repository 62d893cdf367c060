//! The tests that take long, and the measurements. Part of `cargo xtask test`.

#[path = "../support/mod.rs"]
mod support;

mod alike;
mod chaos;
mod cluster;
mod kill;
mod replaced;
mod speed;
