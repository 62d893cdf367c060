//! Decides what to write to the store next for a catalog. New flows come first, then flows taken over from other
//! catalogs, then changed flows, and finally removals.

use serde::Serialize;
use tenure_document::{flow::Document, id::FlowId};

use super::{CatalogCase, CatalogCommit, hand_over::are_claims_unknown, reader::Reader, rollout::Gate};
use crate::{
    catalog::{
        CatalogSync, Owner,
        removals::{self, BUCKET_PERIOD},
        split,
        survey::{is_kept_by, ownership_conflict},
        waves::interrupts,
    },
    cluster_state::ClusterState,
};

/// Maximum number of flows in one commit. Flows also stop being added once the commit reaches `MAX_COMMIT_BYTES`. The
/// last flow may overshoot that byte limit, but the commit still fits into one store transaction.
const MAX_COMMIT_FLOWS: usize = 64;
const MAX_COMMIT_BYTES: usize = 256 * 1024;

impl Reader {
    /// Returns the next commit, or `None` if there is nothing to write now.
    pub(super) fn decide(&mut self, case: CatalogCase<'_>) -> Option<CatalogCommit> {
        if case.catalog.value.forget {
            return self.tear_down(case);
        }
        // Write nothing unless the latest read of the catalog succeeded. Changes computed from an earlier read may be
        // out of date.
        if !self.is_current() {
            return None;
        }
        let (state, mut sync) = (case.known.state, case.sync.clone());
        sync.is_list_confirmed = true;
        let mut put = self.creations(state);
        sync.has_first_hosts |= put.is_empty() || put.len() == self.survey.new.len();
        if put.is_empty() {
            put = writable(state, self.released(case));
        }
        if put.is_empty() {
            put = self.changes(case, &mut sync);
            let adopt = case.catalog.value.document.adopt;
            self.survey.narrow_kept_positions(&mut sync, &self.owner, adopt, state);
        }
        if let Some(rollout) = &mut sync.rollout {
            put.iter().for_each(|document| drop(rollout.rewinds.remove(&document.id)));
        }
        let mut remove = Vec::new();
        if put.is_empty() && !are_claims_unknown(case) {
            self.shift_hours(case, &mut sync);
            let policy = case.catalog.value.document.removals;
            let must_wait = |id: &FlowId| {
                (case.known.has_backlog)(id) || self.survey.awaits_first_part(id) || self.survey.is_held(id)
            };
            remove = self.removals.next(&mut sync, policy, must_wait, |due| removable(state, due.iter()).len());
            split::retire(&mut sync, &remove, case.catalog.value.document.split.is_some(), state);
        }
        let is_at_rest = put.is_empty() && remove.is_empty() && sync == *case.sync;
        (!is_at_rest).then(|| self.commit(put, remove, Some(sync)))
    }

    fn commit(&self, put: Vec<Document>, remove: Vec<FlowId>, sync: Option<CatalogSync>) -> CatalogCommit {
        CatalogCommit { leadership: self.leadership, owner: self.owner.clone(), put, remove, sync }
    }

    /// Handles a catalog that the user removed together with its flows: removes the flows, and then the catalog.
    fn tear_down(&self, CatalogCase { known, sync, .. }: CatalogCase<'_>) -> Option<CatalogCommit> {
        let mut left = known.state.flows.iter().filter(|(_, flow)| is_kept_by(&flow.value, &self.owner));
        let remove = removable(known.state, left.clone().map(|(id, _)| id).filter(|id| !(known.has_backlog)(id)));
        if remove.is_empty() && left.next().is_some() {
            return None;
        }
        let sync = (!remove.is_empty()).then(|| sync.clone());
        Some(self.commit(Vec::new(), remove, sync))
    }

    fn creations(&mut self, state: &ClusterState) -> Vec<Document> {
        let mut there = Vec::new();
        let absent = self.survey.new.values().filter(|document| match state.flows.get(&document.id) {
            Some(flow) => {
                // If a flow with this ID is still being removed, leave the new document in `survey.new`, the list of
                // flows to create. The new flow is created once the old one is gone.
                there.extend((!flow.value.forget).then(|| document.id.clone()));
                false
            }
            None => true,
        });
        let put = writable(state, absent.map(|document| &**document));
        there.iter().for_each(|id| drop(self.survey.new.remove(id)));
        put
    }

    /// Returns the next changed flows to write.
    fn changes(&mut self, case: CatalogCase<'_>, sync: &mut CatalogSync) -> Vec<Document> {
        let put = self.further_changes(case, sync).unwrap_or_else(|| {
            self.survey.changed.retain(|_, document| is_pending(case, &self.owner, document));
            self.next_wave(case, sync);
            let gate = self.gate(case, sync);
            let due = self.survey.changed.values().filter_map(|document| self.due(case, sync, &gate, document));
            let put = writable(case.known.state, due);
            self.track_rollout(case, sync, !put.is_empty());
            put
        });
        self.last_changes = put.iter().map(|document| document.id.clone()).collect();
        put
    }

    /// Continues after the previous commit, provided that it succeeded and that the changes after it fill another
    /// commit. This examines only the flows up to the end of the new commit, so that writing many changes does not
    /// examine all of them for each commit. It never starts a wave.
    fn further_changes(&mut self, case: CatalogCase<'_>, sync: &CatalogSync) -> Option<Vec<Document>> {
        let last = self.last_changes.last()?;
        for id in &self.last_changes {
            if self.survey.changed.get(id).is_some_and(|document| is_pending(case, &self.owner, document)) {
                return None;
            }
            self.survey.changed.remove(id);
        }
        let later = self.survey.changed.range::<FlowId, _>(last..).map(|(_, document)| document);
        let pending = later.filter(|document| is_pending(case, &self.owner, document));
        let gate = self.gate(case, sync);
        let put = writable(case.known.state, pending.filter_map(|document| self.due(case, sync, &gate, document)));
        (put.len() == MAX_COMMIT_FLOWS).then_some(put)
    }

    /// Returns the flow document to write for a changed catalog row, or `None` if the change has to wait.
    fn due<'a>(
        &self,
        case: CatalogCase<'a>,
        sync: &CatalogSync,
        gate: &Gate<'_>,
        new: &'a Document,
    ) -> Option<&'a Document> {
        let flow = &case.known.state.flows[&new.id].value;
        if !is_kept_by(flow, &self.owner) {
            // This catalog does not own the flow yet. First take ownership without changing the flow's document. The
            // row's change is applied in a later commit.
            return Some(&flow.document);
        }
        // A pause holds back edits, but not the record of which hosts come from the row.
        let is_held = sync.is_paused && (interrupts(&flow.document, new) || !flow.document.is_written_like(new));
        let is_due = !is_held && (!interrupts(&flow.document, new) || self.may_interrupt(case, gate, &new.id));
        is_due.then_some(new)
    }

    fn shift_hours(&mut self, CatalogCase { now, catalog, .. }: CatalogCase<'_>, sync: &mut CatalogSync) {
        if sync.removed.is_empty() || now.since(self.hour_at) >= BUCKET_PERIOD {
            // Removing too many flows within 24 hours requires approval. While removals await approval, keep counting
            // older removals even after 24 hours. Otherwise the count would fall below the limit, and the waiting
            // removals would go ahead unapproved.
            if self.removals.held(sync, catalog.value.document.removals).is_none() {
                removals::shift(&mut sync.removed);
            }
            self.hour_at = now;
        }
    }
}

/// Returns true if the catalog still has to write `document`, the new version of an existing flow, and may do so.
fn is_pending(case: CatalogCase<'_>, owner: &Owner, document: &Document) -> bool {
    let (state, adopt) = (case.known.state, case.catalog.value.document.adopt);
    state.flows.get(&document.id).map(|flow| &*flow.value).is_some_and(|flow| {
        let is_done = is_kept_by(flow, owner) && *flow.document == *document;
        !is_done && !flow.forget && ownership_conflict(flow, owner, adopt, state).is_none()
    })
}

/// Returns as many of the documents as fit into one commit. Each flow's existing store record counts towards the size,
/// because the new record may also contain the previous document.
fn writable<'a>(state: &ClusterState, documents: impl Iterator<Item = &'a Document>) -> Vec<Document> {
    fitting(documents, |document| bytes(document) + record_bytes(state, &document.id))
}

/// Returns as many of the flows as can be marked for removal in one commit.
fn removable<'a>(state: &ClusterState, flows: impl Iterator<Item = &'a FlowId>) -> Vec<FlowId> {
    fitting(flows, |id| record_bytes(state, id))
}

fn fitting<'a, T: Clone + 'a>(all: impl Iterator<Item = &'a T>, size: impl Fn(&T) -> usize) -> Vec<T> {
    let mut taken = 0;
    let has_room = |item: &&T| {
        let before = taken;
        taken += size(item);
        before < MAX_COMMIT_BYTES
    };
    all.take(MAX_COMMIT_FLOWS).take_while(has_room).cloned().collect()
}

fn record_bytes(state: &ClusterState, id: &FlowId) -> usize {
    state.flows.get(id).map_or(0, |flow| bytes(&flow.value))
}

fn bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}
