//! Which node runs what, and why.
//!
//! [`plan()`] is pure, total and deterministic: a [`PlacementInput`] and a [`Policy`] in, a [`Plan`] out, the
//! same on any machine. It cannot fail; what finds no home is part of the answer, with its reason.
//!
//! The goals, in their order:
//!
//! 1. hard constraints: required labels, capacity, closed nodes, a person's request;
//! 2. flows of one spread value are evenly spread over the nodes that may have them;
//! 3. weight is even over the nodes (equal weights: the fullest and the emptiest node differ by at
//!    most one flow, wherever the constraints allow);
//! 4. nothing moves that need not.

mod last_resort;
mod layout;
pub mod busy;
pub mod explain;
pub mod hashing;
pub mod measured;
pub mod plan;
pub mod policy;
pub mod capacity;
pub mod score;
pub mod input;

pub use busy::relieve;
pub use capacity::{Fitting, fitting};
pub use explain::NoPlace;
pub use input::{FlowSlot, Location, NodeSlot, PlacementInput};
pub use measured::{Measured, Processors};
pub use plan::{Load, Move, Plan, Unplaced, plan, preview};
pub use policy::Policy;
