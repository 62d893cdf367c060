//! The simulator. Part of `cargo xtask test`.

mod database;
mod outage;
mod seeds;
