//! The invariants of the directors. Some of them are checked in the module `story`.
//!
//! The following invariants are checked throughout the run:
//!
//! - `no_director_is_forgotten`: A running director never removes another director from its list of peers.
//! - `newer_stays`: A director never replaces an advertisement with an older one.
//! - `the_silent_are_not_offered`: A director does not redirect clients to a service whose advertisement has expired.
//! - `no_write_goes_to_a_cache`: A director never offers a cache for a request that needs an origin. This is checked in
//!   the phase that has caches.
//!
//! The following invariants are checked after the random faults have ended:
//!
//! - `any_answers_for_all`: Every director redirects clients to every live service, unless that service has a downtime.
//! - `one_has_the_name`: If two services use the same name, all directors choose the same service.
//! - `news_spread_in_time`: If one director receives a change, all directors learn of that change within a time limit.
//! - `directors_find_each_other`: Every director knows all other directors.
//! - `downtimes_are_known`: Every director knows which services are currently in a downtime.
//! - `a_restart_hurts_nobody`: Within 200 ms of restarting, a director can redirect clients to all live services,
//!   provided that the other directors kept running.
//! - `no_404_for_the_living`: After all directors restart at once, no director responds with 404 for a live service.
//! - `complete_after_a_round`: After all directors restart at once, they know all live services again within 11
//!   seconds.
//! - `a_node_and_a_service_share_a_name`: If a node and a service have the same name, every director finds both.
//! - `a_downtime_keeps_its_paths`: Every director reports the downtime for the paths of a service that has withdrawn or
//!   died during the downtime, even after all directors restart.
//! - `writes_reach_the_origin`: Every director offers a live origin for writes, whatever state the caches are in.
//! - `reads_prefer_caches`: For a read, every director offers all available caches, and then the origin.

use std::collections::{BTreeMap, BTreeSet};

use tenure_director_rules::{Ad, Choice, Director, EligibleRoles, Withheld, node_name};
use tenure_document::{base_url::BaseUrl, id::ServiceName};

use crate::world::{Service, World};

/// The result of a check. An error names the invariant and describes the violation.
pub(crate) type Verdict = Result<(), String>;

pub(crate) fn holds(promise: &str, is_kept: bool, about: impl std::fmt::Debug) -> Verdict {
    if is_kept { Ok(()) } else { Err(format!("{promise}: {about:?}")) }
}

/// The advertisements and the number of directors that each director process knew at the previous check.
#[derive(Default)]
pub(crate) struct Watch {
    ads: BTreeMap<(u64, ServiceName), Ad>,
    directors: BTreeMap<u64, usize>,
}

impl Watch {
    /// Checks the invariants that must hold at all times, even during faults.
    pub(crate) fn look(&mut self, world: &World) -> Verdict {
        for (life, director) in world.directors() {
            let known = director.directors(world.now).count();
            holds("no_director_is_forgotten", self.directors.insert(life, known) <= Some(known), known)?;
            for (name, record) in director.ads() {
                let before = self.ads.entry((life, name.clone())).or_insert_with(|| record.ad.clone());
                if *before != record.ad {
                    holds("newer_stays", *before < record.ad, (&before, &record.ad))?;
                    before.clone_from(&record.ad);
                }
                let sender: ServiceName = node_name(name).parse().expect("a name");
                let heard = world.heard[&(sender, record.ad.url.clone())];
                let is_offered = director.withheld(world.now, name).is_none();
                holds("the_silent_are_not_offered", !is_offered || world.now.since(heard) <= record.ad.ttl.0, name)?;
            }
        }
        Ok(())
    }
}

/// Returns the advertisement that the director has for this name, unless the advertisement has expired.
pub(crate) fn heard<'d>(world: &World, director: &'d Director, name: &ServiceName) -> Option<&'d Ad> {
    let (_, record) = director.ads().find(|(known, _)| *known == name)?;
    (world.now.since(record.last_seen) <= record.ad.ttl.0).then_some(&record.ad)
}

/// Returns the live services whose name no other live service uses.
fn undisputed(world: &World) -> impl Iterator<Item = &Service> {
    let is_alone =
        |it: &Service| world.services.iter().filter(|other| other.is_alive && other.name == it.name).count() == 1;
    world.services.iter().filter(move |it| it.is_alive && is_alone(it))
}

/// Checks that every director either redirects clients to each live service or reports that service's downtime.
/// Services that share a name are skipped.
pub(crate) fn all_answer_for_all(promise: &str, world: &World) -> Verdict {
    for (_, director) in world.directors() {
        for Service { name, ad, .. } in undisputed(world) {
            let held = heard(world, director, name);
            holds(promise, held.is_some_and(|held| held.serves == ad.serves), (ad, held))?;
            let paths = ad.serves.iter().map(|path| director.choose(world.now, &format!("{path}/a")));
            for choice in paths.chain(ad.flows.keys().map(|flow| director.holder(world.now, flow))) {
                let is_down = matches!(director.withheld(world.now, name), Some(Withheld::Downtime(..)));
                let is_found = matches!(&choice, Choice::Found(all) if all[0].1.url == ad.url);
                holds(promise, is_found != is_down, (ad, choice))?;
            }
        }
    }
    Ok(())
}

pub(crate) fn nobody_is_denied(world: &World) -> Verdict {
    undisputed(world).flat_map(|service| &service.ad.serves).try_for_each(|path| {
        let denies = |(_, director): (_, &Director)| director.choose(world.now, &path.to_string()) == Choice::Nowhere;
        holds("no_404_for_the_living", !world.directors().any(denies), path)
    })
}

/// Checks that every director knows all other directors, and that exactly the services in `down` have a downtime.
pub(crate) fn all_agree(world: &World, down: &BTreeSet<ServiceName>) -> Verdict {
    world.directors().try_for_each(|(_, director)| {
        let known = Vec::from_iter(director.directors(world.now));
        holds("directors_find_each_other", known.len() == world.hosts.len(), known)?;
        let lasting = director.downtimes(world.now).into_iter().filter(|it| it.left_ms > 0);
        let lasting: BTreeSet<ServiceName> = lasting.map(|it| it.service).collect();
        holds("downtimes_are_known", lasting == *down, (lasting, down))
    })
}

/// Checks that every director finds both the node's flow and the path of the service that has the same name as the
/// node.
pub(crate) fn both_are_found(world: &World, node: &Ad, service: &Ad) -> Verdict {
    world.directors().try_for_each(|(_, director)| {
        let flows = node.flows.keys().map(|flow| (director.holder(world.now, flow), node));
        let paths = service.serves.iter().map(|path| (director.choose(world.now, &path.to_string()), service));
        flows.chain(paths).try_for_each(|(choice, ad)| {
            let is_found = matches!(&choice, Choice::Found(all) if all[0].1.url == ad.url);
            holds("a_node_and_a_service_share_a_name", is_found, (ad, choice))
        })
    })
}

/// Every director reports a downtime for the path.
pub(crate) fn is_down_everywhere(world: &World, path: &str) -> Verdict {
    world.directors().try_for_each(|(_, director)| {
        let choice = director.choose(world.now, path);
        holds("a_downtime_keeps_its_paths", matches!(choice, Choice::Withheld(_, Withheld::Downtime(..))), choice)
    })
}

/// Returns the URLs that the director offers for a request, best first.
fn offered<'d>(world: &World, director: &'d Director, path: &str, eligible: EligibleRoles) -> Vec<&'d BaseUrl> {
    match director.choose_with_prefix(world.now, path, eligible).0 {
        Choice::Found(all) => all.into_iter().map(|(_, ad)| &ad.url).collect(),
        _ => Vec::new(),
    }
}

/// Checks that no director offers anything but the origin for a write to the path.
pub(crate) fn no_write_goes_to_a_cache(world: &World, path: &str, origin: &BaseUrl) -> Verdict {
    world.directors().try_for_each(|(_, director)| {
        let writes = offered(world, director, path, EligibleRoles::OriginsOnly);
        holds("no_write_goes_to_a_cache", writes.iter().all(|url| *url == origin), writes)
    })
}

/// Checks what every director offers for the path. `caches` are the available caches, with the longest prefix first.
pub(crate) fn roles_are_respected(world: &World, path: &str, origin: &BaseUrl, caches: &[&BaseUrl]) -> Verdict {
    for host in &world.hosts {
        let director = host.director.as_ref().expect("all directors run");
        let writes = offered(world, director, path, EligibleRoles::OriginsOnly);
        holds("writes_reach_the_origin", writes == [origin], writes)?;
        let reads = offered(world, director, path, EligibleRoles::CachesFirst);
        holds("reads_prefer_caches", reads == [caches, &[origin]].concat(), (caches, reads))?;
    }
    Ok(())
}
