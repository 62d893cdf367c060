//! The director process, which wraps [`tenure_director_rules::Director`], and the client with which nodes, services and
//! other directors call it. A director has no store and no session, because it must keep responding when the cluster is
//! unavailable.

mod advertise;
mod client;
mod clocks;
pub mod counters;
pub mod discovery;
mod downtime_file;
mod health;
mod live;
pub mod node;
mod routes;
pub mod sidecar;
pub mod up;
