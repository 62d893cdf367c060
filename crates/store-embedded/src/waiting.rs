//! Reports why a server's startup is waiting.

use std::{fmt, sync::Arc};

/// A hook that is called whenever the reason for a delayed startup changes. The human-readable reason names the
/// addresses, the cause and the remedy. The hook must not block.
#[derive(Clone)]
pub struct WaitHook(Arc<dyn Fn(&str) + Send + Sync>);

impl WaitHook {
    /// Creates a hook that calls `hook` with each new reason.
    pub fn new(hook: impl Fn(&str) + Send + Sync + 'static) -> WaitHook {
        WaitHook(Arc::new(hook))
    }

    /// Reports `reason` if it differs from `last`, and then stores it in `last`.
    pub fn report(&self, reason: &str, last: &mut String) {
        if last != reason {
            (self.0)(reason);
            reason.clone_into(last);
        }
    }
}

impl Default for WaitHook {
    /// Returns a hook that does nothing. The reason is logged in any case.
    fn default() -> WaitHook {
        WaitHook::new(|_| {})
    }
}

impl fmt::Debug for WaitHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WaitHook")
    }
}
