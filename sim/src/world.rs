//! The environment that a simulated process gets in place of a real machine.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_document::moment::Moment;
use tenure_node::runtime::critical_task::Process;

use crate::{
    event::Event,
    executor::{Executor, Pid, lock},
    history::History,
    time::Clock,
};

/// The clock of a machine, shared by its processes.
pub type SharedClock = Arc<Mutex<Clock>>;

/// Lets one process read its clock, spawn tasks and exit.
#[derive(Clone)]
pub struct Body {
    /// The executor that runs all tasks.
    pub executor: Arc<Executor>,
    /// Which process.
    pub pid: Pid,
    /// Its machine's clock.
    pub clock: SharedClock,
    /// The event log, in which the process's exit is recorded.
    pub history: History,
}

impl World for Body {
    fn now(&self) -> Moment {
        lock(&self.clock).look(self.executor.now())
    }

    fn unix_micros(&self) -> i64 {
        self.executor.now().0 as i64
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        let truly = lock(&self.clock).truly(span);
        Box::pin(self.executor.sleep(truly))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.executor.spawn(self.pid, task);
    }
}

impl Process for Body {
    fn end(&self, why: &str) {
        self.history.record(Event::GaveUp { pid: self.pid, why: why.to_owned() });
        self.history.record(Event::Down(self.pid));
        self.executor.kill(self.pid);
    }
}
