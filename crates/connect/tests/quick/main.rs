//! Sources, pipelines and the SQLite sink, with real sockets and files. Part of `cargo test`.

#[path = "../support/mod.rs"]
mod support;

mod descriptors;
mod flows;
mod sqlite;
