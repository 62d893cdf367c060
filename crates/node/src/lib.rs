//! A node: the tasks that carry out the decisions of the state machines in [`tenure_control`], the store's records, and
//! the view of the cluster that the API reads.
//!
//! [`builder::NodeBuilder`] starts a node on any store, connectors and [`World`](tenure_connector::world::World), so the
//! simulator runs the same code as the program. This crate depends on no store engine, source or sink.

pub mod backend;
pub mod builder;
pub mod calendar;
pub mod changes;
pub mod events;
pub mod metric_labels;
pub mod parcels;
pub mod read_model;
pub mod records;
pub mod runtime;
pub mod status;
pub mod stopping;
pub mod tails;
