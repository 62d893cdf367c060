//! A deterministic simulator of a Tenure cluster. It runs Tenure's real state machines, the tasks that drive them, the
//! store's records, the pipelines, the group committer and the in-memory store on a simulated executor. The environment
//! and its faults are generated from a seed. `sim/README.md` explains how to run the simulator.
//!
//! ```text
//!   seed --> one run: machines, feeds, faults          history --> invariants
//!                |                                        ^
//!                v                                        | events
//!   executor (event queue, true time) --- world (one process's clock and tasks)
//!                |
//!      net --- simulated store (store) --- database (sinks) --- upstream (feeds)
//! ```
//!
//! The following are models instead of real code: the network, the databases' locks and commits, the feeds, and the
//! machines' clocks, power and signals. The embedded store has its own simulator, `tenure-sim-embedded`.

pub mod catalog;
pub mod cluster;
pub mod database;
pub mod store;
pub mod run;
mod engine;
pub mod event;
pub mod executor;
pub mod fault;
pub mod gateways;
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
