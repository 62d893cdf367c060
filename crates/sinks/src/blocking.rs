//! Runs the blocking work of sinks on separate threads. For example, opening a sink reads files (secrets, certificates,
//! symbolic links), and a hung disk must not block the caller's runtime.

use std::sync::Arc;

use tokio::{runtime::Handle, sync::Semaphore};

/// Maximum number of threads that may be blocked on files at the same time. Without a limit, a node that starts with
/// thousands of flows would start thousands of threads.
const MAX_THREADS: usize = 16;

/// A handle for running blocking work on a limited number of threads. Clones share the limit.
#[derive(Clone)]
pub(crate) struct BlockingPool(Arc<Semaphore>);

impl Default for BlockingPool {
    fn default() -> BlockingPool {
        BlockingPool::new(MAX_THREADS)
    }
}

impl BlockingPool {
    /// Creates a pool that runs at most `threads` pieces of work at a time.
    pub(crate) fn new(threads: usize) -> BlockingPool {
        BlockingPool(Arc::new(Semaphore::new(threads)))
    }

    /// Runs `work` on a blocking thread and propagates its panic, if any. Must be awaited inside a Tokio runtime.
    /// Dropping the future does not cancel work that has started, so the work must be safe to leave running.
    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        // The semaphore is never closed. If it were, the work would still run, only without the limit.
        let permit = self.0.acquire_owned().await.ok();
        let work = move || {
            let _permit = permit;
            work()
        };
        match Handle::current().spawn_blocking(work).await {
            Ok(done) => done,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // Never return. The task is cancelled only when the runtime shuts down, and then no caller needs a
                // result.
                Err(_) => std::future::pending().await,
            },
        }
    }
}
