//! Tests that run real servers in this process, with real sockets and files. Part of `cargo test`.

#[path = "../support/mod.rs"]
mod support;

mod contract;
mod disk;
mod erasure;
mod gate;
mod successors;
mod recovered;
mod room;
