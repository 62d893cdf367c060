//! How a server treats the journal.

use std::{fmt, sync::Arc, time::Duration};

use tenure_store::{PROGRESS_INTERVAL, Snapshot, TimeoutScale, Txn};

use crate::entry::Unreadable;

/// The part of [`PROGRESS_INTERVAL`] that is left for a timer that fires late.
const TIMER_ALLOWANCE: Duration = Duration::from_millis(50);
/// The default of [`Settings::patience`].
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How a server treats the journal.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Its name, for people.
    pub name: String,
    /// Where others reach it.
    pub addr: String,
    /// So long a call is offered to a database that does not answer.
    pub patience: Duration,
    /// Lengthens the intervals that assume a fast database. Set it with [`Settings::scaled`].
    pub scale: TimeoutScale,
    /// The pause between two polls for other servers' writes and for expired leases. Idle watches receive the latest
    /// revision at the same interval. Default 200 ms.
    pub look: Duration,
    /// A snapshot is taken every so many entries.
    pub snapshot_every: u64,
    /// What to do when the database has forgotten something.
    pub recovery: Recovery,
    /// What is told and called.
    pub hooks: Hooks,
}

/// How to go on when the database has forgotten acknowledged commits: after a failover to a replica that lagged, or from
/// a backup.
#[derive(Clone, Copy, Debug)]
pub struct Recovery {
    /// So long nobody is served, until no holder of a lease counts on a forgotten answer any more.
    pub silence: Duration,
    /// The wall clock, in Unix seconds: what is given out then is above all that was before.
    pub clock: fn() -> u64,
    /// The commits that come before all others, told from all that is left, and the clock.
    pub begin: fn(&Snapshot, u64) -> Result<Vec<Txn>, String>,
}

/// What a server calls; each must return at once.
#[derive(Clone)]
pub struct Hooks {
    /// There is more in the journal: others may want to look.
    pub appended: Arc<dyn Fn() + Send + Sync>,
    /// This release cannot read the journal. The store answers nothing more, and the process should end.
    pub unreadable: Arc<dyn Fn(Unreadable) + Send + Sync>,
}

impl Settings {
    /// The defaults, for a server of that name and address.
    pub fn new(name: impl Into<String>, addr: impl Into<String>, recovery: Recovery) -> Settings {
        Settings {
            name: name.into(),
            addr: addr.into(),
            patience: REQUEST_TIMEOUT,
            scale: TimeoutScale::default(),
            look: PROGRESS_INTERVAL - TIMER_ALLOWANCE,
            snapshot_every: 10_000,
            recovery,
            hooks: Hooks::default(),
        }
    }

    /// These settings with all timeouts following `scale`.
    pub fn scaled(self, scale: TimeoutScale) -> Settings {
        Settings { patience: scale.apply(REQUEST_TIMEOUT), scale, ..self }
    }
}

impl Default for Hooks {
    /// Tells nobody.
    fn default() -> Hooks {
        Hooks { appended: Arc::new(|| ()), unreadable: Arc::new(|why| tracing::error!("{why}")) }
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}
