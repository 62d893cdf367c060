//! The simulator. Part of `cargo xtask test`.

mod database;
mod gaps;
mod outage;
mod seeds;
