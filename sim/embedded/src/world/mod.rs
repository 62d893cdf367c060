//! Runs one seed: bootstraps a cluster, starts its clients, injects faults, and then checks that the cluster recovers.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tenure_store_embedded::Embedded;

use crate::{
    chaos::{Chaos, Drawn, Kind},
    clock::{Time, Truth},
    context, deployments,
    dice::Dice,
    disk::Platter,
    fault::Fault,
    guest::Guest,
    history::{Digest, History, Identity, Recorder},
    net::{Network, Place, Weather},
    panics::{self, Panic},
    server::{End, Refusal, Server, Surroundings},
    wiretap::Wiretap,
};

mod voters;
mod founding;
mod peace;
mod injection;
mod successions;

use successions::Succession;

/// How long faults are injected.
const CHAOS_MS: u64 = 18_000;
/// The cluster must be fully working within this time after the last fault. A restarted server needs about a second to
/// load its state and vote. A server that lost its disk must be removed and then join again. Its restart waits for up
/// to a second between two attempts of the operator, and for up to ten seconds to be admitted to the cluster.
pub const HEALS_MS: u64 = 15_000;
/// A change of the voters completes within this time, unless something blocks it.
const SETTLES_MS: u64 = 500;
/// How long the clients are stopped before the servers are compared. The longest lease has expired by then.
const QUIET_MS: u64 = 4_500;
/// The maximum number of voters.
const VOTERS_MAX: usize = 5;
/// The number of spare machines, on which new servers can start before old ones leave.
const SPARE: usize = 2;
/// The maximum error of a clock's rate, in parts per million.
const RATE_ERROR_PPM: u64 = 30_000;

/// A cluster and everything around it.
pub(crate) struct World {
    truth: Truth,
    step_us: u64,
    recorder: Recorder,
    network: Network,
    wiretap: Wiretap,
    servers: Vec<Server>,
    guests: Vec<Guest>,
    operator: Guest,
    /// The removal that the operator is performing: the server's index, a flag that is set once the server has been
    /// removed, and the time at which its process is killed if it still runs.
    leaving: Option<(usize, Arc<AtomicBool>, Time)>,
    successions: Vec<Succession>,
    /// When a server was last leaving or being removed. It may be gone before the voters are next sampled.
    last_asked: Option<Time>,
    /// How many servers there have been.
    born: usize,
    /// The value of `--bootstrap-expect`, if all servers start with the same settings.
    expect: Option<usize>,
    undo: Vec<(Time, Undo)>,
    /// A fault that damages a disk, and that is postponed until the cluster has recovered from earlier damage.
    postponed: Option<Fault>,
    /// The time since which the cluster has been healthy, or `None` if it is not healthy.
    whole_since: Option<Time>,
    /// The number of upcoming votes after which the voter loses power.
    voters_in_danger: u64,
    votes_heard: usize,
    /// The number of upcoming snapshot transfers whose receiver loses power while it writes the snapshot.
    receivers_in_danger: u64,
    dice: Dice,
    snapshot_entries: u64,
    pause_ms: u64,
}

enum Undo {
    /// These links were cut.
    Network(Vec<(Place, Place)>),
    Weather,
    SlowDisk(usize),
    DiskFull(usize),
}

/// Runs one seed to completion. The thread's random numbers must be derived from the same seed. If `again` is given,
/// those faults of an earlier run are replayed. Otherwise, the seed determines the faults.
pub(crate) fn run(seed: u64, again: Option<Vec<Drawn>>) -> History {
    let mut world = World::new(seed);
    world.live(seed, again);
    world.finish(seed)
}

/// Records each new panic as a violation, unless `excuses` accepts the panic.
pub(crate) fn witness(recorder: &Recorder, excuses: impl Fn(&Panic) -> bool) {
    for panic in panics::take() {
        if !excuses(&panic) {
            recorder.find("panics", panic.what);
        }
    }
}

impl World {
    fn new(seed: u64) -> World {
        let mut dice = Dice::new(seed, "world");
        let (truth, wiretap) = (Truth::default(), Wiretap::default());
        let step_us = dice.pick(&[1_000, 2_000, 2_000, 5_000]).unwrap_or(2_000);
        let recorder = Recorder::new(truth.clone());
        let network = Network::new(truth.clone(), Dice::new(seed, "network"), step_us, wiretap.clone());
        let count = if dice.chance(70) { 3 } else { 5 };
        let expect = dice.chance(40).then_some(count);
        let places = count + SPARE;
        let new = |place| {
            let mut server = Server::new(place, Platter::new(Dice::new(seed, &format!("disk {place}"))));
            server.is_there = place < count;
            if seed.is_multiple_of(2) {
                // Unresponsive servers now block no bootstrap, so `expect` alone must prevent a second cluster.
                server.bootstrap_timeout = Duration::ZERO;
            }
            server
        };
        let servers: Vec<Server> = (0..places).map(new).collect();
        servers.iter().for_each(|server| network.name(&server.addr, server.place));
        let guests = (0..dice.between(1, 2) as usize).map(|n| Guest::new(format!("g{}", n + 1), places + n)).collect();
        let snapshot_entries = dice.pick(&[20, 60, 200, 5_000]).unwrap_or(60);
        let pause_ms = dice.pick(&[80, 160, 320]).unwrap_or(160);
        {
            let mut history = recorder.history();
            history.rate_error_ppm = RATE_ERROR_PPM;
            history.step_us = step_us;
        }
        let operator = Guest::new("operator".to_owned(), places + 8);
        World {
            truth,
            step_us,
            recorder,
            network,
            wiretap,
            servers,
            guests,
            operator,
            leaving: None,
            successions: Vec::new(),
            last_asked: None,
            born: count,
            expect,
            undo: Vec::new(),
            postponed: None,
            whole_since: None,
            voters_in_danger: 0,
            votes_heard: 0,
            receivers_in_danger: 0,
            dice,
            snapshot_entries,
            pause_ms,
        }
    }

    fn live(&mut self, seed: u64, again: Option<Vec<Drawn>>) {
        let mut chaos = Chaos::new(seed, again);
        self.focus(seed, &mut chaos);
        if !self.found(&mut chaos) {
            self.recorder.history().faults = chaos.drawn();
            return;
        }
        self.recorder.line(format!("the cluster of {} has formed; chaos begins", self.present().len()));
        for guest in &mut self.guests {
            guest.greet(&self.recorder, &mut self.dice, self.pause_ms);
        }
        self.chaos(chaos);
        self.peace();
    }

    fn addrs(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.addr.clone()).collect()
    }

    /// Starts a server with the current addresses of the other servers as its `--join` setting.
    fn start(&mut self, index: usize) {
        self.servers[index].join = self.others(index);
        self.start_as_told(index);
    }

    fn start_as_told(&mut self, index: usize) {
        let mut around = Surroundings {
            recorder: &self.recorder,
            network: &self.network,
            dice: &mut self.dice,
            snapshot_entries: self.snapshot_entries,
            pause_ms: self.pause_ms,
        };
        self.servers[index].start(&mut around);
    }

    /// Runs the simulation until the condition holds, for at most `ms` milliseconds. Returns whether the condition
    /// held.
    fn step_until(&mut self, ms: u64, holds: impl Fn(&World) -> bool) -> bool {
        let until = self.truth.now().plus_ms(ms);
        while self.truth.now() < until {
            self.step();
            if self.truth.now().0.is_multiple_of(100_000) && holds(self) {
                return true;
            }
        }
        false
    }

    fn step(&mut self) {
        let now = self.truth.now();
        self.network.deliver();
        let then = Time(now.0 + self.step_us);
        for server in &mut self.servers {
            server.step(now, then);
            witness(&self.recorder, |panic| server.excuses(panic));
        }
        self.guests.iter_mut().chain([&mut self.operator]).for_each(|guest| guest.step(now, then));
        witness(&self.recorder, |_| false);
        self.truth.set(then);
        context::set_now(then);
        self.attend();
        if then.0.is_multiple_of(20_000) {
            self.sample();
        }
        if then.0.is_multiple_of(100_000) {
            self.whole_since = self.is_whole().then(|| self.whole_since.unwrap_or(then));
            self.look_at_the_council();
        }
    }

    /// Handles the processes that have ended, failed to start or just started.
    fn attend(&mut self) {
        let now = self.truth.now();
        for index in 0..self.servers.len() {
            if self.servers[index].platter.has_lost_power() {
                self.recorder.line(format!("{} loses power in the middle of a write", self.servers[index].name));
                let fault = self.servers[index].power_fault.take().map_or_else(String::new, Fault::name);
                self.recorder.count(fault);
                self.end(index, End::PowerLost, 100, 2_000);
            } else if let Some(fatal) = self.servers[index].fatal() {
                self.recorder.line(format!("{} ends itself: {fatal}", self.servers[index].name));
                self.recorder.count("servers that ended themselves");
                self.must_have_a_reason(index, &fatal);
                self.end(index, End::Killed, 100, 1_500);
            } else if self.servers[index].has_stopped() {
                self.recorder.line(format!("{} has stopped", self.servers[index].name));
                self.end(index, End::Killed, 50, 2_000);
            } else if let Some(refusal) = self.servers[index].refusal() {
                self.refused(index, refusal);
            } else if self.servers[index].back_at.is_some_and(|at| at <= now) {
                self.recorder.line(format!("{} is started", self.servers[index].name));
                self.start(index);
            }
            let mut around = Surroundings {
                recorder: &self.recorder,
                network: &self.network,
                dice: &mut self.dice,
                snapshot_entries: self.snapshot_entries,
                pause_ms: self.pause_ms,
            };
            let is_new = self.servers[index].is_new();
            if self.recorder.history().healed.is_none() {
                self.servers[index].greet(&mut around);
            }
            if is_new {
                self.must_remember_its_votes(index);
            }
        }
        self.attend_to_voters();
        self.attend_to_receivers();
        self.attend_to_who_leaves();
        self.attend_to_successions();
        self.undo_what_is_over();
    }

    /// Checks that a restarted member knows the last term in which it voted, before another server can send it that
    /// term.
    fn must_remember_its_votes(&self, index: usize) {
        let Some(status) = self.servers[index].status() else { return };
        let given = self.wiretap.votes().into_iter().filter(|vote| vote.by == status.id).map(|vote| vote.to);
        if let Some(vote) = given.max().filter(|vote| vote.term > status.term) {
            let what = format!("member {} comes back in term {}, having voted for {vote:?}", status.id, status.term);
            self.recorder.find("votes", what);
        }
    }

    fn attend_to_receivers(&mut self) {
        for place in self.network.receivers() {
            if self.receivers_in_danger > 0 {
                self.receivers_in_danger -= 1;
                self.servers[place].cut_power_after(self.dice.below(4), Fault::PowerLossOfReceiver);
            }
        }
    }

    fn attend_to_voters(&mut self) {
        if self.voters_in_danger == 0 || self.wiretap.count() == self.votes_heard {
            self.votes_heard = self.wiretap.count();
            return;
        }
        let heard = self.wiretap.votes();
        for vote in &heard[self.votes_heard..] {
            let voter = self.servers.iter().position(|server| server.status().is_some_and(|s| s.id == vote.by));
            if let Some(index) = voter.filter(|_| self.voters_in_danger > 0) {
                self.voters_in_danger -= 1;
                self.recorder.line(format!("{} loses power having voted for {:?}", self.servers[index].name, vote.to));
                self.recorder.count(Fault::PowerLossOfVoter.name());
                self.end(index, End::PowerLost, 20, 200);
            }
        }
        self.votes_heard = heard.len();
    }

    fn end(&mut self, index: usize, how: End, least_ms: u64, most_ms: u64) {
        let back = self.truth.now().plus_ms(self.dice.between(least_ms, most_ms));
        let server = &mut self.servers[index];
        let back = (!server.is_leaving).then_some(back);
        server.end(how, &self.recorder, &self.network, back);
        // Ignore panics that occur while the dead process is dropped.
        witness(&self.recorder, |_| true);
        if std::mem::take(&mut server.will_be_damaged)
            && let Some(file) = server.platter.flip_a_bit()
        {
            self.recorder.line(format!("a bit of {}'s {file} is flipped", server.name));
            self.recorder.count(Fault::BitFlip.name());
        }
    }

    fn refused(&mut self, index: usize, refusal: Refusal) {
        let name = self.servers[index].name.clone();
        self.recorder.line(format!("{name} does not start: {refusal:?}"));
        self.end(index, End::Killed, 200, 1_000);
        match refusal {
            Refusal::Damaged(_) if self.servers[index].damaged => {
                self.recorder.count("damage that was refused");
                self.leave(index, true);
            }
            Refusal::Damaged(what) => {
                self.recorder.find("starts", format!("{name} refuses a disk that only crashed: {what}"));
                self.servers[index].back_at = None;
            }
            Refusal::NotTakenIn(why) => self.not_taken_in(index, &why),
            Refusal::Io(why) => {
                self.recorder.count("starts that a disk refused");
                self.must_have_a_reason(index, &why);
            }
            Refusal::Other(why) => self.recorder.find("starts", format!("{name}: {why}")),
        }
    }

    /// Checks that a server exited or failed to start only because of a disk problem or its removal from the cluster.
    fn must_have_a_reason(&self, index: usize, what: &str) {
        let server = &self.servers[index];
        if server.platter.trouble().is_none() && !server.damaged && !server.is_leaving && !self.is_out(server) {
            self.recorder
                .find("reasons", format!("{} ended, and its disk has done nothing to it: {what}", server.name));
        }
    }

    /// Handles a server that could not join the cluster. Only a server that is not yet a member may be rejected. If an
    /// earlier member with the same address is still a voter, the operator removes that member. Otherwise, the server
    /// simply tries again.
    fn not_taken_in(&mut self, index: usize, why: &str) {
        let disk = self.disk_of(&self.servers[index]);
        if self.recorder.history().identities.iter().any(|seen| seen.disk == disk) {
            self.must_have_a_reason(index, why);
        }
        let addr = self.servers[index].addr.clone();
        let votes = |server: &Server| server.status().is_some_and(|s| s.voters().any(|voter| voter.addr == addr));
        if self.servers.iter().any(votes) {
            self.leave(index, true);
        }
    }

    /// Returns whether the server was removed from the cluster, because it left or was unreachable for too long.
    fn is_out(&self, server: &Server) -> bool {
        // A server can notice its removal before the next sample is taken.
        let council = self.council().or_else(|| self.recorder.history().councils.last().cloned());
        self.member_of(server).zip(council).is_some_and(|(member, council)| !council.members.contains(&member))
    }

    fn disk_of(&self, server: &Server) -> String {
        format!("{} disk {}", server.name, server.platter.generation())
    }

    /// Makes the operator remove a server from the cluster. The server later returns as a new member with an empty
    /// disk. If `now` is true, its machine first loses power.
    fn leave(&mut self, index: usize, now: bool) {
        if self.leaving.as_ref().is_some_and(|(other, ..)| *other == index) {
            return;
        }
        let server = &mut self.servers[index];
        server.is_leaving = true;
        server.damaged = true;
        if now {
            server.end(End::PowerLost, &self.recorder, &self.network, None);
        }
        let out = self.operator.put_out(server.addr.clone());
        self.recorder.line(format!("the operator puts {} out", server.name));
        self.leaving = Some((index, out, self.truth.now().plus_ms(3_000)));
    }

    fn attend_to_who_leaves(&mut self) {
        let Some((index, out, patience)) = self.leaving.clone() else { return };
        let now = self.truth.now();
        let server = &mut self.servers[index];
        // A leader cannot be removed, so kill the process if it is still running at the deadline.
        if server.is_running() && now >= patience {
            server.end(End::Killed, &self.recorder, &self.network, None);
        }
        if out.load(Ordering::Relaxed) {
            server.end(End::Killed, &self.recorder, &self.network, None);
            server.platter.replace();
            server.is_leaving = false;
            server.back_at = Some(now.plus_ms(100));
            self.recorder.line(format!("{} is out, and comes back with an empty disk", server.name));
            self.leaving = None;
        }
    }

    fn undo_what_is_over(&mut self) {
        let now = self.truth.now();
        let over: Vec<Undo> = self.undo.extract_if(.., |(at, _)| *at <= now).map(|(_, undo)| undo).collect();
        for undo in over {
            match undo {
                Undo::Network(links) => {
                    self.recorder.line("the network heals");
                    self.network.mend(&links);
                }
                Undo::Weather => self.network.set_weather(Weather { delay_ms: 3, breaks: 0 }),
                Undo::SlowDisk(index) => self.servers[index].platter.slow_down(false),
                Undo::DiskFull(index) => {
                    self.recorder.line(format!("{} has room on its disk again", self.servers[index].name));
                    self.servers[index].platter.fill_up(false);
                }
            }
        }
    }

    /// Records each server's identity and state digest, without making a request to the store.
    fn sample(&self) {
        let now = self.truth.now();
        for server in &self.servers {
            let Some(status) = server.status() else { continue };
            let (member, applied) = (status.id, status.applied);
            let (disk, cluster) = (self.disk_of(server), status.cluster);
            let mut history = self.recorder.history();
            if !history
                .identities
                .iter()
                .any(|seen| (seen.member, seen.cluster) == (member, cluster) && seen.disk == disk)
            {
                history.identities.push(Identity { at: now, cluster, member, disk });
            }
            // Computing a digest of the complete state is slow, so sample only every fifth index.
            if applied.is_some_and(|applied| applied.is_multiple_of(5))
                && let Some((Some(applied), digest)) = server.look(Embedded::digest)
            {
                let seen = history.digests.entry(applied).or_default();
                if !seen.iter().any(|other| other.server == server.name && other.digest == digest) {
                    seen.push(Digest { at: now, server: server.name.clone(), digest });
                }
            }
        }
    }

    fn leader(&self) -> Option<usize> {
        let leads = |server: &Server| server.status().is_some_and(|s| s.leader == Some(s.id) && s.has_quorum);
        self.servers.iter().position(leads)
    }

    /// Returns whether the cluster is healthy. All servers must be up and agree on the leader, and there must be no
    /// other members. The number of voters must be the largest odd number possible.
    fn is_whole(&self) -> bool {
        let present = self.present();
        let statuses: Vec<_> = present.iter().filter_map(|place| self.servers[*place].status()).collect();
        let (ids, leaders): (BTreeSet<_>, BTreeSet<_>) = statuses.iter().map(|s| (s.id, s.leader)).unzip();
        let voters = (present.len() - 1) / 2 * 2 + 1;
        ids.len() == present.len()
            && leaders.len() == 1
            && !leaders.contains(&None)
            && statuses.iter().all(|status| {
                status.has_quorum
                    && status.voters().count() == voters.min(VOTERS_MAX)
                    && status.members.len() == ids.len()
                    && status.members.iter().all(|member| ids.contains(&member.id))
            })
    }

    fn finish(mut self, seed: u64) -> History {
        for index in 0..self.servers.len() {
            self.end(index, End::Killed, 0, 0);
        }
        self.guests.iter_mut().chain([&mut self.operator]).for_each(|guest| guest.kill(&self.network));
        witness(&self.recorder, |_| false);
        for (what, times) in self.servers.iter().flat_map(|server| server.platter.seen()) {
            self.recorder.count_more(what, times);
        }
        deployments::run(seed, &self.recorder);
        let mut history = std::mem::take(&mut *self.recorder.history());
        history.votes = self.wiretap.votes();
        history
    }
}
