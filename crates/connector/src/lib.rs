//! What a source or a sink implements, and the parts that many connectors share.
//!
//! This crate depends on `flow-rules`, but not on the pipeline, the coordination store or the cluster, so a connector
//! cannot write cluster state.
//!
//! The group committer for sinks ([`committer`]) is a pure state machine, and the database drivers around it only
//! execute SQL.

pub mod committer;
pub mod committer_task;
pub mod gauge;
pub mod latency;
pub mod loss;
pub mod outlets;
pub mod push;
pub mod row_reader;
pub mod sink;
pub mod source;
pub mod stop;
pub mod unsealing;
pub mod world;
