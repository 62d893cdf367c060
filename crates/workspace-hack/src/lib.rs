//! This crate has no code, and nothing depends on it.
//!
//! Cargo builds a library with the features that the selected packages ask for. If tests ask for one more feature of
//! `tokio` than the binary does, `cargo test` rebuilds `tokio` and everything above it. This crate is a default member
//! that asks for those features too, so every command at the workspace's root sees the same ones. Packages are built
//! with `-p tenure` and do not have them.
//!
//! `xtask/tests/tidy` fails, and names the library, when a feature is missing here.
