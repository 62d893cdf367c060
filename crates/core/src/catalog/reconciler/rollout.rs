//! Plans the next wave of changes, and determines which changes are blocked by failed waves.
//!
//! A failed wave remains the current wave until there is a pending change to fields that the wave did not change. The
//! failed wave is then *parked*: it moves to a separate list, so that a new wave can start. A parked wave still blocks
//! changes to the fields that it changed. The block ends when its flows run again, its flows are removed, or an
//! operator approves the wave.

use super::{CatalogCase, reader::Reader};
use crate::{
    catalog::{
        Activity, CatalogSync, ChangedFields, HeldFlows, Wave,
        survey::is_kept_by,
        waves::{self, EVALUATION_DELAY, FAILURE_REPORT_DELAY, FIRST_WAVE_SIZE, MAX_PARKED, WaveOutcome},
    },
    id::FlowId,
    moment::Moment,
    release::Release,
};

/// The first release that supports parked waves. A parked wave is a failed wave that is kept in the catalog's sync
/// record after a new wave has started. A node of an earlier release would drop the parked waves when it rewrites that
/// record.
const PARKING_SINCE: Release = Release(0, 3, 0);

impl Reader {
    /// Starts the next wave (batch of flow changes) once the outcome of the current wave is known. Also drops the waves
    /// that have stopped failing from `sync.parked`, the list of earlier failed waves.
    pub(super) fn next_wave(&mut self, case: CatalogCase<'_>, sync: &mut CatalogSync) {
        let now = case.now;
        sync.parked.retain(|wave| matches!(self.outcome(case, wave), WaveOutcome::Failed(_)));
        let seen_at = |wave: &Wave| (wave.since, self.parked_at.get(&wave.since).copied().unwrap_or(now));
        self.parked_at = sync.parked.iter().map(seen_at).collect();

        let Some(wave) = &sync.wave else {
            self.wave_at = None;
            sync.wave = self.plan_wave(case, &sync.parked, None);
            return;
        };
        let is_written = !wave.flows.iter().any(|id| self.survey.changed.contains_key(id) && has_turn(case, wave, id));
        self.wave_at = is_written.then(|| self.wave_at.unwrap_or(now));
        let Some(written_at) = self.wave_at.filter(|at| now.since(*at) >= EVALUATION_DELAY) else { return };
        let next = match self.outcome(case, wave) {
            WaveOutcome::Succeeded => self.plan_wave(case, &sync.parked, Some(wave)),
            WaveOutcome::Ended => self.plan_wave(case, &sync.parked, None),
            WaveOutcome::Failed(_) if !can_park(case, sync) => return,
            WaveOutcome::Failed(_) => {
                let failed: Vec<Wave> = sync.parked.iter().chain([wave]).cloned().collect();
                let Some(next) = self.plan_wave(case, &failed, None) else { return };
                self.parked_at.insert(wave.since, written_at);
                sync.parked = failed;
                Some(next)
            }
        };
        (sync.wave, self.wave_at) = (next, None);
    }

    /// Plans the next wave (batch of flow changes). Changes that are blocked by one of the `failed` waves are left out.
    /// The new wave normally has at most `FIRST_WAVE_SIZE` flows. It may be larger if the previous wave, `succeeded`,
    /// changed the same fields successfully.
    fn plan_wave(&self, case: CatalogCase<'_>, failed: &[Wave], succeeded: Option<&Wave>) -> Option<Wave> {
        let waiting = || {
            self.survey.interruptions().filter(|(id, fields)| {
                let is_held = failed.iter().any(|wave| wave.fields.overlaps(fields));
                !is_held && self.keeps(case, id) && (case.known.activity)(id) == Activity::Steady
            })
        };
        let continued = succeeded.map(|last| {
            let size = waves::size_after(last, case.catalog.modified);
            waiting().filter(|(_, fields)| last.fields.overlaps(fields)).take(size).collect::<Vec<_>>()
        });
        let changes = continued
            .filter(|it| it.len() > FIRST_WAVE_SIZE)
            .unwrap_or_else(|| waiting().take(FIRST_WAVE_SIZE).collect());
        (!changes.is_empty()).then(|| Wave {
            flows: changes.iter().map(|(id, _)| FlowId::clone(id)).collect(),
            since: case.known.at,
            fields: ChangedFields::union(changes.iter().map(|(_, fields)| *fields)),
        })
    }

    /// Returns the failed waves (batches of flow changes) that are blocking further changes, newest first, and the
    /// number of blocked changes. A wave is included only once `FAILURE_REPORT_DELAY` has passed since it was written.
    pub(super) fn failed_waves(&self, case: CatalogCase<'_>) -> (Vec<HeldFlows>, usize) {
        let report = |wave: &Wave, written_at: Option<Moment>, fields: ChangedFields| {
            written_at.filter(|at| case.now.since(*at) >= FAILURE_REPORT_DELAY)?;
            let WaveOutcome::Failed(down) = self.outcome(case, wave) else { return None };
            let holds_changes = self.survey.interruptions().any(|(_, changed)| fields.overlaps(changed));
            holds_changes.then(|| HeldFlows { fields, ..HeldFlows::new(&down, wave.digest()) })
        };
        let current = case.sync.wave.as_ref().and_then(|wave| {
            let fields = if can_park(case, case.sync) { wave.fields.clone() } else { ChangedFields::default() };
            report(wave, self.wave_at, fields)
        });
        let parked = case.sync.parked.iter().rev();
        let parked = parked.filter_map(|it| report(it, self.parked_at.get(&it.since).copied(), it.fields.clone()));
        let failed: Vec<HeldFlows> = current.into_iter().chain(parked).collect();
        let is_held = |changed: &ChangedFields| failed.iter().any(|wave| wave.fields.overlaps(changed));
        let held = self.survey.interruptions().filter(|(_, changed)| is_held(changed)).count();
        (failed, held)
    }

    fn outcome(&self, case: CatalogCase<'_>, wave: &Wave) -> WaveOutcome {
        wave.outcome(case.known.activity, |id| self.keeps(case, id))
    }

    fn keeps(&self, case: CatalogCase<'_>, id: &FlowId) -> bool {
        case.known.state.flows.get(id).is_some_and(|flow| is_kept_by(&flow.value, &self.owner))
    }
}

fn can_park(case: CatalogCase<'_>, sync: &CatalogSync) -> bool {
    sync.parked.len() < MAX_PARKED && case.known.state.versions().all(|(_, it)| Release::of(it) >= PARKING_SINCE)
}

/// Returns true if the flow is in `wave`, a batch of flow changes, and its change has not been written yet. Always
/// returns false if the catalog has changed since the wave was planned.
pub(super) fn has_turn(case: CatalogCase<'_>, wave: &Wave, id: &FlowId) -> bool {
    let is_unwritten = || case.known.state.flows.get(id).is_some_and(|flow| flow.modified <= wave.since);
    wave.since >= case.catalog.modified && wave.flows.binary_search(id).is_ok() && is_unwritten()
}
