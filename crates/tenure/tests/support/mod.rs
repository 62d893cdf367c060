//! Helpers shared by the process tests and the benchmarks.

#![allow(dead_code, reason = "each test binary uses only some of the helpers")]

pub(crate) mod cluster;
pub(crate) mod federation;
pub(crate) mod gateways;
pub(crate) mod node;
pub(crate) mod page;
pub(crate) mod partner;
pub(crate) mod person;
pub(crate) mod plane;
pub(crate) mod receiver;
pub(crate) mod recorded_flow;
pub(crate) mod recorded_metrics;
pub(crate) mod samples;
pub(crate) mod tokens;
pub(crate) mod upgraded;
pub(crate) mod websocket;
