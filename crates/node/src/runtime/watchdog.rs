//! Detects whether the data path's threads are still making progress.
//!
//! A node whose pipelines block every data thread cannot run its flows, but the control threads would keep renewing its
//! session. Renewals therefore require a recent heartbeat from the data threads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tenure_connector::world::World;
use tenure_document::moment::Moment;

/// How often the data threads record a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a heartbeat after which the data threads count as blocked. The timeout is generous, because moving
/// flows off a machine that is merely slow does not help if the other machines are just as slow.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// If this much time passes between two heartbeat checks, the whole process must have been paused, including the data
/// threads.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(3);

/// Monitors the heartbeat of the data path's threads.
#[derive(Debug)]
pub struct Watchdog {
    last: Arc<AtomicU64>,
    checked_at: Moment,
    missed: bool,
}

/// The result of a heartbeat check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Beat {
    /// The threads have run recently.
    Alive,
    /// This check is the first to find the threads blocked.
    Stopped,
    /// The threads are still blocked.
    Missing,
}

impl Watchdog {
    /// Starts the heartbeat task on `threads`, the threads to monitor.
    pub fn start(threads: &Arc<dyn World>) -> Watchdog {
        let now = threads.now();
        let watchdog = Watchdog { last: Arc::new(AtomicU64::new(now.0)), checked_at: now, missed: false };
        let (last, world) = (Arc::clone(&watchdog.last), Arc::clone(threads));
        threads.spawn(Box::pin(async move {
            loop {
                last.store(world.now().0, Ordering::Relaxed);
                world.sleep(HEARTBEAT_INTERVAL).await;
            }
        }));
        watchdog
    }

    /// Checks the heartbeat. Call this about once a second.
    pub fn check(&mut self, now: Moment) -> Beat {
        if now.since(self.checked_at) >= PAUSE_THRESHOLD {
            // The process was frozen or the machine was suspended, so restart the timeout.
            self.last.fetch_max(now.0, Ordering::Relaxed);
        }
        self.checked_at = now;
        let silent = now.since(Moment(self.last.load(Ordering::Relaxed))) > HEARTBEAT_TIMEOUT;
        let missed = std::mem::replace(&mut self.missed, silent);
        match (silent, missed) {
            (false, _) => Beat::Alive,
            (true, false) => Beat::Stopped,
            (true, true) => Beat::Missing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{clock, tokio_world::TokioWorld},
        *,
    };

    fn blocked() -> (tokio::runtime::Runtime, Watchdog) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let threads: Arc<dyn World> = Arc::new(TokioWorld::on(runtime.handle().clone()));
        let watchdog = Watchdog::start(&threads);
        (runtime, watchdog)
    }

    /// Checks the watchdog once a second for `span`, and returns the last result.
    fn check_for(watchdog: &mut Watchdog, from: Moment, span: Duration) -> Beat {
        let seconds = span.as_secs();
        (1..=seconds).map(|second| watchdog.check(from.after(Duration::from_secs(second)))).last().unwrap()
    }

    #[test]
    fn the_watchdog_reports_stalled_threads_until_they_run_again() {
        let (runtime, mut watchdog) = blocked();
        let began = watchdog.checked_at;
        assert_eq!(check_for(&mut watchdog, began, HEARTBEAT_TIMEOUT), Beat::Alive);
        let later = began.after(HEARTBEAT_TIMEOUT);
        assert_eq!(watchdog.check(later.after(Duration::from_secs(1))), Beat::Stopped);
        assert_eq!(watchdog.check(later.after(Duration::from_secs(2))), Beat::Missing);
        runtime.block_on(tokio::task::yield_now());
        assert_eq!(watchdog.check(clock::now()), Beat::Alive);
    }

    #[test]
    fn a_pause_of_the_entire_process_is_not_reported_as_stalled_threads() {
        let (_runtime, mut watchdog) = blocked();
        let thawed = clock::now().after(HEARTBEAT_TIMEOUT * 3);
        assert_eq!(watchdog.check(thawed), Beat::Alive);
        assert_eq!(check_for(&mut watchdog, thawed, HEARTBEAT_TIMEOUT + Duration::from_secs(2)), Beat::Missing);
    }
}
