//! What the process tests and the benchmarks share.

#![allow(dead_code, reason = "each binary uses a part of it")]

pub(crate) mod cluster;
pub(crate) mod federation;
pub(crate) mod node;
pub(crate) mod page;
pub(crate) mod partner;
pub(crate) mod person;
pub(crate) mod plane;
pub(crate) mod upgraded;
pub(crate) mod upstream;
