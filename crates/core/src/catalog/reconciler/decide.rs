//! What a catalog's next commit is: new flows first, then changes, then removals.

use serde::Serialize;

use super::{CatalogCase, CatalogCommit, reader::Reader};
use crate::{
    catalog::{
        Activity, CatalogSync, Wave,
        removals::{self, HOUR},
        survey::{foreign, is_kept_by},
        waves::{self, JUDGED_AFTER, interrupts},
    },
    cluster_state::ClusterState,
    flow::Document,
    id::FlowId,
};

/// A commit has so many flows at most, and takes no further one once it has so many bytes. With the largest record
/// behind that it still fits into a transaction.
const FLOWS_MAX: usize = 64;
const BYTES_MAX: usize = 256 * 1024;

impl Reader {
    /// None if nothing is to be written now.
    pub(super) fn decide(&mut self, case: CatalogCase<'_>) -> Option<CatalogCommit> {
        if case.catalog.value.forget {
            return Some(self.wind_up(case));
        }
        // What an earlier read asked for may be untrue by now.
        self.read_at.filter(|_| self.error.is_none())?;
        let (state, mut sync) = (case.known.state, case.sync.clone());
        let mut put = self.creations(state);
        if put.is_empty() {
            put = self.changes(case, &mut sync);
        }
        let mut remove = Vec::new();
        if put.is_empty() {
            self.shift_hours(case, &mut sync);
            self.removals.retain(|id| state.flows.get(id).is_some_and(|flow| is_kept_by(&flow.value, &self.owner)));
            let policy = case.catalog.value.document.removals;
            remove = self.removals.next(&mut sync, policy, |due| removable(state, due.iter()).len());
        }
        let is_at_rest = put.is_empty() && remove.is_empty() && sync == *case.sync;
        (!is_at_rest).then(|| self.commit(put, remove, Some(sync)))
    }

    fn commit(&self, put: Vec<Document>, remove: Vec<FlowId>, sync: Option<CatalogSync>) -> CatalogCommit {
        CatalogCommit { office: self.office, owner: self.owner.clone(), put, remove, sync }
    }

    /// Removes the flows of a catalog that a person has removed with them, and then the catalog.
    fn wind_up(&self, CatalogCase { known, sync, .. }: CatalogCase<'_>) -> CatalogCommit {
        let left = known.state.flows.iter().filter(|(_, flow)| is_kept_by(&flow.value, &self.owner));
        let remove = removable(known.state, left.map(|(id, _)| id));
        let sync = (!remove.is_empty()).then(|| sync.clone());
        self.commit(Vec::new(), remove, sync)
    }

    fn creations(&mut self, state: &ClusterState) -> Vec<Document> {
        let mut there = Vec::new();
        let absent = self.survey.new.values().filter(|document| match state.flows.get(&document.id) {
            Some(flow) => {
                // One that is being removed is created when it is gone.
                there.extend((!flow.value.forget).then(|| document.id.clone()));
                false
            }
            None => true,
        });
        let put = writable(state, absent.map(|document| &**document));
        there.iter().for_each(|id| drop(self.survey.new.remove(id)));
        put
    }

    fn changes(&mut self, case: CatalogCase<'_>, sync: &mut CatalogSync) -> Vec<Document> {
        let (state, adopt) = (case.known.state, case.catalog.value.document.adopt);
        self.survey.changed.retain(|id, document| {
            state.flows.get(id).map(|flow| &*flow.value).is_some_and(|flow| {
                let is_done = is_kept_by(flow, &self.owner) && flow.document == **document;
                !is_done && !flow.forget && foreign(flow, &self.owner, adopt, state).is_none()
            })
        });
        self.next_wave(case, sync);
        let due = self.survey.changed.values().filter_map(|document| self.due(case, sync.wave.as_ref(), document));
        writable(state, due)
    }

    /// What is written of a changed row now, if anything.
    fn due<'a>(&self, case: CatalogCase<'a>, wave: Option<&Wave>, new: &'a Document) -> Option<&'a Document> {
        let flow = &case.known.state.flows[&new.id].value;
        if !is_kept_by(flow, &self.owner) {
            // It is adopted as it is, and changed like any other afterwards.
            return Some(&flow.document);
        }
        let is_due = !interrupts(&flow.document, new)
            || (case.known.activity)(&new.id) == Activity::Idle
            || wave.is_some_and(|wave| has_turn(case, wave, &new.id));
        is_due.then_some(new)
    }

    /// Replaces a wave that has gone well by the next one, or by none.
    fn next_wave(&mut self, case: CatalogCase<'_>, sync: &mut CatalogSync) {
        let CatalogCase { now, known, catalog, .. } = case;
        if let Some(wave) = &sync.wave {
            let is_written =
                !wave.flows.iter().any(|id| self.survey.changed.contains_key(id) && has_turn(case, wave, id));
            self.wave_at = is_written.then(|| self.wave_at.unwrap_or(now));
            if self.wave_at.is_none_or(|at| now.since(at) < JUDGED_AFTER) || wave.failed(known.activity).is_some() {
                return;
            }
        }
        self.wave_at = None;
        let waiting = self.survey.changed.values().filter(|document| {
            self.due(case, None, document).is_none() && (known.activity)(&document.id) == Activity::Steady
        });
        let size = waves::size_after(sync.wave.as_ref(), catalog.modified);
        let flows: Vec<FlowId> = waiting.take(size).map(|document| document.id.clone()).collect();
        sync.wave = (!flows.is_empty()).then_some(Wave { flows, since: known.at });
    }

    fn shift_hours(&mut self, CatalogCase { now, catalog, .. }: CatalogCase<'_>, sync: &mut CatalogSync) {
        if sync.removed.is_empty() || now.since(self.hour_at) >= HOUR {
            // What is held waits for a person, and not for earlier removals to be forgotten.
            if self.removals.held(sync, catalog.value.document.removals).is_none() {
                removals::shift(&mut sync.removed);
            }
            self.hour_at = now;
        }
    }
}

/// True for a flow of the wave that is not written yet. What was decided for one template does not hold for the next.
fn has_turn(case: CatalogCase<'_>, wave: &Wave, id: &FlowId) -> bool {
    let is_unwritten = || case.known.state.flows.get(id).is_some_and(|flow| flow.modified <= wave.since);
    wave.since >= case.catalog.modified && wave.flows.binary_search(id).is_ok() && is_unwritten()
}

/// The first of these documents, as many as fit into a commit. A record may keep its former document, too.
fn writable<'a>(state: &ClusterState, documents: impl Iterator<Item = &'a Document>) -> Vec<Document> {
    fitting(documents, |document| bytes(document) + record_bytes(state, &document.id))
}

/// The first of these flows, as many as can be marked for removal in a commit.
fn removable<'a>(state: &ClusterState, flows: impl Iterator<Item = &'a FlowId>) -> Vec<FlowId> {
    fitting(flows, |id| record_bytes(state, id))
}

fn fitting<'a, T: Clone + 'a>(all: impl Iterator<Item = &'a T>, size: impl Fn(&T) -> usize) -> Vec<T> {
    let mut taken = 0;
    let has_room = |item: &&T| {
        let before = taken;
        taken += size(item);
        before < BYTES_MAX
    };
    all.take(FLOWS_MAX).take_while(has_room).cloned().collect()
}

fn record_bytes(state: &ClusterState, id: &FlowId) -> usize {
    state.flows.get(id).map_or(0, |flow| bytes(&flow.value))
}

fn bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}
