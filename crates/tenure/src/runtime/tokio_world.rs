//! The production implementation of `World`, on top of Tokio.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_connect::world::World;
use tenure_core::moment::Moment;
use tokio::runtime::Handle;

use super::{
    clock,
    critical_task::{self, Process},
};

/// A `World` that uses the machine's clock and a Tokio runtime in this process.
#[derive(Debug, Clone)]
pub struct TokioWorld {
    threads: Handle,
}

impl TokioWorld {
    /// Creates a world that spawns its tasks on the given runtime.
    pub fn on(threads: Handle) -> TokioWorld {
        TokioWorld { threads }
    }
}

impl World for TokioWorld {
    fn now(&self) -> Moment {
        clock::now()
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(span))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(self.threads.spawn(task));
    }
}

impl Process for TokioWorld {
    fn end(&self, why: &str) {
        critical_task::end(why)
    }
}
