//! Which servers a client knows, and whom it asks first.

use std::{collections::BTreeSet, mem, time::Duration};

use tenure_store::Key;
use tokio::time::Instant;

use crate::{status::MemberStatus, wire::WatchAsk};

/// So many kinds of watches are remembered with the server each was last at.
const WATCHES_MAX: usize = 64;

/// Which servers there are.
pub(super) struct Servers {
    /// The first one is asked first.
    order: Vec<String>,
    /// The addresses that the client was given.
    seeds: Vec<String>,
    members: Vec<MemberStatus>,
    /// What was watched, and where it was opened last; the newest at the end.
    watched: Vec<(Vec<Key>, String)>,
    /// When any of them answered anything, or else when the client began.
    heard: Instant,
}

impl Servers {
    pub(super) fn new(seeds: Vec<String>) -> Servers {
        let order = shuffled(seeds.clone());
        Servers { order, seeds, members: Vec::new(), watched: Vec::new(), heard: Instant::now() }
    }

    /// Replaces the seeds. Unknown ones are asked first: who is given them has most likely lost all others.
    pub(super) fn seek(&mut self, seeds: Vec<String>) {
        self.seeds = seeds;
        self.order.retain(|addr| self.seeds.contains(addr) || self.members.iter().any(|member| member.addr == *addr));
        let unknown = self.seeds.iter().filter(|addr| !self.order.contains(addr)).cloned().collect();
        let known = mem::replace(&mut self.order, shuffled(unknown));
        self.order.extend(known);
    }

    /// A server has answered.
    pub(super) fn hear(&mut self) {
        self.heard = Instant::now();
    }

    pub(super) fn silent_for(&self) -> Duration {
        self.heard.elapsed()
    }

    pub(super) fn order(&self) -> &[String] {
        &self.order
    }

    pub(super) fn members(&self) -> &[MemberStatus] {
        &self.members
    }

    /// Takes in what a server says of the cluster.
    pub(super) fn learn(&mut self, members: &[MemberStatus]) {
        self.members = members.to_vec();
        let members: BTreeSet<&str> = members.iter().map(|member| member.addr.as_str()).collect();
        if members.is_empty() {
            return;
        }
        // The seeds stay as a last resort: the members may all have moved.
        let known = |addr: &str| members.contains(addr) || self.seeds.iter().any(|seed| seed == addr);
        self.order.retain(|addr| known(addr));
        for addr in members {
            if !self.order.iter().any(|other| other == addr) {
                self.order.push(addr.to_owned());
            }
        }
    }

    /// The next question goes to another server first.
    pub(super) fn demote(&mut self, addr: &str) {
        if self.order.first().is_some_and(|first| first == addr) {
            self.order.rotate_left(1);
        }
    }

    /// Where to open a watch. A reader that goes on from a revision has given up the watch it had:
    /// that server may be stalled (it answers and passes requests on, but hears nothing new), so it
    /// comes last.
    pub(super) fn order_to_watch(&self, ask: &WatchAsk) -> Vec<String> {
        let mut order = self.order.clone();
        let last = self.watched.iter().find(|(prefixes, _)| *prefixes == ask.prefixes).map(|(_, addr)| addr);
        let last = last.and_then(|last| order.iter().position(|addr| addr == last));
        if let (Some(last), Some(_)) = (last, ask.from) {
            order.rotate_left(last + 1);
        }
        order
    }

    pub(super) fn note_watch(&mut self, prefixes: Vec<Key>, addr: String) {
        self.watched.retain(|(other, _)| *other != prefixes);
        if self.watched.len() >= WATCHES_MAX {
            self.watched.remove(0);
        }
        self.watched.push((prefixes, addr));
    }
}

/// So that a thousand clients with the same list do not all ask its first server.
fn shuffled(mut addrs: Vec<String>) -> Vec<String> {
    let mut seed = [0; 1];
    let start = getrandom::fill(&mut seed).map_or(0, |()| usize::from(seed[0]));
    if !addrs.is_empty() {
        let len = addrs.len();
        addrs.rotate_left(start % len);
    }
    addrs
}

#[cfg(test)]
mod tests {
    use tenure_store::Revision;

    use super::*;

    fn list(addrs: &[&str]) -> Vec<String> {
        addrs.iter().map(|addr| (*addr).to_owned()).collect()
    }

    fn servers(addrs: &[&str]) -> Servers {
        Servers { order: list(addrs), ..Servers::new(list(addrs)) }
    }

    fn ask(prefix: &str, from: Option<u64>) -> WatchAsk {
        WatchAsk { prefixes: vec![prefix.into()], from: from.map(Revision) }
    }

    /// Where it is opened when every server takes it.
    fn open(servers: &mut Servers, ask: &WatchAsk) -> String {
        let addr = servers.order_to_watch(ask).into_iter().next().expect("a server");
        servers.note_watch(ask.prefixes.clone(), addr.clone());
        addr
    }

    #[test]
    fn a_watch_that_was_given_up_is_opened_again_at_every_other_server_first() {
        let mut servers = servers(&["a", "b", "c"]);
        assert_eq!(open(&mut servers, &ask("x", None)), "a");
        // Another watch in between does not send this one back.
        assert_eq!(open(&mut servers, &ask("y", None)), "a");
        assert_eq!(open(&mut servers, &ask("x", Some(1))), "b");
        assert_eq!(open(&mut servers, &ask("y", Some(1))), "b");
        assert_eq!(open(&mut servers, &ask("x", Some(1))), "c");
        // Nor does a change of the order for all requests.
        servers.order.rotate_left(2);
        assert_eq!(open(&mut servers, &ask("x", Some(1))), "a");
    }

    #[test]
    fn the_only_server_is_asked_again() {
        let mut servers = servers(&["a"]);
        assert_eq!(open(&mut servers, &ask("x", None)), "a");
        assert_eq!(open(&mut servers, &ask("x", Some(1))), "a");
    }

    #[test]
    fn only_so_many_watches_are_remembered() {
        let mut servers = servers(&["a"]);
        (0..=WATCHES_MAX).for_each(|n| servers.note_watch(vec![n.to_string().as_str().into()], "a".to_owned()));
        assert_eq!(servers.watched.len(), WATCHES_MAX);
        assert!(!servers.watched.iter().any(|(prefixes, _)| *prefixes == ask("0", None).prefixes));
    }

    fn members(addrs: &[&str]) -> Vec<MemberStatus> {
        let member = |addr| MemberStatus { id: 0, name: String::new(), addr, voter: true, reachable: None };
        list(addrs).into_iter().map(member).collect()
    }

    #[test]
    fn what_was_learnt_outlives_the_seeds_until_a_server_says_otherwise() {
        let mut servers = servers(&["a", "b"]);
        servers.learn(&members(&["b", "c"]));
        assert_eq!(servers.order(), ["a", "b", "c"]);
        servers.seek(list(&["d"]));
        assert_eq!(servers.order(), ["d", "b", "c"]);
        servers.learn(&members(&["e"]));
        assert_eq!(servers.order(), ["d", "e"]);
        servers.seek(list(&[]));
        assert_eq!(servers.order(), ["e"]);
    }
}
