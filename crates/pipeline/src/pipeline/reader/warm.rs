//! A node's warm readers, whose windows share one limit on memory and one timer.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Once},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_connector::{source::Opener, world::World};
use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::continuity::ReaderId;
use tracing::warn;

use super::{Reader, WarmUp, events::EventSender, parked::ParkedReader, window::Window};
use crate::pipeline::memory::MemoryBudget;

/// Maximum size of the entries in all windows of a node, in bytes.
const MAX_WARM_MEMORY_BYTES: usize = 256 * 1024 * 1024;
/// An eviction frees one part in this many of the limit, because it has to inspect every window.
const EVICTION_DIVISOR: usize = 16;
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

pub(super) struct WarmReaders {
    memory: MemoryBudget,
    timer: Once,
    /// Lock this before any reader.
    table: Mutex<WarmTable>,
}

#[derive(Default)]
struct WarmTable {
    readers: BTreeMap<FlowId, (ReaderId, Arc<ParkedReader>)>,
    discarded_records: u64,
    last_warning: Option<Moment>,
}

impl WarmTable {
    fn map_windows<T>(&self, work: impl Fn(&mut Window) -> T) -> impl Iterator<Item = T> {
        self.readers.values().filter_map(move |(_, parked)| parked.with(|it| it.window.as_deref_mut().map(&work))?)
    }
}

impl WarmReaders {
    pub(super) fn new() -> Arc<WarmReaders> {
        let memory = MemoryBudget::of(MAX_WARM_MEMORY_BYTES);
        Arc::new(WarmReaders { memory, timer: Once::new(), table: Mutex::default() })
    }

    /// See [`Connectors::warm_up`](crate::connectors::Connectors::warm_up).
    pub(super) fn open(
        self: &Arc<Self>,
        request: &WarmUp,
        sender: EventSender,
        opener: &Arc<dyn Opener>,
        world: &Arc<dyn World>,
    ) {
        let WarmUp { reader: id, spec, validity, .. } = request;
        if let Some((_, parked)) = self.table.lock().readers.get(&spec.id).filter(|(known, _)| known == id) {
            parked.with(|reader| reader.update_warm(spec, request.may_discard));
            return parked.wake();
        }
        let mut inherited = self.disconnect(&spec.id);
        inherited.iter_mut().for_each(|window| window.pass_to(sender.clone()));
        let new = || Box::new(Window::new(spec, validity.clone(), sender.clone(), self.memory.share(), world.now()));
        let reader = Box::new(Reader::warm(request, inherited.unwrap_or_else(new), sender, opener, world));
        let (all, clock) = (Arc::clone(self), Arc::clone(world));
        let parked = ParkedReader::new(reader, move || all.evict(&*clock));
        self.table.lock().readers.insert(spec.id.clone(), (*id, parked));
        let (all, clock) = (Arc::downgrade(self), Arc::clone(world));
        let expiry = async move {
            while all.upgrade().map(|all| all.expire(&*clock)).is_some() {
                clock.sleep(EXPIRY_INTERVAL).await;
            }
        };
        self.timer.call_once(|| world.spawn(Box::pin(expiry)));
    }

    pub(super) fn get(&self, flow: &FlowId) -> Option<Arc<ParkedReader>> {
        Some(Arc::clone(&self.table.lock().readers.get(flow)?.1))
    }

    pub(super) fn take(&self, flow: &FlowId) -> Option<Box<Reader>> {
        self.table.lock().readers.remove(flow)?.1.take()
    }

    /// Closes a flow's warm reader, if it has one, and returns that reader's records.
    fn disconnect(&self, flow: &FlowId) -> Option<Box<Window>> {
        let mut reader = self.take(flow)?;
        if let Some(mut source) = reader.connection.source.take() {
            reader.world.spawn(Box::pin(poll_fn(move |cx| source.poll_close(cx))));
        }
        reader.window
    }

    /// Closes a flow's warm reader, if it has one, and discards that reader's records.
    pub(super) fn close(&self, flow: &FlowId) {
        if let Some(records @ 1..) = self.disconnect(flow).map(|window| window.endangered()) {
            self.table.lock().discarded_records += records;
            warn!(
                %flow,
                records,
                "closed a second connection and discarded its records; they are lost only if the upstream did not \
                 also send them to the flow's holder"
            );
        }
    }

    pub(super) fn totals(&self) -> WarmTotals {
        let table = self.table.lock();
        WarmTotals {
            readers: table.readers.len() as u64,
            connected: table.map_windows(|window| u64::from(window.is_connected())).sum(),
            bytes: self.memory.held() as u64,
            discarded_records: table.discarded_records,
        }
    }

    fn expire(&self, world: &dyn World) {
        let (now, wall_clock) = (world.now(), world.unix_micros() / 1000);
        self.table.lock().map_windows(|window| window.expire(now, wall_clock)).for_each(drop);
    }

    /// Shortens the largest windows if the memory is full. Uncommitted records go only once no window has committed
    /// ones.
    fn evict(&self, world: &dyn World) {
        // Another task may have made room while this one has waited for the lock.
        let table = self.memory.is_exhausted().then(|| self.table.lock());
        let Some(mut table) = table.filter(|_| self.memory.is_exhausted()) else { return };
        let (mut records, now) = (0, world.now());
        for (keeps_share, spares_uncommitted) in [(true, true), (false, true), (true, false)] {
            let sizes = table.map_windows(|window| window.bytes()).collect();
            let share = largest_share(sizes, MAX_WARM_MEMORY_BYTES - MAX_WARM_MEMORY_BYTES / EVICTION_DIVISOR);
            if share < usize::MAX {
                let evict = |window: &mut Window| window.evict(if keeps_share { share } else { 0 }, spares_uncommitted);
                records += table.map_windows(evict).sum::<u64>();
            }
        }
        table.discarded_records += records;
        if records > 0 && table.last_warning.is_none_or(|at| now.since(at) >= WARNING_INTERVAL) {
            table.last_warning = Some(now);
            warn!(
                possibly_lost = records,
                "second connections have filled their {} MiB of memory with records that the holders have not \
                 committed; discarding the oldest ones, so a takeover may leave a gap",
                MAX_WARM_MEMORY_BYTES >> 20
            );
        }
    }
}

/// Returns the size to which the largest of `sizes` must shrink, so that the sum is at most `room`.
fn largest_share(mut sizes: Vec<usize>, mut room: usize) -> usize {
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let share = room / (sizes.len() - index);
        if *size > share {
            return share;
        }
        room -= size;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limit_caps_the_largest_buffers_at_the_same_size() {
        assert_eq!([100, 160, 161].map(|room| largest_share(vec![90, 10, 60], room)), [45, usize::MAX, usize::MAX]);
        assert_eq!([159, 9].map(|room| largest_share(vec![90, 10, 60], room)), [89, 3]);
    }
}
