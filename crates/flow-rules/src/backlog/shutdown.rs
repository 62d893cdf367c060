//! Decides when a node that is shutting down cuts its handover short, so that it has time to pass its backlogs on.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{id::FlowId, moment::Moment};

/// After this time, a node with backlogs releases its remaining flows.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);
/// A shorter delay is only a slow write, which is no reason to shorten the handover.
const MIN_DELAY_PERIOD: Duration = Duration::from_secs(3);
/// After this time, the last write of a delayed flow is aborted, because an upload could outlast the process.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(9);

/// Follows the backlogs of a node while it hands its flows over.
pub struct HandoverWatch {
    started: Moment,
    waiting_since: BTreeMap<FlowId, Moment>,
}

/// What a node that is shutting down does about its backlogs.
#[derive(PartialEq, Eq, Debug)]
pub enum HandoverStep {
    /// Continue with the ordinary handover.
    Continue,
    /// Release the remaining flows, and offer the backlogs to any node.
    Release {
        /// The flows whose last write is to be aborted, if another node can take their backlog.
        overdue: Vec<FlowId>,
    },
}

impl HandoverWatch {
    /// `started` is when the shutdown began.
    pub fn new(started: Moment) -> HandoverWatch {
        HandoverWatch { started, waiting_since: BTreeMap::new() }
    }

    /// Returns the next step. `waiting` lists the flows whose records are waiting for a sink.
    pub fn observe<'f>(&mut self, now: Moment, waiting: impl IntoIterator<Item = &'f FlowId>) -> HandoverStep {
        let since = |flow: &FlowId| (flow.clone(), self.waiting_since.get(flow).copied().unwrap_or(now));
        self.waiting_since = waiting.into_iter().map(since).collect();
        let delayed = self.waiting_since.iter().filter(|(_, since)| now.since(**since) >= MIN_DELAY_PERIOD);
        let delayed: Vec<FlowId> = delayed.map(|(flow, _)| flow.clone()).collect();
        let elapsed = now.since(self.started);
        if delayed.is_empty() || elapsed < HANDOVER_TIMEOUT {
            return HandoverStep::Continue;
        }
        HandoverStep::Release { overdue: if elapsed >= LAST_WRITE_TIMEOUT { delayed } else { Vec::new() } }
    }
}

#[cfg(test)]
mod tests {
    use super::{HandoverStep::*, *};

    fn flows() -> [FlowId; 2] {
        ["a", "b"].map(|id| FlowId::new(id).unwrap())
    }

    #[test]
    fn a_stalled_sink_makes_a_node_release_its_flows_early_during_shutdown() {
        let ([a, b], mut watch) = (flows(), HandoverWatch::new(Moment(0)));
        assert_eq!(watch.observe(Moment(0), [&a]), Continue);
        assert_eq!(watch.observe(Moment(3_999), [&a]), Continue);
        assert_eq!(watch.observe(Moment(4_000), [&a]), Release { overdue: vec![] });
        assert_eq!(watch.observe(Moment(9_000), [&a, &b]), Release { overdue: vec![a] });
    }

    #[test]
    fn a_briefly_slow_sink_does_not_make_a_node_release_its_flows_early() {
        let ([a, b], mut watch) = (flows(), HandoverWatch::new(Moment(0)));
        for (second, flow) in (0..20).step_by(2).zip([&a, &a, &b].into_iter().cycle()) {
            assert_eq!(watch.observe(Moment(second * 1_000), [flow]), Continue);
        }
    }
}
