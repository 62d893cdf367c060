//! The journal store's simulator. Part of `cargo xtask test --full`.

mod determinism;
mod seeds;
