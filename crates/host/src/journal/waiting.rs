//! Reports why a node's startup is delayed.

use std::time::Duration;

use tenure_document::moment::Moment;
use tenure_node::runtime::clock;
use tenure_store_embedded::WaitHook;
use tenure_system::stderr;
use tracing::Level;

/// Interval at which the reason for the delay is logged again if it has not changed.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Reports the reason for a delayed startup to `/readyz` and to the log.
#[derive(Default)]
pub(super) struct WaitReporter {
    hook: WaitHook,
    last: String,
    logged_at: Option<Moment>,
}

impl WaitReporter {
    pub(super) fn new(hook: &WaitHook) -> WaitReporter {
        WaitReporter { hook: hook.clone(), ..WaitReporter::default() }
    }

    pub(super) fn report(&mut self, level: Level, reason: &str) {
        if self.last != reason || self.logged_at.is_none_or(|at| clock::now().since(at) >= LOG_INTERVAL) {
            stderr::write_line(level, format_args!("{reason}"));
            self.logged_at = Some(clock::now());
        }
        self.hook.report(reason, &mut self.last);
    }
}
