//! Services that people have taken out. Nobody repeats that, so an ended downtime is remembered until it would have
//! ended: a director that was away would bring it back.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::FORGET_AFTER;
use crate::{id::ServiceName, moment::Moment};

/// The longest one: a year.
pub const DOWNTIME_MAX: Duration = Duration::from_secs(8760 * 3600);

/// A downtime, as of some moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Downtime {
    /// Whose.
    pub service: ServiceName,
    /// A number, and the director that gave it. The greater one wins.
    pub rank: (u64, u64),
    /// How long it still lasts.
    pub left_ms: u64,
    /// How long it is still remembered.
    pub kept_ms: u64,
    /// For people.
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
        let [left_ms, kept_ms] = [span, span + FORGET_AFTER].map(|span| span.as_millis() as u64);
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

    pub(super) fn told(&self, now: Moment) -> Vec<Downtime> {
        let told = |(service, held): (&ServiceName, &Held)| {
            let [left_ms, kept_ms] = [held.ends, held.kept].map(|until| until.since(now).as_millis() as u64);
            Downtime { service: service.clone(), rank: held.rank, left_ms, kept_ms, reason: held.reason.clone() }
        };
        self.held.iter().map(told).collect()
    }

    /// How long the service is still out, and why.
    pub(super) fn of(&self, now: Moment, service: &ServiceName) -> Option<(Duration, &str)> {
        self.held.get(service).filter(|held| now < held.ends).map(|held| (held.ends.since(now), &*held.reason))
    }

    /// True if an ad that was heard then is still kept. Through a downtime it is, so that clients are told of that.
    pub(super) fn keeps(&self, now: Moment, service: &ServiceName, heard: Moment) -> bool {
        now.since(heard) < FORGET_AFTER || self.of(now, service).is_some()
    }

    pub(super) fn forget(&mut self, now: Moment) {
        self.held.retain(|_, held| now < held.kept);
    }
}
