//! A running node considers its session live for at most the validity period (`Timing::valid`), measured from when the
//! node sent the last renewal that was acknowledged.
//!
//! A process whose clock drifts by more than the tolerated rate is exempt. If a process was frozen together with its
//! clock, the period starts again when the process resumes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_control::session::Timing;
use tenure_document::token::Holder;

use crate::executor::Pid;

use super::Invariant;
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct DoubtComesInTime {
    sent: BTreeMap<Pid, Time>,
    processes: BTreeMap<Holder, Pid>,
    /// When the request for each lease was sent.
    asked: BTreeMap<u64, Time>,
    stood: BTreeMap<Pid, Time>,
    wrong: BTreeSet<Pid>,
}

impl Invariant for DoubtComesInTime {
    fn rule(&self) -> &'static str {
        "doubt_comes_in_time"
    }

    fn sentence(&self) -> &'static str {
        "A node that runs is live no longer than its validity after it sent the last renewal that was acknowledged."
    }

    fn check(&mut self, now: Time, event: &Event) -> Result<(), String> {
        match event {
            Event::Up { pid, holder, .. } => drop(self.processes.insert(*holder, *pid)),
            Event::ClockWrong(pid) => drop(self.wrong.insert(*pid)),
            Event::Granted { lease, sent, .. } => drop(self.asked.insert(*lease, *sent)),
            // The request for the lease counts as the session's first renewal.
            Event::SessionOpened { holder, lease, .. } => {
                let sent = self.asked.get(lease).copied().unwrap_or(now);
                self.sent.extend(self.processes.get(holder).map(|pid| (*pid, sent)));
            }
            Event::Renewed { pid, sent, .. } => {
                let sent = self.stood.get(pid).map_or(*sent, |until| *until.max(sent));
                self.sent.insert(*pid, sent);
            }
            // The clock was frozen too, so the process cannot detect the pause. Its validity continues from where it
            // stopped.
            Event::Thawed { pid, clock_stood: true } => {
                self.stood.insert(*pid, now);
                self.sent.insert(*pid, now);
            }
            Event::Live(pid) if !self.wrong.contains(pid) => {
                let Some(until) = self.sent.get(pid).map(|sent| sent.after(longest())) else { return Ok(()) };
                if now > until {
                    return Err(format!("{pid} calls itself live, and its validity had ended by {until}"));
                }
            }
            _ => (),
        }
        Ok(())
    }
}

/// Returns the validity period on the slowest tolerated clock, plus one iteration of the node's event loop.
fn longest() -> Duration {
    let timing = Timing::default();
    timing.valid * 1000 / (1000 - timing.rate_error_permille) + Duration::from_millis(60)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses_at, acquits_at, opened, pid, up};

    fn renewed(ms: u64) -> Event {
        Event::Renewed { pid: pid(1), lease: 7, sent: Time::default().after(Duration::from_millis(ms)) }
    }

    fn live() -> Event {
        Event::Live(pid(1))
    }

    #[test]
    fn lease_expiry_is_measured_from_the_time_that_the_renewal_request_was_sent() {
        let end = longest().as_millis() as u64;
        let granted = Event::Granted { pid: pid(1), lease: 7, sent: Time::default() };
        let late = [(0, up(1)), (5, granted), (90, opened(1, 7))];
        acquits_at::<DoubtComesInTime>(late.clone().into_iter().chain([(end, live())]));
        accuses_at::<DoubtComesInTime>(late.into_iter().chain([(end + 1, live())]));
        let begun = [(0, up(1)), (0, opened(1, 7))];
        acquits_at::<DoubtComesInTime>(begun.clone().into_iter().chain([(end, live())]));
        accuses_at::<DoubtComesInTime>(begun.clone().into_iter().chain([(end + 1, live())]));
        let renewed = begun.into_iter().chain([(900, renewed(500))]);
        acquits_at::<DoubtComesInTime>(renewed.clone().chain([(end + 500, live())]));
        accuses_at::<DoubtComesInTime>(renewed.chain([(end + 501, live())]));
    }

    #[test]
    fn a_paused_node_may_use_an_expired_lease_only_if_its_clock_was_also_paused() {
        let thawed = |clock_stood| [(0, up(1)), (0, opened(1, 7)), (9_000, Event::Thawed { pid: pid(1), clock_stood })];
        acquits_at::<DoubtComesInTime>(thawed(true).into_iter().chain([(9_001, live())]));
        accuses_at::<DoubtComesInTime>(thawed(false).into_iter().chain([(9_001, live())]));
    }
}
