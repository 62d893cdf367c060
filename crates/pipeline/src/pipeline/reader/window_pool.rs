//! The windows of a node's warm readers, which share one limit on memory and one timer.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::continuity::WallTime;
use tracing::warn;

use super::window::Window;
use crate::backlog::Appending;

/// Maximum size of the entries in all windows of a node, in bytes.
pub(super) const MAX_WARM_MEMORY_BYTES: u64 = 256 * 1024 * 1024;
/// An eviction frees one part in this many of the limit, because it has to inspect every window.
const EVICTION_DIVISOR: u64 = 16;
/// How often expired entries are dropped.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two warnings that the memory is full.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The state of all warm readers of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WarmTotals {
    /// The number of warm readers.
    pub readers: u64,
    /// The number of warm readers that have an open connection.
    pub connected: u64,
    /// The size of the entries that they keep.
    pub bytes: u64,
    /// The number of records that were discarded although the holder may not have received them.
    pub discarded_records: u64,
}

pub(super) struct WindowPool {
    limit: u64,
    bytes: AtomicU64,
    discarded: AtomicU64,
    /// Lock this before any window.
    table: Mutex<WindowTable>,
}

#[derive(Default)]
struct WindowTable {
    windows: BTreeMap<FlowId, Arc<Mutex<Window>>>,
    has_timer: bool,
    last_warning: Option<Moment>,
}

/// A warm reader's window. Dropping it discards the entries.
pub(super) struct PooledWindow {
    pool: Arc<WindowPool>,
    flow: FlowId,
    window: Arc<Mutex<Window>>,
}

impl WindowPool {
    pub(super) fn new(limit: u64) -> Arc<WindowPool> {
        let (bytes, discarded, table) = Default::default();
        Arc::new(WindowPool { limit, bytes, discarded, table })
    }

    /// Adds an empty window. The flow's previous window must have been dropped.
    pub(super) fn add(self: &Arc<Self>, flow: &FlowId, window: Window) -> PooledWindow {
        let window = Arc::new(Mutex::new(window));
        self.table.lock().windows.insert(flow.clone(), Arc::clone(&window));
        PooledWindow { pool: Arc::clone(self), flow: flow.clone(), window }
    }

    /// Drops expired entries from now on, for as long as the pool has a window.
    pub(super) fn start_timer(self: &Arc<Self>, world: &Arc<dyn World>) {
        if std::mem::replace(&mut self.table.lock().has_timer, true) {
            return;
        }
        let (pool, clock) = (Arc::clone(self), Arc::clone(world));
        world.spawn(Box::pin(async move {
            while pool.expire(clock.now(), clock.unix_micros() / 1000) {
                clock.sleep(EXPIRY_INTERVAL).await;
            }
        }));
    }

    pub(super) fn totals(&self) -> WarmTotals {
        let table = self.table.lock();
        WarmTotals {
            readers: table.windows.len() as u64,
            connected: table.windows.values().filter(|window| window.lock().is_connected()).count() as u64,
            bytes: self.bytes.load(Ordering::Relaxed),
            discarded_records: self.discarded.load(Ordering::Relaxed),
        }
    }

    /// Returns false if the timer must stop.
    fn expire(&self, now: Moment, wall_clock: WallTime) -> bool {
        let mut table = self.table.lock();
        table.windows.values().for_each(|window| self.change(window, |window| window.expire(now, wall_clock)));
        table.has_timer = !table.windows.is_empty();
        table.has_timer
    }

    /// Runs `work` on the flow's window, if it has one.
    pub(super) fn change_of<T>(&self, flow: &FlowId, work: impl FnOnce(&mut Window) -> T) -> Option<T> {
        let table = self.table.lock();
        Some(self.change(table.windows.get(flow)?, work))
    }

    fn change<T>(&self, window: &Mutex<Window>, work: impl FnOnce(&mut Window) -> T) -> T {
        let mut window = window.lock();
        let before = window.bytes();
        let result = work(&mut window);
        // The addition wraps around, so it also subtracts.
        self.bytes.fetch_add(window.bytes().wrapping_sub(before), Ordering::Relaxed);
        result
    }

    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.limit
    }

    /// Shortens the largest windows. Uncommitted records go only once no window has committed ones.
    fn evict(&self, now: Moment) {
        let mut table = self.table.lock();
        if !self.is_full() {
            return;
        }
        let mut records = 0;
        for (keeps_share, spares_uncommitted) in [(true, true), (false, true), (true, false)] {
            let sizes = table.windows.values().map(|window| window.lock().bytes()).collect();
            let share = largest_share(sizes, self.limit - self.limit / EVICTION_DIVISOR);
            if share < u64::MAX {
                let evict = |window: &mut Window| window.evict(if keeps_share { share } else { 0 }, spares_uncommitted);
                records += table.windows.values().map(|window| self.change(window, evict)).sum::<u64>();
            }
        }
        self.discarded.fetch_add(records, Ordering::Relaxed);
        if records > 0 && table.last_warning.is_none_or(|at| now.since(at) >= WARNING_INTERVAL) {
            table.last_warning = Some(now);
            warn!(
                possibly_lost = records,
                "second connections have filled their {} MiB of memory with records that the holders have not \
                 committed; discarding the oldest ones, so a takeover may leave a gap",
                self.limit >> 20
            );
        }
    }
}

/// Returns the size to which the largest of `sizes` must shrink, so that the sum is at most `room`.
fn largest_share(mut sizes: Vec<u64>, mut room: u64) -> u64 {
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let share = room / (sizes.len() - index) as u64;
        if *size > share {
            return share;
        }
        room -= size;
    }
    u64::MAX
}

impl PooledWindow {
    pub(super) fn change<T>(&self, work: impl FnOnce(&mut Window) -> T) -> T {
        self.pool.change(&self.window, work)
    }

    pub(super) fn may_discard(&self) -> bool {
        self.window.lock().may_discard
    }

    pub(super) fn append(&self, new: Appending, now: Moment) {
        if !new.is_empty() {
            self.change(|window| window.append(new, now));
            if self.pool.is_full() {
                self.pool.evict(now);
            }
        }
    }
}

impl Drop for PooledWindow {
    fn drop(&mut self) {
        self.pool.table.lock().windows.remove(&self.flow);
        let window = self.window.lock();
        self.pool.bytes.fetch_sub(window.bytes(), Ordering::Relaxed);
        let records = window.endangered();
        if records > 0 {
            self.pool.discarded.fetch_add(records, Ordering::Relaxed);
            warn!(
                flow = %self.flow,
                records,
                "closed a second connection and discarded its records; they are lost only if the upstream did not \
                 also send them to the flow's holder"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limit_caps_the_largest_buffers_at_the_same_size() {
        assert_eq!([100, 160, 161].map(|room| largest_share(vec![90, 10, 60], room)), [45, u64::MAX, u64::MAX]);
        assert_eq!([159, 9].map(|room| largest_share(vec![90, 10, 60], room)), [89, 3]);
    }
}
