//! Running flows are changed a few at a time, so that a wrong template stops four feeds and not all.

use std::time::Duration;

use super::{FEW, Wave};
use crate::{
    flow::{Document, FlowCondition, health::STEADY, promise::stops_on_lease_loss, reason::Code},
    id::{FlowId, Revision},
    record::Desired,
};

const FIRST: usize = 4;
const LARGEST: usize = 256;
/// A wave is judged so long after its last change: until then "running" may be the word from before.
pub(super) const JUDGED_AFTER: Duration = Duration::from_secs(10);
/// A wave that has not gone well after so long is told to people.
pub(super) const TOLD_AFTER: Duration = Duration::from_secs(60);

/// What a change of a flow would interrupt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// Nothing: it is stopped, fails, stores nothing of what comes, or finds no node.
    Idle,
    /// That is not known yet: it starts or moves, or its node is silent.
    Unsettled,
    /// A feed that has been read for some seconds.
    Steady,
}

impl Activity {
    /// Of a flow that is doing so, has been at its stage for so long, and has stored records lately or not.
    pub fn of(
        desired: Desired,
        condition: FlowCondition,
        code: Option<Code>,
        lasted: Duration,
        stores: bool,
    ) -> Activity {
        match (condition, code) {
            _ if desired != Desired::Run => Activity::Idle,
            // These say something of the cluster, and hit all flows at once.
            (_, Some(Code::NoNews | Code::LeaseDoubtful)) => Activity::Unsettled,
            (FlowCondition::NeedsYou | FlowCondition::Retrying, _) => Activity::Idle,
            // An upstream may have asked for a pause of hours.
            (_, Some(Code::Paced)) if lasted >= TOLD_AFTER => Activity::Idle,
            _ if lasted < STEADY => Activity::Unsettled,
            // With a wrong codec a flow is connected, too.
            (_, Some(Code::BadRecords | Code::RepeatsOnly)) if !stores => Activity::Idle,
            (FlowCondition::Running | FlowCondition::Notable, _) => Activity::Steady,
            (FlowCondition::Starting | FlowCondition::Stopping | FlowCondition::Stopped, _) => Activity::Unsettled,
        }
    }
}

/// True if a running flow starts anew, or may lose its node, when the one document replaces the other.
pub(super) fn interrupts(old: &Document, new: &Document) -> bool {
    !old.same_pipeline(new)
        || stops_on_lease_loss(old) != stops_on_lease_loss(new)
        || old.placement.require != new.placement.require
}

impl Wave {
    /// Its flows that do not run, if they are too many for another wave to follow. One that was stopped or removed
    /// meanwhile is among them: else that would let the next wave go.
    pub(super) fn failed(&self, activity: &dyn Fn(&FlowId) -> Activity) -> Option<Vec<FlowId>> {
        let down: Vec<FlowId> = self.flows.iter().filter(|id| activity(id) != Activity::Steady).cloned().collect();
        (down.len() > FEW && down.len() * 4 > self.flows.len()).then_some(down)
    }
}

/// How many flows the wave after that one has. A catalog that was changed since begins small again.
pub(super) fn size_after(last: Option<&Wave>, catalog: Revision) -> usize {
    last.filter(|wave| wave.since >= catalog).map_or(FIRST, |wave| (wave.flows.len() * 2).clamp(FIRST, LARGEST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_counts_as_running_once_it_has_lasted_and_unless_it_drops_everything() {
        use FlowCondition::{Notable, Retrying, Running, Starting};
        for (condition, code, seconds, stores, wanted) in [
            (Running, None, 4, true, Activity::Unsettled),
            (Running, None, 5, false, Activity::Steady),
            (Notable, Some(Code::BadRecords), 9, true, Activity::Steady),
            (Notable, Some(Code::BadRecords), 9, false, Activity::Idle),
            (Retrying, Some(Code::SourceUnreachable), 0, false, Activity::Idle),
            (Retrying, Some(Code::NoNews), 99, false, Activity::Unsettled),
            (Starting, Some(Code::Paced), 9, false, Activity::Unsettled),
            (Starting, Some(Code::Paced), 60, false, Activity::Idle),
        ] {
            let activity = Activity::of(Desired::Run, condition, code, Duration::from_secs(seconds), stores);
            assert_eq!(activity, wanted, "{condition} {code:?} for {seconds} s");
        }
    }
}
