//! Chooses the service that a client is redirected to. Directors with the same data make the same choice.

use std::{cmp::Reverse, time::Duration};

use super::{Ad, Director, prefix::normalized};
use crate::{
    id::{FlowId, ServiceName},
    moment::{Moment, Rng},
};

/// The result of looking up a path or a flow.
#[derive(PartialEq, Eq, Debug)]
pub enum Choice<'d> {
    /// The services that offer it, best first. Never empty.
    Found(Vec<(&'d ServiceName, &'d Ad)>),
    /// This service has it, but is not currently offered to clients.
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
}

impl Director {
    /// Chooses the services for a path by longest matching prefix. Several services with that prefix are ranked by a
    /// hash of name and path (rendezvous hashing), so that a path stays with its service while others come and go.
    pub fn choose(&self, now: Moment, path: &str) -> Choice<'_> {
        let path = normalized(path);
        for prefix in std::iter::successors(Some(&*path), |path| Some(path.rsplit_once('/')?.0)) {
            let mut names: Vec<&ServiceName> = self.ads.by_prefix.get(prefix).into_iter().flatten().collect();
            names.sort_by_cached_key(|name| Reverse(Rng::from_seed(0).fork(&path).fork(name.as_str()).next_u64()));
            // Do not fall back to a shorter prefix. That service would respond with 404 for data that is only
            // temporarily unavailable, and would accept uploads meant for the other service.
            if let Some(choice) = self.offered(now, &names) {
                return choice;
            }
        }
        if self.is_warm(now) { Choice::Nowhere } else { Choice::Unknown }
    }

    /// Chooses the live node that advertises the flow with the highest fencing token. Never returns
    /// [`Choice::Nowhere`], because a flow that no node advertises may be suspended or moving.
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
        downtime.or(silent.map(|record| Withheld::Silent(now.since(record.last_seen))))
    }

    fn offered<'d>(&'d self, now: Moment, names: &[&'d ServiceName]) -> Option<Choice<'d>> {
        let offered = names.iter().filter(|name| self.withheld(now, name).is_none());
        let found: Vec<_> = offered.map(|name| (*name, &self.ads.records[*name].ad)).collect();
        let first = names.first()?;
        Some(if found.is_empty() { Choice::Withheld(first, self.withheld(now, first)?) } else { Choice::Found(found) })
    }
}
