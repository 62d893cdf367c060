//! Chooses the service that a client is redirected to. Directors with the same data make the same choice.

use std::{cmp::Reverse, time::Duration};

use super::{
    Ad, Director,
    prefix::{MAX_PREFIX_BYTES, canonical},
};
use crate::{
    id::{FlowId, ServiceName},
    moment::{Moment, Rng},
};

/// The result of looking up a path or a flow.
#[derive(PartialEq, Eq, Debug)]
pub enum Choice<'d> {
    /// The services that offer the path or flow, best first. Never empty.
    Found(Vec<(&'d ServiceName, &'d Ad)>),
    /// This service has the path or flow, but clients are not being redirected to it at present.
    Withheld(&'d ServiceName, Withheld<'d>),
    /// The director does not have enough information to decide.
    Unknown,
    /// No service has the path.
    Nowhere,
}

/// Why a service is not offered to clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Withheld<'d> {
    /// The service is in a downtime. Contains the remaining time and the reason.
    Downtime(Duration, &'d str),
    /// The service's advertisement has expired. Contains the time since it was last received.
    Silent(Duration),
    /// The service has reported that it is unhealthy.
    Unhealthy,
}

impl Director {
    /// Returns the services with the longest prefix that matches the path. If there are several, they are ranked by a
    /// hash of the service name and the path (rendezvous hashing). A path therefore stays with the same service when
    /// other services are added or removed.
    pub fn choose(&self, now: Moment, path: &str) -> Choice<'_> {
        self.choose_with_prefix(now, path).0
    }

    /// Like [`Director::choose`], but also returns the prefix that matched. The prefix is empty if none matched.
    pub fn choose_with_prefix(&self, now: Moment, path: &str) -> (Choice<'_>, String) {
        if !path.starts_with('/') {
            return (Choice::Nowhere, String::new());
        }
        let path = canonical(path);
        // A service in a downtime keeps its paths even if it has withdrawn, or if its ad was lost in a restart.
        let has_no_paths = |name: &ServiceName| self.ads.records.get(name).is_none_or(|it| it.ad.serves.is_empty());
        let absent: Vec<_> = self.downtimes.paths(now).filter(|(name, _)| has_no_paths(name)).collect();
        let prefixes = std::iter::successors(Some(&*path), |path| Some(path.rsplit_once('/')?.0));
        for prefix in prefixes.filter(|prefix| prefix.len() <= MAX_PREFIX_BYTES) {
            let mut names: Vec<&ServiceName> = self.ads.by_prefix.get(prefix).into_iter().flatten().collect();
            names.extend(absent.iter().filter(|(_, paths)| paths.contains(prefix)).map(|(name, _)| *name));
            names.sort_by_cached_key(|name| Reverse(Rng::from_seed(0).fork(&path).fork(name.as_str()).next_u64()));
            // Do not fall back to a service with a shorter matching prefix. It would return 404 for data that is only
            // temporarily unavailable, and would accept uploads that are not meant for it.
            if let Some(choice) = self.offered(now, &names) {
                return (choice, if prefix.is_empty() { "/" } else { prefix }.to_owned());
            }
        }
        (if self.is_warm(now) { Choice::Nowhere } else { Choice::Unknown }, String::new())
    }

    /// Among the live nodes that advertise the flow, chooses the one with the highest fencing token. Never returns
    /// [`Choice::Nowhere`]: a flow that no node advertises may still exist, and be suspended or moving.
    pub fn holder(&self, now: Moment, flow: &FlowId) -> Choice<'_> {
        let token = |name: &ServiceName| self.ads.records[name].ad.flows.get(flow);
        let mut names: Vec<&ServiceName> = self.ads.nodes.iter().filter(|name| token(name).is_some()).collect();
        names.sort_by_key(|name| Reverse(token(name)));
        self.offered(now, &names).unwrap_or(Choice::Unknown)
    }

    /// Returns why the service is not offered to clients, or `None` if it is.
    pub fn withheld(&self, now: Moment, name: &ServiceName) -> Option<Withheld<'_>> {
        let silent = self.ads.records.get(name).filter(|record| !record.is_live(now));
        let downtime = self.downtimes.of(now, name).map(|(left, reason)| Withheld::Downtime(left, reason));
        downtime.or(silent.map(|record| match record.ad.is_unhealthy() {
            true => Withheld::Unhealthy,
            false => Withheld::Silent(now.since(record.last_seen)),
        }))
    }

    fn offered<'d>(&'d self, now: Moment, names: &[&'d ServiceName]) -> Option<Choice<'d>> {
        let offered = names.iter().filter(|name| self.withheld(now, name).is_none());
        let found: Vec<_> = offered.map(|name| (*name, &self.ads.records[*name].ad)).collect();
        let first = names.first()?;
        Some(if found.is_empty() { Choice::Withheld(first, self.withheld(now, first)?) } else { Choice::Found(found) })
    }
}
