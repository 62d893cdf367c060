//! The result of one complete read of a catalog, with its rows converted to flow documents.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    catalog::{BadRow, ListSplit},
    flow::Document,
    id::FlowId,
};

use super::split;
use crate::cluster_state::ClusterState;

/// All rows returned by one read of a catalog.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Listing {
    // The documents are boxed to save memory. `BTreeMap` nodes can be half empty, so storing 100,000 documents inline
    // would take twice the space.
    pub(super) good: BTreeMap<FlowId, Box<Document>>,
    pub(super) bad: Vec<BadRow>,
    /// The IDs of the bad rows.
    pub(super) bad_ids: BTreeSet<FlowId>,
    /// The invalid IDs found in rows, after trimming and conversion to lower case. An existing flow with one of these
    /// IDs is not removed, because the row was probably meant for that flow.
    pub(super) resembled: BTreeSet<FlowId>,
    /// Whether an earlier release may have stored other flows for the same rows.
    pub may_be_misread: bool,
    /// Notices for the user about the list as a whole.
    pub notices: Vec<String>,
    /// The catalog's `split`. Each row is added with its complete list, because the division depends on the flows that
    /// exist when the listing is compared with them.
    pub split: Option<ListSplit>,
}

impl Listing {
    /// Adds a row. If several rows have the same ID, all of them are marked as bad. Keeping the first one would be
    /// unreliable, because rows arrive in no fixed order.
    pub fn add(&mut self, row: Result<Document, BadRow>) {
        let twice = |id: &FlowId| BadRow::of(id.clone(), "another row has the same ID".to_owned());
        let bad = match row {
            Ok(document) if self.has(&document.id) => twice(&document.id),
            Ok(document) => return drop(self.good.insert(document.id.clone(), Box::new(document))),
            Err(bad) => bad,
        };
        if let Some(id) = &bad.flow {
            self.bad.extend(self.good.remove(id).map(|_| twice(id)));
            self.bad_ids.insert(id.clone());
        }
        self.resembled.extend(bad.invalid_id.as_deref().and_then(|id| FlowId::new(id).ok()));
        self.bad.push(bad);
    }

    /// Returns the flows of the good rows, ordered by the rows' IDs.
    pub fn flows<'a>(&'a self, state: &'a ClusterState) -> impl Iterator<Item = Document> + 'a {
        self.good.values().flat_map(move |row| match &self.split {
            Some(list) => split::divide(list, Document::clone(row), state).unwrap_or_default(),
            None => vec![Document::clone(row)],
        })
    }

    /// Replaces each good row with its parts, and lets each bad row stand for all of its existing parts.
    pub(super) fn divide(&mut self, state: &ClusterState) {
        if let Some(list) = self.split.take() {
            for row in std::mem::take(&mut self.good).into_values() {
                match split::divide(&list, *row, state) {
                    Ok(parts) => parts.into_iter().for_each(|part| self.add(Ok(part))),
                    Err(bad) => self.add(Err(bad)),
                }
            }
        }
        for rows in [&mut self.bad_ids, &mut self.resembled] {
            let parts = rows.iter().flat_map(|row| split::stored_parts(state, row).into_values());
            let ids = Vec::from_iter(parts.map(|flow| &flow.document.id).filter(|id| !self.good.contains_key(*id)));
            rows.extend(ids.into_iter().cloned());
        }
    }

    /// True if any row, good or bad, has this flow's ID.
    pub(super) fn has(&self, id: &FlowId) -> bool {
        self.good.contains_key(id) || self.bad_ids.contains(id)
    }
}
