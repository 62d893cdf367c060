//! Applies a catalog's changes to running flows in small groups, called waves. A wave passes only if its flows still
//! store what they stored before. A mistake in a template then harms only the first four flows instead of all of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tenure_document::{
    flow::{Document, reason::Code},
    id::{FlowId, Revision},
};
use tenure_flow_rules::supervisor::RECOVERY_PERIOD;

use super::{
    Baseline, FlowOutput, Harm, HarmedFlows, MIN_TOLERATED, Wave, WaveKind,
    baseline::{Finding, MIN_RECORDS_TIMEOUT, RESTART_TIMEOUT},
    carried::harms_a_label,
    effects::{has_node, is_weaker},
};
use crate::{
    cluster_state::{ClusterState, Stored},
    flow_status::FlowCondition,
    node::OVERLAP_TIMEOUT,
    store_entry::{Desired, Flow},
};

pub(super) const FIRST_WAVE_SIZE: usize = 4;
const MAX_WAVE_SIZE: usize = 256;
/// Maximum number of earlier failed waves (batches of flow changes) that are remembered while new waves go ahead. Each
/// blocks only changes to the fields that it changed. Once the limit is reached, the next wave that fails blocks all
/// changes.
pub(super) const MAX_PARKED: usize = 8;
/// No further wave is parked once the parked waves have this many flows, because their baselines share one store entry.
pub(super) const MAX_PARKED_FLOWS: usize = 512;
/// A later wave of a new version fails if the change itself has harmed more than one in this many flows.
const HARMED_ONE_IN: usize = 20;
/// Maximum number of different harms that are reported for one wave.
pub(super) const MAX_LISTED_HARMS: usize = 10;
/// How long to wait after a wave has been written before judging it. An earlier check might use a status report from
/// before the change.
pub(super) const EVALUATION_DELAY: Duration = Duration::from_secs(10);
/// Maximum time for which a flow with `continuity` keeps its old pipeline after an edit, while its new connection opens.
/// The margin covers the node's queue of starts and its next status report.
const EDIT_OVERLAP_PERIOD: Duration = OVERLAP_TIMEOUT.saturating_add(Duration::from_secs(15));

/// How active a flow is, which determines whether changing it would interrupt anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// Changing the flow interrupts nothing. The flow is not meant to run, is failing, stores none of its records, or
    /// has no node.
    Idle,
    /// The activity is not known yet, because the flow is starting or moving, or its node is not reporting.
    Unsettled,
    /// The flow has been reading its feed for several seconds.
    Steady,
}

impl Activity {
    /// Determines a flow's activity. `lasted` is how long the flow has been in its current stage. `stores` is true if
    /// the flow has stored records recently.
    pub fn of(
        desired: Desired,
        condition: FlowCondition,
        code: Option<Code>,
        lasted: Duration,
        stores: bool,
    ) -> Activity {
        match (condition, code) {
            _ if desired != Desired::Run => Activity::Idle,
            // These reason codes say nothing about this flow's health. They describe a cluster problem that affects all
            // flows at once.
            (_, Some(Code::NoNews | Code::LeaseDoubtful)) => Activity::Unsettled,
            (FlowCondition::NeedsYou | FlowCondition::Retrying, _) => Activity::Idle,
            // The upstream may have asked the flow to back off for hours. Treat the flow as idle, so that it does not
            // delay the rollout of the catalog's changes.
            (_, Some(Code::Paced)) if lasted >= RESTART_TIMEOUT => Activity::Idle,
            _ if lasted < RECOVERY_PERIOD => Activity::Unsettled,
            // A flow with a misconfigured codec still connects. Treat it as idle if it stores no records.
            (_, Some(Code::BadRecords | Code::RepeatsOnly)) if !stores => Activity::Idle,
            (FlowCondition::Running | FlowCondition::Notable, _) => Activity::Steady,
            (FlowCondition::Starting | FlowCondition::Stopping | FlowCondition::Stopped, _) => Activity::Unsettled,
        }
    }
}

/// True if the status of a flow with `continuity` may still describe the pipeline from before an edit, and therefore
/// says nothing about that edit. `lasted` is how long the flow has been in its current stage.
pub fn may_run_old_document(lasted: Duration, since_edit: Duration) -> bool {
    lasted >= since_edit && since_edit < EDIT_OVERLAP_PERIOD
}

/// True if replacing `old` with `new` restarts a running flow or may move it off its node.
pub(super) fn interrupts(old: &Document, new: &Document) -> bool {
    old.needs_restart(new) || old.placement.require != new.placement.require
}

/// The outcome of a wave.
pub(super) enum WaveOutcome {
    /// Enough of the wave's flows store what they stored before. Has the indexes of those that may not.
    Passed(BTreeSet<usize>),
    /// The wave fails unless more of these flows show in time that they are unharmed.
    Waiting(WaveReport),
    /// Too many flows are harmed.
    Failed(WaveReport),
    /// Some of the wave's flows were removed. The wave does not block later changes, but does not count as a success
    /// either.
    Ended,
}

/// The flows that keep a wave from passing.
pub(super) struct WaveReport {
    pub(super) flows: Vec<FlowId>,
    /// What is wrong with the flows, starting with the most specific harm.
    pub(super) harms: Vec<HarmedFlows>,
    /// See [`Wave::harmed_by_change`].
    pub(super) by_change: BTreeSet<usize>,
}

/// What is known when a wave is judged.
pub(super) struct WaveCase<'a> {
    /// The time since the wave was written.
    pub(super) waited: Duration,
    /// The harms that a user has approved.
    pub(super) accepted: &'a BTreeSet<Harm>,
    pub(super) state: &'a ClusterState,
    /// Whether the catalog's current version has changed this flow.
    pub(super) is_changed: &'a dyn Fn(&Stored<Arc<Flow>>) -> bool,
    pub(super) activity: &'a dyn Fn(&FlowId) -> Activity,
    pub(super) output: &'a dyn Fn(&FlowId) -> Option<FlowOutput>,
}

/// The harms of some of a wave's flows, by the index of the flow.
type Harms = BTreeMap<usize, Vec<Harm>>;

impl Wave {
    /// Judges the wave. `document` returns a flow's current document, or `None` if the flow has left the catalog.
    ///
    /// A flow that was stopped or removed counts as harmed. Otherwise, stopping a broken flow would let the next wave
    /// start. A failed wave stops blocking changes once all of its harmed flows have been removed.
    pub(super) fn outcome<'d>(
        &self,
        case: &WaveCase<'_>,
        document: impl Fn(&FlowId) -> Option<&'d Document>,
    ) -> WaveOutcome {
        let (mut possible, mut certain, mut gone) = (Harms::new(), Harms::new(), 0);
        for (index, id) in self.flows.iter().enumerate() {
            let Some(document) = document(id) else {
                gone += usize::from(!self.carried.contains(&index));
                continue;
            };
            for Finding { harm, is_final } in self.findings(case, index, document) {
                if is_final {
                    certain.entry(index).or_default().push(harm.clone());
                }
                possible.entry(index).or_default().push(harm);
            }
        }
        // A wave does not wait for the few slow feeds of a label.
        let is_telling = |index: &usize| {
            certain.contains_key(index)
                || self.baselines.get(*index).and_then(Option::as_ref).is_some_and(Baseline::is_fast)
                || possible[index].iter().any(|harm| !matches!(harm, Harm::Filtered | Harm::FewerRecords))
        };
        let telling = BTreeSet::from_iter(possible.keys().copied().filter(is_telling));
        let harms_a_label = |indexes: &mut dyn Iterator<Item = &usize>| {
            let harmed = indexes.map(|index| &self.flows[*index]).filter_map(|id| Some((id, document(id)?))).collect();
            let changed = || case.state.flows.iter().filter(|(_, flow)| (case.is_changed)(flow));
            let running = || changed().filter(|(id, _)| (case.activity)(id) != Activity::Idle);
            self.kind != WaveKind::Rows && harms_a_label(&harmed, || running().map(|(_, flow)| &*flow.value.document))
        };
        if self.is_too_many(&certain, gone) || harms_a_label(&mut certain.keys()) {
            WaveOutcome::Failed(self.report(&certain))
        } else if self.is_too_many(&possible, gone) || harms_a_label(&mut telling.iter()) {
            let report = self.report(&possible);
            if self.has_failed { WaveOutcome::Failed(report) } else { WaveOutcome::Waiting(report) }
        } else if gone > 0 {
            WaveOutcome::Ended
        } else {
            WaveOutcome::Passed(telling)
        }
    }

    /// Returns the indexes of the flows that have any harm, and a description of those harms.
    pub(super) fn harmed<'d>(
        &self,
        case: &WaveCase<'_>,
        document: impl Fn(&FlowId) -> Option<&'d Document>,
    ) -> (BTreeSet<usize>, WaveReport) {
        let of_flow = |(index, id)| {
            Some((index, Vec::from_iter(self.findings(case, index, document(id)?).into_iter().map(|it| it.harm))))
        };
        let harms = Harms::from_iter(self.flows.iter().enumerate().filter_map(of_flow).filter(|it| !it.1.is_empty()));
        (harms.keys().copied().collect(), self.report(&harms))
    }

    fn findings(&self, case: &WaveCase<'_>, index: usize, document: &Document) -> Vec<Finding> {
        let (id, baseline) = (&self.flows[index], self.baselines.get(index).and_then(Option::as_ref));
        let mut findings = baseline.map_or_else(Vec::new, |baseline| {
            baseline.compare(document, (case.output)(id).as_ref(), case.waited, &self.columns, case.accepted)
        });
        let effects = [
            (Harm::WeakerGuarantee, self.weakened.get(&index).is_some_and(|earlier| is_weaker(document, *earlier))),
            (Harm::NoEligibleNode, self.unplaceable.contains(&index) && !has_node(document, case.state)),
        ];
        let effects = effects.into_iter().filter(|(harm, applies)| *applies && !case.accepted.contains(harm));
        findings.extend(effects.map(|(harm, _)| Finding { harm, is_final: true }));
        let timeout = match (case.activity)(id) {
            Activity::Steady => return findings,
            // A flow that rejects every record counts as idle, but the rejections are the better explanation.
            _ if findings.iter().any(|it| it.harm == Harm::Rejections && it.is_final) => return findings,
            Activity::Idle => MIN_RECORDS_TIMEOUT,
            Activity::Unsettled => RESTART_TIMEOUT,
        };
        findings.retain(|it| it.harm.is_due_to_change() && it.harm != Harm::Down);
        findings.push(Finding { harm: Harm::Down, is_final: case.waited >= timeout });
        findings
    }

    fn is_too_many(&self, harms: &Harms, gone: usize) -> bool {
        // The flows of earlier waves count only for their labels.
        let harms = &Harms::from_iter(harms.clone().into_iter().filter(|(index, _)| !self.carried.contains(index)));
        let lost = harms.len() + gone;
        let is_widespread = !harms.is_empty() && lost > MIN_TOLERATED && lost * 4 > self.size();
        let by_change = self.due_to_change(harms).count();
        let is_busy = |index: &usize| matches!(self.baselines.get(*index), Some(Some(it)) if it.interval_ms.is_some());
        let are_most_harmed = || {
            let busy = (0..self.flows.len()).filter(is_busy).count();
            harms.len() * 2 > self.flows.len() || harms.keys().copied().filter(is_busy).count() * 2 > busy
        };
        match self.kind {
            WaveKind::Rows => is_widespread,
            WaveKind::First => is_widespread || by_change > 0 || are_most_harmed(),
            WaveKind::Later => is_widespread || by_change * HARMED_ONE_IN > self.size(),
        }
    }

    fn due_to_change(&self, harms: &Harms) -> impl Iterator<Item = usize> {
        let is_due =
            |index, harms: &[Harm]| self.harmed_by_change.contains(index) || harms.iter().any(Harm::is_due_to_change);
        harms.iter().filter(move |(index, harms)| is_due(*index, harms)).map(|(index, _)| *index)
    }

    fn report(&self, harms: &Harms) -> WaveReport {
        let mut groups = BTreeMap::<&Harm, HarmedFlows>::new();
        for (index, harm) in harms.iter().flat_map(|(index, harms)| harms.iter().map(move |harm| (*index, harm))) {
            let first = || HarmedFlows { harm: harm.clone(), count: 0, example: self.flows[index].clone() };
            groups.entry(harm).or_insert_with(first).count += 1;
        }
        WaveReport {
            flows: harms.keys().map(|index| self.flows[*index].clone()).collect(),
            harms: groups.into_values().take(MAX_LISTED_HARMS).collect(),
            by_change: self.due_to_change(harms).collect(),
        }
    }
}

/// Returns the size of the next wave (batch of flow changes). It is twice the size of `last`, within the limits. It
/// goes back to `FIRST_WAVE_SIZE` if the catalog has changed since `last` was planned.
pub(super) fn size_after(last: &Wave, catalog: Revision) -> usize {
    if last.since >= catalog { (last.size() * 2).clamp(FIRST_WAVE_SIZE, MAX_WAVE_SIZE) } else { FIRST_WAVE_SIZE }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edited_flow_may_run_its_old_document_until_the_overlap_times_out() {
        let lasted = Duration::from_secs(600);
        assert_eq!(
            [OVERLAP_TIMEOUT, OVERLAP_TIMEOUT * 2].map(|since| may_run_old_document(lasted, since)),
            [true, false]
        );
    }

    #[test]
    fn a_wave_treats_a_flow_as_healthy_after_it_has_run_for_5_seconds() {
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
