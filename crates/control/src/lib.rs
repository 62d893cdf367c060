//! The decisions of a cluster. This crate is pure: it never blocks, reads a clock, opens a socket or draws its own
//! random numbers. The time and the RNG are passed in as arguments, and effects are returned as values for the runtime
//! to perform.
//!
//! Suggested reading order:
//!
//! 1. [`store_entry`]: the entries in the store; [`flow_status`]: the states of a flow.
//! 2. [`session`]: whether a node may still act.
//! 3. [`placement`]: which node runs each flow, and why; [`fitness`]: whether a node is to blame for failing flows.
//! 4. [`node`], [`coordinator`]: the two main state machines.
//! 5. [`failure_detector`]: how servers agree that a process has died.
//! 6. [`catalog`]: how flows are kept in sync with a list of feeds.
//! 7. [`transfer`]: flows that a dataspace's control plane starts and stops.
//! 8. [`control_plane`]: which control planes the cluster knows, and when it registers with one.

pub mod admission;
pub mod catalog;
mod changed;
pub mod cluster_state;
pub mod control_plane;
pub mod coordinator;
pub mod failure_detector;
pub mod fitness;
pub mod flow_status;
pub mod incidents;
pub mod leftovers;
pub mod lifecycle;
pub mod mirror;
pub mod node;
pub mod placement;
pub mod session;
pub mod store_entry;
pub mod transfer;
