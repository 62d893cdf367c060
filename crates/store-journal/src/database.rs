//! Wraps a database driver with retries, deadlines and health tracking.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tenure_store::TimeoutScale;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    backoff::Backoff,
    driver::{Driver, Failed, If, JournalRow, Page, Space},
    health::{DatabaseHealth, Health, RequestKind, Verb},
};

/// Minimum delay before a retry. [`Backoff`] adds to it when failures repeat.
const AGAIN: Duration = Duration::from_millis(20);
const NO_RESPONSE: &str = "the database is not responding";

/// A database driver, together with the health and backoff state of its database.
pub(crate) struct Database {
    driver: Arc<dyn Driver>,
    health: Mutex<Health>,
    backoff: Backoff,
}

impl Database {
    pub(crate) fn new(driver: Arc<dyn Driver>, scale: TimeoutScale) -> Database {
        Database { driver, health: Mutex::new(Health::new(scale)), backoff: Backoff::default() }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn pulse(&self) -> DatabaseHealth {
        self.health().report(Instant::now())
    }

    /// Returns the error of the last write to the log, if that write failed.
    pub(crate) fn append_error(&self) -> Option<Failed> {
        self.health().error((Space::Log, Verb::Write)).cloned()
    }

    /// Whether this server should send a probe write to find out if leases can be renewed.
    pub(crate) fn is_unsure(&self) -> bool {
        self.health().is_unsure(Instant::now())
    }

    /// Returns the time since which lease renewals have been possible without interruption. Returns the current time if
    /// this server does not know.
    pub(crate) fn renewable_since(&self) -> Instant {
        self.health().renewable_since(Instant::now())
    }

    /// Reads a page of rows, retrying until the deadline.
    pub(crate) async fn read(&self, space: Space, from: u64, until: Instant) -> Result<Page, Failed> {
        loop {
            match self.once((space, Verb::Read), until, || self.driver.read(space, from)).await {
                Err(failed) if Instant::now() + AGAIN >= until => return Err(failed),
                Err(_) => sleep(AGAIN).await,
                answered => return answered,
            }
        }
    }

    /// Makes one attempt to write a row. If there is no response, the caller must find out whether the write happened.
    pub(crate) async fn put(
        &self,
        space: Space,
        row: JournalRow,
        condition: If,
        until: Instant,
    ) -> Result<bool, Failed> {
        self.once((space, Verb::Write), until, || self.driver.put(space, row, condition)).await
    }

    /// Inserts a row if its position is free, retrying until the deadline. After a lost response, reads the position
    /// back to check. Returns whether this row is the one stored.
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
        self.once((space, Verb::Write), until, || self.driver.remove(space, at, tag)).await
    }

    pub(crate) async fn trim(&self, space: Space, below: u64) -> Result<(), Failed> {
        self.driver.trim(space, below).await
    }

    /// Sends one request as soon as the backoff allows it.
    async fn once<T, F: Future<Output = Result<T, Failed>>>(
        &self,
        kind: RequestKind,
        until: Instant,
        call: impl FnOnce() -> F,
    ) -> Result<T, Failed> {
        // A write that is sent at the last moment would turn a definite failure into an unknown outcome.
        if !self.backoff.wait(kind, until - AGAIN).await {
            return Err(Failed::NotSent(self.cause(kind)));
        }
        let begun = Instant::now();
        let answer = timeout_at(until, call()).await.unwrap_or_else(|_| Err(Failed::NoAnswer(NO_RESPONSE.to_owned())));
        self.record(kind, begun, answer.as_ref().err());
        answer.map_err(|failed| match failed {
            Failed::NotSent(_) if failed.is_timeout() => Failed::NotSent(self.cause(kind)),
            Failed::NoAnswer(_) if failed.is_timeout() => Failed::NoAnswer(self.cause(kind)),
            failed => failed,
        })
    }

    /// Returns the most informative recent error for this kind of request.
    fn cause(&self, kind: RequestKind) -> String {
        self.health().error(kind).map_or(NO_RESPONSE, Failed::why).to_owned()
    }

    fn record(&self, kind: RequestKind, begun: Instant, failed: Option<&Failed>) {
        let (now, health) = (Instant::now(), &mut *self.health());
        match failed {
            None => {
                self.backoff.succeeded(kind);
                health.answered(kind, now - begun, now);
            }
            Some(failed) => {
                self.backoff.failed(kind);
                health.failed(kind, failed, begun, now);
            }
        }
        health.log(now);
    }
}
