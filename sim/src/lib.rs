//! The product on an event heap: its machines, its shells, its records, its pipelines, its group
//! committer and its memory store, as they are, in a world that is drawn from a seed.
//!
//! ```text
//!   seed --> one run: machines, feeds, faults          history --> invariants (one sentence each)
//!                |                                        ^
//!                v                                        | what truly happens
//!   executor (event heap, true time) --- world (one process's clock and tasks)
//!                |
//!      net --- simulated store (store) --- database (sinks) --- upstream (feeds)
//! ```
//!
//! What is modelled rather than run: the network, the databases' locks and commits, the feeds, the
//! machines' clocks, power and signals. The embedded engine is simulated by itself (`tenure-sim-embedded`).

pub mod catalog;
pub mod cluster;
pub mod database;
pub mod store;
pub mod run;
mod engine;
pub mod event;
pub mod executor;
pub mod fault;
pub mod history;
pub mod invariant;
pub mod lines;
pub mod live;
pub mod neighbours;
pub mod net;
pub mod panics;
pub mod sinks;
pub mod seeds;
pub mod shrink;
pub mod story;
pub mod stdout;
pub mod time;
pub mod transfers;
pub mod trial;
pub mod determinism;
pub mod upstream;
pub mod wire;
pub mod world;
