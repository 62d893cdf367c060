//! One run: servers over one database, their clients, chaos, peace.

use tenure_sim_embedded::{
    chaos::{Chaos, Drawn},
    clock::{Time, Truth},
    context,
    dice::Dice,
    history::{Digest, History, Identity, Reached, Recorder},
    panics,
};

use crate::{
    database::{Database, GOOD},
    server::{Server, Surroundings},
    wall::Wall,
};

mod peace;
mod injection;
mod scripts;

pub use peace::HEALS_MS;

/// How long chaos lasts, from the first start on.
const CHAOS_MS: u64 = 20_000;
/// Servers that are started alike come within this.
const APART_MS: u64 = 1_500;
/// Clocks are wrong by up to so many parts per million.
const RATE_ERROR_PPM: u64 = 30_000;

/// What happens in the middle of something.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mishap {
    /// Its process stands still.
    Stop,
    /// Its machine is paused, including its clock.
    Pause,
    /// It does not reach the database.
    CutOff,
    /// The database will go back to what is in it now.
    GoBack,
}

/// Some servers, the database, and everything around them.
pub(crate) struct World {
    truth: Truth,
    step_us: u64,
    recorder: Recorder,
    database: Database,
    servers: Vec<Server>,
    /// How many servers there have been.
    born: usize,
    /// Some reads go to a replica that lags. Then the database does not go back: nothing may be declared lost.
    stale_reads: bool,
    /// Two losses within a minute have the same wall clock.
    walls_stand_still: bool,
    /// Then the way to the database is good again.
    better_at: Time,
    /// What is to happen at a moment when it matters, to whom, and until when.
    planned: Vec<(Time, usize, Mishap, Time)>,
    dice: Dice,
    snapshot_every: u64,
    pause_ms: u64,
    large: bool,
}

/// Runs one seed to its end, on a thread that has its entropy from the same seed. Its faults are drawn, or these of
/// an earlier run.
pub(crate) fn run(seed: u64, again: Option<Vec<Drawn>>) -> History {
    let mut world = World::new(seed);
    let mut chaos = Chaos::new(seed, again);
    world.play_script(seed, &mut chaos);
    world.chaos(&mut chaos);
    world.recorder.history().faults = chaos.drawn();
    world.peace();
    world.finish()
}

impl World {
    fn new(seed: u64) -> World {
        let mut dice = Dice::new(seed, "world");
        let truth = Truth::default();
        let step_us = dice.pick(&[1_000, 2_000, 2_000, 5_000]).unwrap_or(2_000);
        let recorder = Recorder::new(truth.clone());
        let database = Database::new(recorder.clone(), Dice::new(seed, "database"), step_us);
        let count = dice.between(3, 5) as usize;
        let walls_stand_still = dice.chance(20);
        let mut servers: Vec<Server> =
            (0..count).map(|place| Server::new(place + 1, place, Wall::roll(walls_stand_still, &mut dice))).collect();
        for server in &mut servers {
            server.back_at = Some(Time::default().plus_ms(dice.below(APART_MS)));
        }
        {
            let mut history = recorder.history();
            history.rate_error_ppm = RATE_ERROR_PPM;
            history.step_us = step_us;
        }
        let stale_reads = dice.chance(15);
        // One that has looked for a log sleeps, while others begin it and cut off its beginning.
        let sleeper = dice.below(count as u64) as usize;
        let asleep = servers[sleeper].back_at.unwrap_or_default().plus_ms(dice.below(60));
        let founders_sleep = (dice.chance(25) && !stale_reads)
            .then(|| (asleep, sleeper, Mishap::Stop, asleep.plus_ms(dice.between(4_000, 12_000))));
        World {
            truth,
            step_us,
            recorder,
            database,
            servers,
            born: count,
            stale_reads,
            walls_stand_still,
            better_at: Time::default(),
            planned: founders_sleep.into_iter().collect(),
            snapshot_every: if founders_sleep.is_some() { 20 } else { dice.between(20, 100) },
            pause_ms: dice.pick(&[80, 160, 320]).unwrap_or(160),
            large: dice.chance(30),
            dice,
        }
    }

    fn surrounded<T>(&mut self, index: usize, with: impl FnOnce(&mut Server, &mut Surroundings<'_>) -> T) -> T {
        let mut around = Surroundings {
            recorder: &self.recorder,
            database: &self.database,
            dice: &mut self.dice,
            snapshot_every: self.snapshot_every,
            pause_ms: self.pause_ms,
            large: self.large,
        };
        with(&mut self.servers[index], &mut around)
    }

    /// Steps until something holds, at most so long.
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
        self.database.deliver();
        let then = Time(now.0 + self.step_us);
        for server in &mut self.servers {
            server.step(now, then);
        }
        self.sample();
        self.truth.set(then);
        context::set_now(then);
        self.attend();
        for panic in panics::take() {
            self.recorder.find("panics", panic.what);
        }
    }

    /// Looks after processes that have ended, refused to start, or just come up.
    fn attend(&mut self) {
        let now = self.truth.now();
        if self.better_at != Time::default() && self.better_at <= now {
            self.better_at = Time::default();
            self.database.set_way(GOOD);
        }
        for (_, index, mishap, until) in self.planned.extract_if(.., |(at, ..)| *at <= now) {
            let name = &self.servers[index].name;
            match mishap {
                Mishap::Stop => {
                    self.recorder.line(format!("{name} is stopped until {until}"));
                    self.servers[index].freeze(until, true);
                }
                Mishap::Pause => {
                    self.recorder.line(format!("{name} is paused with its clock until {until}"));
                    self.servers[index].freeze(until, false);
                }
                Mishap::CutOff => {
                    self.recorder.line(format!("{name} does not reach the database until {until}"));
                    self.database.cut_off(index, until);
                }
                Mishap::GoBack => {
                    self.recorder.line(format!("a copy of the database follows no more, and takes over by {until}"));
                    self.database.go_back(u64::MAX / 2, until);
                }
            }
        }
        for index in 0..self.servers.len() {
            if let Some(refusal) = self.servers[index].refusal() {
                self.recorder.line(format!("{} does not start: {refusal}", self.servers[index].name));
                self.recorder.count("starts without a database");
                self.end(index, 100, 1_000);
            } else if let Some(unreadable) = self.servers[index].unreadable() {
                self.recorder.find("readable", format!("{}: {unreadable}", self.servers[index].name));
                self.end(index, 100, 1_000);
            } else if self.servers[index].back_at.is_some_and(|at| at <= now) {
                self.recorder.line(format!("{} is started", self.servers[index].name));
                self.surrounded(index, Server::start);
            }
            if self.recorder.history().healed.is_none() {
                self.surrounded(index, Server::greet);
            }
        }
        self.pass_on();
    }

    /// Who has written something tells the others; not all of them hear it.
    fn pass_on(&mut self) {
        if self.servers.iter().filter(|server| server.has_appended()).count() == 0 {
            return;
        }
        for server in &self.servers {
            if let Some(journal) = server.journal().filter(|_| self.dice.chance(70)) {
                journal.poll_now();
            }
        }
    }

    fn end(&mut self, index: usize, least_ms: u64, most_ms: u64) {
        let back = self.truth.now().plus_ms(self.dice.between(least_ms, most_ms));
        self.bury(index, Some(back));
    }

    fn bury(&mut self, index: usize, back_at: Option<Time>) {
        self.recorder.history().deaths.push((self.truth.now(), self.servers[index].name.clone()));
        self.servers[index].end(back_at);
    }

    /// What can be seen of the servers from outside, without asking the store.
    fn sample(&self) {
        let now = self.truth.now();
        for server in &self.servers {
            let Some(journal) = server.journal() else { continue };
            let (revision, entry) = journal.reached();
            let mut history = self.recorder.history();
            let before = history.reached.entry(server.name.clone()).or_default();
            let reached = Reached { entry, revision };
            if before.last_key_value().is_some_and(|(_, last)| *last == reached) {
                continue;
            }
            before.insert(now, reached);
            let Some(entry) = entry else { continue };
            let cluster = journal.cluster().borrow().to_owned();
            if !history.identities.iter().any(|seen| seen.disk == server.name && seen.cluster == cluster) {
                let member = server.name.trim_start_matches('s').parse().unwrap_or_default();
                history.identities.push(Identity { at: now, cluster, member, disk: server.name.clone() });
            }
            // To read all of a state takes a while: every fifth will do.
            let (at, tag) = entry;
            if at.is_multiple_of(5) {
                let digest = journal.position().1;
                let seen = history.digests.entry(at ^ tag).or_default();
                if !seen.iter().any(|other| other.server == server.name && other.digest == digest) {
                    seen.push(Digest { at: now, server: server.name.clone(), digest });
                }
            }
        }
    }

    fn finish(mut self) -> History {
        self.servers.iter_mut().for_each(|server| server.end(None));
        for panic in panics::take() {
            self.recorder.find("panics", panic.what);
        }
        let mut history = std::mem::take(&mut *self.recorder.history());
        history.courses = self.database.courses();
        history
    }
}
