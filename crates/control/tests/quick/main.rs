//! Transcript tests of the three state machines, and randomised tests of the coordinator. Part of `cargo test`.

mod catalog;
mod coordinator;
mod golden;
mod node;
