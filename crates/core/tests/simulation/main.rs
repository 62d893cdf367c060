//! The node machine in a random world. Part of `cargo xtask test`.

mod node_chaos;
mod rules;
mod world;
