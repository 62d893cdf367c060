//! The `tenure` binary as a process, with SQLite only. Part of `cargo test`.

#[path = "../support/mod.rs"]
mod support;

mod command_line;
mod released;
mod three_nodes;
