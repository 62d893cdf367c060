//! The simulated network. Every message is delayed, some are lost, and links can be cut in either direction.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use tenure_document::moment::Rng;

use crate::executor::lock;

/// An end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Place {
    /// A machine that nodes run on.
    Machine(usize),
    /// The coordination store.
    Store,
    /// A database that flows write to.
    Sink(usize),
    /// Where feeds come from.
    Upstream,
}

/// One direction of a connection: the sender and the receiver.
pub type Link = (Place, Place);

/// The network and the faults of its links. Clones share the same state.
#[derive(Clone)]
pub struct Net(Arc<Mutex<Inner>>);

struct Inner {
    dice: Rng,
    /// A separate RNG for duplicates, so that duplicating a message does not change the delays of other messages.
    echoes: Rng,
    links: BTreeMap<Link, Trouble>,
}

/// The active faults of a link. Faults can overlap, and each one ends independently.
#[derive(Default)]
struct Trouble {
    /// The number of active cuts. No message passes while this is above zero.
    cuts: u32,
    rough: Vec<Rough>,
}

/// A fault that delays and drops the messages on a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rough {
    /// The maximum additional delay of a message.
    pub delay: Duration,
    /// The number of lost messages per thousand.
    pub loss_permille: u64,
}

/// The minimum latency within one data centre, in microseconds. A random delay of up to `USUAL` is added to it.
const FASTEST: u64 = 150;
const USUAL: u64 = 900;
/// One in this many messages is queued behind other traffic, for up to `HICCUP` microseconds.
const HICCUP_ONE_IN: u64 = 200;
const HICCUP: u64 = 30_000;
/// One in this many requests to the store is delivered twice. The duplicate arrives up to `ECHO` microseconds later.
const TWICE_ONE_IN: u64 = 300;
const ECHO: u64 = 500_000;

impl Net {
    /// Creates a network without faults.
    pub fn new(dice: Rng) -> Net {
        let echoes = dice.fork("echoes");
        Net(Arc::new(Mutex::new(Inner { dice, echoes, links: BTreeMap::new() })))
    }

    /// Draws the latency of the next message. Returns `None` if the message is lost.
    pub fn leg(&self, from: Place, to: Place) -> Option<Duration> {
        let inner = &mut *lock(&self.0);
        let trouble = inner.links.get(&(from, to));
        if trouble.is_some_and(|trouble| trouble.cuts > 0) {
            return None;
        }
        let mut micros = FASTEST + inner.dice.below(USUAL);
        if inner.dice.below(HICCUP_ONE_IN) == 0 {
            micros += inner.dice.below(HICCUP);
        }
        for rough in trouble.into_iter().flat_map(|trouble| &trouble.rough) {
            if inner.dice.below(1000) < rough.loss_permille {
                return None;
            }
            micros += inner.dice.below(rough.delay.as_micros() as u64 + 1);
        }
        Some(Duration::from_micros(micros))
    }

    /// Decides whether a delivered message is duplicated. If so, returns the additional delay of the duplicate.
    pub fn echo(&self) -> Option<Duration> {
        let dice = &mut lock(&self.0).echoes;
        (dice.below(TWICE_ONE_IN) == 0).then(|| Duration::from_micros(dice.below(ECHO)))
    }

    /// Returns true if the link is cut in this direction.
    pub fn is_cut(&self, from: Place, to: Place) -> bool {
        lock(&self.0).links.get(&(from, to)).is_some_and(|trouble| trouble.cuts > 0)
    }

    /// Cuts a link, so that it drops all messages.
    pub fn cut(&self, link: Link) {
        lock(&self.0).links.entry(link).or_default().cuts += 1;
    }

    /// Ends one cut of a link.
    pub fn join(&self, link: Link) {
        if let Some(trouble) = lock(&self.0).links.get_mut(&link) {
            trouble.cuts = trouble.cuts.saturating_sub(1);
        }
    }

    /// Starts delaying and dropping the messages on a link.
    pub fn roughen(&self, link: Link, rough: Rough) {
        lock(&self.0).links.entry(link).or_default().rough.push(rough);
    }

    /// Ends one fault that [`Self::roughen`] has started.
    pub fn smooth(&self, link: Link, rough: Rough) {
        if let Some(trouble) = lock(&self.0).links.get_mut(&link)
            && let Some(at) = trouble.rough.iter().position(|other| *other == rough)
        {
            trouble.rough.swap_remove(at);
        }
    }

    /// Ends all faults on all links.
    pub fn heal(&self) {
        lock(&self.0).links.clear();
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Machine(n) => write!(f, "n{n}"),
            Place::Store => write!(f, "store"),
            Place::Sink(n) => write!(f, "db{n}"),
            Place::Upstream => write!(f, "upstream"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicating_messages_does_not_change_the_delays_of_other_messages() {
        let [plain, echoing] = std::array::from_fn(|_| Net::new(Rng::from_seed(1)));
        assert!((0..10_000).any(|_| echoing.echo().is_some()));
        let legs = |net: &Net| (0..50).map(|_| net.leg(Place::Store, Place::Upstream)).collect::<Vec<_>>();
        assert_eq!(legs(&plain), legs(&echoing));
    }

    #[test]
    fn ending_one_fault_on_a_link_leaves_its_other_faults_active() {
        let net = Net::new(Rng::from_seed(1));
        let link = (Place::Store, Place::Upstream);
        let passes = || (0..50).filter(|_| net.leg(link.0, link.1).is_some()).count();
        let (lost, late) = (
            Rough { delay: Duration::ZERO, loss_permille: 1000 },
            Rough { delay: Duration::from_secs(1), loss_permille: 0 },
        );
        net.cut(link);
        net.cut(link);
        net.join(link);
        assert!(net.is_cut(link.0, link.1));
        net.join(link);
        net.roughen(link, lost);
        net.roughen(link, late);
        net.smooth(link, late);
        assert_eq!((net.is_cut(link.0, link.1), passes()), (false, 0));
        net.smooth(link, lost);
        assert_eq!(passes(), 50);
    }
}
