//! Where a client is sent. Directors that know the same choose the same.

use std::{cmp::Reverse, time::Duration};

use super::{Ad, Director, prefix::normalized};
use crate::{
    id::{FlowId, ServiceName},
    moment::{Dice, Moment},
};

/// What a director knows of a path or a flow.
#[derive(PartialEq, Eq, Debug)]
pub enum Choice<'d> {
    /// These have it, the best first. Never empty.
    Found(Vec<(&'d ServiceName, &'d Ad)>),
    /// That one has it, and is not offered.
    Withheld(&'d ServiceName, Withheld<'d>),
    /// It cannot say.
    Unknown,
    /// Nobody has it.
    Nowhere,
}

/// Why a service is not offered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Withheld<'d> {
    /// It is taken out for so much longer, for that reason.
    Downtime(Duration, &'d str),
    /// It was last heard so long ago.
    Silent(Duration),
}

impl Director {
    /// The longest prefix that somebody serves; among several the greatest hash of name and path, so that a path stays
    /// with its service while others come and go.
    pub fn choose(&self, now: Moment, path: &str) -> Choice<'_> {
        let path = normalized(path);
        for prefix in std::iter::successors(Some(&*path), |path| Some(path.rsplit_once('/')?.0)) {
            let mut names: Vec<&ServiceName> = self.ads.by_prefix.get(prefix).into_iter().flatten().collect();
            names.sort_by_cached_key(|name| Reverse(Dice::from_seed(0).fork(&path).fork(name.as_str()).roll()));
            // A shorter prefix would answer 404 for what is only away, and take its uploads.
            if let Some(choice) = self.offered(now, &names) {
                return choice;
            }
        }
        if self.is_settled(now) { Choice::Nowhere } else { Choice::Unknown }
    }

    /// The greatest token among the nodes that are heard. A flow that nobody names may be suspended or on its way, so
    /// it is never [`Choice::Nowhere`].
    pub fn holder(&self, now: Moment, flow: &FlowId) -> Choice<'_> {
        let token = |name: &ServiceName| self.ads.records[name].ad.flows.get(flow);
        let mut names: Vec<&ServiceName> = self.ads.nodes.iter().filter(|name| token(name).is_some()).collect();
        names.sort_by_key(|name| Reverse(token(name)));
        self.offered(now, &names).unwrap_or(Choice::Unknown)
    }

    /// Why that service is not offered, if it is not.
    pub fn withheld(&self, now: Moment, name: &ServiceName) -> Option<Withheld<'_>> {
        let silent = self.ads.records.get(name).filter(|record| !record.is_heard(now));
        let downtime = self.downtimes.of(now, name).map(|(left, reason)| Withheld::Downtime(left, reason));
        downtime.or(silent.map(|record| Withheld::Silent(now.since(record.heard))))
    }

    fn offered<'d>(&'d self, now: Moment, names: &[&'d ServiceName]) -> Option<Choice<'d>> {
        let offered = names.iter().filter(|name| self.withheld(now, name).is_none());
        let found: Vec<_> = offered.map(|name| (*name, &self.ads.records[*name].ad)).collect();
        let first = names.first()?;
        Some(if found.is_empty() { Choice::Withheld(first, self.withheld(now, first)?) } else { Choice::Found(found) })
    }
}
