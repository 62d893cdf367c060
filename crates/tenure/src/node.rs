//! Builds, starts and stops a node.
//!
//! - [`NodeBuilder`] starts the tasks of a node on any store, connectors and [`World`](tenure_pipeline::world::World).
//!   The simulator uses it directly.
//! - [`HostedNode`] uses that builder with the real store, connectors and HTTP API that a
//!   [`Config`](crate::config::Config) describes.
//!
//! Neither handles signals, sets up logging or exits the process. [`up`](crate::up) adds those.

mod builder;
mod hosted;

pub use self::{
    builder::{ConnectorContext, NodeBuilder, RunningNode, ServerParts},
    hosted::{HostedNode, NodeFailure, NodeHost},
};
