//! Tasks that a node cannot run without.
//!
//! If one of these tasks died while another kept renewing the session, the node would hold flows that it no longer
//! manages. It is better to stop the whole node: its session then ends and other nodes take over.

use std::{future::Future, process, sync::Arc};

use futures_util::FutureExt as _;
use tenure_connector::world::World;
use tenure_system::stderr;
use tracing::Level;

/// Extends [`World`], which provides time and tasks, with a way to stop a node after a fatal error.
pub trait Process: World {
    /// Stops the node immediately, without handing over any flows. No task of the node runs afterwards.
    fn end(&self, why: &str);

    /// Returns whether critical tasks may exit. During an orderly shutdown the tasks are dropped one by one, so the
    /// remaining tasks find their channels closed and return.
    fn is_shutting_down(&self) -> bool {
        false
    }
}

/// Spawns a task that must run for as long as the node. If the task returns or panics, the node stops immediately,
/// without handing over any flows.
pub fn spawn(process: &Arc<dyn Process>, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    let this = Arc::clone(process);
    process.spawn(Box::pin(async move {
        let ended = std::panic::AssertUnwindSafe(task).catch_unwind().await;
        let how = if ended.is_ok() { "exited unexpectedly" } else { "panicked" };
        if !this.is_shutting_down() {
            this.end(&format!("{what} {how}"));
        }
    }));
}

/// Prints the reason and aborts the process. Logging the reason would not work, because the process would abort before
/// the log thread could write the line.
pub fn abort_process(why: &str) -> ! {
    stderr::write_line(
        Level::ERROR,
        format_args!(
            "tenure: {why}; this node cannot continue and is aborting so that other nodes take over its flows"
        ),
    );
    stderr::flush(stderr::FLUSH_TIMEOUT);
    process::abort();
}
