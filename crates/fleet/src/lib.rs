//! Runs a small cluster on one machine, for the demo and the tests. [`feeds`] is the upstream, [`fleet`] runs the node
//! processes, [`client`] calls their public API, and [`balance`] checks the stored data.

pub mod balance;
pub mod client;
pub mod documents;
pub mod feeds;
pub mod fleet;
pub mod lock;
pub mod ports;
pub mod process;
