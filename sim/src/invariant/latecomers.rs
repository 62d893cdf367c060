//! Tracks the processes that cannot be expected to stop their flows in time: those that are frozen, were frozen
//! recently, or have a clock that drifts by more than the tolerated rate. The guarantees that rely on sessions do not
//! hold for such a process, but the guarantees that rely on fences still do.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_control::session::Timing;

use crate::{event::Event, executor::Pid, time::Time};

/// The processes that are or were frozen, and those with a faulty clock.
#[derive(Default)]
pub(super) struct Latecomers {
    frozen: BTreeSet<Pid>,
    wrong: BTreeSet<Pid>,
    thawed: BTreeMap<Pid, Time>,
}

impl Latecomers {
    pub(super) fn see(&mut self, now: Time, event: &Event) {
        match event {
            Event::ClockWrong(pid) => drop(self.wrong.insert(*pid)),
            Event::Frozen(pid) => drop(self.frozen.insert(*pid)),
            Event::Thawed { pid, .. } => {
                self.frozen.remove(pid);
                self.thawed.insert(*pid, now);
            }
            _ => (),
        }
    }

    pub(super) fn has(&self, pid: Pid, now: Time) -> bool {
        self.frozen.contains(&pid)
            || self.wrong.contains(&pid)
            || self.thawed.get(&pid).is_some_and(|thawed| now <= thawed.after(excused_for()))
    }
}

/// Returns how long a process may keep reading alongside another process after it resumes from a freeze.
///
/// If its clock was frozen too, the process relies on its session for the rest of the validity period. A session's TTL
/// is longer than that period, even on the slowest clock. The process then has `stop_budget` to stop its flows. After
/// that, the freeze no longer has any effect.
pub fn excused_for() -> Duration {
    let timing = Timing::default();
    timing.ttl + timing.stop_budget
}
