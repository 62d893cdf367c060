//! Handling of disk failures: the process exits.
//!
//! After a failed write or fsync, the kernel may already have dropped the dirty pages, so a later successful fsync
//! proves nothing. Continuing could acknowledge data that is not durable. Exiting and recovering from the disk is safe.

use std::{fmt, sync::Arc};

/// An error after which the process must not continue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fatal {
    /// A description of what failed, and where.
    pub what: String,
}

/// The handler for a [`Fatal`] error. It should not return. If it does, as in tests, the store serves no more requests.
#[derive(Clone)]
pub struct FatalHook(Arc<dyn Fn(Fatal) + Send + Sync>);

impl FatalHook {
    /// Creates a handler that calls `hook` when the engine cannot continue.
    pub fn new(hook: impl Fn(Fatal) + Send + Sync + 'static) -> FatalHook {
        FatalHook(Arc::new(hook))
    }

    pub(crate) fn trigger(&self, what: impl Into<String>) {
        (self.0)(Fatal { what: what.into() });
    }
}

impl Default for FatalHook {
    /// Logs the error and aborts the process.
    fn default() -> FatalHook {
        FatalHook::new(|fatal| {
            tracing::error!(
                "{fatal}; aborting the process; the server will recover from its data directory when it is restarted"
            );
            std::process::abort()
        })
    }
}

impl fmt::Debug for FatalHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FatalHook")
    }
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}
