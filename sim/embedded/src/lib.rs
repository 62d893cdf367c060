//! The embedded store under simulated time, disk and network. See sim/embedded/README.md.
//!
//! One seed is one run on one thread: servers and clients as processes with a runtime and a clock
//! each (`host`), a network between them (`net`), a disk below each server (`disk`), faults
//! from the seed (`chaos`), then peace. What clients and watchers saw is a [`history`], and
//! [`invariant`]s judge it.

// rustdoc does not read the flags.
#[cfg(not(any(tokio_unstable, doc, doctest)))]
compile_error!(
    "the simulation needs --cfg tokio_unstable, or tokio rolls dice of its own. It is in .cargo/config.toml; a RUSTFLAGS \
     variable overrides that file"
);

mod deployments;
mod disk;
mod fault;
mod guest;
mod net;
mod server;
mod world;

pub mod chaos;
pub mod client;
pub mod clock;
pub mod command;
pub mod coverage;
pub mod dice;
pub mod entropy;
pub mod history;
pub mod host;
pub mod invariant;
pub mod ledger;
pub mod panics;
pub mod context;
pub mod trace;
pub mod trial;
pub mod wiretap;

use coverage::Coverage;
use fault::Fault;
use history::History;
use invariant::Violation;
use ledger::Ledger;

pub use world::HEALS_MS;

/// The embedded store's.
pub const SIMULATION: trial::Simulation = trial::Simulation {
    package: env!("CARGO_PKG_NAME"),
    about: "The embedded store under simulated time, disk and network",
    live: world::run,
    judge,
};

fn judge(history: &History) -> (Vec<Violation>, Coverage) {
    let ledger = Ledger::of(history);
    (invariant::judge(history, &ledger), Coverage::of::<Fault>(history, &ledger))
}
