//! Downtimes. An operator sets a downtime to take a service out of rotation.
//!
//! Unlike an advertisement, a downtime is not resent periodically. If a downtime is cancelled, directors remember the
//! cancellation until the original end time. Otherwise a director that was offline during the cancellation would
//! reinstate the downtime.
//!
//! A downtime includes an origin's paths, because a service that is down does not advertise them. A cache reserves no
//! paths, because its clients can use an origin instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_document::{id::ServiceName, moment::Moment};

use crate::{Prefix, RETENTION_PERIOD, ad::MAX_PREFIXES, ads::Ads};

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
    /// The paths that the service has advertised during the downtime.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub serves: BTreeSet<Prefix>,
}

#[derive(Debug, Default)]
struct Held {
    rank: (u64, u64),
    ends: Moment,
    kept: Moment,
    reason: String,
    serves: BTreeSet<Prefix>,
}

impl Held {
    /// Adds paths while the downtime lasts, and returns whether any was new. Paths are never removed from a downtime, so
    /// directors agree on them in whatever order they receive them.
    fn add_paths(&mut self, now: Moment, paths: &BTreeSet<Prefix>) -> bool {
        let room = if now < self.ends { MAX_PREFIXES.saturating_sub(self.serves.len()) } else { 0 };
        let new: Vec<Prefix> = paths.difference(&self.serves).take(room).cloned().collect();
        let has_grown = !new.is_empty();
        self.serves.extend(new);
        has_grown
    }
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
        self.merge(now, vec![Downtime { service, rank, left_ms, kept_ms, reason, serves: BTreeSet::new() }]);
    }

    pub(super) fn merge(&mut self, as_of: Moment, all: Vec<Downtime>) {
        for Downtime { service, rank, left_ms, kept_ms, reason, serves } in all.into_iter().filter(|it| it.kept_ms > 0)
        {
            let held = self.held.entry(service).or_default();
            held.kept = held.kept.max(as_of.after(Duration::from_millis(kept_ms)));
            if rank > held.rank {
                // A downtime that is extended keeps its paths, but a new one starts without any.
                if held.ends <= as_of {
                    held.serves.clear();
                }
                (held.rank, held.ends, held.reason) = (rank, as_of.after(Duration::from_millis(left_ms)), reason);
                self.version += 1;
            }
            if rank == held.rank {
                self.version += u64::from(held.add_paths(as_of, &serves));
            }
        }
    }

    /// Adds the paths that an origin advertises to its downtime, if it is in one.
    pub(super) fn note_paths_of(&mut self, now: Moment, service: &ServiceName, ads: &Ads) {
        if let (Some(held), Some(paths)) = (self.held.get_mut(service), ads.origin_paths(service)) {
            self.version += u64::from(held.add_paths(now, paths));
        }
    }

    /// Does [`Downtimes::note_paths_of`] for every service.
    pub(super) fn note_paths(&mut self, now: Moment, ads: &Ads) {
        for (service, held) in &mut self.held {
            self.version += u64::from(ads.origin_paths(service).is_some_and(|paths| held.add_paths(now, paths)));
        }
    }

    /// Returns the services that are in a downtime, with their paths.
    pub(super) fn paths(&self, now: Moment) -> impl Iterator<Item = (&ServiceName, &BTreeSet<Prefix>)> {
        self.held.iter().filter(move |(_, held)| now < held.ends).map(|(service, held)| (service, &held.serves))
    }

    pub(super) fn snapshot(&self, now: Moment) -> Vec<Downtime> {
        let snapshot = |(service, held): (&ServiceName, &Held)| {
            let [left_ms, kept_ms] = [held.ends, held.kept].map(|until| until.since(now).as_millis() as u64);
            let serves = if left_ms > 0 { held.serves.clone() } else { BTreeSet::new() };
            Downtime {
                service: service.clone(),
                rank: held.rank,
                left_ms,
                kept_ms,
                reason: held.reason.clone(),
                serves,
            }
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
