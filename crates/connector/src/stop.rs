//! The signal that stops a running pipeline.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    task::Context,
};

use futures_util::task::AtomicWaker;

/// How a pipeline should stop. A greater value is more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stop {
    /// Stop reading, commit the records already read, then exit.
    Flush,
    /// Stop reading and writing. If the flow is strict or the node's session is no longer valid, a write in progress is
    /// abandoned. Otherwise the pipeline waits for that write to finish, and the sink's fence decides whether it is
    /// accepted.
    Drop,
}

/// A signal with which the node asks one pipeline to stop. A stop request can be made more urgent, but cannot be
/// withdrawn. Clones share the same signal.
#[derive(Clone, Default)]
pub struct StopSignal(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The most urgent stop requested so far: 0 for none, 1 for [`Stop::Flush`] and 2 for [`Stop::Drop`].
    raised: AtomicU8,
    is_aborted: AtomicBool,
    watcher: AtomicWaker,
}

impl StopSignal {
    /// Creates a signal that has not been raised.
    pub fn new() -> StopSignal {
        StopSignal::default()
    }

    /// Requests a stop. This has no effect if an equally or more urgent stop was already requested.
    pub fn raise(&self, stop: Stop) {
        let level = match stop {
            Stop::Flush => 1,
            Stop::Drop => 2,
        };
        if self.0.raised.fetch_max(level, Ordering::AcqRel) < level {
            self.0.watcher.wake();
        }
    }

    /// Returns the most urgent stop requested so far, or `None` if the pipeline should keep running.
    pub fn get(&self) -> Option<Stop> {
        match self.0.raised.load(Ordering::Acquire) {
            0 => None,
            1 => Some(Stop::Flush),
            _ => Some(Stop::Drop),
        }
    }

    /// Returns the most urgent stop requested so far, and wakes the task of `cx` when a more urgent one is requested.
    /// Only one task can watch a signal, so only the last caller is woken.
    pub fn watch(&self, cx: &Context<'_>) -> Option<Stop> {
        // Register the waker before reading the signal. A concurrent `raise` is then either seen by this call or wakes
        // the task.
        self.0.watcher.register(cx.waker());
        self.get()
    }

    /// Wakes the task that watches the signal, without requesting anything.
    pub fn wake(&self) {
        self.0.watcher.wake();
    }

    /// Asks the task that runs the pipeline to drop it. This is for a pipeline that has not stopped in time.
    pub fn abort(&self) {
        self.0.is_aborted.store(true, Ordering::Release);
        self.0.watcher.wake();
    }

    /// Returns true if [`StopSignal::abort`] has been called. Otherwise wakes the task of `cx` when that happens.
    pub fn watch_abort(&self, cx: &Context<'_>) -> bool {
        self.0.watcher.register(cx.waker());
        self.0.is_aborted.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Wake, Waker};

    use super::*;

    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn an_abort_wakes_the_task_that_runs_the_pipeline() {
        let (signal, owner) = (StopSignal::new(), Arc::new(Flag(AtomicBool::new(false))));
        assert!(!signal.watch_abort(&Context::from_waker(&Waker::from(Arc::clone(&owner)))));
        signal.abort();
        assert!(owner.0.load(Ordering::Relaxed));
    }

    #[test]
    fn a_stop_signal_is_never_downgraded_to_a_less_urgent_one() {
        let signal = StopSignal::new();
        assert_eq!(signal.get(), None);
        let elsewhere = signal.clone();
        elsewhere.raise(Stop::Drop);
        signal.raise(Stop::Flush);
        assert_eq!(signal.get(), Some(Stop::Drop));
    }
}
