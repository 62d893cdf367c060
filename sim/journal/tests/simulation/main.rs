//! The journal store's simulator. Part of `cargo xtask test`.

mod determinism;
mod seeds;
