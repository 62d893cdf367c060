//! Settings of the journal store.

use std::{fmt, io, sync::Arc, time::Duration};

use tenure_store::{PROGRESS_INTERVAL, Snapshot, TimeoutScale, Txn};

use crate::entry::Unreadable;

/// Allowance for a poll timer that fires late. The default poll interval is shorter than [`PROGRESS_INTERVAL`] by this
/// amount.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(50);
/// The default for [`Settings::request_timeout`].
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The journal settings of one server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The server's name, for display.
    pub name: String,
    /// The address at which other nodes reach the server.
    pub addr: String,
    /// How long a request is retried while the database does not respond.
    pub request_timeout: Duration,
    /// The factor that lengthens the default intervals, which assume a fast database. Set it with [`Settings::scaled`].
    pub scale: TimeoutScale,
    /// The interval between polls for other servers' writes and for expired leases. Idle watches receive the latest
    /// revision at the same interval. The default is 200 ms.
    pub poll_interval: Duration,
    /// Limits the grace period after a database outage. Servers reconnect at different times, so the leases' TTLs start
    /// again only after a period as long as the outage, or after this limit. The default is 30 seconds.
    pub max_outage_grace: Duration,
    /// How long this server waited for the database before it opened the journal. That time counts as an outage.
    pub startup_wait: Duration,
    /// The number of entries between two snapshots.
    pub entries_per_snapshot: u64,
    /// How to recover if the database loses commits.
    pub recovery: Recovery,
    /// Callbacks for events in the journal.
    pub hooks: Hooks,
}

/// Settings for recovery after the database has lost acknowledged commits, which happens after a failover to a lagging
/// replica or a restore from a backup.
#[derive(Clone, Copy, Debug)]
pub struct Recovery {
    /// How long to stop serving clients after the database has lost commits. Lease holders may still be relying on
    /// responses that were based on the lost commits. The pause must be long enough for all of them to stop doing so.
    pub silence: Duration,
    /// Returns the wall-clock time in Unix seconds. It is used to make new revisions and IDs higher than all earlier
    /// ones.
    pub clock: fn() -> u64,
    /// Returns the transactions to commit during a recovery, before the store serves clients again. The arguments are
    /// the state that the database still has, and the time of the recovery in Unix seconds.
    pub begin: fn(&Snapshot, u64) -> io::Result<Vec<Txn>>,
}

/// Callbacks for events in the journal. They must not block.
#[derive(Clone)]
pub struct Hooks {
    /// Called after this server has appended an entry, so that other servers can be prompted to poll.
    pub appended: Arc<dyn Fn() + Send + Sync>,
    /// Called if this release cannot read the journal. The store serves no more requests, and the process should exit.
    pub unreadable: Arc<dyn Fn(Unreadable) + Send + Sync>,
}

impl Settings {
    /// Returns the default settings for a server with the given name and address.
    pub fn new(name: impl Into<String>, addr: impl Into<String>, recovery: Recovery) -> Settings {
        Settings {
            name: name.into(),
            addr: addr.into(),
            request_timeout: REQUEST_TIMEOUT,
            scale: TimeoutScale::default(),
            poll_interval: PROGRESS_INTERVAL - MAX_TIMER_DELAY,
            max_outage_grace: Duration::from_secs(30),
            startup_wait: Duration::ZERO,
            entries_per_snapshot: 10_000,
            recovery,
            hooks: Hooks::default(),
        }
    }

    /// Scales all timeouts by `scale`.
    pub fn scaled(self, scale: TimeoutScale) -> Settings {
        Settings { request_timeout: scale.apply(REQUEST_TIMEOUT), scale, ..self }
    }
}

impl Default for Hooks {
    /// Returns hooks that do nothing except log an unreadable journal.
    fn default() -> Hooks {
        Hooks { appended: Arc::new(|| ()), unreadable: Arc::new(|why| tracing::error!("{why}")) }
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}
