//! The clock for a flow that is tried. There is no lease to protect, so the node's boot-time clock is not needed.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_document::moment::Moment;

pub(super) struct TrialClock {
    pub(super) started: Instant,
}

impl World for TrialClock {
    fn now(&self) -> Moment {
        // A gauge uses `Moment(0)` for "never", so the clock starts after it.
        Moment(1).after(self.started.elapsed())
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(span))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}
