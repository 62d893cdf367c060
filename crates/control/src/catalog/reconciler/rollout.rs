//! Plans the next wave of changes, and determines which changes are blocked by waves that have not passed.
//!
//! A wave that has not passed remains the current wave until there is a pending change to fields that the wave did not
//! change. The wave is then *parked*: it moves to a separate list, so that a new wave can start. A parked wave still
//! blocks changes to the fields that it changed. The block ends when its flows store their records again, its flows are
//! removed, or an operator approves the wave.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tenure_document::{
    flow::{Document, guarantees::guarantees},
    id::FlowId,
};

use super::{CatalogCase, reader::Reader};
use crate::catalog::{
    Activity, Baseline, CatalogAction, CatalogSync, ChangedFields, HeldFlows, PendingWave, Rollout, Stamp, Wave,
    WaveKind,
    effects::{changes_filter, is_weaker, loses_nodes},
    survey::is_kept_by,
    waves::{self, EVALUATION_DELAY, FIRST_WAVE_SIZE, MAX_PARKED, MAX_PARKED_FLOWS, WaveCase, WaveOutcome, WaveReport},
};

use crate::{cluster_state::Stored, store_entry::Flow};

/// Feeds with this interval between rows, or a shorter one, are equally suitable for an early wave.
const FAST_FEED_INTERVAL: Duration = Duration::from_secs(1);

/// Determines which of the changes that interrupt a flow may be written now.
pub(super) struct Gate<'a> {
    sync: &'a CatalogSync,
    /// The changed flows that keep a wave from passing. Their next change may be the fix, so it does not wait.
    harmed: BTreeSet<FlowId>,
    /// The fields that a new version may not change yet, even in flows that are not running.
    untested: Vec<&'a ChangedFields>,
}

impl Reader {
    /// Notes since when each wave has been completely written.
    pub(super) fn time_waves(&mut self, case: CatalogCase<'_>) {
        let is_unwritten = |wave: &Wave, id: &FlowId| self.survey.changed.contains_key(id) && has_turn(case, wave, id);
        let written = case.sync.waves().filter(|wave| !wave.flows.iter().any(|id| is_unwritten(wave, id)));
        let at = |wave: &Wave| (wave.since, self.written_at.get(&wave.since).copied().unwrap_or(case.now));
        self.written_at = written.map(at).collect();
    }

    /// Records the waves that have failed, drops those that have passed, and starts the next wave if it may start.
    pub(super) fn next_wave(&self, case: CatalogCase<'_>, sync: &mut CatalogSync) {
        sync.tolerated = sync.tolerated.take().and_then(|wave| wave.rest(&self.still_harmed(case, &wave).0));
        self.replace_waves(case, sync);
        // The next wave of the version judges these flows together with its own.
        let next = sync.wave.as_mut().filter(|wave| wave.kind == WaveKind::Later && wave.since == case.known.at);
        if let Some((next, tolerated)) = next.and_then(|next| Some((next, sync.tolerated.take()?))) {
            next.carry(&tolerated, &tolerated.carried);
        }
    }

    fn replace_waves(&self, case: CatalogCase<'_>, sync: &mut CatalogSync) {
        for mut wave in std::mem::take(&mut sync.parked) {
            match self.judge(case, &mut wave, sync) {
                Some(WaveOutcome::Passed(_) | WaveOutcome::Ended) => (),
                Some(WaveOutcome::Waiting(_) | WaveOutcome::Failed(_)) | None => sync.parked.push(wave),
            }
        }
        let Some(mut wave) = sync.wave.take() else {
            sync.wave = self.plan_wave(case, sync, &sync.parked, None);
            return;
        };
        sync.wave = match self.judge(case, &mut wave, sync) {
            // The wave is kept, because its size determines that of the next one.
            _ if sync.is_paused => Some(wave),
            None => Some(wave),
            Some(WaveOutcome::Passed(harmed)) => {
                let is_of_version = wave.kind != WaveKind::Rows && wave.since >= case.catalog.modified;
                sync.rollout.iter_mut().for_each(|rollout| rollout.has_passed_wave |= is_of_version);
                if is_of_version {
                    sync.tolerated = wave.rest(&harmed);
                }
                self.plan_wave(case, sync, &sync.parked, Some(&wave))
            }
            Some(WaveOutcome::Ended) => self.plan_wave(case, sync, &sync.parked, None),
            Some(WaveOutcome::Waiting(_) | WaveOutcome::Failed(_)) => self.park(case, sync, wave),
        };
    }

    /// Returns the wave's outcome, and records it if the wave has just failed.
    fn judge(&self, case: CatalogCase<'_>, wave: &mut Wave, sync: &mut CatalogSync) -> Option<WaveOutcome> {
        let outcome = self.outcome(case, wave)?;
        if let WaveOutcome::Failed(report) = &outcome
            && !wave.has_failed
        {
            (wave.has_failed, wave.harmed_by_change) = (true, report.by_change.clone());
            sync.record(CatalogAction::WaveFailed(report.harms.clone()), own_stamp(case));
        }
        Some(outcome)
    }

    /// Parks `wave` if changes to other fields are waiting. Returns the current wave afterwards.
    fn park(&self, case: CatalogCase<'_>, sync: &mut CatalogSync, wave: Wave) -> Option<Wave> {
        if !can_park(sync) {
            return Some(wave);
        }
        let failed: Vec<Wave> = sync.parked.iter().chain([&wave]).cloned().collect();
        let Some(next) = self.plan_wave(case, sync, &failed, None) else { return Some(wave) };
        sync.parked = failed;
        Some(next)
    }

    /// Plans the next wave. Changes that are blocked by one of the `failed` waves are left out. The new wave normally
    /// has at most `FIRST_WAVE_SIZE` flows. It may be larger if the previous wave, `passed`, changed the same fields.
    fn plan_wave(
        &self,
        case: CatalogCase<'_>,
        sync: &CatalogSync,
        failed: &[Wave],
        passed: Option<&Wave>,
    ) -> Option<Wave> {
        let kind = match &sync.rollout {
            _ if sync.is_paused => return None,
            Some(rollout) if rollout.skips_waves => return None,
            Some(rollout) if rollout.has_passed_wave => WaveKind::Later,
            Some(_) => WaveKind::First,
            None => WaveKind::Rows,
        };
        let mut waiting = Vec::from_iter(self.survey.interruptions().filter(|(id, fields)| {
            let is_held = failed.iter().any(|wave| wave.fields.overlaps(fields));
            !is_held && self.keeps(case, id) && (case.known.activity)(id) == Activity::Steady
        }));
        // Busy feeds go first, because they show soonest what the change does. Quiet feeds cannot show it at all.
        // Among them, each set of changed fields takes its turn, so that a change of only a few flows is tested early.
        // Changes of rows are not mixed, because one good change would let a wave of bad ones pass.
        let mut turns = BTreeMap::new();
        waiting.sort_by_cached_key(|(id, fields)| {
            let interval =
                (case.known.output)(id).and_then(|it| it.interval(&case.known.state.flows[*id].value.document));
            let interval = interval.map_or(Duration::MAX, |interval| interval.max(FAST_FEED_INTERVAL));
            let turn = turns.entry((interval, *fields)).and_modify(|turn| *turn += 1).or_insert(0_usize);
            (interval, (kind != WaveKind::Rows).then_some(*turn))
        });
        let continued = passed.map(|last| {
            let size = waves::size_after(last, case.catalog.modified);
            Vec::from_iter(waiting.iter().copied().filter(|(_, fields)| last.fields.overlaps(fields)).take(size))
        });
        let mut changes = continued
            .filter(|it| it.len() > FIRST_WAVE_SIZE)
            .unwrap_or_else(|| waiting.iter().copied().take(FIRST_WAVE_SIZE).collect());
        changes.sort_by_key(|(id, _)| *id);

        // A user who edits a row cannot pass `--accept`, so the effects of that edit count as intended.
        let questions_intent = kind != WaveKind::Rows;
        let documents = |id: &FlowId| (&*case.known.state.flows[id].value.document, &*self.survey.changed[id]);
        let mut columns = Vec::new();
        let mut baseline = |id: &FlowId| {
            let (old, new) = documents(id);
            let output = (case.known.output)(id).filter(|_| !old.same_pipeline(new))?;
            Some(Baseline::of(&output, old, new, questions_intent, &mut columns))
        };
        let baselines = changes.iter().map(|(id, _)| baseline(id)).collect();
        let edits = || changes.iter().map(|(id, _)| documents(id)).enumerate();
        let weakened = edits().filter(|(_, (old, new))| questions_intent && is_weaker(new, guarantees(old).replay));
        let refiltered = edits().filter(|(_, (old, new))| questions_intent && changes_filter(old, new));
        let unplaceable = edits().filter(|(_, (old, new))| loses_nodes(old, new, case.known.state));
        (!changes.is_empty()).then(|| Wave {
            flows: changes.iter().map(|(id, _)| FlowId::clone(id)).collect(),
            since: case.known.at,
            fields: ChangedFields::union(changes.iter().map(|(_, fields)| *fields)),
            kind,
            baselines,
            columns,
            has_failed: false,
            harmed_by_change: refiltered.map(|(index, _)| index).collect(),
            carried: BTreeSet::new(),
            weakened: weakened.map(|(index, (old, _))| (index, guarantees(old).replay)).collect(),
            unplaceable: unplaceable.map(|(index, _)| index).collect(),
        })
    }

    /// Collects what [`Reader::may_interrupt`] needs to know about the waves in `sync`.
    pub(super) fn gate<'a>(&self, case: CatalogCase<'_>, sync: &'a CatalogSync) -> Gate<'a> {
        let (mut harmed, mut untested) = (BTreeSet::new(), Vec::new());
        for wave in sync.waves() {
            if let Some(WaveOutcome::Waiting(report) | WaveOutcome::Failed(report)) = self.outcome(case, wave) {
                let is_carried = |id: &FlowId| wave.flows.binary_search(id).is_ok_and(|at| wave.carried.contains(&at));
                let is_written = |id: &FlowId| case.known.state.flows[id].modified > wave.since || is_carried(id);
                harmed.extend(report.flows.into_iter().filter(is_written));
            }
            let is_testing = wave.kind == WaveKind::First || (wave.kind == WaveKind::Later && wave.has_failed);
            untested.extend(is_testing.then_some(&wave.fields));
        }
        Gate { sync, harmed, untested }
    }

    /// True if the flow's pending change may be written now, although it restarts or moves the flow.
    pub(super) fn may_interrupt(&self, case: CatalogCase<'_>, gate: &Gate<'_>, id: &FlowId) -> bool {
        let overlaps = |fields: &ChangedFields| self.survey.fields.get(id).is_none_or(|it| fields.overlaps(it));
        // A rollback must not spread a bad change of the rows.
        let is_restored = |rollout: &Rollout| {
            rollout.skips_waves
                && self.survey.fields.get(id).is_none_or(|fields| fields.without(&rollout.restored).is_none())
                && !gate.sync.waves().any(|wave| wave.has_failed && overlaps(&wave.fields))
        };
        gate.sync.rollout.as_ref().is_some_and(is_restored)
            || gate.sync.wave.as_ref().is_some_and(|wave| has_turn(case, wave, id))
            || gate.harmed.contains(id)
            || (!gate.untested.iter().copied().any(overlaps) && (case.known.activity)(id) == Activity::Idle)
    }

    /// Counts the flows that a new version changes, and ends its rollout once it has reached them. `is_writing` says
    /// whether the next commit changes flows.
    pub(super) fn track_rollout(&self, case: CatalogCase<'_>, sync: &mut CatalogSync, is_writing: bool) {
        let Some(mut rollout) = sync.rollout.take() else { return };
        if rollout.flows.is_none() {
            rollout.flows = Some(self.survey.changed.len());
            rollout.needs_check = self.survey.interruptions().next().is_some() && case.sync.waves().next().is_none();
        }
        let is_held_by_rows = |fields| {
            sync.waves().any(|wave| wave.kind == WaveKind::Rows && wave.has_failed && wave.fields.overlaps(fields))
        };
        let is_waiting = (sync.is_paused && !self.survey.changed.is_empty())
            || (!rollout.skips_waves && self.survey.interruptions().any(|(_, fields)| !is_held_by_rows(fields)));
        rollout.is_written = !is_writing && !is_waiting;
        if !rollout.is_written || sync.waves().any(|wave| wave.kind != WaveKind::Rows) {
            return sync.rollout = Some(rollout);
        }
        let finished = CatalogAction::RolloutFinished {
            version: case.catalog.value.version.number,
            flows: rollout.flows.unwrap_or_default().saturating_sub(self.survey.changed.len()),
            is_unchecked: rollout.needs_check && !rollout.has_passed_wave && !rollout.skips_waves,
        };
        sync.record(finished, own_stamp(case));
    }

    /// Returns the failed waves, newest first, and the number of changes that they block. A wave that has only changed
    /// rows is included only while it blocks a change.
    pub(super) fn failed_waves(&self, case: CatalogCase<'_>) -> (Vec<HeldFlows>, usize) {
        let report = |wave: &Wave, fields: ChangedFields| {
            let Some(WaveOutcome::Failed(report)) = self.outcome(case, wave) else { return None };
            let holds_changes = self.survey.interruptions().any(|(_, changed)| fields.overlaps(changed));
            let held = HeldFlows { fields, harms: report.harms, ..HeldFlows::new(&report.flows, wave.digest()) };
            (holds_changes || wave.kind != WaveKind::Rows).then_some(held)
        };
        let current = case.sync.wave.as_ref().and_then(|wave| {
            report(wave, if can_park(case.sync) { wave.fields.clone() } else { ChangedFields::default() })
        });
        let parked = case.sync.parked.iter().rev().filter_map(|wave| report(wave, wave.fields.clone()));
        let failed: Vec<HeldFlows> = current.into_iter().chain(parked).collect();
        let is_held = |changed: &ChangedFields| failed.iter().any(|wave| wave.fields.overlaps(changed));
        let held = self.survey.interruptions().filter(|(_, changed)| is_held(changed)).count();
        (failed, held)
    }

    /// Returns the newest wave that has neither passed nor failed.
    pub(super) fn pending_wave(&self, case: CatalogCase<'_>) -> Option<PendingWave> {
        case.sync.waves().find_map(|wave| {
            let waits_for = match self.outcome(case, wave) {
                None => Vec::new(),
                Some(WaveOutcome::Waiting(report)) => report.harms,
                Some(WaveOutcome::Passed(_) | WaveOutcome::Ended | WaveOutcome::Failed(_)) => return None,
            };
            Some(PendingWave { flows: wave.size(), digest: wave.pending_digest(), waits_for })
        })
    }

    /// Returns `None` if it is too early to judge the wave.
    fn outcome(&self, case: CatalogCase<'_>, wave: &Wave) -> Option<WaveOutcome> {
        let waited = case.now.since(*self.written_at.get(&wave.since)?);
        if waited < EVALUATION_DELAY && !wave.has_failed {
            return None;
        }
        Some(self.with_case(case, wave, waited, |known| wave.outcome(known, |id| self.document(case, id))))
    }

    /// Returns the flows that a rollout has tolerated, and that have not recovered.
    pub(super) fn harmed_flows(&self, case: CatalogCase<'_>) -> Option<HeldFlows> {
        let wave = case.sync.tolerated.as_ref()?;
        let (indexes, report) = self.still_harmed(case, wave);
        (!indexes.is_empty()).then(|| HeldFlows { harms: report.harms, ..HeldFlows::new(&report.flows, wave.digest()) })
    }

    fn still_harmed(&self, case: CatalogCase<'_>, wave: &Wave) -> (BTreeSet<usize>, WaveReport) {
        self.with_case(case, wave, Duration::MAX, |known| wave.harmed(known, |id| self.document(case, id)))
    }

    fn document<'c>(&self, case: CatalogCase<'c>, id: &FlowId) -> Option<&'c Document> {
        let flow = case.known.state.flows.get(id).filter(|flow| is_kept_by(&flow.value, &self.owner))?;
        Some(&*flow.value.document)
    }

    fn with_case<T>(
        &self,
        case: CatalogCase<'_>,
        wave: &Wave,
        waited: Duration,
        judge: impl FnOnce(&WaveCase<'_>) -> T,
    ) -> T {
        let accepted = &case.sync.rollout.as_ref().map(Rollout::accepted).unwrap_or_default();
        let (state, activity, output) = (case.known.state, case.known.activity, case.known.output);
        let is_changed = &|flow: &Stored<Arc<Flow>>| {
            flow.modified > case.catalog.modified.min(wave.since) && is_kept_by(&flow.value, &self.owner)
        };
        judge(&WaveCase { waited, accepted, state, is_changed, activity, output })
    }

    fn keeps(&self, case: CatalogCase<'_>, id: &FlowId) -> bool {
        self.document(case, id).is_some()
    }
}

fn own_stamp(case: CatalogCase<'_>) -> Stamp {
    Stamp { at_ms: case.known.unix_ms, by: None, note: None }
}

fn can_park(sync: &CatalogSync) -> bool {
    sync.parked.len() < MAX_PARKED && sync.parked.iter().map(|wave| wave.flows.len()).sum::<usize>() < MAX_PARKED_FLOWS
}

/// Returns true if the flow is in `wave`, and its change has not been written yet. Always returns false if the catalog
/// has changed since the wave was planned.
fn has_turn(case: CatalogCase<'_>, wave: &Wave, id: &FlowId) -> bool {
    let is_unwritten = || case.known.state.flows.get(id).is_some_and(|flow| flow.modified <= wave.since);
    wave.since >= case.catalog.modified && wave.flows.binary_search(id).is_ok() && is_unwritten()
}
