//! Earlier releases beside this one: their nodes, and the data that they left in servers.
//!
//! Only the nodes and the command line of the previous release run together with new nodes. The other releases are
//! upgraded with all nodes stopped.

mod all_stopped;
mod journal;
mod release_0_5_0;
#[cfg(all(feature = "kafka", feature = "mqtt", feature = "nats"))]
mod stored_positions;
#[cfg(all(feature = "mysql", feature = "s3"))]
mod stored_sinks;
