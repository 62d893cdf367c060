//! Simulates the directors, the services and the network between them with a queue of timed events. Times are in
//! milliseconds.

use std::collections::{BTreeMap, BTreeSet};

use tenure_director_rules::{Ad, Director, DirectorSyncRequest, Downtime, Prefix, SyncPage};
use tenure_document::{
    base_url::BaseUrl,
    id::ServiceName,
    moment::{Moment, Rng},
};

const TICK: u64 = 100;
/// The time after which a lost request is reported to its sender as failed.
const TIMEOUT: u64 = 2_000;

/// The process that opens a connection to a director.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Caller {
    Director(usize),
    Service(usize),
}

enum Event {
    Tick,
    Beat(usize),
    Ad {
        from: usize,
        to: usize,
        ad: Ad,
    },
    Question {
        from: usize,
        to: usize,
        question: DirectorSyncRequest,
    },
    /// The response for the director process whose ID is `life`. `page` is `None` if the request failed.
    Answer {
        from: usize,
        to: usize,
        life: u64,
        page: Option<SyncPage>,
    },
}

/// A director's machine.
#[derive(Default)]
pub(crate) struct Host {
    pub(crate) director: Option<Director>,
    pub(crate) life: u64,
    pub(crate) frozen_until: Moment,
    /// The file in which the director saves its downtimes, and the time at which the file was written.
    file: (Moment, Vec<Downtime>),
}

pub(crate) struct Service {
    pub(crate) name: ServiceName,
    pub(crate) ad: Ad,
    pub(crate) is_alive: bool,
    pub(crate) knows: BTreeSet<usize>,
}

#[derive(Default)]
pub(crate) struct Network {
    /// The links that are cut, each as a caller and the director that the caller cannot reach.
    pub(crate) cuts: BTreeSet<(Caller, usize)>,
    /// How many messages per thousand are lost. The same number are delayed by up to three seconds.
    pub(crate) trouble: u64,
    /// The number of requests and bytes exchanged between directors, or `None` if traffic is not being measured.
    pub(crate) traffic: Option<(u64, u64)>,
}

pub(crate) struct World {
    pub(crate) now: Moment,
    pub(crate) dice: Rng,
    pub(crate) hosts: Vec<Host>,
    pub(crate) services: Vec<Service>,
    pub(crate) network: Network,
    /// When any director last accepted an advertisement with each name and URL.
    pub(crate) heard: BTreeMap<(ServiceName, BaseUrl), Moment>,
    events: BTreeMap<Moment, Vec<Event>>,
}

pub(crate) fn url(host: &str, number: impl std::fmt::Display) -> BaseUrl {
    BaseUrl::new(&format!("http://{host}.example:{number}")).expect("a URL")
}

pub(crate) fn only(path: &str) -> BTreeSet<Prefix> {
    [Prefix::new(path).expect("a path")].into()
}

fn number(url: &BaseUrl) -> usize {
    url.as_str().rsplit(':').next().and_then(|port| port.parse().ok()).expect("a director's URL")
}

impl World {
    /// Starts the directors and the services. Each of them initially knows the URL of only one director.
    pub(crate) fn new(seed: u64, directors: usize, services: usize) -> World {
        let service = |n| Service {
            name: format!("service-{n}").parse().expect("a name"),
            ad: Ad::new(url("service", n), only(&format!("/data/{n}"))),
            is_alive: true,
            knows: [n % directors].into(),
        };
        let (hosts, all) = ((0..directors).map(|_| Host::default()).collect(), (0..services).map(service).collect());
        let (network, heard, events) = Default::default();
        let mut world =
            World { now: Moment(1 << 40), dice: Rng::from_seed(seed), hosts, services: all, network, heard, events };
        (0..directors).for_each(|host| world.start(host));
        (0..services).for_each(|n| world.after((n * 10_000 / services) as u64, Event::Beat(n)));
        world.after(0, Event::Tick);
        world
    }

    /// Adds a service that knows one director, and returns its number.
    pub(crate) fn add(&mut self, name: ServiceName, ad: Ad) -> usize {
        let (number, director) = (self.services.len(), self.dice.below(self.hosts.len() as u64) as usize);
        self.services.push(Service { name, ad, is_alive: true, knows: [director].into() });
        let delay = self.dice.below(2_000);
        self.after(delay, Event::Beat(number));
        number
    }

    pub(crate) fn directors(&self) -> impl Iterator<Item = (u64, &Director)> {
        self.hosts.iter().filter_map(|host| Some((host.life, host.director.as_ref()?)))
    }

    pub(crate) fn kill(&mut self, host: usize) {
        if let Some(director) = self.hosts[host].director.take() {
            self.hosts[host].file = (self.now, director.downtimes(self.now));
        }
    }

    pub(crate) fn start(&mut self, host: usize) {
        self.kill(host);
        let (life, (written, downtimes)) = (self.dice.next_u64(), std::mem::take(&mut self.hosts[host].file));
        let mut director = Director::new(self.now, life, url("director", host));
        director.configure(&[url("director", usize::from(host == 0))]);
        director.restore(written, downtimes);
        self.hosts[host] = Host { director: Some(director), life, ..Host::default() };
    }

    /// Sends the service's advertisement to every director that the service knows.
    pub(crate) fn advertise(&mut self, from: usize) {
        for to in self.services[from].knows.clone() {
            if let Some(delay) = self.delay(Caller::Service(from), to).filter(|_| self.services[from].is_alive) {
                self.after(delay, Event::Ad { from, to, ad: self.services[from].ad.clone() });
            }
        }
    }

    pub(crate) fn run_for(&mut self, span: u64) {
        let until = Moment(self.now.0 + span);
        while let Some(next) = self.events.first_entry().filter(|next| *next.key() <= until) {
            self.now = *next.key();
            next.remove().into_iter().for_each(|event| self.step(event));
        }
        self.now = until;
    }

    fn after(&mut self, span: u64, event: Event) {
        self.events.entry(Moment(self.now.0 + span)).or_default().push(event);
    }

    /// Returns the network delay of a message, or `None` if the message is lost.
    fn delay(&mut self, from: Caller, to: usize) -> Option<u64> {
        let (luck, trouble) = (self.dice.below(1000), self.network.trouble);
        let delay = 5 + self.dice.below(if luck < 2 * trouble { 3_000 } else { 20 });
        (luck >= trouble && !self.network.cuts.contains(&(from, to))).then_some(delay)
    }

    fn step(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Ad { to, .. } | Event::Question { to, .. } | Event::Answer { to, .. }
                if self.hosts[to].frozen_until > now =>
            {
                self.after((self.hosts[to].frozen_until.0 - now.0).min(1_000), event);
            }
            Event::Tick => {
                (0..self.hosts.len()).for_each(|host| self.tick(host));
                self.after(TICK, event);
            }
            Event::Beat(service) => {
                self.advertise(service);
                let next = 9_100 + self.dice.below(1_800);
                self.after(next, event);
            }
            Event::Ad { from, to, ad } => {
                let (Some(director), service) = (&mut self.hosts[to].director, &mut self.services[from]) else {
                    return;
                };
                let caller = (service.name.clone(), ad.url.clone());
                if director.receive(now, service.name.clone(), ad).is_ok() {
                    self.heard.insert(caller, now);
                    service.knows.extend(director.directors(now).map(|(url, _)| number(url)));
                }
            }
            Event::Question { from, to, question } => self.answer(from, to, question),
            Event::Answer { from, to, life, page } => match (&mut self.hosts[to], page) {
                (Host { director: Some(it), life: own, .. }, Some(page)) if *own == life => {
                    it.merge(now, &url("director", from), page)
                }
                (Host { director: Some(it), life: own, .. }, None) if *own == life => {
                    _ = it.failed(now, &url("director", from))
                }
                _ => (),
            },
        }
    }

    fn tick(&mut self, from: usize) {
        let host = &mut self.hosts[from];
        let Some(director) = host.director.as_mut().filter(|_| host.frozen_until <= self.now) else { return };
        for (to, question) in director.tick(self.now).into_iter().map(|(url, question)| (number(&url), question)) {
            match self.delay(Caller::Director(from), to) {
                Some(delay) => self.after(delay, Event::Question { from, to, question }),
                None => self.after(TIMEOUT, Event::Answer { from: to, to: from, life: question.who, page: None }),
            }
        }
    }

    fn answer(&mut self, asker: usize, asked: usize, question: DirectorSyncRequest) {
        let life = question.who;
        let page = self.hosts[asked].director.as_mut().and_then(|director| director.page(self.now, question));
        if let Some((requests, bytes)) = &mut self.network.traffic {
            *requests += 1;
            *bytes += serde_json::to_vec(&page).expect("plain data").len() as u64;
        }
        let delay = self.delay(Caller::Director(asker), asked);
        self.after(delay.unwrap_or(TIMEOUT), Event::Answer { from: asked, to: asker, life, page: delay.and(page) });
    }
}
