//! Selects the events of a run from its [`Behaviour`].

use std::time::Duration;

use tenure_document::moment::Rng;

use super::{Behaviour, Failover, SINKS};
use crate::{
    fault::{Fault, What},
    run::{
        continuity::DEFAULT_SETTLE,
        live::{SERVERS, WORKERS},
    },
    time::Time,
};

/// The longest lag of a replica.
pub(in crate::run) const MAX_LAG: Duration = Duration::from_secs(120);
/// The time in which the flows are placed and a standby becomes ready. No failover reaches back into it.
const WARM_UP: Duration = Duration::from_secs(30);

pub(in crate::run) fn faults(behaviour: Behaviour, rng: &mut Rng, start: Time) -> Vec<Fault> {
    let mut plan = Plan { rng, now: start.after(WARM_UP), faults: Vec::new() };
    match behaviour {
        Behaviour::LosesCommits(failover) => plan.failover(failover, behaviour.flows()),
        Behaviour::MovesDuringFailover => {
            let (outage, machine) = (plan.seconds(5, 30), plan.rng.below((SERVERS + WORKERS) as u64) as usize);
            plan.on_each_sink(outage, What::SinkFailover);
            plan.wait(0, 3);
            plan.add(Duration::from_secs(5), What::Leave(machine));
        }
        Behaviour::LosesTables => plan.on_each_sink(Duration::ZERO, What::SinkLosesTables),
        Behaviour::RestartsNumbering | Behaviour::OddPositions => {
            for _ in 0..4 {
                plan.add(Duration::ZERO, What::HangUp);
                plan.wait(10, 30);
            }
        }
        Behaviour::ShortReplay => plan.outage(|_| ()),
        Behaviour::LosesDisk => plan.outage(|plan| {
            let machine = plan.rng.below((SERVERS + WORKERS) as u64) as usize;
            plan.add(Duration::from_secs(10), What::Destroy(machine));
        }),
        Behaviour::ReplacesNodes if plan.rng.below(3) == 0 => plan.replace_nodes(),
        Behaviour::ReplacesNodes => plan.outage(|plan| {
            // The edit would keep a flow that resumes from sending its position.
            let live = behaviour.flow_kinds().iter().enumerate().filter(|(_, kind)| !kind.resumes());
            live.step_by(2).for_each(|(flow, _)| plan.add(Duration::ZERO, What::EditSource(flow)));
            plan.wait(1, 3);
            plan.replace_nodes();
        }),
        Behaviour::Backfills => (0..3).for_each(|_| plan.disturbed_backfill(behaviour.flows())),
        Behaviour::HangsUpDuringMove => (0..3).for_each(|_| plan.hang_up_during_moves(behaviour.flows())),
        Behaviour::Connections(behaviour) => plan.connections(behaviour),
    }
    plan.faults
}

/// A list of faults, in the order of their starts.
pub(super) struct Plan<'r> {
    pub(super) rng: &'r mut Rng,
    /// The start of the next fault.
    pub(super) now: Time,
    faults: Vec<Fault>,
}

impl Plan<'_> {
    pub(super) fn seconds(&mut self, min: u64, max: u64) -> Duration {
        Duration::from_secs(min) + self.rng.jitter(Duration::from_secs(max - min))
    }

    pub(super) fn wait(&mut self, min: u64, max: u64) {
        let span = self.seconds(min, max);
        self.now = self.now.after(span);
    }

    pub(super) fn add(&mut self, lasts: Duration, what: What) {
        self.faults.push(Fault { at: self.now, lasts, what });
    }

    pub(super) fn on_each_sink(&mut self, lasts: Duration, what: impl Fn(usize) -> What) {
        (0..SINKS).for_each(|sink| self.add(lasts, what(sink)));
    }

    /// Stops the databases, and calls `meanwhile` when the live feeds have backlogs.
    pub(super) fn outage(&mut self, meanwhile: impl FnOnce(&mut Self)) {
        let lasts = self.seconds(30, 60);
        self.on_each_sink(lasts, What::SinkDown);
        self.wait(10, 20);
        meanwhile(self);
    }

    /// Stops the upstream, and adds another fault at about the time at which the flows fill their gaps.
    fn disturbed_backfill(&mut self, flows: usize) {
        let outage = self.seconds(2, 25);
        self.add(outage, What::UpstreamDown);
        self.now = self.now.after(outage);
        self.wait(2, 14);
        let (machine, flow) =
            (self.rng.below((SERVERS + WORKERS) as u64) as usize, self.rng.below(flows as u64) as usize);
        let lasts = self.seconds(2, 10);
        match self.rng.below(6) {
            0 => self.add(lasts, What::Kill(machine)),
            1 => self.add(lasts, What::Destroy(machine)),
            2 => self.add(lasts, What::Leave(machine)),
            3 => self.promote(lasts),
            4 => self.on_each_sink(lasts, What::SinkDown),
            _ => self.add(Duration::ZERO, What::Restart(flow)),
        }
        self.wait(12, 30);
    }

    /// Moves the flows, and closes all connections at any time until their overlaps have ended.
    fn hang_up_during_moves(&mut self, flows: usize) {
        for flow in 0..flows {
            let machine = self.rng.below((SERVERS + WORKERS) as u64) as usize;
            self.add(Duration::ZERO, What::Move(flow, machine));
        }
        let latest = [0, 1, DEFAULT_SETTLE.as_secs() + 3][self.rng.below(3) as usize];
        self.wait(0, latest);
        let delay = self.seconds(1, 5);
        match self.rng.below(4) {
            0 => (),
            1 => self.on_each_sink(delay, What::SinkDown),
            _ => self.add(delay, What::StoreDown),
        }
        (0..SERVERS + WORKERS).for_each(|machine| self.add(Duration::ZERO, What::HangUpOn(machine)));
        self.wait(35, 45);
    }

    fn replace_nodes(&mut self) {
        (0..SERVERS + WORKERS).for_each(|machine| self.add(Duration::from_secs(1), What::Replace(machine)));
    }

    fn promote(&mut self, lag: Duration) {
        let outage = self.seconds(1, 15);
        self.on_each_sink(outage, |sink| What::PromoteReplica(sink, lag));
        self.now = self.now.after(outage);
    }

    fn failover(&mut self, failover: Failover, flows: usize) {
        let lag = match failover {
            Failover::LongLag => self.seconds(40, MAX_LAG.as_secs()),
            Failover::LosesGaps => self.seconds(12, 20),
            Failover::ShortLag | Failover::QuietFeeds | Failover::Twice => self.seconds(2, 20),
        };
        self.now = self.now.after(lag);
        match failover {
            Failover::QuietFeeds => {
                self.add(Duration::ZERO, What::FeedsEnd);
                self.wait(1, 2);
            }
            Failover::LosesGaps => {
                let (outage, flow) = (self.seconds(2, 4), self.rng.below(flows as u64) as usize);
                self.add(Duration::ZERO, What::Restart(flow));
                self.add(outage, What::UpstreamDown);
                self.wait(9, 11);
            }
            Failover::ShortLag | Failover::LongLag | Failover::Twice => (),
        }
        self.promote(lag);
        if failover == Failover::Twice {
            self.wait(0, 4);
            let lag = self.seconds(0, 2);
            self.promote(lag);
        }
    }
}
