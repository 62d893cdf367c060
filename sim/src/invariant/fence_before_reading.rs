//! A node raises a flow's fence before it reads the feed.
//!
//! A node may read a live feed once it has sent a claim, even if the claim fails. The second node of a flow with
//! `continuity` reads without a claim.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{id::FlowId, token::Holder};

use crate::executor::Pid;

use super::{Invariant, claims::Claims, seconds::Seconds};
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct FenceBeforeReading {
    processes: BTreeMap<Pid, Holder>,
    /// The processes that have claimed a flow and have not connected to its feed since.
    claimed: BTreeSet<(FlowId, Holder)>,
    claims: Claims,
    seconds: Seconds,
}

impl Invariant for FenceBeforeReading {
    fn rule(&self) -> &'static str {
        "fence_before_reading"
    }

    fn sentence(&self) -> &'static str {
        "Nobody reads a feed without having raised its fence first."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        self.claims.see(event);
        self.seconds.see(event);
        match event {
            Event::Up { pid, holder, .. } => drop(self.processes.insert(*pid, *holder)),
            Event::Claimed { flow, holder, .. } => {
                self.claimed.insert((flow.clone(), *holder));
            }
            // A sink without a fence has a claim too, which only checks whether this process is still printing the
            // flow's records.
            Event::Unfenced { pid, flow, .. } => {
                self.claimed.extend(self.processes.get(pid).map(|holder| (flow.clone(), *holder)));
            }
            Event::ReadOn { pid, flow, .. } if self.claims.is_live(flow) && self.claims.token(flow, *pid).is_some() => {
            }
            Event::ReadOn { pid, flow, .. } if self.seconds.latest(flow, *pid).is_some() => (),
            Event::ReadOn { pid, flow, .. } => {
                let Some(holder) = self.processes.get(pid) else { return Ok(()) };
                // Each connection needs its own claim. An earlier claim that led to no connection does not allow an
                // extra one.
                if !self.claimed.remove(&(flow.clone(), *holder)) {
                    return Err(format!("{flow}: {pid} reads without a claim of its own"));
                }
            }
            _ => (),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, claim_sent, claimed, flow, reads, token, up};

    #[test]
    fn only_a_live_feed_may_be_read_before_the_fence_is_claimed() {
        let (live, sent) = (|| Event::LiveFeed(flow()), || claim_sent(1, token(1)));
        acquits::<FenceBeforeReading>([live(), up(1), sent(), reads(1, 1), reads(2, 1)]);
        accuses::<FenceBeforeReading>([live(), up(1), reads(1, 1)]);
        accuses::<FenceBeforeReading>([up(1), sent(), reads(1, 1)]);
    }

    #[test]
    fn a_process_must_claim_the_fence_each_time_it_connects_to_the_upstream() {
        acquits::<FenceBeforeReading>([up(1), claimed(1, 1, 0), reads(1, 1), claimed(1, 1, 0), reads(2, 1)]);
        accuses::<FenceBeforeReading>([up(1), reads(1, 1)]);
        accuses::<FenceBeforeReading>([up(1), claimed(1, 1, 0), reads(1, 1), reads(2, 1)]);
        accuses::<FenceBeforeReading>([up(1), up(2), claimed(1, 1, 0), reads(1, 2)]);
        accuses::<FenceBeforeReading>([up(1), claimed(1, 1, 0), claimed(2, 1, 0), reads(1, 1), reads(2, 1)]);
    }
}
