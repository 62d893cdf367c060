//! Tenure's decision logic, free of I/O. Nothing in this crate blocks, reads the clock, opens a socket or draws its own
//! random numbers. The time and the RNG are passed in as arguments, and effects are returned as values for the runtime
//! to perform.
//!
//! Suggested reading order:
//!
//! 1. [`id`], [`token`], [`moment`]: the basic types that everything else uses.
//! 2. [`flow`]: flow documents, and what happens when a pipeline exits; [`flow_status`]: the states of a flow.
//! 3. [`store_entry`]: the records in the store; [`release`]: which releases can read them; [`admission`]: which
//!    releases may join a cluster.
//! 4. [`session`], [`grant`]: whether a node may still act, and its right to write.
//! 5. [`placement`]: which node runs each flow, and why; [`fitness`]: whether a node is to blame for failing flows.
//! 6. [`node`], [`coordinator`]: the two main state machines.
//! 7. [`failure_detector`]: how servers agree that a process has died.
//! 8. [`upstream`]: rate limits on connections to one host.
//! 9. [`catalog`]: how flows are kept in sync with a list of feeds.
//! 10. [`director`]: how services and flows are located without a store.
//! 11. [`transfer`]: flows that a dataspace's control plane starts and stops.
//! 12. [`control_plane`]: which control planes the cluster knows, and when it registers with one.

pub mod admission;
pub mod base_url;
pub mod catalog;
mod catalog_document;
pub mod checkpoint;
pub mod control_plane;
pub mod director;
pub mod features;
pub mod fitness;
pub mod flow;
pub mod flow_status;
pub mod grant;
pub mod session;
pub mod sharing;
pub mod node;
pub mod id;
pub mod moment;
pub mod failure_detector;
pub mod cluster_state;
pub mod mirror;
mod changed;
pub mod leftovers;
pub mod lifecycle;
pub mod coordinator;
pub mod placement;
pub mod store_entry;
pub mod release;
pub mod text;
pub mod token;
pub mod transfer;
pub mod upstream;
mod version;
