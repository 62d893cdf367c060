//! One run of the director simulator. The module `promises` lists the invariants.
//!
//! Each run has six phases:
//!
//! 1. The simulator injects random faults. It drops and delays messages, cuts network links, kills and freezes
//!    processes, and sets clocks to the wrong time.
//! 2. All faults end, and all directors must converge on the same state again.
//! 3. The directors restart, first one at a time and then all at once.
//! 4. The network is cut so that the directors form a chain, in which each director can reach only its neighbours.
//! 5. A node and a service advertise under the same name. The service then goes into a downtime and stops, and all
//!    directors restart.
//! 6. An origin and three caches with nested prefixes advertise. Directors restart, links are cut, and caches withdraw
//!    or go into downtimes. The caches in downtimes then stop, and all directors restart.

use std::{collections::BTreeSet, time::Duration};

use tenure_director_rules::{Ad, NODE_INSTANCE_PREFIX, ServiceRole};
use tenure_document::{base_url::BaseUrl, id::ServiceName, moment::Moment, token::Token};

use crate::{
    promises::{
        Verdict, Watch, all_agree, all_answer_for_all, both_are_found, heard, holds, is_down_everywhere,
        no_write_goes_to_a_cache, nobody_is_denied, roles_are_respected,
    },
    world::{Caller, Network, World, only, url},
};

/// The number of services. The first two share a name. Each run picks one value from [`PLAIN`], and the services with a
/// lower number advertise neither an instance nor a generation.
const SERVICES: usize = 10;
const PLAIN: [usize; 2] = [0, 5];
/// The time that the directors have to converge, in milliseconds. It covers the `ttl` of a competing advertisement with
/// the same name, plus two rounds of requests.
const HEALS_WITHIN: u64 = 60_000;
/// The prefixes of the caches, longest first. The origin has the second one.
const CACHED_PREFIXES: [&str; 3] = ["/site/data/x", "/site/data", "/site"];
const CACHED_FILE: &str = "/site/data/x/a";

struct Story {
    world: World,
    watch: Watch,
    /// The services for which an operator has set a downtime.
    down: BTreeSet<ServiceName>,
    plain: usize,
}

/// Runs one seed.
///
/// # Errors
/// Returns the name of the violated invariant and a description of the violation.
pub fn run(seed: u64) -> Result<(), String> {
    let mut world = World::new(seed, 2 + seed as usize % 4, SERVICES);
    world.services[1].name = world.services[0].name.clone();
    let plain = PLAIN[world.dice.below(2) as usize];
    let mut story = Story { world, watch: Watch::default(), down: BTreeSet::new(), plain };
    (0..SERVICES).for_each(|service| story.restart(service));
    for _ in 0..20 + story.below(40) {
        let calm = 1 + story.below(12_000);
        story.pass(calm as u64)?;
        story.strike();
    }
    story.peace()?;
    story.restarts()?;
    story.in_a_line()?;
    let service = story.namesakes()?;
    story.absence(service)?;
    story.caches()
}

/// Measures the traffic between the directors when nothing changes. Returns the requests and the bytes per second.
pub fn at_rest(directors: usize, services: usize) -> (u64, u64) {
    let mut world = World::new(0, directors, services);
    world.run_for(30_000);
    world.network.traffic = Some((0, 0));
    world.run_for(30_000);
    world.network.traffic.map(|(requests, bytes)| (requests / 30, bytes / 30)).unwrap_or_default()
}

impl Story {
    fn below(&mut self, end: usize) -> usize {
        self.world.dice.below(end as u64) as usize
    }

    fn pass(&mut self, span: u64) -> Verdict {
        (0..span).step_by(1000).try_for_each(|done| {
            self.world.run_for((span - done).min(1000));
            self.watch.look(&self.world)
        })
    }

    fn strike(&mut self) {
        let hosts = self.world.hosts.len();
        let (host, other, service) = (self.below(hosts), self.below(hosts), self.below(SERVICES));
        match self.below(15) {
            0 => self.world.kill(host),
            1 | 2 => self.world.start(host),
            3 => _ = self.world.network.cuts.insert((Caller::Director(host), other)),
            4 => _ = self.world.network.cuts.insert((Caller::Service(service), host)),
            5 => self.world.network.cuts.clear(),
            6 => self.world.network.trouble = self.below(300) as u64,
            7 => self.world.hosts[host].frozen_until = Moment(self.world.now.0 + self.below(60_000) as u64),
            8 => self.world.services[service].is_alive = false,
            9 => self.restart(service),
            10 | 11 => self.change(service, other > 0),
            12 => [0, 1].into_iter().for_each(|rival| self.change(rival, other > 0)),
            _ => self.set_downtime(host, service % 4),
        }
    }

    /// Restarts a service at a new address, with a clock that is wrong by up to an hour.
    fn restart(&mut self, service: usize) {
        let (instance, started) = (self.world.dice.next_u64(), self.world.now.0 + self.below(7_200_000) as u64);
        let it = &mut self.world.services[service];
        (it.is_alive, it.ad.url) = (true, url("service", instance));
        if service >= self.plain {
            (it.ad.instance, it.ad.started, it.ad.generation) = (instance.to_string(), started, 1);
        }
        self.world.advertise(service);
    }

    /// Changes a service's advertisement. If `offers` is true, the service serves a new path and takes over the only
    /// flow. Otherwise, the service withdraws everything that it serves.
    fn change(&mut self, service: usize, offers: bool) {
        let (now, flow) = (self.world.now.0, "flow".parse().expect("an id"));
        // The previous holder stops listing the flow in its next advertisement.
        for (n, it) in
            self.world.services.iter_mut().enumerate().filter(|(n, it)| *n == service || !it.ad.flows.is_empty())
        {
            it.ad.flows.clear();
            it.ad.generation += u64::from(n >= self.plain);
        }
        let ad = &mut self.world.services[service].ad;
        ad.serves = if offers { only(&format!("/data/{service}/{now}")) } else { BTreeSet::new() };
        ad.flows.extend(offers.then_some((flow, Token::first(1, now))));
        self.world.advertise(service);
    }

    /// Starts a downtime for the service on one director, or ends the downtime if the service already has one.
    fn set_downtime(&mut self, host: usize, service: usize) {
        let (now, name) = (self.world.now, self.world.services[service].name.clone());
        if let Some(director) = &mut self.world.hosts[host].director {
            let begins = !self.down.remove(&name) && self.down.insert(name.clone());
            director.set_downtime(now, name, Duration::from_secs(7200) * u32::from(begins), String::new(), now.0);
        }
    }

    fn peace(&mut self) -> Verdict {
        self.world.network = Network::default();
        for host in 0..self.world.hosts.len() {
            self.world.hosts[host].frozen_until = Moment(0);
            if self.world.hosts[host].director.is_none() {
                self.world.start(host);
            }
        }
        self.restart(SERVICES - 1);
        self.pass(HEALS_WITHIN)?;
        all_answer_for_all("any_answers_for_all", &self.world)?;
        self.one_has_the_name()?;
        self.news_spread(2_000)?;
        self.change(SERVICES - 2, true);
        self.pass(2_000)
    }

    /// Sends a changed advertisement and a downtime to the first director only, and checks that all directors have both
    /// after `within` milliseconds.
    fn news_spread(&mut self, within: u64) -> Verdict {
        self.world.services[SERVICES - 1].knows = [0].into();
        self.change(SERVICES - 1, true);
        self.set_downtime(0, 3);
        self.pass(within)?;
        all_answer_for_all("news_spread_in_time", &self.world)?;
        all_agree(&self.world, &self.down)
    }

    fn one_has_the_name(&mut self) -> Verdict {
        let mut offered = BTreeSet::new();
        for _ in 0..12 {
            self.pass(1000)?;
            let (world, name) = (&self.world, &self.world.services[0].name);
            offered.extend(world.directors().map(|(_, it)| heard(world, it, name).map(|ad| ad.url.clone())));
        }
        let lives = self.world.services[..2].iter().any(|rival| rival.is_alive);
        holds("one_has_the_name", offered.len() == 1 && offered.contains(&None) != lives, offered)
    }

    fn restarts(&mut self) -> Verdict {
        for host in 0..self.world.hosts.len() {
            self.world.start(host);
            self.pass(200)?;
            all_answer_for_all("a_restart_hurts_nobody", &self.world)?;
        }
        self.news_spread(2_000)?;
        (0..self.world.hosts.len()).for_each(|host| self.world.start(host));
        for _ in 0..11 {
            nobody_is_denied(&self.world)?;
            self.pass(1000)?;
        }
        all_answer_for_all("complete_after_a_round", &self.world)?;
        all_agree(&self.world, &self.down)
    }

    /// Cuts the network so that each service reaches only one director, and each director reaches only its neighbours.
    /// Checks that changes still reach all directors.
    fn in_a_line(&mut self) -> Verdict {
        let hosts = self.world.hosts.len();
        for to in 0..hosts {
            let far = (0..hosts).filter(|from| from.abs_diff(to) > 1).map(Caller::Director);
            let others = (0..SERVICES).filter(|n| (SERVICES - 1 - n) % hosts != to).map(Caller::Service);
            self.world.network.cuts.extend(far.chain(others).map(|from| (from, to)));
        }
        self.world.services.iter_mut().for_each(|service| service.knows.extend(0..hosts));
        self.pass(HEALS_WITHIN)?;
        self.one_has_the_name()?;
        self.news_spread(hosts as u64 * 1000)
    }

    /// A node and a service start under one name, on an unreliable network. Returns the number of the service.
    fn namesakes(&mut self) -> Result<usize, String> {
        self.world.network = Network { trouble: self.below(300) as u64, ..Network::default() };
        let instance = format!("{NODE_INSTANCE_PREFIX}{}", self.below(2));
        let flows = [("other".parse().expect("an id"), Token::first(1, 1))].into();
        let node = Ad { instance, started: 7, generation: 1, flows, ..Ad::new(url("node", 0), BTreeSet::new()) };
        let started = [0, self.world.now.0][self.below(2)];
        let service = Ad { started, ..Ad::new(url("namesake", 0), only("/namesake")) };
        let [_, number] = [&node, &service].map(|ad| self.world.add("host".parse().expect("a name"), ad.clone()));
        self.pass(15_000)?;
        self.world.network = Network::default();
        self.pass(30_000)?;
        for _ in 0..12 {
            both_are_found(&self.world, &node, &service)?;
            self.pass(1000)?;
        }
        Ok(number)
    }

    /// Sets a downtime for the service on one director. The service then withdraws or dies, and all directors restart.
    /// Checks that every director keeps reporting the downtime.
    fn absence(&mut self, service: usize) -> Verdict {
        let host = self.below(self.world.hosts.len());
        self.set_downtime(host, service);
        if self.below(2) == 0 {
            self.world.services[service].ad.serves.clear();
            self.world.advertise(service);
        }
        self.world.services[service].is_alive = false;
        self.pass(3_000)?;
        is_down_everywhere(&self.world, "/namesake/a")?;
        (0..self.world.hosts.len()).for_each(|host| self.world.start(host));
        is_down_everywhere(&self.world, "/namesake/a")?;
        self.pass(2_000)?;
        is_down_everywhere(&self.world, "/namesake/a")
    }

    /// Adds an origin and its caches, and checks that directors tell them apart during and after faults.
    fn caches(&mut self) -> Verdict {
        let (hosts, origin) = (self.world.hosts.len(), url("origin", 0));
        self.world.add("origin".parse().expect("a name"), Ad::new(origin.clone(), only(CACHED_PREFIXES[1])));
        let caches = [0, 1, 2].map(|n| self.add_cache(n));
        for _ in 0..12 {
            let (host, other, n) = (self.below(hosts), self.below(hosts), self.below(caches.len()));
            match self.below(6) {
                0 | 1 => self.world.start(host),
                2 => _ = self.world.network.cuts.insert((Caller::Director(host), other)),
                3 => _ = self.world.network.cuts.insert((Caller::Service(caches[n]), host)),
                4 => self.set_downtime(host, caches[n]),
                _ => {
                    let ad = &mut self.world.services[caches[n]].ad;
                    ad.serves = if ad.offers() { BTreeSet::new() } else { only(CACHED_PREFIXES[n]) };
                    ad.generation += u64::from(ad.generation > 0);
                    self.world.advertise(caches[n]);
                }
            }
            for _ in 0..4 {
                self.pass(500)?;
                no_write_goes_to_a_cache(&self.world, CACHED_FILE, &origin)?;
            }
        }
        self.world.network = Network::default();
        self.pass(25_000)?;
        self.check_roles(&origin, &caches)?;
        // After a restart, the directors know a cache that has stopped only by its downtime.
        for cache in caches {
            let cache = &mut self.world.services[cache];
            cache.is_alive = !self.down.contains(&cache.name);
        }
        self.pass(2_000)?;
        (0..hosts).for_each(|host| self.world.start(host));
        self.pass(25_000)?;
        self.check_roles(&origin, &caches)
    }

    fn check_roles(&self, origin: &BaseUrl, caches: &[usize]) -> Verdict {
        let caches = caches.iter().map(|cache| &self.world.services[*cache]);
        let available = caches.filter(|it| it.ad.offers() && !self.down.contains(&it.name)).map(|it| &it.ad.url);
        roles_are_respected(&self.world, CACHED_FILE, origin, &Vec::from_iter(available))
    }

    /// Adds a cache that knows all directors and may count its generations. Returns the number of the service.
    fn add_cache(&mut self, n: usize) -> usize {
        let mut ad = Ad { role: ServiceRole::Cache, ..Ad::new(url("cache", n), only(CACHED_PREFIXES[n])) };
        if self.below(2) == 0 {
            (ad.instance, ad.generation) = (format!("cache-{n}"), 1);
        }
        let cache = self.world.add(format!("cache-{n}").parse().expect("a name"), ad);
        self.world.services[cache].knows.extend(0..self.world.hosts.len());
        cache
    }
}
