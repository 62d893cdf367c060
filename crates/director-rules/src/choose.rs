//! Chooses the service that a client is redirected to. Directors with the same data make the same choice.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use tenure_document::{
    id::{FlowId, ServiceName},
    moment::{Moment, Rng},
};

use crate::{
    Ad, Director, EligibleRoles, ServiceRole,
    prefix::{MAX_PREFIX_BYTES, canonical},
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
    /// The request needs an origin, but only caches have the path. Contains one of those caches.
    OnlyCaches(&'d ServiceName),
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

/// Services that match a path, best first.
#[derive(Default)]
struct Candidates<'d, 'p> {
    names: Vec<&'d ServiceName>,
    /// The longest prefix by which any of the services matches.
    prefix: &'p str,
}

impl Director {
    /// Returns the services for an ordinary read of the path. See [`Director::choose_with_prefix`].
    pub fn choose(&self, now: Moment, path: &str) -> Choice<'_> {
        self.choose_with_prefix(now, path, EligibleRoles::CachesFirst).0
    }

    /// Returns the services for a request, and the longest prefix that matched. The prefix is empty if none matched.
    ///
    /// If caches are eligible, all caches that match the path come first, starting with the longest prefix. They are
    /// followed by the origins, of which only those with the longest matching prefix count.
    ///
    /// Services with the same role and prefix are ranked by a hash of the service name and the path (rendezvous
    /// hashing). A path therefore stays with the same service when other services are added or removed.
    pub fn choose_with_prefix(&self, now: Moment, path: &str, eligible: EligibleRoles) -> (Choice<'_>, String) {
        if !path.starts_with('/') {
            return (Choice::Nowhere, String::new());
        }
        let path = canonical(path);
        let (origins, caches) = (self.origins(now, &path), self.caches(&path));
        // Even a read waits for the origin. A client can retry, whereas a cache that lacks the file would fail.
        if origins.names.is_empty() && !self.is_warm(now) {
            return (Choice::Unknown, String::new());
        }
        let only_caches = caches.names.first().copied().map(Choice::OnlyCaches);
        let Candidates { mut names, mut prefix } = origins;
        if eligible == EligibleRoles::CachesFirst {
            // Pelican's clients reuse the listed services for all paths below the prefix, so each must serve it.
            prefix = if caches.prefix.len() > prefix.len() { caches.prefix } else { prefix };
            names.extend(caches.names);
        }
        // The origins are first in `names`. If no service is offered, the error therefore explains an origin's state.
        let Some(mut choice) = self.offered(now, &names) else {
            return (only_caches.unwrap_or(Choice::Nowhere), String::new());
        };
        if let Choice::Found(all) = &mut choice {
            all.sort_by_key(|(_, ad)| ad.role.is_origin());
        }
        (choice, if prefix.is_empty() { "/" } else { prefix }.to_owned())
    }

    /// Returns the origins with the longest prefix that matches the path, whether or not they are offered.
    ///
    /// There is no fallback to an origin with a shorter prefix. It would return 404 for data that is only temporarily
    /// unavailable, and would accept uploads that are not meant for it.
    fn origins<'p>(&self, now: Moment, path: &'p str) -> Candidates<'_, 'p> {
        // A service in a downtime keeps its paths even if it has withdrawn, or if its ad was lost in a restart.
        // It may also have become a cache since the downtime began.
        let is_absent_origin = |ad: &Ad| ad.serves.is_empty() && ad.role.is_origin();
        let has_no_paths = |name: &ServiceName| self.ads.records.get(name).is_none_or(|it| is_absent_origin(&it.ad));
        let absent: Vec<_> = self.downtimes.paths(now).filter(|(name, _)| has_no_paths(name)).collect();
        for prefix in prefixes(path) {
            let mut names = self.serving(prefix, ServiceRole::Origin);
            names.extend(absent.iter().filter(|(_, paths)| paths.contains(prefix)).map(|(name, _)| *name));
            if !names.is_empty() {
                return Candidates { names: ranked(names, path), prefix };
            }
        }
        Candidates::default()
    }

    /// Returns the caches with any prefix that matches the path, whether or not they are offered. All of them fetch the
    /// path from the same origins, so one can replace another.
    fn caches<'p>(&self, path: &'p str) -> Candidates<'_, 'p> {
        let (mut caches, mut seen) = (Candidates::default(), BTreeSet::new());
        for prefix in prefixes(path) {
            let names = ranked(self.serving(prefix, ServiceRole::Cache), path);
            if caches.names.is_empty() && !names.is_empty() {
                caches.prefix = prefix;
            }
            caches.names.extend(names.into_iter().filter(|name| seen.insert(*name)));
        }
        caches
    }

    fn serving(&self, prefix: &str, role: ServiceRole) -> Vec<&ServiceName> {
        let names = self.ads.by_prefix.get(prefix).into_iter().flatten();
        names.filter(|name| self.ads.records[*name].ad.role == role).collect()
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

/// Returns the prefixes that match a canonical path, longest first.
fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    let all = std::iter::successors(Some(path), |path| Some(path.rsplit_once('/')?.0));
    all.filter(|prefix| prefix.len() <= MAX_PREFIX_BYTES)
}

fn ranked<'d>(mut names: Vec<&'d ServiceName>, path: &str) -> Vec<&'d ServiceName> {
    names.sort_by_cached_key(|name| Reverse(Rng::from_seed(0).fork(path).fork(name.as_str()).next_u64()));
    names
}
