//! One limit for what all flows of a node hold of records that are not stored yet.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use tenure_core::id::FlowId;

use crate::pipeline::CarryOvers;

/// What a node's flows may hold together, in bytes of records. Their encoded form takes as much again. A
/// flow's own window is far smaller; this counts when many of them wait for one database.
pub const MEMORY_MAX: usize = 256 * 1024 * 1024;

/// The node's records on their way. Clones share it.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    held: Arc<AtomicUsize>,
    most: usize,
    between_attempts: Arc<BetweenAttempts>,
}

#[derive(Debug, Default)]
struct BetweenAttempts {
    /// How many records a flow may hold when it starts again, if its last batch failed.
    narrowed: Mutex<HashMap<FlowId, usize>>,
    carry_overs: CarryOvers,
}

impl Default for MemoryBudget {
    fn default() -> MemoryBudget {
        MemoryBudget::of(MEMORY_MAX)
    }
}

impl MemoryBudget {
    /// With that limit in bytes.
    pub fn of(most: usize) -> MemoryBudget {
        MemoryBudget { held: Arc::default(), most, between_attempts: Arc::default() }
    }

    /// What is held now, in bytes.
    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// True if nobody should take more in who has something already. A flow that has nothing may: so every flow
    /// goes on, a little at a time.
    pub fn is_short(&self) -> bool {
        self.held() >= self.most
    }

    /// The next attempt of that flow begins with batches of this size: the same one again might fail for ever.
    pub fn narrow(&self, flow: &FlowId, records: usize) {
        self.between_attempts.narrowed.lock().unwrap_or_else(PoisonError::into_inner).insert(flow.clone(), records);
    }

    /// What it begins with; told once.
    pub fn window(&self, flow: &FlowId) -> Option<usize> {
        self.between_attempts.narrowed.lock().unwrap_or_else(PoisonError::into_inner).remove(flow)
    }

    pub(crate) fn carry_overs(&self) -> &CarryOvers {
        &self.between_attempts.carry_overs
    }

    /// A flow's part, nothing at first.
    pub fn share(&self) -> Share {
        Share { memory: self.clone(), held: 0 }
    }
}

/// A flow's part of the node's memory; given back when it is dropped.
#[derive(Debug)]
pub struct Share {
    memory: MemoryBudget,
    held: usize,
}

impl Share {
    /// The flow holds so much now.
    pub fn set(&mut self, bytes: usize) {
        // Adding the difference modulo the word's size is exact, also when it is negative.
        self.memory.held.fetch_add(bytes.wrapping_sub(self.held), Ordering::Relaxed);
        self.held = bytes;
    }

    /// True if some may be taken in that nobody needs yet: the flows of one sink that is down must leave enough for
    /// the others.
    pub fn has_plenty(&self) -> bool {
        self.memory.held() < self.memory.most / 4
    }

    /// See [`MemoryBudget::is_short`].
    pub fn is_short(&self) -> bool {
        self.memory.is_short()
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_and_are_given_back() {
        let memory = MemoryBudget::of(10);
        let (mut one, mut two) = (memory.share(), memory.share());
        one.set(7);
        two.set(4);
        assert!(memory.is_short());
        one.set(2);
        assert_eq!((memory.held(), two.is_short(), two.has_plenty()), (6, false, false));
        drop(two);
        assert_eq!(memory.held(), 2);
        one.set(1);
        assert!(one.has_plenty());
    }
}
