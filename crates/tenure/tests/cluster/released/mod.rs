//! Earlier releases beside this one: their nodes, their command line, and the data that they left in servers.
//!
//! Only the nodes of the latest release run together with new nodes. The other releases are upgraded with all nodes
//! stopped.

mod all_stopped;
mod command_line;
mod journal;
mod release_0_1_0;
mod release_0_2_0;
mod release_0_3_0;
mod release_0_4_0;
#[cfg(all(feature = "kafka", feature = "mqtt", feature = "nats"))]
mod stored_positions;
#[cfg(all(feature = "mysql", feature = "s3"))]
mod stored_sinks;
