//! Tests of complete documents. Part of `cargo test`.

mod secrets;
