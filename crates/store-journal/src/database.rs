//! Wraps a database driver with retries, deadlines and health tracking.

use std::{sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    backoff::Backoff,
    driver::{Cause, Driver, DriverError, If, JournalRow, Page, Space},
    health::{DatabaseHealth, Health, ReadOrWrite, RequestKind},
};

/// Minimum delay before a retry. [`Backoff`] adds to it when failures repeat.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const NO_RESPONSE: &str = "the database is not responding";

/// A database driver, together with the health and backoff state of its database.
pub(crate) struct Database {
    driver: Arc<dyn Driver>,
    health: Mutex<Health>,
    backoff: Backoff,
}

impl Database {
    pub(crate) fn new(driver: Arc<dyn Driver>, health: Health) -> Database {
        Database { driver, health: Mutex::new(health), backoff: Backoff::default() }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock()
    }

    pub(crate) fn health_report(&self) -> DatabaseHealth {
        self.health().report(Instant::now())
    }

    /// Returns the error of the last write to the log, if that write failed.
    pub(crate) fn append_error(&self) -> Option<DriverError> {
        self.health().error((Space::Log, ReadOrWrite::Write)).cloned()
    }

    /// Whether this server should send a probe write to find out if leases can be renewed.
    pub(crate) fn needs_probe(&self) -> bool {
        self.health().needs_probe(Instant::now())
    }

    /// See [`Health::renewable_since`].
    pub(crate) fn renewable_since(&self) -> Instant {
        self.health().renewable_since(Instant::now())
    }

    /// Reads a page of rows, retrying until the deadline.
    pub(crate) async fn read(&self, space: Space, from: u64, deadline: Instant) -> Result<Page, DriverError> {
        loop {
            match self.send_once((space, ReadOrWrite::Read), deadline, || self.driver.read(space, from)).await {
                Err(failed) if Instant::now() + MIN_RETRY_DELAY >= deadline => return Err(failed),
                Err(_) => sleep(MIN_RETRY_DELAY).await,
                response => return response,
            }
        }
    }

    /// Makes one attempt to write a row. If there is no response, the caller must find out whether the write happened.
    pub(crate) async fn put(
        &self,
        space: Space,
        row: JournalRow,
        condition: If,
        deadline: Instant,
    ) -> Result<bool, DriverError> {
        self.send_once((space, ReadOrWrite::Write), deadline, || self.driver.put(space, row, condition)).await
    }

    /// Inserts a row unless its row number is already in use, retrying until the deadline. Returns true if the row was
    /// inserted. If a response was lost, reads the row back to determine the outcome.
    pub(crate) async fn add(&self, space: Space, row: JournalRow, deadline: Instant) -> Result<bool, DriverError> {
        let mut maybe_written = false;
        loop {
            match self.put(space, row.clone(), If::Absent, deadline).await {
                Ok(true) => return Ok(true),
                Ok(false) if !maybe_written => return Ok(false),
                Ok(false) => {
                    let page = self.read(space, row.at, deadline).await?;
                    return Ok(page.rows.first().is_some_and(|there| (there.at, there.tag) == (row.at, row.tag)));
                }
                Err(failed) if Instant::now() + MIN_RETRY_DELAY >= deadline => return Err(failed),
                Err(failed) => maybe_written |= matches!(failed, DriverError::NoResponse(_)),
            }
            sleep(MIN_RETRY_DELAY).await;
        }
    }

    pub(crate) async fn remove(&self, space: Space, at: u64, tag: u64, deadline: Instant) -> Result<bool, DriverError> {
        self.send_once((space, ReadOrWrite::Write), deadline, || self.driver.remove(space, at, tag)).await
    }

    pub(crate) async fn trim(&self, space: Space, below: u64) -> Result<(), DriverError> {
        self.driver.trim(space, below).await
    }

    /// Sends one request as soon as the backoff allows it.
    async fn send_once<T, F: Future<Output = Result<T, DriverError>>>(
        &self,
        kind: RequestKind,
        deadline: Instant,
        call: impl FnOnce() -> F,
    ) -> Result<T, DriverError> {
        // Do not send a request just before the deadline. A write sent so late would time out with an unknown outcome.
        // If it is not sent, the caller knows for certain that it failed.
        if !self.backoff.wait(kind, deadline - MIN_RETRY_DELAY).await {
            return Err(DriverError::NotSent(self.cause(kind)));
        }
        let begun = Instant::now();
        let response = timeout_at(deadline, call())
            .await
            .unwrap_or_else(|_| Err(DriverError::NoResponse(Cause::timeout(NO_RESPONSE))));
        self.record(kind, begun, response.as_ref().err());
        response.map_err(|failed| match failed {
            DriverError::NotSent(_) if failed.is_timeout() => DriverError::NotSent(self.cause(kind)),
            DriverError::NoResponse(_) if failed.is_timeout() => DriverError::NoResponse(self.cause(kind)),
            failed => failed,
        })
    }

    /// Returns the most informative recent error for this kind of request.
    fn cause(&self, kind: RequestKind) -> Cause {
        self.health().error(kind).map_or_else(|| Cause::timeout(NO_RESPONSE), |error| error.cause().clone())
    }

    fn record(&self, kind: RequestKind, begun: Instant, failed: Option<&DriverError>) {
        let (now, health) = (Instant::now(), &mut *self.health());
        match failed {
            None => {
                self.backoff.succeeded(kind);
                health.succeeded(kind, now - begun, now);
            }
            Some(failed) => {
                self.backoff.failed(kind);
                health.failed(kind, failed, begun, now);
            }
        }
        health.log(now);
    }
}
