//! Running flows are changed a few at a time, so that a wrong template stops four feeds and not all.

use std::time::Duration;

use super::{FEW, Wave};
use crate::{
    flow::{Document, FlowCondition, Reason, health::STEADY, promise::stops_on_lease_loss, reason::Code},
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
    /// Nothing: it is stopped, fails, or finds no node.
    Idle,
    /// That is not known yet: it starts or moves, or its node is silent.
    Unsettled,
    /// A feed that has been read for some seconds.
    Steady,
}

impl Activity {
    /// Of a flow that is doing so, and has been at its stage for so long.
    pub fn of(desired: Desired, condition: FlowCondition, reason: Option<&Reason>, lasted: Duration) -> Activity {
        // These say something of the cluster, and hit all flows at once.
        let is_own = reason.is_some_and(|reason| !matches!(reason.code, Code::NoNews | Code::LeaseDoubtful));
        match condition {
            _ if desired != Desired::Run => Activity::Idle,
            FlowCondition::Running | FlowCondition::Notable if lasted >= STEADY => Activity::Steady,
            _ if condition.is_down() && is_own => Activity::Idle,
            _ => Activity::Unsettled,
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
