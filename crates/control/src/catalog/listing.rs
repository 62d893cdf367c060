//! The result of one complete read of a catalog, with its rows converted to flow documents.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tenure_document::{catalog::ListSplit, flow::Document, id::FlowId};

use super::split;
use crate::cluster_state::ClusterState;

/// A row that cannot be converted to a flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BadRow {
    /// The ID of the row's flow, or `None` if the row has no valid ID.
    pub flow: Option<FlowId>,
    /// A description of the problem, for the user.
    pub why: String,
    /// Set if the row has an ID that is not a valid flow ID. Holds that ID, trimmed and in lower case. `flow` is `None`
    /// in this case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invalid_id: Option<String>,
}

impl BadRow {
    /// Creates a bad row that has a valid ID.
    pub fn of(flow: FlowId, why: String) -> BadRow {
        BadRow { flow: Some(flow), why, invalid_id: None }
    }

    /// True if the row has no ID, not even an invalid one. Such a row could belong to any of the catalog's flows.
    pub fn lacks_id(&self) -> bool {
        self.flow.is_none() && self.invalid_id.is_none()
    }
}

/// A row that release 0.2.0 parsed differently.
#[derive(Clone, PartialEq, Debug)]
struct FormerReading {
    /// The flow document that release 0.2.0 produced from the row.
    document: Box<Document>,
    /// The flow ID that the current release derives from the row. `None` if the catalog does not select the row, or the
    /// row has no valid ID.
    current: Option<FlowId>,
    is_bad_now: bool,
    /// True if release 0.2.0 parsed the row incorrectly. Its incorrect `document` is then used only to prevent a change
    /// to the flow's ID or sink.
    was_wrong: bool,
}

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
    formers: Vec<FormerReading>,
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

    /// Remembers the flow document that release 0.2.0 produced from a catalog row, if the current release produces a
    /// different result. `row` is the current release's result.
    pub fn add_former(&mut self, document: Document, row: Option<&Result<Document, BadRow>>, was_wrong: bool) {
        if row.is_none_or(|row| row.as_ref() != Ok(&document)) {
            let current =
                row.and_then(|row| row.as_ref().map_or_else(|bad| bad.flow.clone(), |it| Some(it.id.clone())));
            let is_bad_now = row.is_some_and(Result::is_err);
            self.formers.push(FormerReading { document: Box::new(document), current, is_bad_now, was_wrong });
        }
    }

    /// Protects existing flows from changes in how catalog rows are parsed since release 0.2.0. The new parsing could
    /// remove a flow or make it lose its position. In those cases, the document that 0.2.0 produced is used instead.
    ///
    /// `stored` looks up the current document of one of the catalog's flows.
    pub(super) fn keep_former_readings<'s>(&mut self, stored: impl Fn(&FlowId) -> Option<&'s Document>) {
        let mut kept = Vec::new();
        for FormerReading { document, current, is_bad_now, was_wrong } in std::mem::take(&mut self.formers) {
            let Some(running) = stored(&document.id) else { continue };
            let is_kept = if current.as_ref() == Some(&document.id) {
                let moves = |now: &Document| running.sink == document.sink && now.sink != document.sink;
                self.good.get(&document.id).is_some_and(|now| moves(now) || !was_wrong && *running == *document)
            } else {
                !self.has(&document.id) && current.as_ref().is_none_or(|id| stored(id).is_none())
            };
            if !is_kept {
                continue;
            }
            kept.push(document.id.clone());
            if is_bad_now || current.is_some_and(|id| self.good.remove(&id).is_none()) {
                self.bad_ids.insert(document.id);
            } else {
                self.good.insert(document.id.clone(), document);
            }
        }
        if let Some(first) = kept.first() {
            let others = if kept.len() > 1 { format!(" and {} more", kept.len() - 1) } else { String::new() };
            self.notices.push(format!(
                "release 0.2.0 read a value in the row of {first}{others} differently from this release (for \
                 example, 007 in YAML or 2.0 in CSV); the flow keeps the old value so that it does not lose \
                 its position. Edit the row to contain the value that the flow uses, in quotes, so that a \
                 rebuilt cluster uses the same value"
            ));
        }
    }

    /// True if any row, good or bad, has this flow's ID.
    pub(super) fn has(&self, id: &FlowId) -> bool {
        self.good.contains_key(id) || self.bad_ids.contains(id)
    }
}
