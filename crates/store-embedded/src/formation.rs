//! Chooses which of several identically configured servers bootstraps the cluster. The expected number of servers must
//! see each other and back (vote for) the same server, which then bootstraps.
//!
//! There is no timeout: fewer servers than expected never bootstrap a cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Introductions older than this are ignored.
pub(crate) const FRESH: Duration = Duration::from_secs(1);
/// A server that has not responded for this long is considered dead and is no longer backed.
const GONE: Duration = Duration::from_secs(60);

/// The message with which a server that has no cluster yet describes itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// A random ID, generated when the server starts.
    pub(crate) id: u128,
    /// The ID of the server that this one has chosen to bootstrap the cluster, if any.
    pub(crate) backs: Option<u128>,
}

/// One server's state in the choice of the server that bootstraps the cluster.
#[derive(Debug)]
pub(crate) struct Formation {
    me: u128,
    expect: usize,
    backs: Option<u128>,
    heard: BTreeMap<u128, (Instant, Option<u128>)>,
}

impl Formation {
    /// Creates the state for server `me`. `expect` is the number of expected servers, including this one.
    pub(crate) fn new(me: u128, expect: usize) -> Formation {
        Formation { me, expect, backs: None, heard: BTreeMap::new() }
    }

    pub(crate) fn card(&self) -> Introduction {
        Introduction { id: self.me, backs: self.backs }
    }

    /// Returns the number of servers that responded recently, including this one.
    pub(crate) fn in_sight(&self, now: Instant) -> usize {
        self.fresh(now).len() + 1
    }

    /// Records the responses from one round of probes. Returns `true` if this server should bootstrap the cluster now.
    pub(crate) fn hear(&mut self, cards: impl IntoIterator<Item = Introduction>, now: Instant) -> bool {
        let others = cards.into_iter().filter(|card| card.id != self.me);
        self.heard.extend(others.map(|card| (card.id, (now, card.backs))));
        self.choose(now);
        let backers = self.fresh(now).values().filter(|backs| **backs == Some(self.me)).count();
        self.backs == Some(self.me) && backers + 1 >= self.expect
    }

    fn fresh(&self, now: Instant) -> BTreeMap<u128, Option<u128>> {
        let fresh = self.heard.iter().filter(|(_, (at, _))| now.duration_since(*at) < FRESH);
        fresh.map(|(id, (_, backs))| (*id, *backs)).collect()
    }

    fn knows(&self, id: u128, now: Instant) -> bool {
        self.heard.get(&id).is_some_and(|(at, _)| now.duration_since(*at) <= GONE)
    }

    /// Backs the server with the lowest ID once all expected servers are visible. The choice stands until the chosen
    /// server backs another one or is considered dead.
    fn choose(&mut self, now: Instant) {
        if let Some(chosen) = self.backs.filter(|chosen| *chosen != self.me) {
            self.backs = match self.heard.get(&chosen) {
                Some((at, _)) if now.duration_since(*at) > GONE => None,
                // Follow the switch only to a server that has responded to us, because otherwise we could not detect
                // its death.
                Some((_, Some(another))) if *another != chosen && self.knows(*another, now) => Some(*another),
                Some(_) | None => return,
            };
        }
        let in_sight: BTreeSet<u128> = self.fresh(now).into_keys().chain([self.me]).collect();
        let is_free = self.backs.is_none_or(|chosen| chosen == self.me);
        if !is_free || in_sight.len() < self.expect {
            return;
        }
        let lowest = in_sight.first().copied();
        if lowest == Some(self.me) && self.backs != lowest {
            // Discard older responses: a peer that backed this server before it backed itself may have switched since.
            self.heard.clear();
        }
        self.backs = lowest;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Interval between rounds of probes.
    const ROUND: Duration = Duration::from_millis(200);

    /// Simulates servers that start in the given rounds. A response is dropped whenever `lost` returns `true`. Returns
    /// the servers that bootstrapped a cluster within `rounds` rounds. No server learns that another has bootstrapped.
    fn founders(starts: &[u64], expect: usize, rounds: u64, mut lost: impl FnMut() -> bool) -> Vec<u128> {
        let begin = Instant::now();
        let mut servers: Vec<Formation> = (0..starts.len()).map(|id| Formation::new(id as u128 + 1, expect)).collect();
        let mut founders = Vec::new();
        for round in 0..rounds {
            let now = begin + ROUND * round as u32;
            for at in (0..servers.len()).filter(|at| starts[*at] <= round) {
                let there = servers.iter().zip(starts).filter(|(_, start)| **start <= round);
                let cards: Vec<Introduction> = there.map(|(server, _)| server.card()).filter(|_| !lost()).collect();
                if servers[at].hear(cards, now) && !founders.contains(&servers[at].me) {
                    founders.push(servers[at].me);
                }
            }
        }
        founders
    }

    #[test]
    fn fewer_than_expected_found_nothing() {
        assert_eq!(founders(&[0, 0], 3, 3_000, || false), []);
    }

    #[test]
    fn one_that_is_expected_alone_begins_at_once() {
        assert_eq!(founders(&[0], 1, 1, || false), [1]);
    }

    #[test]
    fn who_came_too_late_to_hear_of_a_dead_one_does_not_wait_for_it_forever() {
        let begin = Instant::now();
        let [mut dead, mut two, mut three, mut late] = [1, 2, 3, 4].map(|id| Formation::new(id, 3));
        for server in [&mut two, &mut three] {
            server.hear([dead.card(), Introduction { id: 2, backs: None }, Introduction { id: 3, backs: None }], begin);
            assert_eq!(server.card().backs, Some(1));
        }
        assert!(!dead.hear([], begin), "the server dies before it learns that it was chosen");
        let mut rounds = (1..1_000).map(|round| begin + ROUND * round);
        let founded = rounds.find(|now| {
            let cards = [two.card(), three.card(), late.card()];
            [&mut two, &mut three, &mut late].map(|server| server.hear(cards, *now)).contains(&true)
        });
        assert!(founded.is_some_and(|at| at > begin + GONE), "{founded:?}");
        assert_eq!(late.card().backs, Some(2));
    }

    proptest! {
        #[test]
        fn as_many_as_expected_found_one_cluster_in_whatever_order_they_start(
            starts in prop::collection::vec(0_u64..50, 1..6),
            seed in any::<u64>(),
            percent in 0_u64..60,
        ) {
            // Use a seeded generator. Numbers drawn by proptest may all be equal, and a 1 % loss would then drop
            // everything.
            let mut state = seed;
            let lost = || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 33) % 100 < percent
            };
            let founders = founders(&starts, starts.len(), 2_000, lost);
            prop_assert!(founders.len() <= 1, "{:?}", founders);
            prop_assert!(percent > 20 || founders.len() == 1, "no server bootstrapped");
        }
    }
}
