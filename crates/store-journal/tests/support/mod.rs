//! Servers over one database, which can be away.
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
    driver::{Driver, Failed, If, JournalRow, Page, Space},
};
use tokio::time::Instant;

/// Longer than a call waits in these tests.
const AWAY: Duration = Duration::from_millis(750);

/// How the tests' servers treat their journal: in a hurry.
pub(crate) fn settings(name: &str) -> Settings {
    let recovery = Recovery { silence: Duration::from_secs(1), clock: || 1_000, begin: |_, _| Ok(Vec::new()) };
    Settings {
        patience: Duration::from_millis(700),
        look: Duration::from_millis(100),
        ..Settings::new(name, format!("{name}:1"), recovery)
    }
}

/// A server, with the tests' settings.
pub(crate) async fn open(driver: Arc<dyn Driver>, name: &str) -> Journal {
    Journal::open(driver, settings(name)).await.expect("a store")
}

/// Puts a value, which must succeed.
pub(crate) async fn put(store: &Journal, key: &str, value: &[u8]) {
    let done = store.commit(Txn::new().put(key, value)).await;
    assert!(matches!(done, Committed::Done(_)), "{done}");
}

/// The keys under a prefix.
pub(crate) async fn keys(store: &Journal, prefix: &str) -> Vec<String> {
    let read = store.read(vec![prefix.into()]).await.expect("a read");
    read.entries.iter().map(|entry| entry.key.to_string()).collect()
}

/// A way to a database that can be cut.
pub(crate) struct Way {
    to: Arc<dyn Driver>,
    /// The next answer about the log gets lost, and then the way is cut for a while.
    lose_next: AtomicBool,
    cut_until: Mutex<Option<Instant>>,
}

impl Way {
    /// A way that is open.
    pub(crate) fn to(to: Arc<dyn Driver>) -> Arc<Way> {
        Arc::new(Way { to, lose_next: AtomicBool::new(false), cut_until: Mutex::default() })
    }

    /// Nothing comes through for so long.
    pub(crate) fn cut(&self, time: Duration) {
        *self.cut_until.lock().unwrap() = Some(Instant::now() + time);
    }

    /// The next entry is written and its answer lost, and then the way is cut for a while.
    pub(crate) fn lose_next_answer(&self) {
        self.lose_next.store(true, Ordering::SeqCst);
    }

    fn check(&self) -> Result<(), Failed> {
        match *self.cut_until.lock().unwrap() {
            Some(until) if Instant::now() < until => Err(Failed::NotSent("the way is cut".to_owned())),
            _ => Ok(()),
        }
    }
}

impl Driver for Way {
    fn read(&self, space: Space, from: u64) -> BoxFuture<'_, Result<Page, Failed>> {
        Box::pin(async move {
            self.check()?;
            self.to.read(space, from).await
        })
    }

    fn put(&self, space: Space, row: JournalRow, condition: If) -> BoxFuture<'_, Result<bool, Failed>> {
        Box::pin(async move {
            self.check()?;
            let lost = space == Space::Log && self.lose_next.swap(false, Ordering::SeqCst);
            let done = self.to.put(space, row, condition).await;
            if lost {
                self.cut(AWAY);
                return Err(Failed::NoAnswer("the answer was lost".to_owned()));
            }
            done
        })
    }

    fn remove(&self, space: Space, at: u64, tag: u64) -> BoxFuture<'_, Result<bool, Failed>> {
        Box::pin(async move {
            self.check()?;
            self.to.remove(space, at, tag).await
        })
    }

    fn trim(&self, space: Space, below: u64) -> BoxFuture<'_, Result<(), Failed>> {
        Box::pin(async move {
            self.check()?;
            self.to.trim(space, below).await
        })
    }
}

/// Two servers over one database.
pub(crate) struct Pair {
    here: Journal,
    there: Journal,
    way: Arc<Way>,
    start: Instant,
}

impl Pair {
    /// Each by a connection of its own.
    pub(crate) async fn over(one: Arc<dyn Driver>, other: Arc<dyn Driver>) -> Pair {
        let way = Way::to(one);
        let here = open(Arc::clone(&way) as Arc<dyn Driver>, "here").await;
        let there = open(other, "there").await;
        Pair { here, there, way, start: Instant::now() }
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
                // What a server has yet to hear it would not forget.
                server.read(vec![]).await.expect("a read");
                server.forget_history();
            }
        })
    }

    /// A lost answer alone is found out. Only an outage that is longer than a call waits leaves a doubt.
    fn lose_next_answer(&self) {
        self.way.lose_next_answer();
    }
}
