//! Recovery after the database has lost acknowledged commits.
//!
//! A server that had applied one of the lost commits appends [`Entry::Lost`], and from then on no server serves
//! clients. The servers wait until no lease holder can still be relying on a response that was based on the lost
//! commits. One server then restores the surviving state, by appending [`Entry::Restored`] and the commits that follow
//! it, and reopens the store with [`Entry::Resumed`]. If that server does not finish, another one starts the restore
//! again.

use std::time::Duration;

use tenure_store::{prefixes::Prefixes, state::Command};
use tokio::time::Instant;
use tracing::{debug, error, warn};

use crate::{
    appender::{Appender, AppenderError, Draft, Placed},
    entry::{Entry, Unreadable},
    pieces,
    replica::Mark,
};

/// Maximum age of a server's last read of the journal when it performs a restore. With an older read, the server cannot
/// know whether other servers have resumed and served clients in the meantime.
pub(crate) const MAX_VIEW_AGE: Duration = Duration::from_millis(1_500);

/// The waiting period before a restore, during which no client is served.
pub(crate) struct RecoveryWait {
    /// When this server last saw the journal change, on its own clock. The waiting period is measured from this time.
    pub(crate) since: Instant,
    /// The number and tag of the journal's last entry. The tag is needed because, after a second loss, a different
    /// entry could have the same number.
    last: Option<Mark>,
}

impl Appender {
    /// Performs the next step of recovery, if commits have been lost.
    pub(crate) async fn advance_recovery(&mut self) -> Result<(), Unreadable> {
        let (missing, suspended, last) = {
            let seen = &mut *self.shared.applied();
            seen.missing = seen.unresolved_missing();
            (seen.missing, seen.replica.suspended, seen.replica.last)
        };
        if let Some(missing) = missing.filter(|missing| suspended < Some(missing.clock)) {
            // The waiting period for this loss has not started yet, so time spent waiting for an earlier loss does not
            // count.
            self.pause = None;
            // If nothing was lost and this server only read from a lagging replica, the log already has an entry at
            // this position, so the conditional write has no effect.
            self.put_once(Entry::Lost { clock: missing.clock }).await;
            return Ok(());
        }
        let Some(clock) = suspended else {
            self.pause = None;
            return Ok(());
        };
        let silence = self.shared.applied().replica.state.silence(self.shared.settings.recovery.silence);
        let pause = self.pause.get_or_insert_with(|| {
            error!(
                "the database has lost acknowledged commits; waiting {silence:?} before the cluster resumes \
                 from the remaining data"
            );
            RecoveryWait { since: Instant::now(), last }
        });
        if pause.last != last {
            // Another server is working on the recovery, so restart the waiting period.
            *pause = RecoveryWait { since: Instant::now(), last };
        }
        if pause.since.elapsed() < silence || self.caught_up_at.elapsed() > self.max_view_age() {
            return Ok(());
        }
        match self.restore(clock).await {
            Ok(true) => {
                warn!("recovered from lost commits; the cluster has resumed from the data that the database still has")
            }
            Ok(false) => (),
            Err(AppenderError::Transient(failed)) => debug!("cannot recover from lost commits yet: {failed}; retrying"),
            Err(AppenderError::Unreadable(unreadable)) => return Err(unreadable),
        }
        Ok(())
    }

    /// Returns [`MAX_VIEW_AGE`] scaled with the RPC timeout. Without scaling, a recovery could never finish on a slow
    /// database.
    pub(crate) fn max_view_age(&self) -> Duration {
        self.shared.settings.scale.apply(MAX_VIEW_AGE)
    }

    /// Restores the surviving state and reopens the store. Returns false if the restore was interrupted, for example
    /// because another server appended an entry.
    async fn restore(&mut self, min_clock: u64) -> Result<bool, AppenderError> {
        let recovery = self.shared.settings.recovery;
        let clock = min_clock.max((recovery.clock)());
        if !self.append_exclusively(Entry::Restored { clock }).await? {
            return Ok(false);
        }
        let surviving = self.shared.applied().replica.state.read(&Prefixes::all());
        let commits = (recovery.begin)(&surviving, clock).map_err(|why| Unreadable::Damaged { why })?;
        for commit in commits {
            let (pieces, last) = pieces::entries(vec![Command::Txn(commit)]);
            for entry in pieces.into_iter().chain([last]) {
                if !self.append_exclusively(entry).await? {
                    return Ok(false);
                }
            }
        }
        self.append_exclusively(Entry::Resumed).await
    }

    /// Appends an entry directly after the last one that this server knows. Returns false if another entry is at or
    /// after that position, or if the write took so long that other servers may have resumed. The waiting period then
    /// starts again.
    async fn append_exclusively(&mut self, entry: Entry) -> Result<bool, AppenderError> {
        let deadline = self.deadline();
        let (began, at) = (Instant::now(), self.shared.applied().replica.next());
        match self.place(Draft::of(entry), deadline).await {
            Ok(Placed::Here(_)) => {
                Ok(self.shared.applied().replica.next() == at + 1 && began.elapsed() <= self.max_view_age())
            }
            Ok(Placed::Taken(_)) => Ok(false),
            Err(failure) => Err(failure.why),
        }
    }
}
