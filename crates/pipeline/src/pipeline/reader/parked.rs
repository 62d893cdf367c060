//! Keeps a reader running while no pipeline polls it.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::{future::select, task::AtomicWaker};
use parking_lot::Mutex;
use tenure_connector::world::validity_ended;

use super::Reader;

/// A reader that a task of its own polls, until it is taken, panics, or its strict flow's session has expired.
pub(super) struct ParkedReader {
    reader: Mutex<Option<Box<Reader>>>,
    task: AtomicWaker,
}

impl ParkedReader {
    /// Starts the task, which calls `after_poll` while it has no lock.
    pub(super) fn new(reader: Box<Reader>, after_poll: impl Fn() + Send + Sync + 'static) -> Arc<ParkedReader> {
        let (world, until) = (Arc::clone(&reader.world), reader.is_strict.then(|| reader.validity.clone()));
        let parked = Arc::new(ParkedReader { reader: Mutex::new(Some(reader)), task: AtomicWaker::new() });
        let own = Arc::clone(&parked);
        Arc::clone(&world).spawn(Box::pin(async move {
            let reading = poll_fn(|cx| (own.poll(cx), after_poll()).0);
            select(pin!(validity_ended(&*world, until.as_ref())), reading).await;
            own.take().into_iter().for_each(|reader| reader.retire(false));
        }));
        parked
    }

    fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.task.register(cx.waker());
        let Some(reader) = &mut *self.reader.lock() else { return Poll::Ready(()) };
        // The second step usually finds that there is no more data, which saves a wake-up.
        match catch_unwind(AssertUnwindSafe(|| (0..2).all(|_| reader.poll(cx, None).is_ready()))) {
            Ok(true) => cx.waker().wake_by_ref(),
            Ok(false) => (),
            Err(_) if reader.survive_panic() => cx.waker().wake_by_ref(),
            Err(_) => return Poll::Ready(()),
        }
        Poll::Pending
    }

    /// Calls `work` with the reader, unless it is gone.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Reader) -> T) -> Option<T> {
        self.reader.lock().as_deref_mut().map(work)
    }

    /// Has the reader polled again, so that it sets its timers.
    pub(super) fn wake(&self) {
        self.task.wake();
    }

    pub(super) fn take(&self) -> Option<Box<Reader>> {
        let reader = self.reader.lock().take();
        self.wake();
        reader
    }
}
