//! Transcripts of the three state machines, and random runs of the coordinator. Part of `cargo test`.

mod catalog;
mod coordinator;
mod golden;
mod node;
