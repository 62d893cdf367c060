//! How the cluster goes on when the database has forgotten acknowledged commits.
//!
//! A server that knew one says so in the journal ([`Entry::Lost`]): from then on no server serves anybody. When no holder of a
//! lease can count on a forgotten answer any more, one server makes what is left fit to go on from ([`Entry::Restored`] and
//! the commits after it), and lets all serve again ([`Entry::Resumed`]). If it does not come to an end, another begins anew.

use std::time::Duration;

use tenure_store::{prefixes::Prefixes, state::Command};
use tokio::time::Instant;
use tracing::{debug, error, warn};

use crate::{
    appender::{Appender, Draft, Placed, Trouble},
    entry::{Entry, Unreadable},
    pieces,
    replica::Mark,
};

/// Who has not seen the journal for so long does not know whether others went on, and were served, meanwhile.
pub(crate) const UNSEEN: Duration = Duration::from_millis(1_500);

/// While nobody is served.
pub(crate) struct Pause {
    /// Since when, by this server's clock, nothing has been added to the journal.
    pub(crate) since: Instant,
    /// The journal's last entry. Its number alone may be that of another one, from before a further loss.
    last: Option<Mark>,
}

impl Appender {
    /// Does what is due now, if something is lost.
    pub(crate) async fn go_on_after_a_loss(&mut self) -> Result<(), Unreadable> {
        let (missing, suspended, last) = {
            let seen = &mut *self.shared.seen();
            seen.missing = seen.unsettled();
            (seen.missing, seen.replica.suspended, seen.replica.last)
        };
        if let Some(missing) = missing.filter(|missing| suspended < Some(missing.clock)) {
            // Its silence has not begun, whatever went before.
            self.pause = None;
            // Where a read went to a replica that lags, this is not the end of the log, and nothing is written.
            self.put_once(Entry::Lost { clock: missing.clock }).await;
            return Ok(());
        }
        let Some(clock) = suspended else {
            self.pause = None;
            return Ok(());
        };
        let silence = self.shared.seen().replica.state.silence(self.shared.settings.recovery.silence);
        let pause = self.pause.get_or_insert_with(|| {
            error!(
                "the database has forgotten acknowledged commits; the cluster goes on with what is left in {silence:?}"
            );
            Pause { since: Instant::now(), last }
        });
        if pause.last != last {
            // Somebody is at it.
            *pause = Pause { since: Instant::now(), last };
        }
        if pause.since.elapsed() < silence || self.looked.elapsed() > self.max_unseen() {
            return Ok(());
        }
        match self.restore(clock).await {
            Ok(true) => warn!("the cluster goes on with what the database has not forgotten"),
            Ok(false) => (),
            Err(Trouble::Failed(failed)) => debug!("the cluster cannot go on yet: {failed}"),
            Err(Trouble::Unreadable(unreadable)) => return Err(unreadable),
        }
        Ok(())
    }

    /// [`UNSEEN`], scaled with the RPC timeout: otherwise a recovery could never finish on a slow database.
    pub(crate) fn max_unseen(&self) -> Duration {
        self.shared.settings.scale.apply(UNSEEN)
    }

    /// Whether this server has brought it to an end, and no other got in between.
    async fn restore(&mut self, least: u64) -> Result<bool, Trouble> {
        let recovery = self.shared.settings.recovery;
        let clock = least.max((recovery.clock)());
        if !self.say(Entry::Restored { clock }).await? {
            return Ok(false);
        }
        let left = self.shared.seen().replica.state.read(&Prefixes::all());
        let commits = (recovery.begin)(&left, clock).map_err(|why| Unreadable::Damaged { why })?;
        for commit in commits {
            let (pieces, last) = pieces::entries(vec![Command::Txn(commit)]);
            for entry in pieces.into_iter().chain([last]) {
                if !self.say(entry).await? {
                    return Ok(false);
                }
            }
        }
        self.say(Entry::Resumed).await
    }

    /// Puts an entry right after the last one that this server knows. False if another one is there or behind it, or if
    /// it took so long that others may have gone on: then the silence begins anew.
    async fn say(&mut self, entry: Entry) -> Result<bool, Trouble> {
        let until = self.until();
        let (began, at) = (Instant::now(), self.shared.seen().replica.next());
        match self.place(Draft::of(entry), until).await {
            Ok(Placed::Here(_)) => {
                Ok(self.shared.seen().replica.next() == at + 1 && began.elapsed() <= self.max_unseen())
            }
            Ok(Placed::Taken(_)) => Ok(false),
            Err(undone) => Err(undone.why),
        }
    }
}
