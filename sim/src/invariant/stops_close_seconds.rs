//! When a flow's stop record is written, its second node has closed its connection, if that node is reachable.

use std::collections::BTreeMap;

use tenure_control::store_entry::Phase;
use tenure_document::id::FlowId;

use super::{Invariant, seconds::Seconds};
use crate::{event::Event, executor::Pid, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct StopsCloseSeconds {
    are_nodes_reachable: bool,
    seconds: Seconds,
    /// The process that was a flow's second when the flow was ordered to stop.
    stopping: BTreeMap<FlowId, Pid>,
    connections: BTreeMap<u64, (FlowId, Pid)>,
}

impl Invariant for StopsCloseSeconds {
    fn rule(&self) -> &'static str {
        "stops_close_seconds"
    }

    fn sentence(&self) -> &'static str {
        "A stop is confirmed only after a reachable second node has closed its connection."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        self.seconds.see(event);
        match event {
            Event::StopsAreUndisturbed => self.are_nodes_reachable = true,
            _ if !self.are_nodes_reachable => (),
            Event::ReadOn { reader, pid, flow, .. } => drop(self.connections.insert(*reader, (flow.clone(), *pid))),
            Event::ReadOff { reader } => drop(self.connections.remove(reader)),
            Event::Assigned { flow, assignment, .. } if assignment.phase == Phase::Stopping => {
                let second = assignment.second().and_then(|second| self.seconds.process(second.session));
                self.stopping.extend(second.map(|pid| (flow.clone(), pid)));
            }
            Event::Judged { flow, .. } => {
                if let Some(pid) = self.stopping.remove(flow)
                    && self.connections.values().any(|(of, by)| of == flow && *by == pid)
                {
                    return Err(format!("{flow}: the stop is confirmed, but the second {pid} is still connected"));
                }
            }
            _ => (),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tenure_control::store_entry::{Assignment, Outcome, StopRecord};
    use tenure_document::id::Revision;

    use super::*;
    use crate::invariant::test_events::{accuses, acquits, assigned, flow, reads, standby_history, token, with_second};

    fn stop(before: Option<Event>, during: Option<Event>) -> Vec<Event> {
        let ordered = assigned(Assignment { phase: Phase::Stopping, ..with_second(1, 1, 2) });
        let verdict =
            StopRecord { outcome: Outcome::Suspended, generation: Revision(1), token: token(1), forced: false };
        let confirmed = Event::Judged { flow: flow(), at: Revision(20), verdict };
        standby_history(before.into_iter().chain([reads(7, 2), ordered]).chain(during).chain([confirmed]))
    }

    #[test]
    fn a_reachable_standby_must_disconnect_before_its_flow_is_recorded_as_stopped() {
        accuses::<StopsCloseSeconds>(stop(Some(Event::StopsAreUndisturbed), None));
        acquits::<StopsCloseSeconds>(stop(Some(Event::StopsAreUndisturbed), Some(Event::ReadOff { reader: 7 })));
        acquits::<StopsCloseSeconds>(stop(None, None));
    }
}
