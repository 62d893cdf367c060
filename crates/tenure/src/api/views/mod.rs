//! The JSON types of the API. They are separate from the internal types, which may be renamed while these must stay
//! stable. The command line uses the same types.

mod backup;
mod catalog;
mod catalog_problem;
mod cluster;
mod comparison;
mod director;
mod event;
mod flow;
mod node;
mod outcome;
mod removal;
mod tail;

pub use backup::*;
pub use catalog::*;
pub use catalog_problem::*;
pub use cluster::*;
pub use comparison::*;
pub use director::*;
pub use event::*;
pub use flow::*;
pub use node::*;
pub use outcome::*;
pub use removal::*;
pub use tail::*;
