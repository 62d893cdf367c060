//! Runs a node on a real machine.
//!
//! [`hosted::HostedNode`] gives a node the store engine, connectors and HTTP API that its settings describe. It does
//! not handle signals, set up logging or exit the process. [`up`] adds those.

mod admitting_transport;
pub mod data_dir;
pub mod engine;
pub mod hosted;
pub mod journal;
mod notify;
mod recipients;
mod restore_times;
pub mod spool_dir;
pub mod status_push;
pub mod trials;
pub mod up;
