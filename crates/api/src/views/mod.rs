//! The JSON types of the API. They are separate from the internal types, which may be renamed while these must stay
//! stable. The command line uses the same types.

mod backlog;
mod backup;
mod catalog;
mod catalog_problem;
mod cluster;
mod comparison;
mod continuity;
mod diff;
mod director;
mod event;
mod flow;
mod gaps;
mod history;
mod node;
mod outcome;
mod rejected;
mod removal;
mod revocation;
mod rollout;
mod schema;
mod seek;
mod tail;
mod usage;

pub use backlog::*;
pub use backup::*;
pub use catalog::*;
pub use catalog_problem::*;
pub use cluster::*;
pub use comparison::*;
pub use continuity::*;
pub use diff::*;
pub use director::*;
pub use event::*;
pub use flow::*;
pub use gaps::*;
pub use history::*;
pub use node::*;
pub use outcome::*;
pub use rejected::*;
pub use removal::*;
pub use revocation::*;
pub use rollout::*;
pub use seek::*;
pub use tail::*;
pub use usage::*;
