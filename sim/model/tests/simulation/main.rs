//! The models of the protocol. Part of `cargo xtask test --full`.

mod connections;
mod files;
mod gateway;
mod mutations;
mod packed;
mod timed;
mod untimed;
