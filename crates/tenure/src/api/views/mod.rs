//! The words of the API. They are its own: what the machines call things may change, these not.
//! The command line reads the same types.

mod backup;
mod catalog;
mod cluster;
mod comparison;
mod director;
mod event;
mod flow;
mod node;
mod outcome;

pub use backup::*;
pub use catalog::*;
pub use cluster::*;
pub use comparison::*;
pub use director::*;
pub use event::*;
pub use flow::*;
pub use node::*;
pub use outcome::*;
