//! The table of advertisements. For each service name, it holds the newest ad and the time at which the ad was last
//! received.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_document::{base_url::BaseUrl, id::ServiceName, moment::Moment};

use crate::{Ad, Prefix, node_names::with_suffix};

/// Minimum advance of `last_seen` that is passed on to other directors. It matters only for a `ttl` of zero.
const MIN_REFRESH_STEP: Duration = Duration::from_secs(1);

/// An advertisement as stored by a director.
#[derive(Debug)]
pub struct AdRecord {
    /// The advertisement.
    pub ad: Ad,
    /// The latest time at which any director is known to have received this ad from its service.
    pub last_seen: Moment,
    digest: u64,
    /// The value of the advertisement table's update counter when this advertisement was last replaced.
    changed: u64,
    /// A copy of the table's update counter and of `last_seen`. It was taken when this advertisement was last marked
    /// for sending to other directors.
    published: (u64, Moment),
}

impl AdRecord {
    pub(super) fn is_live(&self, now: Moment) -> bool {
        !self.ad.is_unhealthy() && now.since(self.last_seen) <= self.ad.ttl.0
    }
}

/// Why an advertisement is rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdRejection {
    /// The same process has already sent a newer advertisement. Contains the generation number of the newer one.
    Older(u64),
    /// The service name is in use by another process, which has this URL.
    NameTaken(BaseUrl),
    /// The ad's URL points to a director, which would cause a redirect loop.
    RedirectLoop,
    /// The name ends in [`NODE_SUFFIX`](crate::NODE_SUFFIX), which is reserved for nodes.
    ReservedName,
}

#[derive(Debug, Default)]
pub(super) struct Ads {
    pub(super) records: BTreeMap<ServiceName, AdRecord>,
    /// The services that serve each path prefix.
    pub(super) by_prefix: BTreeMap<Prefix, BTreeSet<ServiceName>>,
    /// The services that hold flows, that is, Tenure nodes.
    pub(super) nodes: BTreeSet<ServiceName>,
    /// The table's sequence number. It increases with every update that other directors need to receive.
    pub(super) number: u64,
}

impl Ads {
    pub(super) fn receive(&mut self, now: Moment, name: ServiceName, mut ad: Ad) -> Result<(), AdRejection> {
        let name = self.name_for(name, &ad);
        if let Some(held) = self.records.get(&name) {
            if ad.displaces(&held.ad) {
                // The service takes the name, and `replace` moves the node's advertisement to another one.
                ad.started = ad.started.max(held.ad.started.saturating_add(1));
            } else if ad.is_of_the_same_process(&held.ad) {
                ad.started = ad.started.max(held.ad.started);
                if ad.generation == 0 {
                    ad.generation = held.ad.generation;
                    ad.generation = ad.generation.saturating_add(u64::from(ad != held.ad));
                }
            } else if ad.started <= held.ad.started {
                // While the stored advertisement is live, its process keeps the service name. A withdrawn advertisement
                // may be replaced, but not by another withdrawal. Otherwise two processes would keep replacing each
                // other's withdrawals.
                if held.is_live(now) && (held.ad.offers() || !ad.offers()) {
                    return Err(AdRejection::NameTaken(held.ad.url.clone()));
                }
                // The stored advertisement has expired or was withdrawn, so let the new process replace it regardless
                // of start time. A new process whose clock is behind therefore waits at most one `ttl` to take over the
                // service name.
                ad.started = held.ad.started.saturating_add(1);
            }
            if ad != held.ad && (ad.started, ad.generation) <= (held.ad.started, held.ad.generation) {
                return Err(AdRejection::Older(held.ad.generation));
            }
        }
        self.merge(name, ad.digest(), now, Some(ad));
        Ok(())
    }

    /// Returns the name under which to store an ad that was sent for `name`. Once a node has been stored under the name
    /// with the suffix, the node stays there, so that it does not move whenever the service withdraws.
    fn name_for(&self, name: ServiceName, ad: &Ad) -> ServiceName {
        let Some(suffixed) = with_suffix(&name).filter(|_| ad.serves.is_empty()) else { return name };
        let is_there = |held: &AdRecord| ad.is_of_a_node() || ad.is_of_the_same_process(&held.ad);
        let is_taken = self.records.get(&name).is_some_and(|held| held.ad.is_of_a_service_beside(ad));
        if is_taken || self.records.get(&suffixed).is_some_and(is_there) { suffixed } else { name }
    }

    /// Merges an advertisement into the table. A newer one replaces the stored one, an identical one refreshes it, and
    /// an older one is ignored.
    ///
    /// If `ad` is `None`, the call only refreshes the stored advertisement, provided that `digest` matches. It returns
    /// false if the service has no stored advertisement to refresh.
    pub(super) fn merge(&mut self, name: ServiceName, digest: u64, last_seen: Moment, ad: Option<Ad>) -> bool {
        let held = self.records.get_mut(&name);
        match (ad.filter(|ad| held.as_ref().is_none_or(|held| *ad > held.ad)), held) {
            (Some(ad), _) => self.replace(name, ad, last_seen),
            (None, Some(held)) if held.digest == digest => {
                held.last_seen = held.last_seen.max(last_seen);
                // Send the new `last_seen` to other directors only when it has advanced by a sixth of the `ttl`. With a
                // smaller threshold, directors would pass updates back and forth endlessly. With a larger threshold, a
                // live service could expire on other directors.
                if held.last_seen.since(held.published.1) >= (held.ad.ttl.0 / 6).max(MIN_REFRESH_STEP) {
                    self.number += 1;
                    held.published = (self.number, held.last_seen);
                }
            }
            (None, Some(_)) => (),
            (None, None) => return false,
        }
        true
    }

    /// Returns the paths of a service, if the service is known and is an origin.
    pub(super) fn origin_paths(&self, name: &ServiceName) -> Option<&BTreeSet<Prefix>> {
        self.records.get(name).filter(|record| record.ad.role.is_origin()).map(|record| &record.ad.serves)
    }

    /// Returns the updates since the sequence number `number`.
    pub(super) fn after(&self, now: Moment, number: u64) -> Vec<PageEntry> {
        let entry = |(name, it): (&ServiceName, &AdRecord)| {
            PageEntry(
                name.clone(),
                it.digest,
                now.since(it.last_seen).as_millis() as u64,
                (it.changed > number).then(|| it.ad.clone()),
            )
        };
        self.records.iter().filter(|(_, record)| record.published.0 > number).map(entry).collect()
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&ServiceName, &AdRecord) -> bool) {
        let gone = self.records.iter().filter(|(name, record)| !keep(name, record));
        for name in gone.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.remove(&name);
        }
    }

    fn replace(&mut self, name: ServiceName, ad: Ad, last_seen: Moment) {
        if let Some(node) = self.records.get(&name).filter(|held| ad.displaces(&held.ad))
            && let Some(suffixed) = with_suffix(&name)
        {
            self.merge(suffixed, node.digest, node.last_seen, Some(node.ad.clone()));
        }
        self.remove(&name);
        for prefix in &ad.serves {
            self.by_prefix.entry(prefix.clone()).or_default().insert(name.clone());
        }
        if !ad.flows.is_empty() {
            self.nodes.insert(name.clone());
        }
        self.number += 1;
        self.records.insert(
            name,
            AdRecord { digest: ad.digest(), ad, last_seen, changed: self.number, published: (self.number, last_seen) },
        );
    }

    fn remove(&mut self, name: &ServiceName) {
        self.nodes.remove(name);
        for prefix in self.records.remove(name).into_iter().flat_map(|record| record.ad.serves) {
            if self.by_prefix.get_mut(&prefix).is_some_and(|names| names.remove(name) && names.is_empty()) {
                self.by_prefix.remove(&prefix);
            }
        }
    }
}

/// One advertisement in a sync response. The fields are the service's name, the advertisement's digest, the
/// milliseconds since it was last received, and its content if that has changed.
///
/// These entries make up nearly all traffic between directors, so they are sent as tuples, without field names.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PageEntry(pub ServiceName, pub u64, pub u64, pub Option<Ad>);
