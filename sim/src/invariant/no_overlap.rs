//! A feed that allows only one reader is read by one process at a time, as long as all clocks run within the tolerated
//! rate and no process is frozen.
//!
//! An overlap is excused only if the process with the lower token has a faulty clock, is frozen, or resumed at most
//! [`super::excused_for`] ago.

use std::collections::BTreeMap;

use tenure_document::id::FlowId;

use crate::executor::Pid;

use super::{Invariant, claims::Claims, latecomers::Latecomers};
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct NoOverlap {
    readers: BTreeMap<u64, Reader>,
    claims: Claims,
    latecomers: Latecomers,
}

impl Invariant for NoOverlap {
    fn rule(&self) -> &'static str {
        "no_overlap"
    }

    fn sentence(&self) -> &'static str {
        "A feed that allows one reader is read by one process at a time, as long as clocks run within the promised \
         rate and no process stands still."
    }

    fn check(&mut self, now: Time, event: &Event) -> Result<(), String> {
        self.claims.see(event);
        self.latecomers.see(now, event);
        match event {
            Event::ReadOn { reader, pid, flow, alone: true } => {
                let mut others = self.readers.values().filter(|other| other.flow == *flow && other.pid != *pid);
                // The process with the lower token is the one that should not be reading.
                let too_much = |other: &Reader| {
                    let comes_late = self.claims.token(flow, *pid) < self.claims.token(flow, other.pid);
                    if comes_late { *pid } else { other.pid }
                };
                let blamed = others.find(|other| !self.latecomers.has(too_much(other), now));
                if let Some(other) = blamed {
                    return Err(format!("{flow}: {pid} reads while {} does", other.pid));
                }
                self.readers.insert(*reader, Reader { pid: *pid, flow: flow.clone() });
            }
            Event::ReadOff { reader } => drop(self.readers.remove(reader)),
            Event::Down(pid) => self.readers.retain(|_, reader| reader.pid != *pid),
            _ => (),
        }
        Ok(())
    }
}

struct Reader {
    pid: Pid,
    flow: FlowId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, claimed, pid, reads, up};

    const FROZEN: Pid = Pid(1);

    /// Checks a history in which one process starts reading at 1 s, and is frozen from 2 s to 20 s. A second process
    /// starts reading at `seconds`.
    fn another_comes_at(seconds: u64) -> Result<(), String> {
        let mut rule = NoOverlap::default();
        let at = |seconds: u64| Time(seconds * 1_000_000);
        let reads = |reader, pid| Event::ReadOn { reader, pid, flow: FlowId::new("f").unwrap(), alone: true };
        let mut events = [
            (at(1), reads(1, FROZEN)),
            (at(2), Event::Frozen(FROZEN)),
            (at(20), Event::Thawed { pid: FROZEN, clock_stood: true }),
            (at(seconds), reads(2, Pid(2))),
        ];
        events.sort_by_key(|(at, _)| *at);
        events.iter().try_for_each(|(at, event)| rule.check(*at, event))
    }

    #[test]
    fn a_thawed_process_may_read_alongside_its_successor_only_for_a_limited_time() {
        assert_eq!(another_comes_at(10), Ok(()), "it cannot do anything");
        assert_eq!(another_comes_at(26), Ok(()), "the session's time and the stop budget");
        assert!(another_comes_at(27).is_err(), "it reads on long after it could have known");
    }

    #[test]
    fn two_processes_may_read_a_feed_in_turn_but_not_at_once() {
        acquits::<NoOverlap>([reads(1, 1), Event::ReadOff { reader: 1 }, reads(2, 2)]);
        acquits::<NoOverlap>([reads(1, 1), Event::Down(pid(1)), reads(2, 2)]);
        accuses::<NoOverlap>([reads(1, 1), reads(2, 2)]);
    }

    #[test]
    fn two_processes_may_read_a_feed_at_once_only_if_the_previous_holder_was_frozen() {
        acquits::<NoOverlap>([reads(1, 1), Event::Frozen(pid(1)), reads(2, 2)]);
        accuses::<NoOverlap>([reads(1, 1), Event::Frozen(pid(2)), reads(2, 2)]);
        let thawed = || Event::Thawed { pid: pid(1), clock_stood: false };
        let comes_back =
            |first, then| [up(1), up(2), claimed(first, 1, 0), claimed(then, 2, 0), reads(2, 2), thawed(), reads(1, 1)];
        acquits::<NoOverlap>(comes_back(1, 2));
        accuses::<NoOverlap>(comes_back(2, 1));
    }
}
