//! Running flows are changed a few at a time, so that a wrong template stops four feeds and not all.

use std::time::Duration;

use super::{FEW, ListDigest, Wave};
use crate::{
    flow::{Document, FlowCondition, health::STEADY, promise::stops_on_lease_loss, reason::Code},
    id::{FlowId, Revision},
    record::Desired,
};

pub(super) const FIRST: usize = 4;
const LARGEST: usize = 256;
/// At most so many failed waves are parked. One more holds all changes.
pub(super) const MAX_PARKED: usize = 8;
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

/// How a wave has gone.
pub(super) enum WaveOutcome {
    /// Enough of its flows run.
    Succeeded,
    /// Too many do not run. These are the ones that the catalog still has.
    Failed(Vec<FlowId>),
    /// It holds nothing, and proves nothing either, because flows of it are gone.
    Ended,
}

impl Wave {
    /// Names the wave for an approval.
    pub(super) fn digest(&self) -> ListDigest {
        ListDigest::of(&self.flows)
    }

    /// A flow that was stopped or removed counts as not running, or else stopping one broken flow would release the next
    /// wave. The wave ends once all flows that do not run are gone.
    pub(super) fn outcome(
        &self,
        activity: &dyn Fn(&FlowId) -> Activity,
        is_kept: impl Fn(&FlowId) -> bool,
    ) -> WaveOutcome {
        let gone = self.flows.iter().filter(|id| !is_kept(id)).count();
        let is_down = |id: &&FlowId| is_kept(id) && activity(id) != Activity::Steady;
        let down: Vec<FlowId> = self.flows.iter().filter(is_down).cloned().collect();
        let lost = down.len() + gone;
        if !down.is_empty() && lost > FEW && lost * 4 > self.flows.len() {
            WaveOutcome::Failed(down)
        } else if gone > 0 {
            WaveOutcome::Ended
        } else {
            WaveOutcome::Succeeded
        }
    }
}

/// How many flows the wave after that one has. A catalog that was changed since begins small again.
pub(super) fn size_after(last: &Wave, catalog: Revision) -> usize {
    if last.since >= catalog { (last.flows.len() * 2).clamp(FIRST, LARGEST) } else { FIRST }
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
