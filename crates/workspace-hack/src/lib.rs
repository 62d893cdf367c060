//! This crate has no code, and nothing depends on it. It exists to avoid rebuilds.
//!
//! Cargo builds a library with the features that the selected packages request. If the tests request one more feature
//! of `tokio` than the binary does, `cargo test` rebuilds `tokio` and everything that depends on it. This crate is a
//! default workspace member that requests the tests' features too, so every command run at the workspace root uses the
//! same features. Release packages are built with `-p tenure`, so they do not get the extra features.
//!
//! If a feature is missing here, `xtask/tests/tidy` fails and names the library.
