//! Recovery after the database has lost acknowledged commits.
//!
//! A server that had applied one of the lost commits appends [`Entry::Lost`]. From then on, no server serves clients.
//! Lease holders may still rely on responses that were based on the lost commits, so the servers wait until that is no
//! longer possible.
//!
//! One server then restores the remaining state by appending [`Entry::Restored`], followed by the restoring commits. It
//! reopens the store with [`Entry::Resumed`]. If that server does not finish, another server starts the restore again.

use std::time::Duration;

use tenure_store::{prefixes::Prefixes, state::Command};
use tokio::time::Instant;
use tracing::{debug, error, warn};

use super::{Appender, AppenderError, Draft, Placed};
use crate::{
    entry::{Entry, Unreadable},
    pieces,
    replica::Mark,
};

/// A server may restore the state only if it has read the journal within this time. If its last read is older, other
/// servers may have resumed serving clients since then.
pub(crate) const MAX_VIEW_AGE: Duration = Duration::from_millis(1_500);

/// The waiting period before a restore, during which no client is served.
pub(crate) struct RecoveryWait {
    /// When this server last saw the journal change, on its own clock. The waiting period is measured from this time.
    pub(crate) since: Instant,
    /// The position and tag (random ID) of the journal's last entry. The position alone is not enough. If the database
    /// loses commits again, a different entry could take the same position.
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
            // This is a new loss of commits, so restart the waiting period. Time spent waiting after an earlier loss
            // does not count.
            self.pause = None;
            // This write is harmless if no commits were lost and this server merely read from a lagging replica. In
            // that case the log already has an entry at this position, so the conditional write has no effect.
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

    /// Restores the state that remains after the database lost commits, and reopens the store. Returns false if the
    /// restore was interrupted, for example because another server appended an entry.
    async fn restore(&mut self, min_clock: u64) -> Result<bool, AppenderError> {
        let recovery = self.shared.settings.recovery;
        let clock = min_clock.max((recovery.clock)());
        if !self.append_exclusively(Entry::Restored { clock }).await? {
            return Ok(false);
        }
        let surviving = self.shared.applied().replica.state.read(&Prefixes::all());
        let commits =
            (recovery.begin)(&surviving, clock).map_err(|error| Unreadable::Damaged { why: error.to_string() })?;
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

    /// Appends an entry directly after the last entry that this server has seen. Returns false if another entry exists
    /// at or after that position. Also returns false if the write took so long that other servers may have resumed
    /// serving clients. In both cases, the wait before the restore starts again.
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
