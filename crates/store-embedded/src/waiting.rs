//! Reports why a server's start is waiting.

use std::{fmt, sync::Arc};

/// Called with a sentence for people whenever the reason changes why a start is waiting. The sentence names the
/// addresses, the cause and the remedy. The hook must return at once.
#[derive(Clone)]
pub struct WaitHook(Arc<dyn Fn(&str) + Send + Sync>);

impl WaitHook {
    /// Calls `hook` with each new reason.
    pub fn new(hook: impl Fn(&str) + Send + Sync + 'static) -> WaitHook {
        WaitHook(Arc::new(hook))
    }

    /// Reports `reason` unless it equals `last`, which is then updated.
    pub fn report(&self, reason: &str, last: &mut String) {
        if last != reason {
            (self.0)(reason);
            reason.clone_into(last);
        }
    }
}

impl Default for WaitHook {
    /// Does nothing: the reason is also logged.
    fn default() -> WaitHook {
        WaitHook::new(|_| {})
    }
}

impl fmt::Debug for WaitHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WaitHook")
    }
}
