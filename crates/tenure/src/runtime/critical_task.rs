//! Tasks that a node cannot run without.
//!
//! If one of these tasks died while another kept renewing the session, the node would hold flows that it no longer
//! manages. It is better to abort the process: its session then ends and other nodes take over.

use std::{
    future::Future,
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::FutureExt as _;
use tenure_connect::world::World;
use tracing::Level;

use super::stderr;

/// Set during an orderly shutdown, once critical tasks are allowed to exit.
static IS_SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);

/// Extends [`World`], which provides time and tasks, with a way to abort the process.
pub trait Process: World {
    /// Aborts the process immediately, without handing over any flows. No task of the process runs afterwards.
    fn end(&self, why: &str);
}

/// Spawns a task that must run for as long as the process. If the task returns or panics, the process aborts
/// immediately, without handing over any flows.
pub fn spawn(process: &Arc<dyn Process>, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    let this = Arc::clone(process);
    process.spawn(Box::pin(async move {
        let ended = std::panic::AssertUnwindSafe(task).catch_unwind().await;
        let how = if ended.is_ok() { "exited unexpectedly" } else { "panicked" };
        if !IS_SHUTTING_DOWN.load(Ordering::SeqCst) {
            this.end(&format!("{what} {how}"));
        }
    }));
}

/// Allows critical tasks to exit from now on without aborting the process. During an orderly shutdown the tasks are
/// dropped one by one, so the remaining tasks find their channels closed and return.
pub(super) fn allow_exit() {
    IS_SHUTTING_DOWN.store(true, Ordering::SeqCst);
}

/// Aborts the process immediately, without handing over any flows.
pub fn end(why: &str) -> ! {
    stderr::write_line(
        Level::ERROR,
        format_args!(
            "tenure: {why}; this node cannot continue and is aborting so that other nodes take over its flows"
        ),
    );
    stderr::flush(stderr::FLUSH_TIMEOUT);
    process::abort();
}

#[cfg(test)]
mod tests {
    use std::{sync::Mutex, time::Duration};

    use futures_util::future::BoxFuture;
    use tenure_core::moment::Moment;

    use super::*;

    /// A test process that runs tasks immediately, and records the reasons for aborting instead of aborting.
    #[derive(Default)]
    struct RecordingProcess(Mutex<Vec<String>>);

    impl World for RecordingProcess {
        fn now(&self) -> Moment {
            Moment(0)
        }

        fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
            Box::pin(async {})
        }

        fn spawn(&self, task: BoxFuture<'static, ()>) {
            task.now_or_never().unwrap();
        }
    }

    impl Process for RecordingProcess {
        fn end(&self, why: &str) {
            self.0.lock().unwrap().push(why.to_owned());
        }
    }

    #[test]
    fn a_task_that_ends_ends_the_process_unless_that_is_ending_in_order() {
        let recording = Arc::new(RecordingProcess::default());
        let process: Arc<dyn Process> = recording.clone();
        spawn(&process, "one", async {});
        allow_exit();
        spawn(&process, "another", async {});
        assert_eq!(*recording.0.lock().unwrap(), ["one exited unexpectedly"]);
    }
}
