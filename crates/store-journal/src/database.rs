//! The database as a server uses it: asked again while there is time, and known to be well or not.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

use crate::driver::{Driver, Failed, If, JournalRow, Page, Space};

/// A pause before a call that had no answer is made again.
const AGAIN: Duration = Duration::from_millis(20);
/// A database that does not do something for so long is told of in the log.
const SILENT: Duration = Duration::from_secs(2);
/// Renewals that are no further apart show that leases could be renewed all the time. A server renews its own once a second.
const RENEWABLE: Duration = Duration::from_millis(1_500);
/// After so long without one, somebody should try.
const UNSURE: Duration = Duration::from_millis(1_100);
/// What has not been tried again for so long says nothing about the database of now.
const RECENT: Duration = Duration::from_secs(4);

/// A driver, and how its database is.
pub(crate) struct Database {
    driver: Arc<dyn Driver>,
    health: Mutex<Health>,
}

/// How a database is, as far as a server knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DatabaseHealth {
    /// How long its last answer took.
    pub took: Duration,
    /// True if it has not answered for a while, or does not write.
    pub silent: bool,
}

/// What a database may do while it does not do the other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Verb {
    Read,
    Write,
}

const RENEWAL: (Space, Verb) = (Space::Lease, Verb::Write);

/// Calls of one kind that have failed, and none since that has not.
#[derive(Clone, Copy, Debug)]
struct Failing {
    since: Instant,
    last: Instant,
}

impl Failing {
    fn lasts(&self) -> Duration {
        self.last - self.since
    }
}

#[derive(Debug, Default)]
struct Health {
    took: Duration,
    failing: BTreeMap<(Space, Verb), Failing>,
    /// The first and the last of the renewals that show that leases could be renewed in between.
    renewable: Option<(Instant, Instant)>,
    /// The log says that something is wrong.
    told: bool,
}

impl Health {
    fn answered(&mut self, kind: (Space, Verb), took: Duration, now: Instant) {
        self.took = took;
        self.failing.remove(&kind);
        if kind == RENEWAL {
            let first = self.renewable.filter(|(_, last)| now - *last <= RENEWABLE).map_or(now, |(first, _)| first);
            self.renewable = Some((first, now));
        }
    }

    fn failed(&mut self, kind: (Space, Verb), begun: Instant, now: Instant) {
        self.failing.entry(kind).or_insert(Failing { since: begun, last: now }).last = now;
    }

    fn renewable_since(&self, now: Instant) -> Instant {
        self.renewable.filter(|(_, last)| now - *last <= RENEWABLE).map_or(now, |(first, _)| first)
    }

    fn is_silent(&self, now: Instant) -> bool {
        self.failing.values().any(|failing| failing.lasts() > SILENT && now - failing.last < RECENT)
    }
}

impl Database {
    pub(crate) fn new(driver: Arc<dyn Driver>) -> Database {
        Database { driver, health: Mutex::default() }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn pulse(&self) -> DatabaseHealth {
        let health = self.health();
        DatabaseHealth { took: health.took, silent: health.is_silent(Instant::now()) }
    }

    /// Whether it has to be tried if leases can be renewed.
    pub(crate) fn is_unsure(&self) -> bool {
        self.health().renewable.is_none_or(|(_, last)| last.elapsed() >= UNSURE)
    }

    /// Since when leases could be renewed, for all that this server knows: not before now, if it does not.
    pub(crate) fn renewable_since(&self) -> Instant {
        self.health().renewable_since(Instant::now())
    }

    /// A page of rows, asked for until there is one or the time is over.
    pub(crate) async fn read(&self, space: Space, from: u64, until: Instant) -> Result<Page, Failed> {
        loop {
            match self.once((space, Verb::Read), until, self.driver.read(space, from)).await {
                Err(failed) if Instant::now() + AGAIN >= until => return Err(failed),
                Err(_) => sleep(AGAIN).await,
                answered => return answered,
            }
        }
    }

    /// Tries to write a row, once: what follows from a missing answer is for the caller to find out.
    pub(crate) async fn put(
        &self,
        space: Space,
        row: JournalRow,
        condition: If,
        until: Instant,
    ) -> Result<bool, Failed> {
        self.once((space, Verb::Write), until, self.driver.put(space, row, condition)).await
    }

    /// Writes a row where none is, whatever becomes of answers. Whether it is there.
    pub(crate) async fn add(&self, space: Space, row: JournalRow, until: Instant) -> Result<bool, Failed> {
        let mut unanswered = false;
        loop {
            match self.put(space, row.clone(), If::Absent, until).await {
                Ok(true) => return Ok(true),
                Ok(false) if !unanswered => return Ok(false),
                Ok(false) => {
                    let page = self.read(space, row.at, until).await?;
                    return Ok(page.rows.first().is_some_and(|there| (there.at, there.tag) == (row.at, row.tag)));
                }
                Err(failed) if Instant::now() + AGAIN >= until => return Err(failed),
                Err(failed) => unanswered |= matches!(failed, Failed::NoAnswer(_)),
            }
            sleep(AGAIN).await;
        }
    }

    pub(crate) async fn remove(&self, space: Space, at: u64, tag: u64, until: Instant) -> Result<bool, Failed> {
        self.once((space, Verb::Write), until, self.driver.remove(space, at, tag)).await
    }

    pub(crate) async fn trim(&self, space: Space, below: u64) -> Result<(), Failed> {
        self.driver.trim(space, below).await
    }

    async fn once<T>(
        &self,
        kind: (Space, Verb),
        until: Instant,
        call: impl Future<Output = Result<T, Failed>>,
    ) -> Result<T, Failed> {
        let begun = Instant::now();
        let answer = match timeout_at(until, call).await {
            Ok(answer) => answer,
            Err(_) => Err(Failed::NoAnswer("the database does not answer".to_owned())),
        };
        self.feel(kind, begun, answer.as_ref().err());
        answer
    }

    fn feel(&self, kind: (Space, Verb), begun: Instant, failed: Option<&Failed>) {
        let (now, health) = (Instant::now(), &mut *self.health());
        match failed {
            None => health.answered(kind, now - begun, now),
            Some(_) => health.failed(kind, begun, now),
        }
        let is_silent = health.is_silent(now);
        if std::mem::replace(&mut health.told, is_silent) == is_silent {
            return;
        }
        match failed {
            Some(failed) => {
                warn!("the database keeps no journal at the moment, and the cluster cannot be changed: {failed}")
            }
            None => info!("the database keeps the journal again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// How a database is that answers looks five times a second, and renewals once a second, if at all.
    fn after(seconds: u64, is_writing: impl Fn(u64) -> bool) -> (Instant, Health) {
        let (begin, mut health) = (Instant::now(), Health::default());
        for look in 0..=seconds * 5 {
            let now = begin + ms(look * 200);
            health.answered((Space::Lease, Verb::Read), ms(1), now);
            match is_writing(look / 5) {
                _ if look % 5 > 0 => (),
                true => health.answered(RENEWAL, ms(1), now),
                false => health.failed(RENEWAL, now, now),
            }
        }
        (begin, health)
    }

    #[test]
    fn a_database_that_only_reads_renews_nothing_and_its_silence_is_told() {
        let (begin, health) = after(10, |second| second < 3);
        let now = begin + ms(10_000);
        assert_eq!(health.renewable_since(now), now);
        assert!(health.is_silent(now));
        let (begin, health) = after(10, |second| !(3..6).contains(&second));
        let now = begin + ms(10_000);
        assert_eq!(health.renewable_since(now), begin + ms(6_000), "from the first renewal after it");
        assert!(!health.is_silent(now));
    }

    #[test]
    fn who_has_not_tried_or_stood_still_does_not_know_whether_anybody_could_renew() {
        let (begin, health) = after(3, |_| true);
        assert_eq!(health.renewable_since(begin + ms(4_500)), begin);
        let later = begin + ms(4_501);
        assert_eq!(health.renewable_since(later), later);
        assert_eq!(Health::default().renewable_since(later), later);
    }
}
