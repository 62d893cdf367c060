//! The journal over real databases. Part of `cargo xtask test`.

#[path = "../support/mod.rs"]
mod support;

mod behind;
mod contract;
mod crash;
mod database;
mod dynamodb;
mod replica;
