//! Randomised tests of the node state machine. Part of `cargo xtask test`.

mod node_chaos;
mod rules;
mod world;
