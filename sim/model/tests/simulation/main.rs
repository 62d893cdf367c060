//! The models of the protocol. Part of `cargo xtask test`.

mod mutations;
mod timed;
mod untimed;
