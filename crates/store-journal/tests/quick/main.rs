//! Tests of the journal with an in-memory table. They run as part of `cargo test`.

#[path = "../support/mod.rs"]
mod support;

mod asleep;
mod contract;
mod doubt;
mod erasure;
mod failing;
mod forgotten;
mod formats;
mod outage;
