//! Models of the protocol between coordinators, nodes and sinks. They are so small that a model checker visits every
//! reachable state. `crates/control/PROTOCOL.md` describes the protocol itself.
//!
//! Each model's module states the properties that are verified:
//!
//! - [`untimed`] covers sessions, assignments and fences, and has no clocks.
//! - [`timed`] covers a strict flow, with clocks that drift as much as Tenure allows.
//! - [`files`] covers the claims and commits of the `s3` sink.
//! - [`connections`] covers the second connection of a flow with `continuity`.
//! - [`packed`] covers the claims and commits of the `postgres` sink with `commits: packed`.
//! - [`gateway`] covers the stop of a pull transfer that the servers' gateways serve.
//!
//! # What is Tenure's real code
//!
//! The real [`tenure_control::coordinator::Coordinator`] decides what a coordinator writes, and under which
//! preconditions. It uses the real planner and [`tenure_control::lifecycle`]. The product's code also provides the
//! tokens and their order, the assignments for a handover, a release and a lost holder, and the decision to report a
//! flow as stopped. In the timed model, it provides the session, the permit and the inequalities of the timing settings
//! too.
//!
//! # What the models reimplement
//!
//! If you change one of these parts of Tenure, make the same change in the model:
//!
//! - `untimed::store` has the preconditions of the store's transactions (`records::{plans, handover, sessions}`), over
//!   records that can be hashed.
//! - `untimed::node` has a node's reaction to an order (`control::node`). It omits the clock, the rate limit and the
//!   timeouts, which do not matter when every step can take any time.
//! - `untimed::sink` has the SQL statements for the fence (`tenure_sinks::postgres::fence`), and the handling of a
//!   commit that gets no response (`tenure_connector::committer`).
//! - `files` has the order of the `s3` sink's requests.
//! - `connections` has the steps of a holder, a second node and the coordinator for a flow with `continuity`.
//! - `packed` has the SQL in `tenure_sinks::postgres::packed`, and the committer's use of the real `Packer`.
//! - `gateway` has the task that writes a gateway's record (`runtime::gateway`), and that write's precondition.
//!
//! # What is not modelled
//!
//! The models do not cover the following:
//!
//! - Clusters with more than one flow, except in `packed`.
//! - Changes to a flow document.
//! - Forced stops.
//! - Sinks that lose commits, except in `packed`.
//! - Files that are deleted.
//! - Cloned processes.
//! - For second connections: renewals, a standby's window, upstreams that split their records or allow only one
//!   connection, a target that cancels a move because it is exiting, and a watch that skips orders because it has
//!   reloaded the inbox.
//! - Failures that require events from two different scopes, such as `handover` and `restore`, in the same run.

pub mod connections;
pub mod explore;
pub mod files;
pub mod gateway;
pub mod packed;
pub mod timed;
pub mod untimed;
