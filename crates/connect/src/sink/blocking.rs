//! Runs the blocking part of opening a sink on separate threads. Opening a sink reads files (secrets, certificates,
//! symbolic links), and a hung disk must not block the caller's runtime.

use std::sync::Arc;

use tokio::{runtime::Handle, sync::Semaphore};

/// Maximum number of threads that may be blocked on files at the same time. Without a limit, a node that starts with
/// thousands of flows would start thousands of threads.
const AT_ONCE: usize = 16;

/// A handle for running blocking work on a limited number of threads. Clones share the limit.
#[derive(Clone)]
pub(crate) struct Opening(Arc<Semaphore>);

impl Default for Opening {
    fn default() -> Opening {
        Opening(Arc::new(Semaphore::new(AT_ONCE)))
    }
}

impl Opening {
    /// Runs `work` on a blocking thread and propagates its panic, if any. Must be awaited inside a Tokio runtime.
    /// Dropping the future does not cancel work that has started, so the work must be safe to leave running.
    pub(crate) async fn elsewhere<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        // The semaphore is never closed. If it were, the work would still run, only without the limit.
        let turn = self.0.acquire_owned().await.ok();
        let work = move || {
            let _turn = turn;
            work()
        };
        match Handle::current().spawn_blocking(work).await {
            Ok(done) => done,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The task is cancelled only when the runtime shuts down, and then no caller needs a result.
                Err(_) => std::future::pending().await,
            },
        }
    }
}
