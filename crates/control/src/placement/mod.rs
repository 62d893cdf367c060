//! Decides which node runs each flow, and records why.
//!
//! [`plan()`] is a pure, deterministic function. It turns a [`PlacementInput`] and a [`Policy`] into a [`Plan`], with
//! the same result on every machine. It cannot fail: a flow that cannot be placed is listed in the plan, with the
//! reason.
//!
//! The goals, in order of priority:
//!
//! 1. Meet the hard constraints: required labels, capacity, nodes that accept no new flows, and moves requested by an
//!    operator. A flow that needs a node goes to the node that already reads its feed, if there is one.
//! 2. Spread flows that have the same value for their `placement.spread` label evenly over their eligible nodes.
//! 3. Balance weight across the nodes. With equal weights, the fullest and the emptiest node differ by at most one
//!    flow, wherever the constraints allow.
//! 4. Move as few flows as possible, and prefer those that lose no records when they move.
//!
//! [`plan()`] reads every flow. The coordinator gets the same moves from an index, which it updates as flows change. The
//! planner then reads only the flows that it might move. [`capacity`] then checks the moves against the
//! capacity that is free right now, and can change the target of an unassigned flow.

mod classes;
mod index;
mod layout;
mod standbys;
mod tables;
mod unplaced;
pub mod busy;
pub mod explain;
pub mod hashing;
pub mod measured;
pub mod plan;
pub mod policy;
pub mod capacity;
pub mod score;
pub mod input;

pub use busy::plan_swaps;
pub use capacity::{Fitting, fitting};
pub use explain::NoPlace;
pub(crate) use index::Index;
pub use input::{FlowSlot, Location, NodeSlot, PlacementInput};
pub use measured::{Measured, Processors};
pub use plan::{Load, Move, Plan, Unplaced, plan, preview};
pub use policy::Policy;
pub(crate) use standbys::{StandbyPlan, Standbys};
pub(crate) use unplaced::UnplacedFlows;
pub use unplaced::unplaced_reasons;
