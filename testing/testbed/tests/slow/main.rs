//! Tests of the servers that the testbed starts. Part of `cargo xtask test`.

mod dynamodb;
