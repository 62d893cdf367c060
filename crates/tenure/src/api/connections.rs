//! The open connections of one port. When it is full, a new caller takes the place of the one that has been idle the
//! longest, so that idle connections cannot lock anybody out.

use std::{
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Context,
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::time::Instant;

/// The connections of one port.
pub(super) struct Connections {
    limit: usize,
    started: Instant,
    open: Mutex<Vec<Weak<Slot>>>,
}

/// What the port knows of one connection. It is free again when this is dropped.
pub(super) struct Slot {
    port_started: Instant,
    /// When bytes last moved, in microseconds since the port was opened.
    moved: AtomicU64,
    /// The head of its first request has arrived.
    has_asked: AtomicBool,
    is_evicted: AtomicBool,
    waker: AtomicWaker,
}

impl Connections {
    pub(super) fn up_to(limit: usize) -> Connections {
        Connections { limit, started: Instant::now(), open: Mutex::default() }
    }

    /// A slot for a new connection. If the process `is_short_of_files`, another connection has to make way, and without
    /// one there is no slot.
    pub(super) fn admit(&self, is_short_of_files: bool) -> Option<Arc<Slot>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if open.len() >= self.limit || open.len() == open.capacity() {
            open.retain(|slot| slot.strong_count() > 0);
        }
        if open.len() >= self.limit || is_short_of_files {
            let slots = open.iter().enumerate().filter_map(|(at, slot)| Some((at, slot.upgrade()?)));
            let (at, idle) = slots.min_by_key(|(_, slot)| (slot.has_asked(), slot.moved()))?;
            open.swap_remove(at);
            idle.is_evicted.store(true, Ordering::Release);
            idle.waker.wake();
        }
        let slot = Arc::new(Slot {
            port_started: self.started,
            moved: 0.into(),
            has_asked: false.into(),
            is_evicted: false.into(),
            waker: AtomicWaker::new(),
        });
        slot.touch();
        open.push(Arc::downgrade(&slot));
        Some(slot)
    }
}

impl Slot {
    /// Bytes have moved.
    pub(super) fn touch(&self) {
        self.moved.store(self.port_started.elapsed().as_micros() as u64, Ordering::Relaxed);
    }

    pub(super) fn moved(&self) -> Instant {
        self.port_started + Duration::from_micros(self.moved.load(Ordering::Relaxed))
    }

    pub(super) fn set_asked(&self) {
        self.has_asked.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_asked(&self) -> bool {
        self.has_asked.load(Ordering::Relaxed)
    }

    /// If not, the task is woken when it is.
    pub(super) fn is_evicted(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        self.is_evicted.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_connections_make_way_first_and_then_the_longest_idle() {
        let port = Connections::up_to(3);
        assert!(port.admit(true).is_none(), "nobody can make way");
        let mut slots = Vec::new();
        let mut evicted_after_next = async |asks: bool| {
            tokio::time::advance(Duration::from_secs(1)).await;
            slots.push(port.admit(false).unwrap());
            slots.last().into_iter().filter(|_| asks).for_each(|slot| slot.set_asked());
            (0..slots.len()).filter(|at| slots[*at].is_evicted(&Context::from_waker(Waker::noop()))).collect::<Vec<_>>()
        };
        for asks in [true, false, true] {
            assert!(evicted_after_next(asks).await.is_empty());
        }
        assert_eq!(evicted_after_next(true).await, [1]);
        assert_eq!(evicted_after_next(true).await, [0, 1]);
    }
}
