//! Test helpers for running servers on one database, with simulated outages.
#![allow(dead_code, reason = "each test uses a part of it")]

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_store::{Committed, Store, Txn, contract::Bench};
use tenure_store_journal::{
    Journal, Recovery, Settings,
    driver::{Cause, Driver, DriverError, If, JournalRow, Page, Space},
};
use tokio::time::Instant;

/// Length of a simulated outage. It exceeds the request timeout in these tests.
const OUTAGE_PERIOD: Duration = Duration::from_millis(2050);
/// Maximum number of attempts to open a journal.
const MAX_OPEN_ATTEMPTS: usize = 20;

/// Returns journal settings for tests, with a short poll interval.
pub(crate) fn settings(name: &str) -> Settings {
    let recovery = Recovery { silence: Duration::from_secs(1), clock: || 1_000, begin: |_, _| Ok(Vec::new()) };
    Settings {
        request_timeout: Duration::from_secs(2),
        poll_interval: Duration::from_millis(100),
        ..Settings::new(name, format!("{name}:1"), recovery)
    }
}

/// Opens a journal with the test settings. On a busy machine, a new database can exceed their request timeout.
pub(crate) async fn open(driver: Arc<dyn Driver>, name: &str) -> Journal {
    for _ in 1..MAX_OPEN_ATTEMPTS {
        match Journal::open(Arc::clone(&driver), settings(name)).await {
            Err(error) if error.to_string().contains("not responding") => (),
            opened => return opened.expect("a store"),
        }
    }
    Journal::open(driver, settings(name)).await.expect("a store")
}

/// Writes a value and asserts that the commit succeeds.
pub(crate) async fn put(store: &Journal, key: &str, value: &[u8]) {
    let done = store.commit(Txn::new().put(key, value)).await;
    assert!(matches!(done, Committed::Done(_)), "{done}");
}

/// Returns the keys that start with `prefix`.
pub(crate) async fn keys(store: &Journal, prefix: &str) -> Vec<String> {
    let read = store.read(vec![prefix.into()]).await.expect("a read");
    read.entries.iter().map(|entry| entry.key.to_string()).collect()
}

/// A connection to a database. Tests can cut the connection to simulate an outage.
pub(crate) struct DatabaseLink {
    to: Arc<dyn Driver>,
    /// If true, the response to the next log write is dropped, and a simulated outage begins.
    lose_next: AtomicBool,
    cut_until: Mutex<Option<Instant>>,
}

impl DatabaseLink {
    /// Creates a working link to the given driver.
    pub(crate) fn to(to: Arc<dyn Driver>) -> Arc<DatabaseLink> {
        Arc::new(DatabaseLink { to, lose_next: AtomicBool::new(false), cut_until: Mutex::default() })
    }

    /// Fails all requests for the given time.
    pub(crate) fn cut(&self, time: Duration) {
        *self.cut_until.lock().unwrap() = Some(Instant::now() + time);
    }

    /// Lets the next write to the log succeed, but drops its response. All requests then fail for `OUTAGE_PERIOD`.
    pub(crate) fn lose_next_response(&self) {
        self.lose_next.store(true, Ordering::SeqCst);
    }

    fn check(&self) -> Result<(), DriverError> {
        match *self.cut_until.lock().unwrap() {
            Some(until) if Instant::now() < until => Err(DriverError::NotSent(Cause::new("the link is cut"))),
            _ => Ok(()),
        }
    }
}

impl Driver for DatabaseLink {
    fn read(&self, space: Space, from: u64) -> BoxFuture<'_, Result<Page, DriverError>> {
        Box::pin(async move {
            self.check()?;
            self.to.read(space, from).await
        })
    }

    fn put(&self, space: Space, row: JournalRow, condition: If) -> BoxFuture<'_, Result<bool, DriverError>> {
        Box::pin(async move {
            self.check()?;
            let lost = space == Space::Log && self.lose_next.swap(false, Ordering::SeqCst);
            let done = self.to.put(space, row, condition).await;
            if lost {
                self.cut(OUTAGE_PERIOD);
                return Err(DriverError::NoResponse(Cause::new("the response was lost")));
            }
            done
        })
    }

    fn remove(&self, space: Space, at: u64, tag: u64) -> BoxFuture<'_, Result<bool, DriverError>> {
        Box::pin(async move {
            self.check()?;
            self.to.remove(space, at, tag).await
        })
    }

    fn trim(&self, space: Space, below: u64) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async move {
            self.check()?;
            self.to.trim(space, below).await
        })
    }
}

/// Two servers that share one database.
pub(crate) struct Pair {
    here: Journal,
    there: Journal,
    link: Arc<DatabaseLink>,
    start: Instant,
}

impl Pair {
    /// Opens two servers, each with its own driver.
    pub(crate) async fn over(one: Arc<dyn Driver>, other: Arc<dyn Driver>) -> Pair {
        let link = DatabaseLink::to(one);
        let here = open(Arc::clone(&link) as Arc<dyn Driver>, "here").await;
        let there = open(other, "there").await;
        Pair { here, there, link, start: Instant::now() }
    }
}

impl Bench for Pair {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.here.clone())
    }

    fn other_handle(&self) -> Arc<dyn Store> {
        Arc::new(self.there.clone())
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn pass(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(time))
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn compact(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for server in [&self.here, &self.there] {
                // Apply all outstanding log entries before discarding the change history. Otherwise they would be
                // applied afterwards, and the history would no longer be empty.
                server.read(vec![]).await.expect("a read");
                server.forget_history();
            }
        })
    }

    /// Drops the next response and starts an outage, so that the outcome of a commit is unknown. The outage must last
    /// longer than the request timeout. Otherwise the journal would learn the outcome by reading the log.
    fn lose_next_response(&self) {
        self.link.lose_next_response();
    }
}
