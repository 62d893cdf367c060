//! Waves of changes. Running flows are changed a few at a time, so that a wrong template stops four feeds rather than
//! all of them.

use std::time::Duration;

use super::{ListDigest, MIN_TOLERATED, Wave};
use crate::{
    flow::{Document, FlowCondition, guarantees::stops_on_lease_loss, health::RECOVERY_PERIOD, reason::Code},
    id::{FlowId, Revision},
    record::Desired,
};

pub(super) const FIRST_WAVE_SIZE: usize = 4;
const MAX_WAVE_SIZE: usize = 256;
/// Maximum number of failed waves that can be parked, which lets changes to other fields continue. If another wave
/// fails beyond this limit, it holds back all changes.
pub(super) const MAX_PARKED: usize = 8;
/// Delay between a wave's last change and its evaluation. Without the delay, a flow might be reported as running only
/// because its status report is older than the change.
pub(super) const EVALUATION_DELAY: Duration = Duration::from_secs(10);
/// A wave that is still failing after this long is reported to the user.
pub(super) const FAILURE_REPORT_DELAY: Duration = Duration::from_secs(60);

/// How active a flow is, which determines whether changing it would interrupt anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// A change interrupts nothing, because the flow is not meant to run, is failing, stores none of its records, or
    /// has no node.
    Idle,
    /// The activity is not known yet, because the flow is starting or moving, or its node is not reporting.
    Unsettled,
    /// The flow has been reading its feed for several seconds.
    Steady,
}

impl Activity {
    /// Classifies a flow. `lasted` is the time spent in its current stage, and `stores` is whether it has stored
    /// records recently.
    pub fn of(
        desired: Desired,
        condition: FlowCondition,
        code: Option<Code>,
        lasted: Duration,
        stores: bool,
    ) -> Activity {
        match (condition, code) {
            _ if desired != Desired::Run => Activity::Idle,
            // These reasons describe the cluster rather than the flow, and affect all flows at once.
            (_, Some(Code::NoNews | Code::LeaseDoubtful)) => Activity::Unsettled,
            (FlowCondition::NeedsYou | FlowCondition::Retrying, _) => Activity::Idle,
            // An upstream may have requested a delay of hours, so do not wait for such a flow.
            (_, Some(Code::Paced)) if lasted >= FAILURE_REPORT_DELAY => Activity::Idle,
            _ if lasted < RECOVERY_PERIOD => Activity::Unsettled,
            // A flow with a wrong codec still connects, so also check that it stores records.
            (_, Some(Code::BadRecords | Code::RepeatsOnly)) if !stores => Activity::Idle,
            (FlowCondition::Running | FlowCondition::Notable, _) => Activity::Steady,
            (FlowCondition::Starting | FlowCondition::Stopping | FlowCondition::Stopped, _) => Activity::Unsettled,
        }
    }
}

/// True if replacing `old` with `new` restarts a running flow or may move it off its node.
pub(super) fn interrupts(old: &Document, new: &Document) -> bool {
    !old.same_pipeline(new)
        || stops_on_lease_loss(old) != stops_on_lease_loss(new)
        || old.placement.require != new.placement.require
}

/// The outcome of a wave.
pub(super) enum WaveOutcome {
    /// Enough of the wave's flows are running.
    Succeeded,
    /// Too many of the wave's flows are not running. Contains those that the catalog still owns.
    Failed(Vec<FlowId>),
    /// Some of the wave's flows were removed. The wave holds back no changes, but does not count as a success.
    Ended,
}

impl Wave {
    /// Returns the digest that identifies the wave in an approval.
    pub(super) fn digest(&self) -> ListDigest {
        ListDigest::of(&self.flows)
    }

    /// Decides whether the wave has succeeded.
    ///
    /// A flow that was stopped or removed counts as not running. Otherwise, stopping one broken flow would allow the
    /// next wave to start. A failed wave ends once all of its failing flows have been removed.
    pub(super) fn outcome(
        &self,
        activity: &dyn Fn(&FlowId) -> Activity,
        is_kept: impl Fn(&FlowId) -> bool,
    ) -> WaveOutcome {
        let gone = self.flows.iter().filter(|id| !is_kept(id)).count();
        let is_down = |id: &&FlowId| is_kept(id) && activity(id) != Activity::Steady;
        let down: Vec<FlowId> = self.flows.iter().filter(is_down).cloned().collect();
        let lost = down.len() + gone;
        if !down.is_empty() && lost > MIN_TOLERATED && lost * 4 > self.flows.len() {
            WaveOutcome::Failed(down)
        } else if gone > 0 {
            WaveOutcome::Ended
        } else {
            WaveOutcome::Succeeded
        }
    }
}

/// Returns the size of the wave that follows `last`. The size is reset if the catalog has changed since `last` was
/// planned.
pub(super) fn size_after(last: &Wave, catalog: Revision) -> usize {
    if last.since >= catalog { (last.flows.len() * 2).clamp(FIRST_WAVE_SIZE, MAX_WAVE_SIZE) } else { FIRST_WAVE_SIZE }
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
            assert_eq!(activity, wanted, "{condition:?} {code:?} for {seconds} s");
        }
    }
}
