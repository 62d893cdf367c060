//! An abstraction over the clock, timers and task spawning.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures_util::future::{BoxFuture, Either, select};
use tenure_document::moment::Moment;
use tenure_flow_rules::grant::Validity;
use tokio::task::coop::unconstrained;

/// Provides time and tasks. Code that waits takes a `World`, so that a simulator can substitute its own implementation.
pub trait World: Send + Sync + 'static {
    /// Returns the current time on the node's boot-time clock.
    fn now(&self) -> Moment;
    /// Returns the wall-clock time in microseconds since 1970. It may jump, so use it only for values that are stored.
    fn unix_micros(&self) -> i64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64
    }
    /// Returns a future that completes after `span`.
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()>;
    /// Runs `task` in the background, detached from the caller.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

impl dyn World {
    /// Returns the result of `work`, or drops `work` and returns `None` if it takes longer than `span`.
    pub async fn timeout<T>(&self, span: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), self.sleep(span)).await {
            Either::Left((done, _)) => Some(done),
            Either::Right(((), _)) => None,
        }
    }
}

/// Completes when the node's session stops being valid. Each renewal of the session extends the wait. Never completes
/// if `until` is `None`.
pub async fn validity_ended(world: &dyn World, until: Option<&Validity>) {
    let Some(until) = until else { return std::future::pending().await };
    loop {
        let (now, end) = (world.now(), until.get());
        if now >= end {
            return;
        }
        world.sleep(end.since(now)).await;
    }
}

/// Polls `work` until it has to wait for something, and then drops it. Work that only yields to other tasks is
/// polled again, so it must limit its own steps.
pub fn run_until_stalled(work: impl Future<Output = ()>) {
    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let flag = Arc::new(WakeFlag(AtomicBool::new(true)));
    let waker = Waker::from(Arc::clone(&flag));
    // Tokio's sockets would otherwise pretend to be empty once the calling task has used up its budget.
    let mut work = pin!(unconstrained(work));
    while flag.0.swap(false, Ordering::Relaxed) && work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {}
}
