//! Tests that run the `tenure` binary and need no database other than SQLite. Part of `cargo test`.

#[path = "../support/mod.rs"]
mod support;

mod command_line;
mod data_port;
mod dps_check;
mod features;
mod files_in_variables;
mod open_requests;
mod released;
mod three_nodes;
