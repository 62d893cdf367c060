//! This crate has no code, and nothing depends on it. It exists to avoid rebuilds.
//!
//! Cargo builds a library with the features that the selected packages request. If the tests or an optional connector
//! request one more feature of `tokio` than the binary does, cargo rebuilds `tokio` and everything that depends on it.
//!
//! This crate requests all those features. It is a default workspace member, so every command run at the workspace root
//! uses the same features. Release packages are built with `-p tenure`, so they do not get the extra features.
//!
//! If a feature is missing here, `xtask/tests/tidy` fails and names the library.
