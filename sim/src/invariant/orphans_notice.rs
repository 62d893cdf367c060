//! If another node takes over a flow, the previous holder soon notices the takeover, even if that holder is still
//! reading the feed. This holds even if the feed is quiet.
//!
//! The former holder of a live feed may keep reading for as long as its polls of the fence fail. The connection of a
//! flow's second node counts only once that node has claimed the flow.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_document::{id::FlowId, token::Token};

use crate::executor::Pid;

use super::{Invariant, claims::Claims, seconds::Seconds};
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct OrphansNotice {
    claims: Claims,
    seconds: Seconds,
    /// The connections of second nodes, which are meant to read a feed that another node holds.
    warm: BTreeMap<u64, (FlowId, Pid)>,
    /// The token in each flow's fence row, if the flow has such a row. Flows whose fence is unknown have no entry.
    fences: BTreeMap<FlowId, Option<Token>>,
    readers: BTreeMap<u64, Reader>,
    overtaken: BTreeMap<u64, Overtaken>,
    /// Replaced readers whose sink has lost the higher fence. They cannot notice the takeover until the fence is raised
    /// again.
    unnoticeable: BTreeMap<u64, Overtaken>,
    frozen: BTreeSet<Pid>,
}

impl Invariant for OrphansNotice {
    fn rule(&self) -> &'static str {
        "orphans_notice"
    }

    fn sentence(&self) -> &'static str {
        "Whoever reads a feed that somebody else has taken over notices it soon, even if the feed is quiet."
    }

    fn check(&mut self, now: Time, event: &Event) -> Result<(), String> {
        self.claims.see(event);
        self.seconds.see(event);
        match event {
            Event::Frozen(pid) => drop(self.frozen.insert(*pid)),
            Event::Thawed { pid, .. } => {
                self.frozen.remove(pid);
                // The process's deadline starts again.
                self.overtaken.values_mut().filter(|other| other.pid == *pid).for_each(|other| other.since = now);
            }
            Event::LiveFeed(flow) => drop(self.fences.insert(flow.clone(), None)),
            // The reader of a live feed continues for as long as its node cannot read the fence.
            Event::FencePollFailed(pid, flows) => {
                let orphans = self.overtaken.values_mut().filter(|it| it.pid == *pid && flows.contains(&it.flow));
                orphans.filter(|it| self.claims.is_live(&it.flow)).for_each(|it| it.since = now);
            }
            Event::Claimed { flow, token, .. } => {
                self.fences.insert(flow.clone(), Some(*token));
                let readers = &self.readers;
                let again = self.unnoticeable.extract_if(.., |number, overtaken| {
                    overtaken.flow == *flow && readers.get(number).is_some_and(|reader| reader.token < Some(*token))
                });
                self.overtaken.extend(again.map(|(number, other)| (number, Overtaken { since: now, ..other })));
            }
            Event::Rewound { flow, row, .. } => {
                let fence = row.as_ref().map(|row| row.token);
                self.fences.insert(flow.clone(), fence);
                let readers = &self.readers;
                let forgotten = self.overtaken.extract_if(.., |number, overtaken| {
                    overtaken.flow == *flow && readers.get(number).is_some_and(|reader| reader.token >= fence)
                });
                self.unnoticeable.extend(forgotten);
            }
            Event::ReadOn { reader, pid, flow, .. } if self.is_second(flow, *pid) => {
                self.warm.insert(*reader, (flow.clone(), *pid));
            }
            Event::ReadOn { reader, pid, flow, .. } => self.add_reader(now, *reader, *pid, flow),
            // A second that has become the holder keeps its connection.
            Event::ClaimSent { pid, flow, runs: true, .. } if !self.is_second(flow, *pid) => {
                let adopted: Vec<_> = self.warm.extract_if(.., |_, (of, by)| *of == *flow && *by == *pid).collect();
                adopted.into_iter().for_each(|(reader, _)| self.add_reader(now, reader, *pid, flow));
            }
            Event::ReadOff { reader } => {
                self.readers.remove(reader);
                self.warm.remove(reader);
                self.overtaken.remove(reader);
                self.unnoticeable.remove(reader);
            }
            Event::Down(pid) => {
                self.readers.retain(|_, reader| reader.pid != *pid);
                self.overtaken.retain(|_, other| other.pid != *pid);
                self.unnoticeable.retain(|_, other| other.pid != *pid);
            }
            Event::Live(_) => {
                let late = self
                    .overtaken
                    .values()
                    .find(|other| now.since(other.since) > NOTICED_WITHIN && !self.frozen.contains(&other.pid));
                if let Some(Overtaken { pid, flow, since }) = late {
                    return Err(format!("{flow}: {pid} reads on, and somebody else has read since {since}"));
                }
            }
            _ => (),
        }
        Ok(())
    }
}

impl OrphansNotice {
    /// True if the process has been the flow's second node since it last claimed the flow.
    fn is_second(&self, flow: &FlowId, pid: Pid) -> bool {
        self.seconds.latest(flow, pid).map(|(token, _)| token) > self.claims.token(flow, pid)
    }

    fn add_reader(&mut self, now: Time, reader: u64, pid: Pid, flow: &FlowId) {
        let token = self.claims.token(flow, pid);
        let new = Reader { pid, flow: flow.clone(), token };
        // The reader with the lower token is the orphan (the replaced holder), even if it connected later.
        for (number, other) in self.readers.iter().filter(|(_, other)| other.flow == *flow && other.pid != pid) {
            let (orphan, of) = if other.token > token { (&reader, &new) } else { (number, other) };
            let overtaken = Overtaken { pid: of.pid, flow: flow.clone(), since: now };
            let noticeable = self.fences.get(flow).is_none_or(|fence| *fence > of.token);
            let list = if noticeable { &mut self.overtaken } else { &mut self.unnoticeable };
            list.entry(*orphan).or_insert(overtaken);
        }
        self.readers.insert(reader, new);
    }
}

struct Reader {
    pid: Pid,
    flow: FlowId,
    token: Option<Token>,
}

struct Overtaken {
    pid: Pid,
    flow: FlowId,
    since: Time,
}

/// The deadline for a replaced holder to stop reading. The holder polls the fence once a second, and waits three
/// seconds for a response. Flushing its last records may then take the whole flush timeout. If its clock was set back,
/// the validity period of its session also starts again.
const NOTICED_WITHIN: Duration = Duration::from_secs(12);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses_at, acquits_at, claimed, flow, pid, reads, rewound, up};

    const LATE: u64 = NOTICED_WITHIN.as_millis() as u64 + 1;

    fn later(ms: u64, between: &[(u64, Event)]) -> Vec<(u64, Event)> {
        let overtaken = [up(1), up(2), claimed(1, 1, 0), reads(1, 1), claimed(2, 2, 0), reads(2, 2)];
        let overtaken = overtaken.map(|event| (0, event));
        overtaken.into_iter().chain(between.iter().cloned()).chain([(ms, Event::Live(pid(3)))]).collect()
    }

    #[test]
    fn a_replaced_holder_may_keep_reading_a_live_feed_while_it_cannot_poll_the_fence() {
        let failed = [(5, Event::LiveFeed(flow())), (100, Event::FencePollFailed(pid(1), vec![flow()]))];
        acquits_at::<OrphansNotice>(later(LATE, &failed));
        accuses_at::<OrphansNotice>(later(LATE + 100, &failed));
        accuses_at::<OrphansNotice>(later(LATE, &failed[1..]));
    }

    #[test]
    fn a_replaced_holder_must_stop_reading_in_time() {
        acquits_at::<OrphansNotice>(later(LATE - 1, &[]));
        accuses_at::<OrphansNotice>(later(LATE, &[]));
        acquits_at::<OrphansNotice>(later(LATE, &[(5, Event::ReadOff { reader: 1 })]));
        acquits_at::<OrphansNotice>(later(LATE, &[(5, Event::Down(pid(1)))]));
    }

    #[test]
    fn a_process_that_starts_reading_with_an_outdated_token_must_stop_in_time() {
        let late =
            || [up(1), up(2), claimed(1, 1, 0), claimed(2, 2, 0), reads(2, 2), reads(1, 1)].map(|event| (0, event));
        let judged = (LATE, Event::Live(pid(3)));
        accuses_at::<OrphansNotice>(late().into_iter().chain([judged.clone()]));
        acquits_at::<OrphansNotice>(late().into_iter().chain([(5, Event::ReadOff { reader: 1 }), judged]));
    }

    #[test]
    fn a_replaced_holder_may_keep_reading_if_the_fence_is_rolled_back_to_its_token() {
        acquits_at::<OrphansNotice>(later(LATE, &[(5, rewound(1, 1, 0, 0))]));
        accuses_at::<OrphansNotice>(later(LATE, &[(5, rewound(2, 2, 0, 0))]));
        let again = [(5, rewound(1, 1, 0, 0)), (100, claimed(2, 2, 0))];
        acquits_at::<OrphansNotice>(later(LATE + 99, &again));
        accuses_at::<OrphansNotice>(later(LATE + 100, &again));
        let lost_before_it_reads =
            [up(1), up(2), claimed(1, 1, 0), reads(1, 1), claimed(2, 2, 0), rewound(1, 1, 0, 0), reads(2, 2)];
        acquits_at::<OrphansNotice>(
            lost_before_it_reads.map(|event| (0, event)).into_iter().chain([(LATE, Event::Live(pid(3)))]),
        );
    }

    #[test]
    fn a_replaced_holder_that_was_frozen_gets_extra_time_to_stop_reading() {
        let thawed = [(5, Event::Frozen(pid(1))), (100, Event::Thawed { pid: pid(1), clock_stood: false })];
        acquits_at::<OrphansNotice>(later(LATE, &thawed[..1]));
        acquits_at::<OrphansNotice>(later(LATE, &thawed));
        accuses_at::<OrphansNotice>(later(LATE + 100, &thawed));
    }
}
