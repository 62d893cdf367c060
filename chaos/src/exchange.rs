//! A user-space router between the machines. Every packet passes through it, and is delivered, dropped, delayed,
//! duplicated or reordered according to the current rules.
//!
//! The kernel's network emulator (netem) could do the same, but many kernels lack it. Each machine has a TUN interface
//! in its own network namespace, and this process holds the interface's file descriptor. No cleanup is needed, because
//! the interfaces disappear when this process exits.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    fs::File,
    io,
    io::{Read, Write},
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, RwLock};
use tenure_document::moment::Rng;

/// The MTU of the interfaces. It is large because fewer, larger packets are cheaper to forward.
pub(crate) const PACKET_MAX: usize = 16_000;
/// The first three bytes of every address in the test network.
const NETWORK: [u8; 3] = [10, 77, 0];

/// A host in the test network, identified by the last byte of its IPv4 address.
pub(crate) type Place = u8;
/// The observer, which sends API requests and watches the store.
pub(crate) const OBSERVER: Place = 1;
/// The database.
pub(crate) const SINK: Place = 2;
/// The feeds.
pub(crate) const FEEDS: Place = 3;
/// The first machine.
pub(crate) const FIRST_MACHINE: Place = 11;

/// Returns the IPv4 address of a host.
pub(crate) fn address(place: Place) -> Ipv4Addr {
    Ipv4Addr::new(NETWORK[0], NETWORK[1], NETWORK[2], place)
}

/// A network fault that applies to the packets from one set of hosts to another.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    /// The source hosts.
    pub(crate) from: Vec<Place>,
    /// The destination hosts.
    pub(crate) to: Vec<Place>,
    /// The fault to apply to matching packets.
    pub(crate) weather: Weather,
}

/// The loss, delay and duplication on a link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Weather {
    /// The number of packets in 1,000 that are dropped. A value of 1000 cuts the link.
    pub(crate) lost: u64,
    /// The delay that is added to every packet.
    pub(crate) delay: Duration,
    /// The maximum random delay that is added on top of `delay`. This reorders packets.
    pub(crate) jitter: Duration,
    /// The number of packets in 1,000 that are duplicated.
    pub(crate) doubled: u64,
}

impl Weather {
    /// Nothing gets through.
    pub(crate) const CUT: Weather = Weather { lost: 1000, delay: Duration::ZERO, jitter: Duration::ZERO, doubled: 0 };
}

/// The router that forwards all packets between the machines. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Exchange(Arc<Inner>);

struct Inner {
    ends: RwLock<BTreeMap<Place, File>>,
    /// The active rules by ID, each with the number of packets that it has matched.
    rules: RwLock<BTreeMap<u64, (Rule, AtomicU64)>>,
    numbers: AtomicU64,
    dice: Mutex<Rng>,
    late: Mutex<BinaryHeap<Reverse<Late>>>,
    later: Condvar,
    passed: AtomicU64,
    lost: AtomicU64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Late {
    due: Instant,
    to: Place,
    packet: Vec<u8>,
}

impl Exchange {
    /// Creates a router with no interfaces connected.
    pub(crate) fn new(dice: Rng) -> io::Result<Exchange> {
        let exchange = Exchange(Arc::new(Inner {
            ends: RwLock::default(),
            rules: RwLock::default(),
            numbers: AtomicU64::new(0),
            dice: Mutex::new(dice),
            late: Mutex::default(),
            later: Condvar::new(),
            passed: AtomicU64::new(0),
            lost: AtomicU64::new(0),
        }));
        let this = exchange.clone();
        thread::Builder::new().name("late packets".into()).spawn(move || this.deliver_late())?;
        Ok(exchange)
    }

    /// Connects an interface. Packets for `places` are written to `end`, and packets read from `end` are forwarded.
    pub(crate) fn connect(&self, places: &[Place], end: File) -> io::Result<()> {
        for place in places {
            self.0.ends.write().insert(*place, end.try_clone()?);
        }
        let this = self.clone();
        thread::Builder::new().name("packets".into()).spawn(move || this.forward(end))?;
        Ok(())
    }

    /// Activates a rule and returns its ID. The rule applies until it is removed with [`Exchange::mend`].
    pub(crate) fn spoil(&self, rule: Rule) -> u64 {
        let number = self.0.numbers.fetch_add(1, Ordering::Relaxed);
        self.0.rules.write().insert(number, (rule, AtomicU64::new(0)));
        number
    }

    /// Removes a rule, and returns the number of packets that it matched.
    pub(crate) fn mend(&self, rule: u64) -> u64 {
        let gone = self.0.rules.write().remove(&rule);
        gone.map_or(0, |(_, met)| met.into_inner())
    }

    /// Returns the number of packets that were delivered, and the number that rules have dropped.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.0.passed.load(Ordering::Relaxed), self.0.lost.load(Ordering::Relaxed))
    }

    fn forward(&self, mut end: File) {
        let mut buffer = vec![0; PACKET_MAX + 64];
        // The read fails once the machine and its interface are gone, which ends the forwarding.
        while let Ok(length) = end.read(&mut buffer) {
            let packet = &buffer[..length];
            if let Some((from, to)) = ends_of(packet) {
                self.pass(from, to, packet);
            }
        }
    }

    fn pass(&self, from: Place, to: Place, packet: &[u8]) {
        let weather = self.weather(from, to);
        let Some(weather) = weather else { return self.deliver(to, packet) };
        let (copies, delays) = {
            let mut dice = self.0.dice.lock();
            if dice.below(1000) < weather.lost {
                self.0.lost.fetch_add(1, Ordering::Relaxed);
                return;
            }
            let copies = 1 + usize::from(dice.below(1000) < weather.doubled);
            let jitter = weather.jitter.as_micros().max(1) as u64;
            (copies, [dice.below(jitter), dice.below(jitter)].map(|more| weather.delay + Duration::from_micros(more)))
        };
        for delay in delays.into_iter().take(copies) {
            let late = Late { due: Instant::now() + delay, to, packet: packet.to_vec() };
            self.0.late.lock().push(Reverse(late));
        }
        self.0.later.notify_one();
    }

    /// Combines all rules that match a packet from `from` to `to`. Returns `None` if no rule matches.
    fn weather(&self, from: Place, to: Place) -> Option<Weather> {
        let rules = self.0.rules.read();
        let here = rules.values().filter(|(rule, _)| rule.from.contains(&from) && rule.to.contains(&to));
        here.map(|(rule, met)| {
            met.fetch_add(1, Ordering::Relaxed);
            rule.weather
        })
        .reduce(|a, b| Weather {
            lost: a.lost.max(b.lost),
            delay: a.delay + b.delay,
            jitter: a.jitter + b.jitter,
            doubled: a.doubled.max(b.doubled),
        })
    }

    fn deliver(&self, to: Place, packet: &[u8]) {
        let ends = self.0.ends.read();
        if let Some(mut end) = ends.get(&to) {
            self.0.passed.fetch_add(1, Ordering::Relaxed);
            // Ignore write errors: a full queue drops packets, as in a real network.
            let _lost = end.write(packet);
        }
    }

    fn deliver_late(&self) {
        let mut late = self.0.late.lock();
        loop {
            let now = Instant::now();
            match late.peek() {
                Some(Reverse(first)) if first.due <= now => {
                    let Some(Reverse(first)) = late.pop() else { continue };
                    drop(late);
                    self.deliver(first.to, &first.packet);
                    late = self.0.late.lock();
                }
                first => {
                    let wait = first.map_or(Duration::from_secs(1), |Reverse(first)| first.due.duration_since(now));
                    self.0.later.wait_for(&mut late, wait);
                }
            }
        }
    }
}

/// Returns the source and destination of a packet, if it is an IPv4 packet within the test network.
fn ends_of(packet: &[u8]) -> Option<(Place, Place)> {
    let ours = packet.len() >= 20 && packet[0] >> 4 == 4 && packet[12..15] == NETWORK && packet[16..19] == NETWORK;
    ours.then(|| (packet[15], packet[19]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(from: Place, to: Place) -> Vec<u8> {
        let mut packet = vec![0; 20];
        packet[0] = 0x45;
        packet[12..16].copy_from_slice(&address(from).octets());
        packet[16..20].copy_from_slice(&address(to).octets());
        packet
    }

    #[test]
    fn endpoints_are_parsed_only_from_ipv4_packets_of_the_test_network() {
        assert_eq!(ends_of(&packet(11, 2)), Some((11, 2)));
        let mut foreign = packet(11, 2);
        foreign[16] = 8;
        assert_eq!(ends_of(&foreign), None);
        assert_eq!(ends_of(&[0x60; 40]), None, "version 6");
        assert_eq!(ends_of(&[0x45; 8]), None, "too short");
    }

    #[test]
    fn a_network_fault_rule_affects_packets_in_only_one_direction() {
        let exchange = Exchange::new(Rng::from_seed(1)).unwrap();
        let slow = Weather { delay: Duration::from_millis(30), ..Weather::default() };
        let cut = exchange.spoil(Rule { from: vec![11], to: vec![12, 13], weather: Weather::CUT });
        exchange.spoil(Rule { from: vec![11], to: vec![13], weather: slow });
        assert!(exchange.weather(12, 11).is_none());
        assert_eq!(exchange.weather(11, 12).map(|w| w.lost), Some(1000));
        assert_eq!(exchange.weather(11, 13).map(|w| (w.lost, w.delay)), Some((1000, Duration::from_millis(30))));
        assert_eq!(exchange.mend(cut), 2, "it has met two packets");
        assert!(exchange.weather(11, 12).is_none());
    }

    #[test]
    fn injected_network_faults_drop_or_delay_packets() {
        let exchange = Exchange::new(Rng::from_seed(1)).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        exchange.0.ends.write().insert(12, file.reopen().unwrap());
        let cut = exchange.spoil(Rule { from: vec![11], to: vec![12], weather: Weather::CUT });
        exchange.pass(11, 12, &packet(11, 12));
        assert_eq!(exchange.counts(), (0, 1));
        exchange.mend(cut);
        let delay = Duration::from_millis(40);
        let weather = Weather { delay, doubled: 1000, ..Weather::default() };
        exchange.spoil(Rule { from: vec![11], to: vec![12], weather });
        let began = Instant::now();
        exchange.pass(11, 12, &packet(11, 12));
        while exchange.counts().0 < 2 {
            assert!(began.elapsed() < Duration::from_secs(20), "both copies arrive");
            thread::sleep(Duration::from_millis(1));
        }
        assert!(began.elapsed() >= delay);
        assert_eq!(std::fs::read(file.path()).unwrap().len(), 40);
    }
}
