//! The servers that the testbed starts. Part of `cargo xtask test`.

mod dynamodb;
