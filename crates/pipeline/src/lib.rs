//! The pipeline that runs a flow, and the backlog that holds its records.
//!
//! ```text
//!   Source --bytes--> reader --frames--> backlog (live feeds only) --> writer --batch--> FlowSink
//! ```
//!
//! [`pipeline`] runs each flow as one ordinary async function. It does not depend on a runtime, because it only awaits
//! futures that are passed to it.

pub mod backfill;
pub mod backlog;
pub mod connectors;
mod entries;
pub mod pipeline;
pub mod spool;
