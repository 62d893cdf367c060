//! Once a request to stop a flow has succeeded, no run of the flow that was assigned before the stop commits a batch to
//! any sink. The exception is a sink that may have lost the raised fence in a failover.
//!
//! Such a run also prints nothing to a sink without a fence, unless its process is frozen, was frozen recently, or has
//! a clock that drifts by more than the tolerated rate.

use std::collections::BTreeMap;

use tenure_control::store_entry::Purpose;
use tenure_document::{
    id::{FlowId, Revision},
    token::Token,
};

use super::{Invariant, latecomers::Latecomers};
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct StoppedIsSilent {
    latest: BTreeMap<FlowId, Latest>,
    latecomers: Latecomers,
}

impl Invariant for StoppedIsSilent {
    fn rule(&self) -> &'static str {
        "stopped_is_silent"
    }

    fn sentence(&self) -> &'static str {
        "Once a stop was answered with success, nothing that was begun before it enters any sink; nor is it printed, by \
         any process that can keep time."
    }

    fn check(&mut self, now: Time, event: &Event) -> Result<(), String> {
        self.latecomers.see(now, event);
        match event {
            Event::Assigned { flow, assignment, .. } => {
                let latest = self.latest.entry(flow.clone()).or_default();
                latest.token = latest.token.max(Some(assignment.token));
                if assignment.purpose == Purpose::Run {
                    latest.generation = latest.generation.max(assignment.generation);
                }
            }
            Event::Claimed { flow, token, .. } => {
                let latest = self.latest.entry(flow.clone()).or_default();
                if latest.fence <= Some(*token) {
                    (latest.fence, latest.fence_is_lost) = (Some(*token), false);
                }
            }
            Event::Stopped { flow, at } => {
                let latest = self.latest.entry(flow.clone()).or_default();
                // A holder that was assigned for a later request may write. So may a former holder, if the sink lost
                // the raised fence between the stop record and the response.
                if latest.generation <= *at && !latest.fence_is_lost {
                    latest.silent_up_to = latest.token;
                }
            }
            Event::Committed { sink, flow, token, seq, .. } if self.is_to_be_silent(flow, *token) => {
                return Err(format!("{flow} {token} db{sink}: batch {seq} entered after the stop was answered"));
            }
            // This sink has no fence, so only the end of the process's session stops the flow.
            Event::Printed { pid, flow, token }
                if self.is_to_be_silent(flow, *token) && !self.latecomers.has(*pid, now) =>
            {
                return Err(format!("{flow} {token}: {pid} prints it after the stop was answered"));
            }
            // Requests that a restore has discarded excuse no write, although their revisions make them look like later
            // ones.
            Event::Restored { .. } => self.latest.values_mut().for_each(|latest| latest.generation = Revision(0)),
            // The commits that the sink has lost may include the raised fence.
            Event::Rewound { flow, row, .. } => {
                if let Some(latest) = self.latest.get_mut(flow) {
                    latest.silent_up_to = None;
                    latest.fence_is_lost |= row.as_ref().map(|row| row.token) < latest.fence;
                }
            }
            _ => (),
        }
        Ok(())
    }
}

impl StoppedIsSilent {
    fn is_to_be_silent(&self, flow: &FlowId, token: Token) -> bool {
        let silent = self.latest.get(flow).and_then(|latest| latest.silent_up_to);
        silent.is_some_and(|silent| token.same_owner(silent) || token < silent)
    }
}

#[derive(Default)]
struct Latest {
    token: Option<Token>,
    generation: Revision,
    silent_up_to: Option<Token>,
    /// The highest token to which the flow's fence was ever raised, in any sink.
    fence: Option<Token>,
    fence_is_lost: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{
        accuses, acquits, assigned, assignment, claimed, committed, flow, given, pid, rewound, token,
    };

    fn stopped(at: u64) -> Event {
        Event::Stopped { flow: flow(), at: Revision(at) }
    }

    #[test]
    fn no_node_may_commit_records_after_the_flow_has_stopped() {
        acquits::<StoppedIsSilent>([given(1, 1, 7), committed(1, 1, 1, &[1]), stopped(2)]);
        accuses::<StoppedIsSilent>([given(1, 1, 7), stopped(2), committed(1, 1, 1, &[1])]);
        accuses::<StoppedIsSilent>([given(1, 1, 7), given(2, 2, 8), stopped(2), committed(1, 1, 1, &[1])]);
    }

    #[test]
    fn a_stopped_flow_may_not_write_to_stdout_unless_its_process_was_frozen() {
        let prints = || Event::Printed { pid: pid(1), flow: flow(), token: token(1) };
        acquits::<StoppedIsSilent>([given(1, 1, 7), prints(), stopped(2)]);
        accuses::<StoppedIsSilent>([given(1, 1, 7), stopped(2), prints()]);
        acquits::<StoppedIsSilent>([
            given(1, 1, 7),
            Event::Frozen(pid(1)),
            stopped(2),
            Event::Thawed { pid: pid(1), clock_stood: true },
            prints(),
        ]);
    }

    #[test]
    fn a_new_holder_may_write_after_a_stopped_flow_is_resumed() {
        let mut resumed = assignment(2, 2, 8);
        resumed.generation = Revision(3);
        let resumed = assigned(resumed);
        acquits::<StoppedIsSilent>([given(1, 1, 7), stopped(2), resumed.clone(), committed(2, 2, 1, &[1])]);
        acquits::<StoppedIsSilent>([given(1, 1, 7), resumed.clone(), stopped(2), committed(2, 2, 1, &[1])]);
        accuses::<StoppedIsSilent>([given(1, 1, 7), stopped(2), resumed, committed(1, 1, 1, &[1])]);
    }

    #[test]
    fn a_resumed_flow_may_not_write_after_a_restore_returns_it_to_the_stopped_state() {
        let mut resumed = assignment(2, 2, 8);
        resumed.generation = Revision(3);
        let restored = Event::Restored { at: Revision(1_000) };
        let before = [given(1, 1, 7), assigned(resumed)];
        let tale = |rest: &[Event]| before.iter().chain(rest).cloned().collect::<Vec<_>>();
        accuses::<StoppedIsSilent>(tale(&[restored.clone(), stopped(2), committed(2, 2, 1, &[1])]));
        acquits::<StoppedIsSilent>(tale(&[stopped(2), committed(2, 2, 1, &[1])]));
        acquits::<StoppedIsSilent>(tale(&[restored, stopped(2), committed(3, 9, 1, &[1])]));
    }

    #[test]
    fn a_write_by_a_stopped_flow_is_not_a_violation_if_the_sink_lost_the_fence() {
        acquits::<StoppedIsSilent>([given(1, 1, 7), stopped(2), rewound(1, 1, 0, 0), committed(1, 1, 1, &[1])]);
        let closed = [given(1, 1, 7), claimed(1, 1, 0), given(2, 2, 8), claimed(2, 2, 0)];
        let tale = |rest: &[Event]| closed.iter().chain(rest).cloned().collect::<Vec<_>>();
        // The sink loses the fence between the stop record and the response.
        acquits::<StoppedIsSilent>(tale(&[rewound(1, 1, 0, 0), stopped(2), committed(1, 1, 1, &[1])]));
        acquits::<StoppedIsSilent>(tale(&[
            rewound(1, 1, 0, 0),
            claimed(1, 1, 0),
            stopped(2),
            committed(1, 1, 1, &[1]),
        ]));
        // There is no excuse if the fence is raised after the failover, or if the failover keeps the fence.
        accuses::<StoppedIsSilent>(tale(&[
            rewound(1, 1, 0, 0),
            claimed(2, 2, 0),
            stopped(2),
            committed(1, 1, 1, &[1]),
        ]));
        accuses::<StoppedIsSilent>(tale(&[rewound(2, 2, 0, 0), stopped(2), committed(1, 1, 1, &[1])]));
    }
}
