//! A memory limit, shared by all flows of a node, for records that are not yet stored.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::{Mutex, MutexGuard};
use tenure_connector::sink::commits::Commits;
use tenure_document::id::FlowId;
use tenure_flow_rules::file_pace::BufferUse;

use super::previous_run::PreviousRun;

/// Maximum total bytes of records that the flows of a node may buffer. Encoded copies of the records double the real
/// memory use. Each flow also has a much smaller limit of its own, so this total only matters when many flows wait for
/// one database.
pub const MAX_BUFFERED_BYTES: usize = 256 * 1024 * 1024;
/// Maximum memory for the large copies that feeds which resume keep of their uncommitted entries.
const MAX_COPIES_BYTES: usize = 64 * 1024 * 1024;

/// Tracks the memory used by a node's buffered records. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<SharedBudget>);

#[derive(Debug, Default)]
struct SharedBudget {
    limit: usize,
    held: AtomicUsize,
    /// The number of running flows whose batches become files.
    file_flows: AtomicUsize,
    copies: OnceLock<MemoryBudget>,
    previous_runs: Mutex<HashMap<FlowId, PreviousRun>>,
    commits: Arc<Commits>,
}

impl Default for MemoryBudget {
    fn default() -> MemoryBudget {
        MemoryBudget::of(MAX_BUFFERED_BYTES)
    }
}

impl MemoryBudget {
    /// Creates a budget with the given limit in bytes.
    pub fn of(limit: usize) -> MemoryBudget {
        MemoryBudget(Arc::new(SharedBudget { limit, ..SharedBudget::default() }))
    }

    /// Returns the number of bytes currently in use.
    pub fn held(&self) -> usize {
        self.0.held.load(Ordering::Relaxed)
    }

    /// Returns true if the budget is exhausted. Flows that have buffered records must then stop reading. A flow with an
    /// empty buffer may still read, so that every flow keeps making some progress.
    pub fn is_exhausted(&self) -> bool {
        self.held() >= self.0.limit
    }

    pub(super) fn previous_runs(&self) -> MutexGuard<'_, HashMap<FlowId, PreviousRun>> {
        self.0.previous_runs.lock()
    }

    pub(crate) fn commits(&self) -> &Arc<Commits> {
        &self.0.commits
    }

    /// Creates one flow's share of the budget, initially zero bytes.
    pub fn share(&self) -> Share {
        Share { memory: self.clone(), held: 0, is_for_files: false }
    }

    /// Creates a share of the separate budget for copies. A stalled sink fills this one just when the copies are needed.
    pub(super) fn copy_share(&self) -> Share {
        self.0.copies.get_or_init(|| MemoryBudget::of(MAX_COPIES_BYTES)).share()
    }

    /// Creates the share of a flow whose batches become files.
    pub(super) fn file_share(&self) -> Share {
        self.0.file_flows.fetch_add(1, Ordering::Relaxed);
        Share { memory: self.clone(), held: 0, is_for_files: true }
    }
}

/// One flow's share of the node's memory budget. It is released on drop.
#[derive(Debug)]
pub struct Share {
    memory: MemoryBudget,
    held: usize,
    pub(super) is_for_files: bool,
}

impl Share {
    /// Sets the number of bytes that the flow currently buffers.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.held {
            // With wrapping arithmetic, adding the difference is also correct when the difference is negative.
            self.memory.0.held.fetch_add(bytes.wrapping_sub(self.held), Ordering::Relaxed);
            self.held = bytes;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.held
    }

    /// See [`BufferUse::is_file_full`].
    pub(super) fn is_file_full(&self, bytes: usize, uploading: usize) -> bool {
        let file_flows = self.memory.0.file_flows.load(Ordering::Relaxed);
        BufferUse { held: self.memory.held(), limit: self.memory.0.limit, file_flows }.is_file_full(bytes, uploading)
    }

    /// Returns true if there is enough free memory to read ahead. Reading ahead stops once a quarter of the budget is
    /// in use. This keeps flows with an unavailable sink from using up the memory that other flows need.
    pub fn may_read_ahead(&self) -> bool {
        self.memory.held() < self.memory.0.limit / 4
    }

    /// Returns true if the node's whole budget is used up. See [`MemoryBudget::is_exhausted`].
    pub fn is_exhausted(&self) -> bool {
        self.memory.is_exhausted()
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
        self.memory.0.file_flows.fetch_sub(self.is_for_files.into(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_memory_counts_towards_the_budget_until_it_is_released() {
        let memory = MemoryBudget::of(10);
        let (mut one, mut two) = (memory.share(), memory.share());
        one.set(7);
        two.set(4);
        assert!(memory.is_exhausted());
        one.set(2);
        assert_eq!((memory.held(), two.is_exhausted(), two.may_read_ahead()), (6, false, false));
        drop(two);
        assert_eq!(memory.held(), 2);
        one.set(1);
        assert!(one.may_read_ahead());
    }
}
