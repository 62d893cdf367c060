//! Tests of the journal with real databases. They run as part of `cargo xtask test`.

#[path = "../support/mod.rs"]
mod support;

mod behind;
mod contract;
mod crash;
mod database;
mod dynamodb;
mod replica;
