//! Downtimes. An operator sets a downtime to take a service out of rotation.
//!
//! Unlike an advertisement, a downtime is not resent periodically. If a downtime is cancelled, directors remember the
//! cancellation until the original end time. Otherwise a director that was offline during the cancellation would
//! reinstate the downtime.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::RETENTION_PERIOD;
use crate::{id::ServiceName, moment::Moment};

/// Maximum length of a downtime: one year.
pub const MAX_DOWNTIME_PERIOD: Duration = Duration::from_secs(8760 * 3600);

/// The serialised form of a downtime. Its durations are relative to the time at which it was sent or stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Downtime {
    /// The service that is in downtime.
    pub service: ServiceName,
    /// The downtime's priority: a sequence number, followed by the ID of the director that chose the number. If two
    /// downtimes for one service conflict, the higher rank wins.
    pub rank: (u64, u64),
    /// Time until the downtime ends, in milliseconds.
    pub left_ms: u64,
    /// Time until directors discard their record of the downtime, in milliseconds.
    pub kept_ms: u64,
    /// The reason that the operator gave.
    pub reason: String,
}

#[derive(Debug, Default)]
struct Held {
    rank: (u64, u64),
    ends: Moment,
    kept: Moment,
    reason: String,
}

#[derive(Debug, Default)]
pub(super) struct Downtimes {
    held: BTreeMap<ServiceName, Held>,
    pub(super) version: u64,
}

impl Downtimes {
    pub(super) fn set(
        &mut self,
        now: Moment,
        service: ServiceName,
        span: Duration,
        reason: String,
        (hint, by): (u64, u64),
    ) {
        let rank = (hint.max(self.held.get(&service).map_or(0, |held| held.rank.0) + 1), by);
        let [left_ms, kept_ms] = [span, span + RETENTION_PERIOD].map(|span| span.as_millis() as u64);
        self.merge(now, vec![Downtime { service, rank, left_ms, kept_ms, reason }]);
    }

    pub(super) fn merge(&mut self, as_of: Moment, all: Vec<Downtime>) {
        for Downtime { service, rank, left_ms, kept_ms, reason } in all.into_iter().filter(|it| it.kept_ms > 0) {
            let held = self.held.entry(service).or_default();
            held.kept = held.kept.max(as_of.after(Duration::from_millis(kept_ms)));
            if rank > held.rank {
                (held.rank, held.ends, held.reason) = (rank, as_of.after(Duration::from_millis(left_ms)), reason);
                self.version += 1;
            }
        }
    }

    pub(super) fn snapshot(&self, now: Moment) -> Vec<Downtime> {
        let snapshot = |(service, held): (&ServiceName, &Held)| {
            let [left_ms, kept_ms] = [held.ends, held.kept].map(|until| until.since(now).as_millis() as u64);
            Downtime { service: service.clone(), rank: held.rank, left_ms, kept_ms, reason: held.reason.clone() }
        };
        self.held.iter().map(snapshot).collect()
    }

    /// Returns the remaining time and the reason of the service's downtime, if it is in one.
    pub(super) fn of(&self, now: Moment, service: &ServiceName) -> Option<(Duration, &str)> {
        self.held.get(service).filter(|held| now < held.ends).map(|held| (held.ends.since(now), &*held.reason))
    }

    /// Returns whether to keep an advertisement that was last received at `last_seen`. An advertisement is kept
    /// throughout its service's downtime, so that clients can be told about the downtime.
    pub(super) fn keeps(&self, now: Moment, service: &ServiceName, last_seen: Moment) -> bool {
        now.since(last_seen) < RETENTION_PERIOD || self.of(now, service).is_some()
    }

    pub(super) fn forget(&mut self, now: Moment) {
        self.held.retain(|_, held| now < held.kept);
    }
}
