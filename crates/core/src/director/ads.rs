//! The table of ads: the greatest one of each name, and when it was last heard.

use std::collections::{BTreeMap, BTreeSet};

use super::{Ad, BaseUrl, PageEntry, Prefix};
use crate::{id::ServiceName, moment::Moment};

/// An ad, as a director holds it.
#[derive(Debug)]
pub struct AdRecord {
    /// What was said.
    pub ad: Ad,
    /// When any director last heard it, at the earliest.
    pub heard: Moment,
    digest: u64,
    /// The table's number when the ad was replaced, ...
    changed: u64,
    /// ... and when there was last something to tell, with what `heard` was then.
    told: (u64, Moment),
}

impl AdRecord {
    pub(super) fn is_heard(&self, now: Moment) -> bool {
        now.since(self.heard) <= self.ad.ttl.0
    }
}

/// Why an ad is not taken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdRefusal {
    /// The same process has said something later, under that generation.
    Older(u64),
    /// Another process has the name, at that URL.
    NameTaken(BaseUrl),
    /// Its URL is a director's.
    Circles,
}

#[derive(Debug, Default)]
pub(super) struct Ads {
    pub(super) records: BTreeMap<ServiceName, AdRecord>,
    /// Who serves each path.
    pub(super) by_prefix: BTreeMap<Prefix, BTreeSet<ServiceName>>,
    /// Who holds flows.
    pub(super) nodes: BTreeSet<ServiceName>,
    /// Rises whenever there is something to tell.
    pub(super) number: u64,
}

impl Ads {
    pub(super) fn hear(&mut self, now: Moment, name: ServiceName, mut ad: Ad) -> Result<(), AdRefusal> {
        if let Some(held) = self.records.get(&name) {
            if ad.is_of_the_same_process(&held.ad) {
                ad.started = ad.started.max(held.ad.started);
                if ad.generation == 0 {
                    ad.generation = held.ad.generation;
                    ad.generation = ad.generation.saturating_add(u64::from(ad != held.ad));
                }
            } else if ad.started <= held.ad.started {
                // Two that have both withdrawn would replace each other for ever.
                if held.is_heard(now) && (held.ad.offers() || !ad.offers()) {
                    return Err(AdRefusal::NameTaken(held.ad.url.clone()));
                }
                // A silent ad shadows nobody, so a wrong clock costs one `ttl`.
                ad.started = held.ad.started.saturating_add(1);
            }
            if ad != held.ad && (ad.started, ad.generation) <= (held.ad.started, held.ad.generation) {
                return Err(AdRefusal::Older(held.ad.generation));
            }
        }
        self.merge(name, ad.digest(), now, Some(ad));
        Ok(())
    }

    /// A greater ad replaces, the same one is heard again, a lesser one is nothing. False if the ad is needed, because
    /// it was forgotten here.
    pub(super) fn merge(&mut self, name: ServiceName, digest: u64, heard: Moment, ad: Option<Ad>) -> bool {
        let held = self.records.get_mut(&name);
        match (ad.filter(|ad| held.as_ref().is_none_or(|held| *ad > held.ad)), held) {
            (Some(ad), _) => self.replace(name, ad, heard),
            (None, Some(held)) if held.digest == digest => {
                held.heard = held.heard.max(heard);
                // Less would go round and round; more would let a live service fall silent elsewhere.
                if held.heard.since(held.told.1) >= held.ad.ttl.0 / 6 {
                    self.number += 1;
                    held.told = (self.number, held.heard);
                }
            }
            (None, Some(_)) => (),
            (None, None) => return false,
        }
        true
    }

    /// What there is to tell since that number.
    pub(super) fn after(&self, now: Moment, number: u64) -> Vec<PageEntry> {
        let entry = |(name, it): (&ServiceName, &AdRecord)| {
            PageEntry(
                name.clone(),
                it.digest,
                now.since(it.heard).as_millis() as u64,
                (it.changed > number).then(|| it.ad.clone()),
            )
        };
        self.records.iter().filter(|(_, record)| record.told.0 > number).map(entry).collect()
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&ServiceName, &AdRecord) -> bool) {
        let gone = self.records.iter().filter(|(name, record)| !keep(name, record));
        for name in gone.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.remove(&name);
        }
    }

    fn replace(&mut self, name: ServiceName, ad: Ad, heard: Moment) {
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
            AdRecord { digest: ad.digest(), ad, heard, changed: self.number, told: (self.number, heard) },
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
