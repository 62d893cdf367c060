//! The pipeline that runs a flow, and the contracts of the sources and sinks that it connects.
//!
//! This crate depends on `flow-rules`, but not on the coordination store or the cluster, so a connector cannot write
//! cluster state.
//!
//! ```text
//!   Source --bytes--> reader --frames--> backlog (live feeds only) --> writer --batch--> FlowSink
//! ```
//!
//! [`pipeline`] runs each flow as one ordinary async function. It does not depend on a runtime, because it only awaits
//! futures that are passed to it. The group committer for sinks ([`committer`]) is a pure state machine, and the
//! database drivers around it only execute SQL.

pub mod backfill;
pub mod backlog;
pub mod committer;
pub mod committer_task;
pub mod connectors;
mod entries;
pub mod gauge;
pub mod latency;
pub mod loss;
pub mod outlets;
pub mod pipeline;
pub mod push;
pub mod row_reader;
pub mod sink;
pub mod source;
pub mod spool;
pub mod stop;
pub mod unsealing;
pub mod world;
