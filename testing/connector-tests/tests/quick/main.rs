//! Tests of sources, pipelines and the SQLite sink, with real sockets and files. They run as part of `cargo test`.

#[path = "../support/mod.rs"]
mod support;

mod descriptors;
mod flows;
mod sqlite;
