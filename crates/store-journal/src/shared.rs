//! What the tasks of one server share.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tenure_store::{Snapshot, Unavailable, feed::WatchHub, prefixes::Prefixes, state::Reply};
use tokio::sync::{Notify, watch};
use tracing::warn;

use crate::{
    database::Database,
    entry::Entry,
    leases::Renewed,
    replica::{Mark, Replica},
    settings::Settings,
};

pub(crate) struct Shared {
    pub(crate) database: Database,
    pub(crate) settings: Settings,
    /// Wakes the appender: others have appended.
    pub(crate) more: Notify,
    pub(crate) renewed: Renewed,
    seen: Mutex<AppliedState>,
}

/// The state as this server knows it, and those who watch it.
#[derive(Default)]
pub(crate) struct AppliedState {
    pub(crate) replica: Replica,
    pub(crate) hub: WatchHub,
    /// Until it turns up again or is made good, nobody is served.
    pub(crate) missing: Option<Missing>,
    /// The state as of `missing`, until it is known whether that was a loss or a lagging read.
    before_missing: Option<Snapshot>,
    /// The state before a confirmed loss, until the application takes it.
    pub(crate) lost: Option<Snapshot>,
    /// The replica's, for those who wait for another one.
    pub(crate) cluster: watch::Sender<u128>,
}

/// What this server knew, and the database does not show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Missing {
    /// The last entry of it.
    pub(crate) last: Mark,
    /// Nothing of it is given out twice from this clock on.
    pub(crate) clock: u64,
    pub(crate) cluster: u128,
}

/// Numbers that nobody else draws.
pub(crate) fn draw() -> u64 {
    getrandom::u64().expect("the operating system gives random numbers")
}

impl Shared {
    pub(crate) fn new(database: Database, settings: Settings) -> Shared {
        Shared { database, settings, more: Notify::new(), renewed: Renewed::default(), seen: Mutex::default() }
    }

    pub(crate) fn seen(&self) -> MutexGuard<'_, AppliedState> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AppliedState {
    /// Itself, if clients may be served.
    pub(crate) fn open(&mut self) -> Result<&mut AppliedState, Unavailable> {
        match self.unsettled().is_some() || self.replica.suspended.is_some() {
            false => Ok(self),
            true => Err(Unavailable {
                why: "the database has forgotten acknowledged commits; the cluster goes on when nobody counts on them any more"
                    .to_owned(),
            }),
        }
    }

    /// What is missing, unless this history is beyond it by now.
    pub(crate) fn unsettled(&self) -> Option<Missing> {
        self.missing.filter(|missing| !self.replica.is_beyond(missing.clock))
    }

    pub(crate) fn apply(&mut self, mark: Mark, entry: Entry) -> Vec<Reply> {
        let again = matches!(entry, Entry::Restored { .. });
        let replies = self.replica.apply(mark, entry);
        // It was no loss, but a read of a replica that lags.
        self.missing = self.missing.filter(|missing| missing.last != mark);
        if again {
            self.hub.cut();
        }
        self.tell_cluster();
        self.confirm_loss();
        replies
    }

    /// Goes on from another state.
    pub(crate) fn replace(&mut self, replica: Replica) {
        self.hub.cut();
        self.replica = replica;
        self.missing = self.missing.filter(|missing| !self.replica.has(missing.last));
        self.tell_cluster();
        self.confirm_loss();
    }

    /// A loss is confirmed when the history moves beyond the missing entry without containing it.
    fn confirm_loss(&mut self) {
        if self.unsettled().is_none() {
            let confirmed = self.before_missing.take().filter(|_| self.missing.is_some());
            // If a second loss follows before the first is taken, the earlier state is the more complete one.
            self.lost = self.lost.take().or(confirmed);
        }
    }

    /// Where nothing is left of one, there is none until it is founded anew.
    fn tell_cluster(&self) {
        let known = self.replica.cluster;
        self.cluster.send_if_modified(|told| known != 0 && std::mem::replace(told, known) != known);
    }

    /// Goes back to what the database still has.
    pub(crate) fn lose(&mut self, left: Replica) {
        let Some(last) = self.replica.last else { return };
        warn!(
            entry = last.at,
            "the database does not show the last entry of the journal: it has forgotten it, or a read went to a replica that lags"
        );
        let known = Missing { last, clock: self.replica.state.least_clock(), cluster: self.replica.cluster };
        let most = |missing: &Missing| (missing.clock, missing.last.at);
        self.missing = self.missing.into_iter().chain([known]).max_by_key(most);
        if self.missing == Some(known) {
            self.before_missing = Some(self.replica.state.read(&Prefixes::all()));
        }
        self.replace(left);
    }
}
