//! A model of packed commits in PostgreSQL, with two nodes and two flows. [`tenure_flow_rules::packing`] explains the
//! protocol, and provides the real `Packer`. The model restates the SQL and the committer.
//!
//! Transactions interleave between their statements. Each statement has its own snapshot, waits for row locks and
//! advisory locks, and checks its condition again after a wait. A write whose response is lost may run at any later
//! time. Folds and retirements may start at any time, and the database may lose its latest commits.
//!
//! The model verifies these properties in each of its [scopes](SCOPES):
//!
//! - Each record is stored once, in order and without a hole.
//! - A claim returns the position of the stored records, and the view `tenure_flow_progress` always matches them.
//! - Nothing commits under a token that a claim has superseded.
//! - A batch that is reported as committed is stored. A batch that is reported as fenced is not stored afterwards, but
//!   an unanswered write may have stored it earlier, as with ordinary commits.
//! - No error repeats indefinitely: a fence error is never false, no unique index is violated, and a node does not get
//!   `TN002` twice in a row.
//!
//! Each [`Mutation`] shows that a property is violated without one of the rules.
//!
//! The protocol is not free of deadlocks, because a claim of several flows locks fences and writers alternately. The
//! model rolls back any one of the deadlocked transactions. It has no other timeouts, because a transaction that is
//! rolled back has the same effect as one that never started. A commit that gets `TN002` because of a lock timeout or
//! too many revoked slots also abandons its writer, like a write that is lost and never runs.
//!
//! The model omits the creation and deletion of fences, changes to the schema, privileges, and the order in which
//! waiting transactions get a lock. A `DELETE` locks all its rows at once.

mod database;
mod event;
mod mutation;
mod node;
mod scope;
mod table;
mod transaction;
mod world;

use stateright::{Model, Property};

use self::{event::Event, scope::Bounds};
pub use self::{
    mutation::Mutation,
    scope::{SCOPES, Scope},
    world::{PackedStep, PackedWorld},
};
use crate::explore::Story;

const NODES: usize = 2;
const FLOWS: usize = 2;

/// The protocol within one scope, possibly with one rule removed.
#[derive(Clone, Copy, Debug)]
pub struct PackedProtocol {
    bounds: Bounds,
    witnesses: &'static [Event],
    mutation: Option<Mutation>,
}

impl PackedProtocol {
    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }
}

impl Story for PackedProtocol {
    fn tell(&self, steps: &[(PackedWorld, PackedStep)]) -> Vec<String> {
        steps.iter().zip(1..).map(|((world, step), line)| format!("{line:>2}. {}", world.describe(*step))).collect()
    }
}

impl Model for PackedProtocol {
    type State = PackedWorld;
    type Action = PackedStep;

    fn init_states(&self) -> Vec<PackedWorld> {
        vec![PackedWorld::new(self)]
    }

    fn actions(&self, world: &PackedWorld, steps: &mut Vec<PackedStep>) {
        world.add_steps(self, steps);
    }

    fn next_state(&self, world: &PackedWorld, step: PackedStep) -> Option<PackedWorld> {
        let mut world = world.clone();
        world.take(self, step)?;
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        event::properties(self.witnesses)
    }
}
